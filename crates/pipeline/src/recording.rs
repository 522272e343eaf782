//! Removes secrets from the inputs of a call before a node records them.

use haltgate_decision::params::secret::MarkedParams;
use haltgate_inspect::redact::{has_secret, redact, redact_text};
use haltgate_state_machine::recorded_call::{CallAttributes, RedactedInputs};

/// The maximum size of a call's recorded purpose, tags, directories and facts together, in bytes.
/// It is a fourth of the limit for arguments, so that the records of one query still fit into a
/// gRPC message.
const ATTRIBUTE_BYTES_MAX: usize = 2 << 10;

/// Returns the inputs of a call in the form in which they may be stored, or `None` if the arguments
/// are not a JSON object.
pub fn redact_inputs(
    params: &MarkedParams,
    attributes: Option<CallAttributes>,
    purpose: &str,
) -> Option<RedactedInputs> {
    let redacted = redact(params)?;
    let attributes = attributes.filter(can_be_recorded);
    let bytes_left = ATTRIBUTE_BYTES_MAX.saturating_sub(attributes.as_ref().map_or(0, CallAttributes::size));
    // The purpose could repeat a secret argument in a form that no detector recognizes. Truncation
    // can remove the only sign of such an argument.
    let may_have_secrets =
        !params.secrets.is_empty() || redacted.truncated || redacted.json.contains("[redacted]");
    Some(RedactedInputs {
        params_json: redacted.json,
        truncated: redacted.truncated,
        attributes,
        purpose: (!purpose.is_empty() && !may_have_secrets).then(|| redact_text(purpose, bytes_left)),
    })
}

/// Returns whether the attributes are within their size limit and contain no detected secret.
fn can_be_recorded(attributes: &CallAttributes) -> bool {
    attributes.size() <= ATTRIBUTE_BYTES_MAX && !attributes.texts().any(|(name, text)| has_secret(name, text))
}
