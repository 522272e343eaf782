//! Computes SP/1.0's signatures of single audit entries for the clients that request them.

use std::collections::BTreeMap;

use haltgate_audit::{Entry, EntrySignature, SealedRange, Signer};
use haltgate_protocol::{Code, RpcError};
use tokio::runtime::Handle;
use tokio::sync::Mutex;

/// Signs those of `entries` that have been sealed, and returns the signatures by sequence number.
/// The entries must be in order.
pub async fn sign(
    node: &haltgate_cluster::Node,
    entries: Vec<Entry>,
) -> Result<BTreeMap<u64, EntrySignature>, RpcError> {
    // Allow one task at a time, so that auditors cannot take more than one core from the agents.
    static LOCK: Mutex<()> = Mutex::const_new(());
    let guard = LOCK.lock().await;
    let (node, signer) = (node.clone(), node.signing_key().signer());
    let signing = tokio::task::spawn_blocking(move || {
        let _guard = guard;
        verify_and_sign(&node, &signer, &entries)
    });
    signing.await.map_err(RpcError::internal)?
}

fn verify_and_sign(
    node: &haltgate_cluster::Node,
    signer: &Signer,
    entries: &[Entry],
) -> Result<BTreeMap<u64, EntrySignature>, RpcError> {
    let keys = node.reader().keys().map_err(RpcError::unavailable)?;
    // Check that this node's key is registered and has not been retired.
    keys.signing(signer.key_id(), u64::MAX)
        .map_err(|error| RpcError::unavailable(format!("this node cannot sign audit entries: {error}")))?;
    let mut signatures = BTreeMap::new();
    let mut entries = entries.iter().peekable();
    while let Some(sequence) = entries.peek().map(|entry| entry.sequence) {
        let read = Handle::current().block_on(node.audit_log().sealed_range(sequence));
        let Some((seal, stored)) = read.map_err(super::unreadable)? else {
            break;
        };
        // The holder of a stolen key could have replaced an archived segment and sealed it again.
        let pruned_to = node
            .reader()
            .retention()
            .map_err(RpcError::unavailable)?
            .pruned_to;
        if seal.from <= pruned_to && keys.signing(&seal.key_id, u64::MAX).is_err() {
            let reason = format!(
                "audit entry {sequence} was pruned and its signing key was retired, so it cannot be signed; request it without a signature"
            );
            return Err(RpcError::new(Code::FailedPrecondition, reason));
        }
        let mismatch = || {
            let (from, to) = (seal.from, seal.to);
            tracing::error!(
                from,
                to,
                "stored audit entries do not match their signature; replace this node"
            );
            RpcError::unavailable(format!(
                "this node's copy of the audit entries {from} to {to} does not match their signature; try another node"
            ))
        };
        let range = SealedRange::verify(&seal, &keys, stored).map_err(|_| mismatch())?;
        while let Some(entry) = entries.next_if(|entry| seal.covers(entry.sequence)) {
            signatures.insert(
                entry.sequence,
                range.sign_entry(signer, entry).ok_or_else(mismatch)?,
            );
        }
    }
    Ok(signatures)
}
