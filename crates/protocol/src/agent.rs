//! The limits and value types of the `shackle.v1` API that both clients and nodes use.

pub mod labels;
pub mod machine_facts;
pub mod price_context;
pub mod proxy;
pub mod report;

use haltgate_audit::{KeyRing, Ticket};
use haltgate_decision::params::PARAMS_BYTES_MAX;
use haltgate_decision::params::secret::MarkedParams;
use haltgate_decision::{Timestamp, Verdict};

use crate::error::{Code, RpcError};
use crate::proto::shackle::v1 as proto;
use crate::validate::ValidationError;

/// The maximum number of holds that one heartbeat renews, which bounds the work of its command.
pub const RENEWED_HOLDS_MAX: usize = 256;
/// The most sessions in one list of a `WatchControl` or `UpdateWatch` request. Two such lists fit in
/// a message of the default size.
pub const WATCHED_SESSIONS_MAX: usize = 10_000;
/// The age above which a client with default settings discards an ALLOW. The age is the duration of
/// the attempt minus the response's `checked_after_ms`. The limit allows for a round trip between
/// continents. Engaging a halt waits longer than this for a hung node.
pub const VERDICT_AGE_MAX: std::time::Duration = std::time::Duration::from_millis(500);
/// How often a client with a pending request learns that its node is still responding.
pub const PROGRESS_INTERVAL: std::time::Duration = std::time::Duration::from_millis(1_500);

/// Checks the size of a call's parameters.
///
/// # Errors
/// Fails with MESSAGE_TOO_LARGE, and a message that a model can act on, if they exceed the limit.
pub fn check_params_size(params_json: &[u8]) -> Result<(), RpcError> {
    let size = params_json.len();
    if size > PARAMS_BYTES_MAX {
        let reason = format!(
            "the arguments of this call are {size} bytes long, but the limit is {PARAMS_BYTES_MAX} bytes (1 MiB); \
             split the work into several smaller calls"
        );
        return Err(RpcError::new(Code::MessageTooLarge, reason));
    }
    Ok(())
}

/// Converts a verdict to its protobuf form.
pub const fn verdict(verdict: Verdict) -> proto::Verdict {
    match verdict {
        Verdict::Allow => proto::Verdict::Allow,
        Verdict::Deny => proto::Verdict::Deny,
        Verdict::Hitl => proto::Verdict::Hitl,
    }
}

/// Converts a timestamp to the signed nanoseconds that messages use, saturating at `i64::MAX`.
pub fn nanoseconds(time: Timestamp) -> i64 {
    i64::try_from(time.nanos()).unwrap_or(i64::MAX)
}

/// Combines the `params_json` and `secret_params` fields of a message.
pub fn marked_params(params_json: &[u8], secret_params: &[String]) -> MarkedParams {
    MarkedParams {
        json: params_json.to_vec(),
        secrets: secret_params.to_vec(),
        ..MarkedParams::default()
    }
}

/// Verifies offline that one of `public_keys` signed a ticket.
///
/// This does **not** show that the ticket is still usable. It may have expired or been redeemed, or
/// a halt, a tripped circuit breaker or a guard change may have voided it. Only the Redeem RPC can
/// determine that.
///
/// # Errors
/// Fails if a key or the ticket is malformed, or if none of the keys signed the ticket.
pub fn ticket_origin(bytes: &[u8], public_keys: &[[u8; 32]]) -> Result<Ticket, ValidationError> {
    let mut keys = KeyRing::default();
    for (index, key) in public_keys.iter().enumerate() {
        // The key ring needs a node name for each key, so the index serves as a placeholder.
        keys.trust(*key, index.to_string())
            .map_err(|error| ValidationError::new("public_keys", error.to_string()))?;
    }
    Ticket::verify(bytes, &keys).map_err(|error| ValidationError::new("authorization", error.to_string()))
}
