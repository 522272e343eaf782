//! The unary agent RPCs. Each RPC has one timeout that covers all of its attempts.
//!
//! An agent registers a session, which represents one run. Before each tool call it requests a
//! verdict (ALLOW, DENY or approval required) with `pre_exec`, and afterward it reports the outcome
//! with `post_exec`. A guard is a set of limits and policy rules that applies to the session.

use std::collections::HashMap;
use std::time::Duration;

use tonic::Status;
use wire::proto::shackle::v1 as sp;

use crate::connection_pool::Pool;
use crate::id_generation::{attempt_token, request_id};
use crate::tls::{Credentials, OpenError};

/// The default time that a tool call waits for its verdict before it is denied locally. It is
/// deliberately shorter than two leader elections, so that the agent learns of an outage quickly
/// and can retry.
const VERDICT_TIMEOUT: Duration = Duration::from_millis(250);

/// The timeout of all other RPCs, as a multiple of the verdict timeout.
const RPC_TIMEOUT_FACTOR: u32 = 10;

/// An agent's connection to a cluster.
///
/// Requests are retried on other nodes until they time out. A failed request returns the status
/// that [`Pool::call`] reports.
#[derive(Debug)]
pub struct Client {
    pub(crate) pool: Pool,
    /// The timeout of the RPCs that a tool call waits for.
    deadline: Duration,
    /// The timeout of all other RPCs.
    pub(crate) rpc_timeout: Duration,
}

/// The parameters for opening a session.
#[derive(Debug, Clone, Default)]
pub struct Registration {
    /// The agent's organization, which must match the certificate.
    pub organization: String,
    /// The agent's ID, which must match the certificate.
    pub agent: String,
    /// A named guard to run under. The guard must list this agent.
    pub guard: Option<String>,
    /// The ID of an existing session to resume.
    pub resume: Option<String>,
    /// Key-value metadata to attach to the session.
    pub metadata: HashMap<String, String>,
}

impl Client {
    /// Creates a client for the nodes at these `host:port` addresses. It connects on first use.
    ///
    /// # Errors
    /// Fails if a credential file is unreadable or malformed, or if the addresses are missing or
    /// invalid.
    pub fn open(endpoints: &[String], credentials: &Credentials) -> Result<Self, OpenError> {
        Ok(Self {
            pool: Pool::open(endpoints, credentials)?,
            deadline: VERDICT_TIMEOUT,
            rpc_timeout: VERDICT_TIMEOUT * RPC_TIMEOUT_FACTOR,
        })
    }

    /// Sets the timeout for obtaining a verdict or redeeming a ticket, including retries. The
    /// default is 250 ms. All other RPCs get ten times this timeout.
    #[must_use]
    pub fn deadline(self, deadline: Duration) -> Self {
        Self {
            deadline,
            rpc_timeout: deadline.saturating_mul(RPC_TIMEOUT_FACTOR),
            ..self
        }
    }

    /// Sets the same timeout for all RPCs.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> Self {
        Self {
            deadline: timeout,
            rpc_timeout: timeout,
            ..self
        }
    }

    /// Opens or resumes a session.
    pub async fn register(&self, registration: &Registration) -> Result<sp::RegisterResponse, Status> {
        let request = sp::RegisterRequest {
            agent_id: registration.agent.clone(),
            organization_id: registration.organization.clone(),
            session_id: registration.resume.clone().unwrap_or_default(),
            metadata: registration.metadata.clone(),
            framework: "haltgate-client".to_owned(),
            agent_version: env!("CARGO_PKG_VERSION").to_owned(),
            runtime: "rust".to_owned(),
            protocol_version: "1.0.0".to_owned(),
            request_id: request_id(),
            guard_id: registration.guard.clone().unwrap_or_default(),
            ..sp::RegisterRequest::default()
        };
        self.pool.call(&request, self.rpc_timeout).await
    }

    /// Requests a verdict for a tool call. If the request has no request ID or attempt token, they
    /// are generated so that retries are idempotent. Run the tool only if the verdict is ALLOW and
    /// `replayed` is false.
    ///
    /// # Errors
    /// Fails if no verdict was received. The tool must not run in that case.
    pub async fn pre_exec(&self, mut request: sp::PreExecRequest) -> Result<sp::PreExecResponse, Status> {
        if request.request_id.is_empty() {
            request.request_id = request_id();
        }
        if request.attempt.is_empty() {
            request.attempt = attempt_token();
        }
        self.pool.call(&request, self.deadline).await
    }

    /// Reports the outcome and cost of a call. The call is charged only once, even if the report is
    /// repeated.
    ///
    /// # Errors
    /// Fails if the report was not accepted. The amount that was reserved for the call is then
    /// charged when the reservation expires.
    pub async fn post_exec(&self, report: &sp::PostExecNotification) -> Result<(), Status> {
        self.pool.call(report, self.rpc_timeout).await
    }

    /// Keeps a session alive. The response indicates whether the session is halted.
    pub async fn heartbeat(&self, heartbeat: &sp::Heartbeat) -> Result<sp::HeartbeatAck, Status> {
        self.pool.call(heartbeat, self.rpc_timeout).await
    }

    /// Reads a session's state.
    pub async fn session_state(&self, session: &str) -> Result<sp::SessionState, Status> {
        let request = sp::GetSessionStateRequest {
            session_id: session.to_owned(),
            allow_stale: false,
        };
        self.pool.call(&request, self.rpc_timeout).await
    }

    /// Ends a session. Budget that is still reserved for unreported calls is charged or released,
    /// according to the guard's `unsettled_policy`.
    pub async fn end_session(&self, session: &str) -> Result<sp::EndSessionResponse, Status> {
        let request = sp::EndSessionRequest {
            session_id: session.to_owned(),
            request_id: request_id(),
        };
        self.pool.call(&request, self.rpc_timeout).await
    }

    /// Redeems a ticket, which is a signed, single-use authorization for one call. The call may run
    /// only if the response has `redeemed` set.
    ///
    /// # Errors
    /// Fails if the request was rejected or timed out. The tool must not run in that case.
    pub async fn redeem(&self, authorization: &[u8], request_id: &str) -> Result<sp::RedeemResponse, Status> {
        let request = sp::RedeemRequest {
            authorization: authorization.to_vec(),
            request_id: request_id.to_owned(),
        };
        self.pool.call(&request, self.deadline).await
    }

    /// Checks whether a ticket could be redeemed now, without redeeming it. A later redemption can
    /// still fail.
    pub async fn verify_authorization(
        &self,
        authorization: &[u8],
    ) -> Result<sp::VerifyAuthorizationResponse, Status> {
        let request = sp::VerifyAuthorizationRequest {
            authorization: authorization.to_vec(),
        };
        self.pool.call(&request, self.rpc_timeout).await
    }
}
