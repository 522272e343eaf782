//! How fast an organization's people are heard. Every node decodes, checks and keeps what an order holds: whoever has more to
//! say than this is a program that went wrong. Cluster-wide roles are not counted.

use std::sync::Arc;
use std::time::{Duration, Instant};

use decision::OrganizationId;
use wire::rpc::Rpc;
use wire::{Code, RpcError};

use crate::limits::token_bucket::{RateLimiter, retry_after_ms, rate_limited};

/// Bytes a second of one person at this node. An organization has twice as many, so that colleagues find some left.
const PACED_BYTES: u32 = 128 << 10;
/// A message of up to so many is not counted: whatever colleagues send, a halt passes, and an approval as it stands.
const UNPACED_BYTES: usize = 2 << 10;
/// No message counts for more, whatever length it claims: no longer command is taken.
const COUNTED_BYTES_MAX: usize = 1 << 20;
/// Orders a second of one person, but for those that stop something.
const ORDERS_MAX: u32 = 100;
/// One person's halts a second, and as many other orders that stop something: a script that ends sessions takes nothing from
/// the kill switch.
const STOPS_MAX: u32 = 100;
/// How long a further one waits for its turn; where that comes later, it is to be sent again.
const STOP_WAITS: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub struct AdminRateLimiter {
    people: RateLimiter<Arc<str>>,
    organizations: RateLimiter<OrganizationId>,
    orders: RateLimiter<Arc<str>>,
    /// By whether they are halts.
    stops: RateLimiter<(Arc<str>, bool)>,
}

impl Default for AdminRateLimiter {
    fn default() -> Self {
        Self {
            people: RateLimiter::new(PACED_BYTES),
            organizations: RateLimiter::new(2 * PACED_BYTES),
            orders: RateLimiter::new(ORDERS_MAX),
            stops: RateLimiter::new(STOPS_MAX),
        }
    }
}

impl AdminRateLimiter {
    /// Lets a message of any length in once those before it are paid for. It is refused and not kept waiting: unread, it would
    /// fill its connection's window, and a halt behind it could not be sent.
    pub fn check_message(
        &self,
        person: &Arc<str>,
        organization: &OrganizationId,
        bytes: usize,
        now: Instant,
    ) -> Result<(), RpcError> {
        if bytes <= UNPACED_BYTES {
            return Ok(());
        }
        let own = self.people.debt(Arc::clone(person), now);
        let wait = own.max(self.organizations.debt(organization.clone(), now));
        if !wait.is_zero() {
            return Err(later(wait, "long messages"));
        }
        let bytes = bytes.min(COUNTED_BYTES_MAX);
        self.people.spend(Arc::clone(person), bytes, now);
        self.organizations.spend(organization.clone(), bytes, now);
        Ok(())
    }

    /// Says how long an order waits. The certificates of its signature go into the log, too: many count as further orders.
    ///
    /// Only one that stops something waits, and for a quarter of the caller's time at most: the rest is for carrying it out, and
    /// for the nodes to confirm it.
    pub fn check_command(
        &self,
        person: Arc<str>,
        rpc: Rpc,
        certificate_bytes: usize,
        timeout: Duration,
        now: Instant,
    ) -> Result<Duration, RpcError> {
        let further = certificate_bytes / UNPACED_BYTES;
        if !rpc.stops() {
            let taken = self.orders.take(Arc::clone(&person), now);
            taken.map_err(|wait| rate_limited("admin", wait))?;
            self.orders.spend(person, further, now);
            return Ok(Duration::ZERO);
        }
        let (key, longest) = ((person, rpc == Rpc::HaltsEngage), STOP_WAITS.min(timeout / 4));
        let wait = self.stops.debt(key.clone(), now);
        if wait > longest {
            return Err(later(wait.saturating_sub(longest), "orders that stop something"));
        }
        self.stops.spend(key, further.saturating_add(1), now);
        Ok(wait)
    }
}

/// Clients send again after this, and give up at RATE_LIMITED.
fn later(wait: Duration, what: &str) -> RpcError {
    let wait_ms = retry_after_ms(wait);
    let reason = format!(
        "{what} have come too fast from this person or organization: send this again in {wait_ms} ms, and fewer at once"
    );
    RpcError::new(Code::DaemonUnavailable, reason).retry_after_ms(wait_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_messages_are_paid_for_by_their_sender_first() {
        let (pace, start) = (AdminRateLimiter::default(), Instant::now());
        // When in seconds, who, of which organization, bytes, and whether it is let in.
        let rows = [
            (0, "eve", "acme", usize::MAX, true),
            (0, "eve", "acme", UNPACED_BYTES, true),
            (0, "ada", "globex", 256 << 10, true),
            (1, "ada", "globex", 256 << 10, true),
            (2, "ada", "globex", 256 << 10, false),
            (2, "bob", "acme", UNPACED_BYTES + 1, false),
            (3, "bob", "acme", 64 << 10, true),
            (6, "eve", "acme", UNPACED_BYTES + 1, false),
            (7, "eve", "acme", UNPACED_BYTES + 1, true),
        ];
        for (second, person, of, bytes, is_let_in) in rows {
            let (of, now) = (
                OrganizationId::parse(of).unwrap(),
                start + Duration::from_secs(second),
            );
            let heard = pace.check_message(&person.into(), &of, bytes, now);
            assert_eq!(heard.is_ok(), is_let_in, "{person} at {second} s");
        }
    }

    #[test]
    fn an_order_is_counted_with_its_senders_own_and_a_refused_one_costs_nothing() {
        let (pace, now) = (AdminRateLimiter::default(), Instant::now());
        // Who, what, bytes of certificates, with how much time; of a thousand how many are let in, and the last one's wait.
        let rows = [
            ("eve", Rpc::GuardsPutBundle, 2_047, 5_000, 100, Some(0)),
            ("eve", Rpc::SessionsTerminate, 0, 5_000, 151, Some(500)),
            ("eve", Rpc::SessionsPause, 0, 5_000, 0, None),
            ("eve", Rpc::HaltsEngage, 0, 5_000, 151, Some(500)),
            ("ada", Rpc::HaltsEngage, 0, 400, 111, Some(100)),
            ("bob", Rpc::GuardsPutBundle, 8 << 10, 5_000, 20, Some(0)),
            ("bob", Rpc::HaltsEngage, 8 << 10, 5_000, 31, Some(500)),
        ];
        for (person, rpc, certificates, within_ms, let_in, last_ms) in rows {
            let timeout = Duration::from_millis(within_ms);
            let order = |now| pace.check_command(person.into(), rpc, certificates, timeout, now);
            let waits = Vec::from_iter((0..1_000).filter_map(|_| order(now).ok()));
            let last = waits.last().map(Duration::as_millis);
            assert_eq!((waits.len(), last), (let_in, last_ms), "{person}: {rpc:?}");
        }
        let later = now + Duration::from_millis(10);
        for rpc in [Rpc::GuardsPutBundle, Rpc::SessionsPause, Rpc::HaltsEngage] {
            let heard = pace.check_command("eve".into(), rpc, 0, Duration::from_secs(5), later);
            assert!(heard.is_ok(), "{rpc:?}");
        }
    }
}
