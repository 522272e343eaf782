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
    let params = redact(params)?;
    let purpose = redact_text(purpose, ATTRIBUTE_BYTES_MAX);
    let bytes_left = ATTRIBUTE_BYTES_MAX.saturating_sub(purpose.len());
    Some(RedactedInputs {
        params_json: params.json,
        truncated: params.truncated,
        attributes: attributes.filter(|attributes| can_be_recorded(attributes, bytes_left)),
        purpose: Some(purpose).filter(|text| !text.is_empty()),
    })
}

/// Returns whether the attributes are within their size limit and contain no detected secret.
fn can_be_recorded(attributes: &CallAttributes, bytes_max: usize) -> bool {
    attributes.size() <= bytes_max && !attributes.texts().any(|(name, text)| has_secret(name, text))
}
