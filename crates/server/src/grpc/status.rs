//! Classifies and records the status of a request, whether it is an RPC or part of a `Multiplex`
//! stream.

use std::time::Instant;

use haltgate_protocol::error::{METADATA_KEY, code_from_grpc};
use haltgate_protocol::{Code, RpcError};
use tonic::metadata::MetadataValue;
use tonic::{Code as Grpc, Status};

use crate::telemetry::metrics::Metrics;

/// Records the latency and the status of a completed request.
pub fn record_metrics(metrics: &Metrics, label: &str, grpc: Grpc, started: Instant) {
    let latency = metrics.rpc_seconds.with_label_values(&[label]);
    latency.observe(started.elapsed().as_secs_f64());
    let completed = metrics.rpc_total.with_label_values(&[label, status_label(grpc)]);
    completed.inc();
}

/// Returns whether a status is the client's fault, so that a retry would fail again. Transient
/// errors are never delayed.
pub const fn is_client_error(grpc: Grpc) -> bool {
    matches!(
        grpc,
        Grpc::InvalidArgument
            | Grpc::NotFound
            | Grpc::PermissionDenied
            | Grpc::Unauthenticated
            | Grpc::Unimplemented
    )
}

/// Adds Haltgate's error detail to a status that tonic generated, and maps it to the code in the
/// specification.
pub fn with_detail(status: &Status) -> Status {
    let failure = match status.code() {
        Grpc::Internal if status.message().contains("failed to decode") => {
            RpcError::new(Code::InvalidRequest, status.message())
        }
        Grpc::OutOfRange => RpcError::new(Code::MessageTooLarge, status.message()),
        // Keep the status code, because probes and tools rely on it.
        other => {
            let failure = RpcError::new(code_from_grpc(other), status.message());
            let mut status = status.clone();
            let detail = MetadataValue::from_bytes(&failure.to_detail());
            status.metadata_mut().insert_bin(METADATA_KEY, detail);
            return status;
        }
    };
    failure.to_status()
}

const fn status_label(grpc: Grpc) -> &'static str {
    match grpc {
        Grpc::Ok => "OK",
        Grpc::Cancelled => "CANCELLED",
        Grpc::Unknown => "UNKNOWN",
        Grpc::InvalidArgument => "INVALID_ARGUMENT",
        Grpc::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Grpc::NotFound => "NOT_FOUND",
        Grpc::AlreadyExists => "ALREADY_EXISTS",
        Grpc::PermissionDenied => "PERMISSION_DENIED",
        Grpc::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Grpc::FailedPrecondition => "FAILED_PRECONDITION",
        Grpc::Aborted => "ABORTED",
        Grpc::OutOfRange => "OUT_OF_RANGE",
        Grpc::Unimplemented => "UNIMPLEMENTED",
        Grpc::Internal => "INTERNAL",
        Grpc::Unavailable => "UNAVAILABLE",
        Grpc::DataLoss => "DATA_LOSS",
        Grpc::Unauthenticated => "UNAUTHENTICATED",
    }
}

#[cfg(test)]
mod tests {
    use haltgate_protocol::{Code, RpcError};
    use tonic::{Code as Grpc, Status};

    use super::with_detail;

    #[test]
    fn tonic_errors_get_error_detail() {
        let rows = [
            (
                Status::out_of_range("too large"),
                Grpc::ResourceExhausted,
                Code::MessageTooLarge,
            ),
            (
                Status::internal("failed to decode Protobuf message: x"),
                Grpc::InvalidArgument,
                Code::InvalidRequest,
            ),
            (Status::internal("other"), Grpc::Internal, Code::Internal),
            (
                Status::unimplemented("no such path"),
                Grpc::Unimplemented,
                Code::InvalidRequest,
            ),
            (
                Status::cancelled("gone"),
                Grpc::Cancelled,
                Code::DaemonUnavailable,
            ),
        ];
        for (status, grpc, code) in rows {
            let detailed = with_detail(&status);
            assert_eq!(detailed.code(), grpc);
            assert_eq!(RpcError::from_status(&detailed).code, code, "{status}");
        }
    }
}
