//! Applies the configured rate limits to admitted requests.
//!
//! Agents open a session with Register and send a PreExec request before each tool call. A tenant
//! user is a user who belongs to an organization. A stop command is an admin command that only
//! stops something, such as engaging the kill switch.

use std::hash::Hash;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use haltgate_cluster::{Permit, QuotaKey, QuotaPool};
use haltgate_decision::{OrganizationId, SessionId};
use haltgate_wire::RpcError;
use haltgate_wire::rpc::Rpc;

use crate::auth::admission::RequestContext;
use crate::config::LimitsSection;
use crate::identity::Identity;
use crate::identity::caller::Caller;
use crate::limits::admin_rate::AdminRateLimiter;
use crate::limits::load_shed::LoadShedder;
use crate::limits::token_bucket::{RateLimiter, rate_limited};
use crate::telemetry::metrics::Metrics;

/// The memory for the parsed parameters of large calls that are being decided.
const PARSED_PARAMS_BYTES_MAX: usize = 1 << 30;
/// How much larger than its JSON a parsed value can be. A list of one-digit numbers needs 32 bytes
/// for every 2 bytes of text.
const PARSED_SIZE_FACTOR: usize = 16;
/// Parameters up to this size are limited only by the number of requests in flight.
const SMALL_PARAMS_BYTES: usize = 16 << 10;
/// The client errors per second that one identity receives without delay. Legitimate clients stay
/// far below this rate, and unlimited error responses would take CPU time from other callers.
const ERRORS_PER_SECOND: u32 = 100;

/// The rate limiters and the load shedder of a node.
pub struct RateLimits {
    admin: AdminRateLimiter,
    pub shedder: LoadShedder,
    identities: RateLimiter<Arc<str>>,
    sessions: RateLimiter<(Arc<str>, SessionId)>,
    registrations: RateLimiter<(IpAddr, Arc<str>)>,
    errors: RateLimiter<QuotaKey>,
    parsed_params: Arc<QuotaPool>,
    metrics: Arc<Metrics>,
}

impl RateLimits {
    pub fn new(limits: &LimitsSection, metrics: Arc<Metrics>) -> Self {
        Self {
            admin: AdminRateLimiter::default(),
            shedder: LoadShedder::new(Duration::from_millis(limits.overload_wait_ms)),
            identities: RateLimiter::new(limits.calls_per_second_per_identity),
            sessions: RateLimiter::new(limits.calls_per_second_per_session),
            registrations: RateLimiter::new(limits.registers_per_second_per_address),
            errors: RateLimiter::new(ERRORS_PER_SECOND),
            parsed_params: QuotaPool::new(PARSED_PARAMS_BYTES_MAX),
            metrics,
        }
    }

    /// Reserves the memory for parsing a call's parameters, which have `bytes` bytes as JSON. Small
    /// parameters need no reservation.
    pub fn reserve_params_memory(
        &self,
        ctx: &RequestContext,
        bytes: usize,
    ) -> Result<Option<Permit>, RpcError> {
        if bytes <= SMALL_PARAMS_BYTES {
            return Ok(None);
        }
        let parsed_bytes = bytes.saturating_mul(PARSED_SIZE_FACTOR);
        let permit = self
            .parsed_params
            .try_acquire(&ctx.caller.quota_key, parsed_bytes);
        let reason = "this identity or organization has too many calls with large arguments in progress on this node; retry later";
        permit
            .map(Some)
            .ok_or_else(|| RpcError::unavailable(reason).retry_after_ms(50))
    }

    /// Charges an agent request to the caller's identity.
    pub fn check_identity(&self, ctx: &RequestContext) -> Result<(), RpcError> {
        // A proxy reports the calls of many identities, and each call has already been counted.
        if matches!(ctx.identity, Identity::Proxy { .. }) {
            return Ok(());
        }
        let subject = "this identity (`limits.calls_per_second_per_identity`)";
        let key = ctx.caller.quota_key.name();
        self.take(ctx, "identity", subject, &self.identities, key)
    }

    /// Charges a PreExec request to its session.
    pub fn check_session(&self, ctx: &RequestContext, session: &SessionId) -> Result<(), RpcError> {
        let subject = "this session (`limits.calls_per_second_per_session`)";
        let key = (ctx.caller.quota_key.name(), session.clone());
        self.take(ctx, "calls", subject, &self.sessions, key)
    }

    /// Charges a Register request to the caller's identity and address.
    pub fn check_registration(&self, ctx: &RequestContext) -> Result<(), RpcError> {
        let subject = "new sessions (`limits.registers_per_second_per_address`)";
        let key = (ctx.caller.address, ctx.caller.quota_key.name());
        self.take(ctx, "registrations", subject, &self.registrations, key)
    }

    /// Waits until the identity and session limits allow one request of a `PreExecStream`.
    pub async fn wait_for_call(&self, caller: &Caller, session: &str) {
        let name = caller.quota_key.name();
        self.identities.wait(Arc::clone(&name)).await;
        if let Ok(session) = SessionId::parse(session) {
            self.sessions.wait((name, session)).await;
        }
    }

    /// Counts a client error, and waits if the caller causes too many (tarpitting). The wait ends
    /// before the client's deadline, because a client may treat a timeout as a node failure.
    pub async fn delay_error(&self, caller: &Caller, time_left: Duration) {
        let delay = self.errors.reserve(caller.quota_key.clone(), Instant::now());
        tokio::time::sleep(delay.min(time_left / 2)).await;
    }

    /// Charges the bytes of a message to a tenant user and to that user's organization.
    pub fn check_admin_message(
        &self,
        user: &Arc<str>,
        organization: &OrganizationId,
        bytes: usize,
    ) -> Result<(), RpcError> {
        let result = self
            .admin
            .check_message(user, organization, bytes, Instant::now());
        result.inspect_err(|_| {
            self.metrics
                .rate_limited_total
                .with_label_values(&["bytes"])
                .inc()
        })
    }

    /// Charges an admin command to a tenant user. A stop command may wait briefly instead of failing.
    pub async fn check_admin_command(&self, ctx: &RequestContext) -> Result<(), RpcError> {
        let (user, timeout, now) = (ctx.caller.quota_key.name(), ctx.time_left(), Instant::now());
        let certificates = ctx.signature.iter().flat_map(|signature| &signature.certificates);
        let bytes = certificates.map(|der| der.len()).sum();
        let wait = self.admin.check_command(user, ctx.rpc, bytes, timeout, now);
        let label = if ctx.rpc.is_stop() { "admin_stop" } else { "admin" };
        let rejected = &self.metrics.rate_limited_total;
        let wait = wait.inspect_err(|_| rejected.with_label_values(&[label]).inc())?;
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
        Ok(())
    }

    /// Takes one token. `label` names the limit in the metrics, and `subject` in the error message.
    fn take<K: Hash + Eq>(
        &self,
        ctx: &RequestContext,
        label: &str,
        subject: &str,
        limiter: &RateLimiter<K>,
        key: K,
    ) -> Result<(), RpcError> {
        // A streamed request has already taken its tokens in `wait_for_call`.
        if ctx.rpc == Rpc::PreExecStream {
            return Ok(());
        }
        limiter.take(key, Instant::now()).map_err(|wait| {
            self.metrics.rate_limited_total.with_label_values(&[label]).inc();
            rate_limited(subject, wait)
        })
    }
}
