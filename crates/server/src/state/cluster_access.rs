//! Reads the replicated state and converts cluster failures to RPC errors.

use std::sync::Arc;

use haltgate_cluster::{MemberError, Node, Unavailable};
use haltgate_decision::Timestamp;
use haltgate_protocol::{Code, Leader, RpcError};
use haltgate_state_machine::row::Fault;
use haltgate_store::StateView;
use tonic::Status;

use crate::auth::admission::RequestContext;
use crate::telemetry::metrics::Metrics;

/// The retry delay when the quorum is low on disk space. It exceeds the default timeouts of clients,
/// so they report the error immediately.
const DISK_RETRY_AFTER_MS: u64 = 30_000;

/// The view of the cluster that request handlers use.
#[derive(Clone)]
pub struct ClusterAccess {
    pub node: Node,
    pub metrics: Arc<Metrics>,
    /// The retry delay that is suggested to clients while there is no leader.
    pub election_min_ms: u64,
}

impl ClusterAccess {
    /// Performs a linearizable read, which sees every write that was acknowledged before the call.
    pub async fn read<T>(
        &self,
        ctx: &RequestContext,
        read: impl FnOnce(&StateView<'_>) -> Result<T, Fault>,
    ) -> Result<T, RpcError> {
        let read = self.node.read(ctx.time_left(), read).await;
        read.map_err(|error| self.unavailable(&error))?
            .map_err(storage_error)
    }

    /// Performs a linearizable read and also returns the log index of the state that it saw.
    pub async fn read_at<T>(
        &self,
        ctx: &RequestContext,
        read: impl FnOnce(&StateView<'_>, u64) -> Result<T, Fault>,
    ) -> Result<(T, u64), RpcError> {
        self.read(ctx, |view| {
            let index = log_index(view);
            Ok((read(view, index)?, index))
        })
        .await
    }

    /// Returns the time that selects the current period of a budget.
    pub fn now(&self) -> Timestamp {
        self.node.now()
    }

    /// Reads the state that this node has applied, which may be stale.
    pub fn read_local<T>(
        &self,
        read: impl FnOnce(&StateView<'_>) -> Result<T, Fault>,
    ) -> Result<T, RpcError> {
        let read = self.node.reader().at(read);
        read.map_err(storage_error)?.map_err(storage_error)
    }

    /// Waits until this node has applied a log entry. Returns `false` if the deadline passes first.
    pub async fn wait_applied(&self, ctx: &RequestContext, log_index: u64) -> bool {
        let applied = self.node.reader().wait_applied(log_index);
        tokio::time::timeout(ctx.time_left(), applied).await.is_ok()
    }

    /// Fails if this node's data is inconsistent with the cluster.
    pub fn check_in_service(&self) -> Result<(), RpcError> {
        let in_service = self.node.check_in_service();
        in_service.map_err(|reason| self.unavailable(&reason.into()))
    }

    /// Counts a cluster failure and converts it to an error with a suitable retry delay.
    pub fn unavailable(&self, unavailable: &Unavailable) -> RpcError {
        let counter = &self.metrics.unavailable_total;
        counter.with_label_values(&[unavailable.as_str()]).inc();
        let retry_after_ms = match unavailable {
            Unavailable::Overloaded => return self.limit_reached("queue", &unavailable.to_string()),
            Unavailable::Storage(_) if self.node.check_disk_space().is_err() => {
                return self.disk_limit_reached(&unavailable.to_string());
            }
            Unavailable::NoClock | Unavailable::Deadline => 50,
            Unavailable::NoLeader | Unavailable::NoQuorum => self.election_min_ms,
            Unavailable::LeaderChanged
            | Unavailable::TooLarge { .. }
            | Unavailable::Storage(_)
            | Unavailable::OutOfService(_)
            | Unavailable::Stopped(_) => 0,
        };
        let code = match unavailable {
            Unavailable::TooLarge { .. } => Code::MessageTooLarge,
            _ => Code::DaemonUnavailable,
        };
        RpcError::new(code, unavailable.to_string()).retry_after_ms(retry_after_ms)
    }

    /// Counts a request that is refused for lack of disk space, and returns its error.
    pub fn disk_limit_reached(&self, detail: &str) -> RpcError {
        let error = self.limit_reached("disk", detail);
        match self.node.is_disk_pressure_local() {
            true => error,
            false => error.retry_after_ms(DISK_RETRY_AFTER_MS),
        }
    }

    fn limit_reached(&self, limit: &str, detail: &str) -> RpcError {
        self.metrics.rate_limited_total.with_label_values(&[limit]).inc();
        RpcError::limit_reached(limit, detail)
    }

    /// Converts a failed membership change to an RPC error.
    pub fn membership_error(&self, error: &MemberError) -> RpcError {
        let code = match error {
            MemberError::AlreadyInCluster { .. } | MemberError::Rejected(_) => Code::FailedPrecondition,
            MemberError::Unreachable { .. } | MemberError::Store(_) => Code::DaemonUnavailable,
            MemberError::Unknown(_) => Code::NotFound,
            MemberError::Unavailable(unavailable) => return self.unavailable(unavailable),
        };
        RpcError::new(code, error.to_string())
    }

    /// Converts an error to a gRPC status that includes the address of the current leader.
    pub fn status(&self, failure: RpcError) -> Status {
        self.with_leader(failure).to_status()
    }

    /// Adds the address of the current leader to an error.
    pub fn with_leader(&self, failure: RpcError) -> RpcError {
        let status = self.node.status();
        let leader = status.leader.map(|(_, member)| Leader {
            node_id: node_id(&member),
            grpc_addr: member.client,
            term: status.term,
        });
        failure.with_leader(leader)
    }
}

/// Returns the configured `node.id` of a member, which is stored as its name.
pub fn node_id(member: &haltgate_store::Member) -> u64 {
    member.name.parse().unwrap_or(0)
}

/// Returns the index of the last log entry that a view reflects.
pub fn log_index(view: &StateView<'_>) -> u64 {
    view.applied().map_or(0, |id| id.index)
}

pub fn storage_error(error: impl std::fmt::Display) -> RpcError {
    RpcError::unavailable(format!("storage error: {error}"))
}
