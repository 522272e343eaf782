//! The agent RPCs that have one response. Each has one timeout that covers all of its attempts.
//!
//! An agent registers a session, which represents one run. Before each tool call it requests a
//! verdict (ALLOW, DENY or approval required) with `pre_exec`, and afterward it reports the outcome
//! with `post_exec`.

use std::any::Any;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use haltgate_decision::NanoUsd;
use haltgate_guarded_call::{Registration, attempt_token, call_id, request_id};
use haltgate_protocol::agent::VERDICT_AGE_MAX;
use haltgate_protocol::proto::shackle::v1 as sp;
use haltgate_protocol::rpc::{Rpc, ServerStreaming, Unary};
use tonic::{Response, Status, Streaming};

use crate::bearer_token::{Bearer, TokenFile, TokenSource};
use crate::connection_pool::Pool;
use crate::malformed_verdict;
use crate::retry::RetryPolicy;
use crate::session_watch::SessionWatch;
use crate::tls::{Credentials, OpenError};
use crate::transport::Transport;

/// The default time that a tool call waits for its verdict before it is denied locally. It covers a
/// leader election and the time in which a fleet reconnects. Other RPCs have the same default.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout of all other RPCs, as a multiple of a verdict timeout that the application sets.
const RPC_TIMEOUT_FACTOR: u32 = 10;

/// An agent's connection to a cluster. Clones are cheap and share the connections.
///
/// Requests are retried on other nodes until they time out. A failed request returns the status
/// that [`Pool::call`] reports.
#[derive(Debug, Clone)]
pub struct Client {
    pool: Arc<Pool>,
    authorization: Option<Bearer>,
    /// The timeout of the RPCs that a tool call waits for.
    deadline: Duration,
    /// The timeout of all other RPCs.
    pub(crate) rpc_timeout: Duration,
    /// Whether verdict requests and reports share streams.
    is_multiplexed: bool,
    /// The age above which an ALLOW is requested again.
    verdict_age_max: Duration,
    retries_rate_limits: bool,
    /// The sessions of this client's credential.
    pub(crate) watch: Arc<SessionWatch>,
}

/// The cluster's response to the report of a call's outcome.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Settlement {
    /// The amount that the report was charged, if the node stated it.
    pub charged: Option<NanoUsd>,
    /// One message for each field of the report that the node corrected or ignored.
    pub warnings: Vec<String>,
}

impl Client {
    /// Creates a client with a certificate for the gRPC ports at these `host:port` addresses. It
    /// connects on first use.
    ///
    /// # Errors
    /// Fails if a credential file is unreadable or malformed, or if the addresses are missing or
    /// invalid.
    pub fn open(endpoints: &[String], credentials: &Credentials) -> Result<Self, OpenError> {
        Pool::open(endpoints, credentials).map(Self::new)
    }

    /// Creates a client without a certificate for the nodes at these `https://HOST:PORT` or
    /// `unix:///PATH` URLs. It connects on first use, and needs a key from [`Client::with_api_key`].
    /// `ca` is the PEM file that the nodes' certificates must chain to. It is read only for HTTPS.
    /// An empty path selects the system's CA certificates.
    ///
    /// # Errors
    /// Fails if the CA file is unreadable or malformed, or if the URLs are missing or invalid.
    pub fn connect(urls: &[String], ca: &Path) -> Result<Self, OpenError> {
        Pool::new(urls, Transport::ApiKey { ca: ca.to_owned() }).map(Self::new)
    }

    /// Creates the client of an LLM proxy for the nodes at these `https://HOST:PORT` URLs. With a key
    /// from [`Client::with_api_key`], it acts for the key's holder. Without one, it can only report
    /// the proxy's calls and renew their holds.
    ///
    /// # Errors
    /// Fails if a credential file is unreadable or malformed, or if the URLs are missing or invalid.
    pub fn connect_as_proxy(urls: &[String], credentials: &Credentials) -> Result<Self, OpenError> {
        Pool::new(urls, Transport::Proxy(credentials.clone())).map(Self::new)
    }

    fn new(pool: Pool) -> Self {
        pool.prefer_random_node();
        Self {
            pool: Arc::new(pool),
            authorization: None,
            deadline: VERDICT_TIMEOUT,
            rpc_timeout: VERDICT_TIMEOUT,
            verdict_age_max: VERDICT_AGE_MAX,
            retries_rate_limits: true,
            watch: Arc::default(),
            is_multiplexed: false,
        }
    }

    /// Returns the addresses or URLs of the nodes, as they were passed to the constructor.
    pub fn endpoints(&self) -> &[String] {
        &self.pool.endpoints
    }

    /// Returns a client that sends `key` with each request, and shares this client's connections.
    /// Its requests fail with `UNAUTHENTICATED` if the key is not valid, or if this client was
    /// created with a certificate. The key can also be a JWT from a trusted issuer.
    #[must_use]
    pub fn with_api_key(&self, key: &str) -> Self {
        self.with_bearer(Bearer::fixed(key))
    }

    /// Like [`Client::with_api_key`], but reads the key or JWT from a [`TokenFile`]. Sessions and
    /// their event streams continue when the file changes.
    ///
    /// # Errors
    /// Fails if the file cannot be read or does not contain exactly one token.
    pub fn with_api_key_file(&self, path: &Path) -> Result<Self, OpenError> {
        Ok(self.with_token_source(Arc::new(TokenFile::open(path)?)))
    }

    /// Like [`Client::with_api_key`], but asks `source` for the token of each request.
    #[must_use]
    pub fn with_token_source(&self, source: Arc<dyn TokenSource>) -> Self {
        self.with_bearer(Bearer::Changing(source))
    }

    fn with_bearer(&self, bearer: Bearer) -> Self {
        Self {
            authorization: Some(bearer),
            watch: Arc::default(),
            ..self.clone()
        }
    }

    /// Returns a client that has the same settings but its own connections. A connection carries at
    /// most 1,024 requests at a time, so a caller with many open streams needs several.
    ///
    /// # Errors
    /// Fails if a credential file has become unreadable or malformed.
    pub fn with_own_connections(&self) -> Result<Self, OpenError> {
        Ok(Self {
            pool: Arc::new(self.pool.duplicate()?),
            ..self.clone()
        })
    }

    /// Returns whether a node responds. This needs no API key, and does not show that the cluster
    /// has a leader.
    pub async fn is_reachable(&self) -> bool {
        self.pool.is_reachable(self.rpc_timeout).await
    }

    /// Sets the timeout for obtaining a verdict or redeeming a ticket, including retries. All other
    /// RPCs get ten times this timeout.
    ///
    /// By default, a verdict has 10 seconds, and an ALLOW is requested again if the node checked the
    /// kill switch more than 500 ms earlier. If a timeout is set, that limit rises to a quarter of it.
    #[must_use]
    pub fn deadline(self, deadline: Duration) -> Self {
        Self {
            deadline,
            rpc_timeout: deadline.saturating_mul(RPC_TIMEOUT_FACTOR),
            verdict_age_max: VERDICT_AGE_MAX.max(deadline / 4),
            ..self
        }
    }

    /// Sets the same timeout for all RPCs.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> Self {
        Self {
            rpc_timeout: timeout,
            ..self.deadline(timeout)
        }
    }

    /// Returns `RATE_LIMITED` at once instead of waiting and retrying. This suits a relay whose own
    /// clients retry.
    #[must_use]
    pub fn report_rate_limits(self) -> Self {
        Self {
            retries_rate_limits: false,
            ..self
        }
    }

    fn retry_policy(&self, timeout: Duration) -> RetryPolicy {
        RetryPolicy {
            timeout,
            silence_max: timeout / 10 * 3,
            waits_for_slow_node: true,
            age_max: self.verdict_age_max,
            retries_rate_limits: self.retries_rate_limits,
        }
    }

    /// Makes all PreExec and PostExec requests with the same credential share one stream, which
    /// saves CPU time in a long-lived client that sends many requests. Results, timeouts and
    /// retries stay the same. A request that no stream can carry is sent as a unary RPC.
    #[must_use]
    pub fn multiplexed(self) -> Self {
        Self {
            is_multiplexed: true,
            ..self
        }
    }

    /// Opens or resumes a session.
    pub async fn register(&self, registration: &Registration) -> Result<sp::RegisterResponse, Status> {
        self.register_request(registration.to_request("haltgate-client"))
            .await
    }

    /// Opens or resumes a session with a complete request. If it has no request ID, one is generated
    /// so that retries are idempotent.
    pub async fn register_request(
        &self,
        mut request: sp::RegisterRequest,
    ) -> Result<sp::RegisterResponse, Status> {
        if request.request_id.is_empty() {
            request.request_id = request_id();
        }
        self.call(&request, self.rpc_timeout).await
    }

    /// Requests a verdict for a tool call. If the request has no request ID or attempt token, they
    /// are generated so that retries are idempotent. Run the tool only if the verdict is ALLOW and
    /// `replayed` is false.
    ///
    /// # Errors
    /// Fails if no verdict was received. The tool must not run in that case.
    pub async fn pre_exec(&self, mut request: sp::PreExecRequest) -> Result<sp::PreExecResponse, Status> {
        if request.request_id.is_empty() {
            request.request_id = call_id();
        }
        if request.attempt.is_empty() {
            request.attempt = attempt_token();
        }
        self.call(&request, self.deadline).await
    }

    /// Counts a call for which a gateway could not even request a verdict, so that the cluster's
    /// availability metric includes it. Failed requests for a verdict or a session count already.
    pub fn record_unanswered_call(&self) {
        self.pool.unanswered.add_one();
    }

    /// Reports the outcome and cost of a call. The call is charged only once, even if the report is
    /// repeated.
    ///
    /// # Errors
    /// Fails if the report was not accepted. The amount that was reserved for the call is then
    /// charged when the reservation expires.
    pub async fn post_exec(&self, report: &sp::PostExecNotification) -> Result<Settlement, Status> {
        let response = self.send(report, self.rpc_timeout).await?;
        Ok(Settlement {
            charged: haltgate_protocol::agent::report::charged(response.metadata()),
            warnings: haltgate_protocol::agent::report::warnings(response.metadata()),
        })
    }

    /// Sends a request with retries, and returns the response with its metadata.
    async fn send<M: Unary>(&self, message: &M, timeout: Duration) -> Result<Response<M::Reply>, Status> {
        let authorization = self.authorization.as_ref();
        let policy = self.retry_policy(timeout);
        // The `const` block ensures that `call_for_tool` is compiled only for these RPCs.
        let mut response = if const { matches!(M::RPC, Rpc::PreExec | Rpc::PostExec | Rpc::Redeem) } {
            let is_multiplexed = self.is_multiplexed && M::RPC != Rpc::Redeem;
            self.pool
                .call_for_tool(authorization, message, policy, is_multiplexed)
                .await?
        } else {
            self.pool.call_as(authorization, message, policy).await?
        };
        let request: &dyn Any = message;
        let reply: &mut dyn Any = response.get_mut();
        if let (Some(request), Some(verdict)) = (
            request.downcast_ref::<sp::PreExecRequest>(),
            reply.downcast_mut::<sp::PreExecResponse>(),
        ) {
            malformed_verdict::sanitize(request, verdict);
        }
        Ok(response)
    }

    /// Keeps a session alive. The response indicates whether the session is halted.
    pub async fn heartbeat(&self, heartbeat: &sp::Heartbeat) -> Result<sp::HeartbeatAck, Status> {
        self.call(heartbeat, self.rpc_timeout).await
    }

    /// Reads a session's state.
    pub async fn session_state(&self, session: &str) -> Result<sp::SessionState, Status> {
        let request = sp::GetSessionStateRequest {
            session_id: session.to_owned(),
            allow_stale: false,
        };
        self.call(&request, self.rpc_timeout).await
    }

    /// Ends a session. Budget that is still reserved for unreported calls is charged or released,
    /// according to the guard's `unsettled_policy`.
    pub async fn end_session(&self, session: &str) -> Result<sp::EndSessionResponse, Status> {
        let request = sp::EndSessionRequest {
            session_id: session.to_owned(),
            request_id: request_id(),
        };
        self.call(&request, self.rpc_timeout).await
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
        self.call(&request, self.deadline).await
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
        self.call(&request, self.rpc_timeout).await
    }

    /// Sends any unary request with this client's credentials, and retries it until `timeout`.
    pub async fn call<M: Unary>(&self, message: &M, timeout: Duration) -> Result<M::Reply, Status> {
        self.send(message, timeout).await.map(Response::into_inner)
    }

    /// Opens any server stream with this client's credentials.
    pub async fn subscribe<M: ServerStreaming>(&self, message: &M) -> Result<Streaming<M::Reply>, Status> {
        let authorization = self.authorization.as_ref();
        self.pool
            .subscribe_as(authorization, message, self.retry_policy(self.rpc_timeout))
            .await
    }
}
