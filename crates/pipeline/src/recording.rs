//! Removes secrets from the inputs of a call before a node records them.

use haltgate_decision::params::secret::MarkedParams;
use haltgate_inspect::redact::{has_secret, redact};
use haltgate_state_machine::recorded_call::{CallAttributes, RedactedInputs};

/// The maximum size of a call's recorded tags, directories and facts, in bytes. It is a fourth of
/// the limit for arguments, so that the records of one query still fit into a gRPC message.
const ATTRIBUTE_BYTES_MAX: usize = 2 << 10;

/// Returns the inputs of a call in the form in which they may be stored, or `None` if the arguments
/// are not a JSON object.
pub fn redact_inputs(params: &MarkedParams, attributes: Option<CallAttributes>) -> Option<RedactedInputs> {
    let params = redact(params)?;
    Some(RedactedInputs {
        params_json: params.json,
        truncated: params.truncated,
        attributes: attributes.filter(can_be_recorded),
    })
}

/// Returns whether the attributes are within their size limit and contain no detected secret.
fn can_be_recorded(attributes: &CallAttributes) -> bool {
    attributes.size() <= ATTRIBUTE_BYTES_MAX && !attributes.texts().any(|(name, text)| has_secret(name, text))
}
