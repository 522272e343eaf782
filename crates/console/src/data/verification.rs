//! Verifies the most recent entries of the audit log.
//!
//! The log is a hash chain whose entries are numbered from 1. A seal contains the signature of a
//! range of entries, so the newest entries are unsigned until their seal is written.

use futures::StreamExt as _;
use haltgate_audit::{KeyRing, Start, Unsealed, Verifier};
use haltgate_protocol::proto::haltgate::audit::v1 as audit;
use haltgate_protocol::proto::haltgate::audit::v1::audit_stream_response::Item;
use haltgate_protocol::{Code, RpcError};

use crate::auth::PageContext;
use crate::layout::incomplete_response;
use crate::view::format::number;

/// Verifies the last `count` entries in the same way as `haltgate audit verify`. It trusts the
/// public keys that the cluster reports.
pub async fn verify_recent(ctx: &PageContext, count: u64) -> Result<String, RpcError> {
    let mut ring = KeyRing::default();
    for key in &ctx.call(audit::AuditListKeysRequest {}).await?.keys {
        let key = haltgate_protocol::audit::key(key)?;
        ring.trust(key.public, key.node).map_err(verification_error)?;
        if let Some(sequence) = key.retired_at {
            ring.retire(&key.key_id, sequence).map_err(verification_error)?;
        }
    }
    let log_size = fetch_log_size(ctx).await?;
    let sequence = log_size.saturating_sub(count.saturating_sub(1)).max(1);
    let start = match sequence {
        1 => Start::Genesis,
        sequence => Start::At { sequence },
    };
    let mut verifier = Verifier::new(start, ring);
    let visit = |item| {
        match item {
            Item::Entry(entry) => verifier.push_entry(&haltgate_protocol::audit::entry(&entry)?),
            Item::Seal(seal) => verifier.push_seal(&haltgate_protocol::audit::seal(&seal)?),
        }
        .map_err(verification_error)
    };
    read_range(ctx, sequence, log_size, visit).await?;
    let report = verifier.finish(Unsealed::Allow).map_err(verification_error)?;
    let unsigned = match report.unsealed {
        0 => String::new(),
        count => format!(", except for the last {count}, which are not signed yet"),
    };
    Ok(format!(
        "Entries {} to {} are intact and signed{unsigned}. They were verified with the keys that this cluster reports.",
        number(report.first),
        number(report.last)
    ))
}

fn verification_error(error: impl ToString) -> RpcError {
    RpcError::new(Code::FailedPrecondition, error.to_string())
}

/// Returns the number of entries in the audit log.
async fn fetch_log_size(ctx: &PageContext) -> Result<u64, RpcError> {
    let response = ctx.call(audit::AuditGetCheckpointRequest::default()).await?;
    Ok(response.checkpoint.ok_or_else(incomplete_response)?.size)
}

/// Calls `visit` for each entry and seal in an inclusive range of the log, oldest first.
async fn read_range(
    ctx: &PageContext,
    from_sequence: u64,
    to_sequence: u64,
    mut visit: impl FnMut(Item) -> Result<(), RpcError>,
) -> Result<(), RpcError> {
    let request = audit::AuditStreamRequest {
        from_sequence,
        follow: false,
        to_sequence,
        sign: false,
    };
    let mut stream = ctx.subscribe(request).await?;
    while let Some(item) = stream.next().await {
        let item = item.map_err(|status| RpcError::from_status(&status))?;
        item.item.map_or(Ok(()), &mut visit)?;
    }
    Ok(())
}
