//! Connects guarded sessions to a cluster.

use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt as _;
use haltgate_decision::Reason;
use haltgate_guarded_call::{Backend, BackendFuture, GuardedSession, Registration};
use haltgate_protocol::RpcError;
use haltgate_protocol::proto::shackle::v1 as sp;
use tonic::Status;

use crate::client::Client;
use crate::status::error_detail;
use crate::watch_streams::run_watch_loop;

/// The heartbeat interval, which keeps an idle session from becoming stale. It comes from section
/// 4.5 of SP/1.0, the published protocol that Haltgate implements.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(30);

impl Client {
    /// Registers a session. Until it is dropped, a background task keeps it alive and watches for
    /// halts. The sessions of a client and of its clones share one event stream.
    pub async fn guarded(&self, registration: &Registration) -> Result<GuardedSession, RpcError> {
        let session_id = self.register(registration).await.map_err(rpc_error)?.session_id;
        let mut sessions = self.watch.sessions.lock();
        let (sender, stop) = sessions.add(&session_id);
        if !std::mem::replace(&mut sessions.has_task, true) {
            tokio::spawn(run_watch_loop(self.clone()));
        }
        drop(sessions);
        self.watch.has_new_session.notify_one();
        let (client, id) = (self.clone(), session_id.clone());
        tokio::spawn(async move {
            tokio::select! {
                () = sender.closed() => {}
                () = run_heartbeat_loop(&client, id.clone()) => {}
            }
            client.watch.sessions.lock().remove_if_unused(&id);
        });
        let resumption = Registration {
            resume: Some(session_id.clone()),
            agent: registration.agent.clone(),
            organization: registration.organization.clone(),
            team: registration.team.clone(),
            user: registration.user.clone(),
            tags: registration.tags.clone(),
            ..Registration::default()
        };
        let backend = Arc::new(ClusterBackend {
            client: self.clone(),
            resumption: Some(resumption),
        });
        Ok(GuardedSession::new(backend, session_id, stop))
    }

    /// Returns this client as the source of verdicts for
    /// [`OutcomeReport::ask`](haltgate_guarded_call::OutcomeReport::ask).
    pub fn backend(&self) -> Arc<dyn Backend> {
        Arc::new(ClusterBackend {
            client: self.clone(),
            resumption: None,
        })
    }
}

async fn run_heartbeat_loop(client: &Client, session_id: String) {
    loop {
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        // An open event stream counts as a heartbeat.
        if client.watch.sessions.lock().is_connected {
            continue;
        }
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
struct ClusterBackend {
    client: Client,
    /// The registration that resumes the session, or `None` if the caller does that itself.
    resumption: Option<Registration>,
}

impl ClusterBackend {
    /// Requests a verdict. If the session has missed its heartbeats, for example while this machine
    /// was suspended, this resumes it and asks again.
    async fn decide(&self, request: sp::PreExecRequest) -> Result<sp::PreExecResponse, Status> {
        if let Some(resumption) = &self.resumption {
            let verdict = self.client.pre_exec(request.clone()).await?;
            if verdict.reason != Reason::SessionStale.code() {
                return Ok(verdict);
            }
            self.client.register(resumption).await?;
        }
        self.client.pre_exec(request).await
    }
}

impl Backend for ClusterBackend {
    fn pre_exec(&self, request: sp::PreExecRequest) -> BackendFuture<'_, sp::PreExecResponse> {
        // A status without details does not come from a node, so it counts as an outage.
        Box::pin(
            self.decide(request)
                .map_err(|status| match error_detail(&status) {
                    Some(_) => rpc_error(status),
                    None => RpcError::unavailable(status.message()),
                }),
        )
    }

    fn post_exec<'a>(&'a self, report: &'a sp::PostExecNotification) -> BackendFuture<'a, ()> {
        Box::pin(self.client.post_exec(report).map_ok(drop).map_err(rpc_error))
    }

    fn wait_approval(
        &self,
        request: sp::WaitApprovalRequest,
        timeout: Duration,
    ) -> BackendFuture<'_, sp::WaitApprovalResponse> {
        Box::pin(self.client.wait_approval(request, timeout).map_err(rpc_error))
    }

    fn session_state<'a>(&'a self, session: &'a str) -> BackendFuture<'a, sp::SessionState> {
        Box::pin(self.client.session_state(session).map_err(rpc_error))
    }

    fn end_session<'a>(&'a self, session: &'a str) -> BackendFuture<'a, ()> {
        Box::pin(self.client.end_session(session).map_ok(drop).map_err(rpc_error))
    }

    fn stop_delay_max(&self) -> Duration {
        self.client.rpc_timeout
    }
}

fn rpc_error(status: Status) -> RpcError {
    RpcError::from_status(&status)
}
