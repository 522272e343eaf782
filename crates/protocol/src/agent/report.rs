//! The limits of a PostExec report, and the metadata of its response.

#[cfg(feature = "grpc")]
use haltgate_decision::NanoUsd;
#[cfg(feature = "grpc")]
use tonic::metadata::MetadataMap;

/// The number of bytes of a reported `error_message` that are searched for known error patterns.
/// The message is then discarded.
pub const ERROR_MESSAGE_BYTES_MAX: usize = 4_096;
/// The key of the response metadata that contains the warnings, because SP/1.0 defines the response
/// message of PostExec as empty.
#[cfg(feature = "grpc")]
const WARNING_KEY: &str = "haltgate-warning";
/// The key of the response metadata that contains the total charge for the call, in nano-USD.
#[cfg(feature = "grpc")]
const CHARGED_KEY: &str = "haltgate-charged-nanos";

/// Builds the response to a report.
#[cfg(feature = "grpc")]
pub fn response(charged: NanoUsd, warnings: impl IntoIterator<Item = String>) -> tonic::Response<()> {
    let mut response = tonic::Response::new(());
    response
        .metadata_mut()
        .insert(CHARGED_KEY, charged.nanos().into());
    for warning in warnings.into_iter().filter_map(|warning| warning.parse().ok()) {
        response.metadata_mut().append(WARNING_KEY, warning);
    }
    response
}

/// Reads the total charge for the call from the metadata of the response to a report.
#[cfg(feature = "grpc")]
pub fn charged(metadata: &MetadataMap) -> Option<NanoUsd> {
    let nanos = metadata.get(CHARGED_KEY)?.to_str().ok()?.parse().ok()?;
    Some(NanoUsd::new(nanos))
}

/// Reads the warnings from the metadata of the response to a report.
#[cfg(feature = "grpc")]
pub fn warnings(metadata: &MetadataMap) -> Vec<String> {
    let values = metadata.get_all(WARNING_KEY).iter();
    values
        .filter_map(|value| Some(value.to_str().ok()?.to_owned()))
        .collect()
}
