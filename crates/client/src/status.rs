//! Reads the details of a failed request.

use haltgate_protocol::proto::haltgate::error::v1::Error;
use prost::Message as _;
use tonic::Status;

/// Extracts the structured `haltgate-error` detail that a node attaches to every error. Returns
/// `None` for errors that did not come from a node, such as connection failures.
pub fn error_detail(status: &Status) -> Option<Error> {
    let bytes = status.metadata().get_bin("haltgate-error-bin")?.to_bytes().ok()?;
    Error::decode(bytes).ok()
}
