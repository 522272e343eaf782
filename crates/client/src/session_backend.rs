//! Connects guarded sessions to a cluster.

use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt as _;
use haltgate_session::{Backend, BackendFuture, GuardedSession, Registration};
use haltgate_wire::RpcError;
use haltgate_wire::proto::shackle::v1 as sp;
use tokio::sync::watch;
use tonic::Status;

use crate::client::Client;
use crate::status::error_detail;
use crate::watch_streams::run_watch_loop;

/// The heartbeat interval, which keeps an idle session from becoming stale. It comes from section
/// 4.5 of SP/1.0, the published protocol that Haltgate implements.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(30);

impl Client {
    /// Registers a session. A background task sends its heartbeats and watches for halts until the
    /// session is dropped.
    pub async fn guarded(&self, registration: &Registration) -> Result<GuardedSession, RpcError> {
        let session_id = self.register(registration).await.map_err(rpc_error)?.session_id;
        let (sender, stop) = watch::channel(None);
        let (client, id) = (self.clone(), session_id.clone());
        tokio::spawn(async move {
            tokio::select! {
                () = sender.closed() => {}
                () = run_heartbeat_loop(&client, id.clone()) => {}
                () = run_watch_loop(&client, id.clone(), &sender) => {}
            }
        });
        Ok(GuardedSession::new(self.backend(), session_id, stop))
    }

    /// Returns this client as the source of verdicts for [`OutcomeReport::ask`](haltgate_session::OutcomeReport::ask).
    pub fn backend(&self) -> Arc<dyn Backend> {
        Arc::new(ClusterBackend(self.clone()))
    }
}

async fn run_heartbeat_loop(client: &Client, session_id: String) {
    loop {
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        let heartbeat = sp::Heartbeat {
            session_id: session_id.clone(),
            ..sp::Heartbeat::default()
        };
        // A failure is harmless, because a session becomes stale only after three missed
        // heartbeats.
        let _ = client.heartbeat(&heartbeat).await;
    }
}

#[derive(Debug)]
struct ClusterBackend(Client);

impl Backend for ClusterBackend {
    fn pre_exec(&self, request: sp::PreExecRequest) -> BackendFuture<'_, sp::PreExecResponse> {
        // A status without details does not come from a node, so it counts as an outage.
        Box::pin(
            self.0
                .pre_exec(request)
                .map_err(|status| match error_detail(&status) {
                    Some(_) => rpc_error(status),
                    None => RpcError::unavailable(status.message()),
                }),
        )
    }

    fn post_exec<'a>(&'a self, report: &'a sp::PostExecNotification) -> BackendFuture<'a, ()> {
        Box::pin(self.0.post_exec(report).map_ok(drop).map_err(rpc_error))
    }

    fn wait_approval(
        &self,
        request: sp::WaitApprovalRequest,
        timeout: Duration,
    ) -> BackendFuture<'_, sp::WaitApprovalResponse> {
        Box::pin(self.0.wait_approval(request, timeout).map_err(rpc_error))
    }

    fn session_state<'a>(&'a self, session: &'a str) -> BackendFuture<'a, sp::SessionState> {
        Box::pin(self.0.session_state(session).map_err(rpc_error))
    }

    fn end_session<'a>(&'a self, session: &'a str) -> BackendFuture<'a, ()> {
        Box::pin(self.0.end_session(session).map_ok(drop).map_err(rpc_error))
    }

    fn stop_delay_max(&self) -> Duration {
        self.0.rpc_timeout
    }
}

fn rpc_error(status: Status) -> RpcError {
    RpcError::from_status(&status)
}
