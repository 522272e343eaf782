//! Computes SP/1.0's signatures of single audit entries for the clients that request them.

use std::collections::BTreeMap;

use audit::{Entry, EntrySignature, SealedRange, Signer};
use store::StateReader;
use tokio::sync::Mutex;
use wire::RpcError;

/// Signs those of `entries` that have been sealed, and returns the signatures by sequence number.
/// The entries must be in order.
pub async fn sign(
    node: &cluster::Node,
    entries: Vec<Entry>,
) -> Result<BTreeMap<u64, EntrySignature>, RpcError> {
    // Allow one task at a time, so that auditors cannot take more than one core from the agents.
    static LOCK: Mutex<()> = Mutex::const_new(());
    let guard = LOCK.lock().await;
    let (reader, signer) = (node.reader().clone(), node.signing_key().signer());
    let signing = tokio::task::spawn_blocking(move || {
        let _guard = guard;
        verify_and_sign(&reader, &signer, &entries)
    });
    signing.await.map_err(RpcError::internal)?
}

fn verify_and_sign(
    reader: &StateReader,
    signer: &Signer,
    entries: &[Entry],
) -> Result<BTreeMap<u64, EntrySignature>, RpcError> {
    let keys = reader.keys().map_err(RpcError::unavailable)?;
    // The key is registered and not retired if it may sign any future entry.
    keys.signing(signer.key_id(), u64::MAX)
        .map_err(|error| RpcError::unavailable(format!("this node cannot sign audit entries: {error}")))?;
    let mut signatures = BTreeMap::new();
    let mut entries = entries.iter().peekable();
    while let Some(sequence) = entries.peek().map(|entry| entry.sequence) {
        let seals = reader.seals_from(sequence, 1).map_err(RpcError::unavailable)?;
        let Some(seal) = seals.first().filter(|seal| seal.covers(sequence)) else {
            break;
        };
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
        let stored = reader
            .entries(seal.from, seal.entry_count())
            .map_err(RpcError::unavailable)?;
        let range = SealedRange::verify(seal, &keys, stored).map_err(|_| mismatch())?;
        while let Some(entry) = entries.next_if(|entry| seal.covers(entry.sequence)) {
            signatures.insert(
                entry.sequence,
                range.sign_entry(signer, entry).ok_or_else(mismatch)?,
            );
        }
    }
    Ok(signatures)
}
