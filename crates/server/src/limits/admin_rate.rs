//! Rate limits for the admin requests of tenant users, who are the users that belong to an
//! organization.
//!
//! Every node decodes, verifies and stores each admin command, so one tenant could otherwise slow
//! down the whole cluster. The limits are far above normal use, and cluster-wide roles are exempt.
//!
//! Stop commands, such as engaging a halt or terminating a session, have separate limits so that
//! other traffic cannot block the kill switch.

use std::sync::Arc;
use std::time::{Duration, Instant};

use haltgate_decision::OrganizationId;
use haltgate_protocol::RpcError;
use haltgate_protocol::rpc::Rpc;

use crate::limits::token_bucket::{RateLimiter, rate_limited, retry_after_ms};

/// The request bytes per second that one user may send to this node. An organization may send twice
/// as many, so one user cannot block the others.
const USER_BYTES_PER_SECOND: u32 = 128 << 10;
/// Messages up to this size are exempt from the byte limit. The byte limit therefore never rejects
/// a halt, or an approval that does not edit the call's parameters.
const EXEMPT_MESSAGE_BYTES: usize = 2 << 10;
/// The most that one message is charged, regardless of its declared length. Larger commands are
/// never accepted.
const MAX_CHARGED_BYTES: usize = 1 << 20;
/// The admin commands per second that one user may send, excluding stop commands.
const COMMANDS_PER_SECOND: u32 = 100;
/// The stop commands per second that one user may send. Halts are counted separately from the other
/// stop commands, so a script that terminates sessions cannot block the kill switch. One halt
/// covers a whole scope, so stopping a fleet does not need a high rate.
const STOPS_PER_SECOND: u32 = 20;
/// The longest time that a stop command waits for the rate limit. Beyond that, the client must
/// retry.
const STOP_WAIT_MAX: Duration = Duration::from_millis(500);

/// Limits the bytes and the commands that tenant users send.
#[derive(Debug)]
pub struct AdminRateLimiter {
    /// The bytes per second of each user.
    users: RateLimiter<Arc<str>>,
    /// The bytes per second of each organization.
    organizations: RateLimiter<OrganizationId>,
    /// The commands per second of each user, excluding stop commands.
    commands: RateLimiter<Arc<str>>,
    /// The stop commands per second of each user. The key is the user and whether the command is a
    /// halt.
    stops: RateLimiter<(Arc<str>, bool)>,
}

impl Default for AdminRateLimiter {
    fn default() -> Self {
        Self {
            users: RateLimiter::new(USER_BYTES_PER_SECOND),
            organizations: RateLimiter::new(2 * USER_BYTES_PER_SECOND),
            commands: RateLimiter::new(COMMANDS_PER_SECOND),
            stops: RateLimiter::new(STOPS_PER_SECOND),
        }
    }
}

impl AdminRateLimiter {
    /// Returns the name of each limit, and the largest fraction of it that anyone has used.
    pub fn used_ratios(&self, now: Instant) -> [(&'static str, f64); 3] {
        let bytes = self.users.used_ratio(now).max(self.organizations.used_ratio(now));
        [
            ("admin", self.commands.used_ratio(now)),
            ("admin_stop", self.stops.used_ratio(now)),
            ("bytes", bytes),
        ]
    }

    /// Accepts a message of any length unless earlier messages have overdrawn the byte limit.
    ///
    /// A message is rejected rather than delayed. An unread message would fill the HTTP/2 flow
    /// control window and block a halt on the same connection.
    pub fn check_message(
        &self,
        user: &Arc<str>,
        organization: &OrganizationId,
        bytes: usize,
        now: Instant,
    ) -> Result<(), RpcError> {
        if bytes <= EXEMPT_MESSAGE_BYTES {
            return Ok(());
        }
        let user_debt = self.users.debt(Arc::clone(user), now);
        let wait = user_debt.max(self.organizations.debt(organization.clone(), now));
        if !wait.is_zero() {
            return Err(retry_later(wait, "bytes", "large messages"));
        }
        let bytes = bytes.min(MAX_CHARGED_BYTES);
        self.users.spend(Arc::clone(user), bytes, now);
        self.organizations.spend(organization.clone(), bytes, now);
        Ok(())
    }

    /// Charges one admin command to the user's rate limit and returns how long the command must
    /// wait.
    ///
    /// A stop command that exceeds the limit may wait for up to a quarter of `timeout`, which
    /// leaves time to commit it. Any other command that exceeds the limit is rejected.
    pub fn check_command(
        &self,
        user: Arc<str>,
        rpc: Rpc,
        timeout: Duration,
        now: Instant,
    ) -> Result<Duration, RpcError> {
        if !rpc.is_stop() {
            let taken = self.commands.take(user, now);
            taken.map_err(|wait| rate_limited("admin", "admin commands from this user", wait))?;
            return Ok(Duration::ZERO);
        }
        let (key, max_wait) = ((user, rpc == Rpc::HaltsEngage), STOP_WAIT_MAX.min(timeout / 4));
        let wait = self.stops.debt(key.clone(), now);
        if wait > max_wait {
            return Err(retry_later(
                wait.saturating_sub(max_wait),
                "admin_stop",
                "stop commands",
            ));
        }
        self.stops.spend(key, 1, now);
        Ok(wait)
    }
}

/// Returns a retryable error. It does not use `RATE_LIMITED`, because clients do not retry that
/// code.
fn retry_later(wait: Duration, limit: &str, kind: &str) -> RpcError {
    let wait_ms = retry_after_ms(wait);
    let reason = format!(
        "too many {kind} from this user or organization; retry in {wait_ms} ms and reduce the request rate"
    );
    RpcError::limit_reached(limit, &reason).retry_after_ms(wait_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_messages_are_charged_to_sender_and_organization() {
        let (limiter, start) = (AdminRateLimiter::default(), Instant::now());
        // Columns: time in seconds, user, organization, message bytes, accepted.
        let rows = [
            (0, "eve", "acme", usize::MAX, true),
            (0, "eve", "acme", EXEMPT_MESSAGE_BYTES, true),
            (0, "ada", "globex", 256 << 10, true),
            (1, "ada", "globex", 256 << 10, true),
            (2, "ada", "globex", 256 << 10, false),
            (2, "bob", "acme", EXEMPT_MESSAGE_BYTES + 1, false),
            (3, "bob", "acme", 64 << 10, true),
            (6, "eve", "acme", EXEMPT_MESSAGE_BYTES + 1, false),
            (7, "eve", "acme", EXEMPT_MESSAGE_BYTES + 1, true),
        ];
        for (second, user, organization, bytes, accepted) in rows {
            let (organization, now) = (
                OrganizationId::parse(organization).unwrap(),
                start + Duration::from_secs(second),
            );
            let result = limiter.check_message(&user.into(), &organization, bytes, now);
            assert_eq!(result.is_ok(), accepted, "{user} at {second} s");
        }
    }

    #[test]
    fn commands_are_limited_per_user_and_rejections_are_free() {
        let (limiter, now) = (AdminRateLimiter::default(), Instant::now());
        // Columns: user, RPC, timeout in ms, accepted commands out of 1,000,
        // wait of the last accepted command in ms.
        let rows = [
            ("eve", Rpc::GuardsPutBundle, 5_000, 100, Some(0)),
            ("eve", Rpc::SessionsTerminate, 5_000, 31, Some(500)),
            ("eve", Rpc::SessionsPause, 5_000, 0, None),
            ("eve", Rpc::HaltsEngage, 5_000, 31, Some(500)),
            ("ada", Rpc::HaltsEngage, 400, 23, Some(100)),
        ];
        for (user, rpc, timeout_ms, accepted, last_ms) in rows {
            let timeout = Duration::from_millis(timeout_ms);
            let check = |now| limiter.check_command(user.into(), rpc, timeout, now);
            let waits = Vec::from_iter((0..1_000).filter_map(|_| check(now).ok()));
            let last = waits.last().map(Duration::as_millis);
            assert_eq!((waits.len(), last), (accepted, last_ms), "{user}: {rpc:?}");
        }
        let later = now + Duration::from_millis(50);
        for rpc in [Rpc::GuardsPutBundle, Rpc::SessionsPause, Rpc::HaltsEngage] {
            let result = limiter.check_command("eve".into(), rpc, Duration::from_secs(5), later);
            assert!(result.is_ok(), "{rpc:?}");
        }
    }
}
