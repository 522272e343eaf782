//! Applies the configured rate limits to admitted requests.
//!
//! Agents open a session with Register and send a PreExec request before each tool call. A tenant
//! user is a user who belongs to an organization. A stop command is an admin command that only
//! stops something, such as engaging the kill switch.

use std::sync::Arc;
use std::time::{Duration, Instant};

use haltgate_decision::{Keyword, OrganizationId, SessionId};
use haltgate_limits::QuotaKey;
use haltgate_protocol::RpcError;

use crate::auth::admission::RequestContext;
use crate::config::LimitsSection;
use crate::identity::caller::Caller;
use crate::limits::admin_rate::AdminRateLimiter;
use crate::limits::token_bucket::{RateLimiter, rate_limited};
use crate::telemetry::metrics::Metrics;

/// The client errors per second that one identity receives without delay. Legitimate clients stay
/// far below this rate, and unlimited error responses would take CPU time from other callers.
const ERRORS_PER_SECOND: u32 = 100;
/// The number of requests per second with unknown credentials that one client network may send.
/// Each of them causes a lookup on the leader, so the limit protects the leader as well as slowing
/// brute-force attacks.
const UNKNOWN_CREDENTIALS_PER_SECOND: u32 = 10;
/// The sign-in requests per second that one client may send to an issuer, and the sign-ins per
/// second that one issuer may write to the log.
const SIGN_INS_PER_SECOND: u32 = 20;
/// How far an issuer may run ahead of that rate.
const ISSUER_BURST: Duration = Duration::from_secs(10);
/// The sustained interval between the sign-ins of one user, and how far a user may run ahead of it.
const SECONDS_PER_USER_SIGN_IN: usize = 10;
const USER_BURST: Duration = Duration::from_secs(1_200);

/// The codes or confirmations per second that one address or user may send, and how far it may run
/// ahead. A company's users can share an address. A code has 34 bits and is valid for ten minutes.
const LOGIN_REQUESTS_PER_SECOND: u32 = 8;
const LOGIN_REQUEST_BURST: Duration = Duration::from_secs(60);
/// How far an address may run ahead of one new login per second.
const NEW_LOGIN_BURST: Duration = Duration::from_secs(240);

/// The rate limiters of a node.
pub struct RateLimits {
    admin: AdminRateLimiter,
    sessions: RateLimiter<(Arc<str>, SessionId)>,
    errors: RateLimiter<QuotaKey>,
    unknown_credentials: RateLimiter<Arc<str>>,
    sign_ins: RateLimiter<Arc<str>>,
    login_requests: RateLimiter<Arc<str>>,
    new_logins: RateLimiter<Arc<str>>,
    anonymous_writes: RateLimiter<()>,
    issuer_writes: RateLimiter<(Keyword, bool)>,
    user_writes: RateLimiter<(Keyword, String)>,
    metrics: Arc<Metrics>,
}

impl RateLimits {
    pub fn new(limits: &LimitsSection, metrics: Arc<Metrics>) -> Self {
        Self {
            admin: AdminRateLimiter::default(),
            sessions: RateLimiter::new(limits.calls_per_second_per_session),
            errors: RateLimiter::new(ERRORS_PER_SECOND),
            unknown_credentials: RateLimiter::new(UNKNOWN_CREDENTIALS_PER_SECOND),
            sign_ins: RateLimiter::new(SIGN_INS_PER_SECOND),
            login_requests: RateLimiter::new(LOGIN_REQUESTS_PER_SECOND),
            new_logins: RateLimiter::new(1),
            anonymous_writes: RateLimiter::new(SIGN_INS_PER_SECOND),
            issuer_writes: RateLimiter::new(SIGN_INS_PER_SECOND),
            user_writes: RateLimiter::new(1),
            metrics,
        }
    }

    /// Charges a PreExec request to its session.
    pub fn check_session(&self, ctx: &RequestContext, session: &SessionId) -> Result<(), RpcError> {
        let subject = "this session, which `limits.calls_per_second_per_session` sets";
        let key = (ctx.caller.quota_key.name(), session.clone());
        let taken = self.sessions.take(key, Instant::now());
        taken.map_err(|wait| self.refuse("calls", subject, wait))
    }

    /// Charges the lookup of a credential that this node does not know to the client's network.
    pub fn check_unknown_credential(&self, connection: &Caller) -> Result<(), RpcError> {
        let subject = "requests with unknown API keys from this address";
        let taken = self
            .unknown_credentials
            .take(connection.quota_key.name(), Instant::now());
        taken.map_err(|wait| self.refuse("unknown_keys", subject, wait))
    }

    /// Waits until a client may send a sign-in request. The caller must limit the number
    /// of requests that wait.
    pub async fn wait_for_sign_in(&self, client: &QuotaKey) {
        let (key, now) = (client.name(), Instant::now());
        self.sign_ins.spend(Arc::clone(&key), 1, now);
        tokio::time::sleep(self.sign_ins.debt(key, now)).await;
    }

    /// Charges the log entry of a sign-in to the user and to the issuer. The users who can engage
    /// the kill switch have a separate limit, which the others cannot use up.
    pub fn check_sign_in_write(
        &self,
        issuer: &Keyword,
        subject: &str,
        can_halt: bool,
    ) -> Result<(), RpcError> {
        let (user, issuer) = ((issuer.clone(), subject.to_owned()), (issuer.clone(), can_halt));
        let taken = self
            .user_writes
            .take_with_burst(user, SECONDS_PER_USER_SIGN_IN, USER_BURST);
        taken.map_err(|wait| self.refuse("logins", "the sign-ins of this user", wait))?;
        let taken = self.issuer_writes.take_with_burst(issuer, 1, ISSUER_BURST);
        taken.map_err(|wait| self.refuse("logins", "the sign-ins with this issuer", wait))
    }

    /// Charges a code or a request for a confirmation to its sender, which is an address or a user.
    pub fn check_login_request(&self, sender: &QuotaKey) -> Result<(), RpcError> {
        let taken = self
            .login_requests
            .take_with_burst(sender.name(), 1, LOGIN_REQUEST_BURST);
        taken.map_err(|wait| self.refuse("logins", "the login requests and codes from this sender", wait))
    }

    /// Charges the log entry of a new login's request, which no credential has authenticated.
    pub fn check_new_login(&self, address: &QuotaKey) -> Result<(), RpcError> {
        let taken = self
            .new_logins
            .take_with_burst(address.name(), 1, NEW_LOGIN_BURST);
        taken.map_err(|wait| self.refuse("logins", "the new logins from this address", wait))?;
        let taken = self.anonymous_writes.take_with_burst((), 1, LOGIN_REQUEST_BURST);
        taken.map_err(|wait| self.refuse("logins", "the new logins on this node", wait))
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
        let wait = self.admin.check_command(user, ctx.rpc, timeout, now);
        let label = if ctx.rpc.is_stop() { "admin_stop" } else { "admin" };
        let rejected = &self.metrics.rate_limited_total;
        let wait = wait.inspect_err(|_| rejected.with_label_values(&[label]).inc())?;
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
        Ok(())
    }

    /// Sets the gauges of the rate limits.
    pub fn collect_metrics(&self) {
        let now = Instant::now();
        let own = [
            ("calls", self.sessions.used_ratio(now)),
            ("unknown_keys", self.unknown_credentials.used_ratio(now)),
        ];
        for (limit, ratio) in own.into_iter().chain(self.admin.used_ratios(now)) {
            self.metrics
                .limit_used_ratio
                .with_label_values(&[limit])
                .set(ratio);
        }
    }

    fn refuse(&self, limit: &str, subject: &str, wait: Duration) -> RpcError {
        self.metrics.rate_limited_total.with_label_values(&[limit]).inc();
        rate_limited(limit, subject, wait)
    }
}

#[cfg(test)]
mod tests {
    use super::{Arc, Keyword, LimitsSection, Metrics, RateLimits};

    #[tokio::test(start_paused = true)]
    async fn members_cannot_use_up_the_sign_ins_of_operators_or_of_another_issuer() {
        let metrics = Arc::new(Metrics::new().unwrap());
        let limits = RateLimits::new(&LimitsSection::default(), metrics);
        let admits = |issuer: &str, user: u32, can_halt| {
            let issuer = Keyword::parse(issuer).unwrap();
            limits
                .check_sign_in_write(&issuer, &user.to_string(), can_halt)
                .is_ok()
        };
        assert!((0..10_000).any(|user| !admits("company", user, false)));
        assert!((0..100).all(|user| admits("company", user, true) && admits("other", user, false)));
    }
}
