//! Reads one organization's audit entries from the cluster.
//!
//! An organization's auditor does not receive the other entries, and so cannot check the hash chain
//! or a seal. The node signs each entry instead. This cannot show that no entry was left out.

use haltgate_audit::{Entry, EntrySignature, KeyRing};
use haltgate_client::remote::Remote;
use haltgate_protocol::proto::haltgate::audit::v1::AuditStreamRequest;
use haltgate_protocol::proto::haltgate::audit::v1::audit_stream_response::Item;
use haltgate_protocol::proto::shackle::v1::AuditEntry;

use crate::error::ToolError;
use crate::evidence::Collector;
use crate::verify::{Method, Options, Verification, warn_or_fail};
use crate::{checkpoint, trust_anchors};

/// Verifies the signature of each entry that the caller may read, and passes it to `evidence`.
pub(super) async fn collect_evidence(
    remote: &Remote,
    options: &Options,
    mut evidence: Collector,
) -> Result<(Verification, Collector), ToolError> {
    let keys = keys(remote, options).await?;
    // A node signs only sealed entries, so wait for the seal of the newest one.
    let checkpoint = checkpoint::fetch(remote, 0).await?;
    let newest = AuditStreamRequest {
        from_sequence: checkpoint.size,
        ..Default::default()
    };
    let last = read(remote, newest, checkpoint.size, |_| Ok(())).await?;

    let first = options.from.unwrap_or(1);
    let all = AuditStreamRequest {
        from_sequence: first,
        to_sequence: last,
        sign: true,
        follow: false,
    };
    read(remote, all, last, |message| {
        evidence.push(&verified_entry(message, &keys)?);
        Ok(())
    })
    .await?;
    let verification = Verification {
        method: Method::EntrySignatures,
        chain_id: checkpoint.chain_id,
        first,
        last,
        head_hash: None,
        authenticated: options.keys_file.is_some(),
        replayed_verdicts: None,
    };
    Ok((verification, evidence))
}

/// Returns the trusted keys, or else the cluster's keys if the user accepts them.
async fn keys(remote: &Remote, options: &Options) -> Result<KeyRing, ToolError> {
    if let Some(path) = &options.keys_file {
        return trust_anchors::keys(path);
    }
    let problem = "the entries are not authenticated by a trusted key, so they could be forged";
    warn_or_fail(
        options.self_signed_ok,
        ToolError::NotAuthenticated(problem.to_owned()),
    )?;
    let mut ring = KeyRing::default();
    for key in remote.signing_keys().await? {
        ring.trust(key.public, "").map_err(ToolError::InvalidKey)?;
    }
    Ok(ring)
}

/// Reads a stream until a seal covers the entry `until`. Returns the last entry of that seal.
async fn read(
    remote: &Remote,
    request: AuditStreamRequest,
    until: u64,
    mut visit: impl FnMut(&AuditEntry) -> Result<(), ToolError>,
) -> Result<u64, ToolError> {
    let mut items = remote.audit_stream(request).await?;
    while let Some(response) = items.message().await? {
        match response.item {
            Some(Item::Entry(message)) => visit(&message)?,
            Some(Item::Seal(message)) => {
                let seal = haltgate_protocol::audit::seal(&message).map_err(ToolError::InvalidResponse)?;
                if seal.to >= until {
                    return Ok(seal.to);
                }
            }
            None => {}
        }
    }
    Err(ToolError::StreamClosed)
}

fn verified_entry(message: &AuditEntry, keys: &KeyRing) -> Result<Entry, ToolError> {
    let entry = haltgate_protocol::audit::entry(message).map_err(ToolError::InvalidResponse)?;
    let sequence = entry.sequence;
    let invalid = || ToolError::InvalidEntrySignature { sequence };
    let signature = EntrySignature {
        key_id: message.key_id.clone(),
        signature: message.signature.as_slice().try_into().map_err(|_| invalid())?,
    };
    // The signature was made just now, so a retired key is not acceptable for any entry.
    let key = keys.signing(&signature.key_id, u64::MAX)?;
    signature
        .verifies(key, &entry)
        .then_some(entry)
        .ok_or_else(invalid)
}
