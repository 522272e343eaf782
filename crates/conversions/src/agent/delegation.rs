//! Conversion of the Delegate request, which opens a child session.

use haltgate_decision::{Digest, DurationNs, ToolPattern};
use haltgate_protocol::money;
use haltgate_protocol::proto::shackle::v1 as proto;
use haltgate_protocol::validate::{ValidationError, reject};
use haltgate_state_machine::command::{Delegate, Principal};

use crate::agent::{enclosing_sessions, session_id};
use crate::guard_config::setting::Setting;
use crate::request_fingerprint::Fingerprint;

/// The length of a credential's secret, which is the same as in an API key.
const SECRET_LENGTH: usize = 43;

/// Parses a Delegate request. The command contains only the digest of the secret.
///
/// # Errors
/// Fails if a field is invalid.
pub fn delegate(message: &proto::DelegateRequest, by: Principal) -> Result<Delegate, ValidationError> {
    let secret = match message.secret.as_bytes() {
        [] => None,
        secret if secret.len() == SECRET_LENGTH && secret.iter().all(u8::is_ascii_alphanumeric) => {
            Some(Digest::sha256(secret))
        }
        _ => {
            return reject(
                "secret",
                format!("must be {SECRET_LENGTH} random ASCII letters or digits"),
            );
        }
    };
    let tools: Option<Vec<ToolPattern>> = Setting::read("tools", message.tools.clone(), None)?;
    let budget = message
        .budget_nanos
        .map(|nanos| money::exact("budget_nanos", nanos))
        .transpose()?;
    let mut fingerprint = Fingerprint::new("delegate")
        .text(&message.session_id)
        .text(&message.secret)
        .amount(budget)
        .number(message.ttl_seconds.map_or(u64::MAX, u64::from))
        .number(message.max_level.map_or(u64::MAX, u64::from))
        .flag(tools.is_some());
    for tool in tools.iter().flatten() {
        fingerprint = fingerprint.text(tool.as_str());
    }
    Ok(Delegate {
        by,
        parent: session_id(&message.session_id)?,
        request: fingerprint.finish(&message.request_id)?,
        tools,
        budget,
        ttl: message
            .ttl_seconds
            .map(|seconds| DurationNs::from_secs(seconds.into())),
        max_level: message.max_level,
        secret,
        expires_at_most: None,
        enclosing: enclosing_sessions(&message.enclosing_sessions)?,
    })
}
