//! How fast an organization's people are heard. Every node decodes, checks and keeps what an order holds: whoever has more to
//! say than this is a program that went wrong. Cluster-wide roles are not counted.

use std::sync::Arc;
use std::time::{Duration, Instant};

use decision::OrganizationId;
use wire::rpc::Rpc;
use wire::{Code, Failure};

use crate::limit::Limit;

/// Bytes a second of one person at this node. An organization has twice as many, so that colleagues find some left.
const PACED_BYTES: u32 = 128 << 10;
/// A message of up to so many is not counted: whatever colleagues send, a halt passes, and an approval as it stands.
pub const UNPACED_BYTES: usize = 2 << 10;
/// No message counts for more, whatever length it claims: no longer command is taken.
const COUNTED_BYTES_MAX: usize = 1 << 20;
/// Orders a second of one person and RPC that stop something: a script that ends sessions takes nothing from the kill switch.
const STOPS_MAX: u32 = 100;
/// How long a further one waits for its turn; where that comes later, it is to be sent again.
const STOP_WAITS: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub struct Pace {
    people: Limit<Arc<str>>,
    organizations: Limit<OrganizationId>,
    stops: Limit<(Arc<str>, &'static str)>,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            people: Limit::new(PACED_BYTES),
            organizations: Limit::new(2 * PACED_BYTES),
            stops: Limit::new(STOPS_MAX),
        }
    }
}

impl Pace {
    /// Lets a message of any length in once those before it are paid for. It is refused and not kept waiting: unread, it would
    /// fill its connection's window, and a halt behind it could not be sent.
    pub fn message(
        &self,
        person: &Arc<str>,
        organization: &OrganizationId,
        bytes: usize,
        now: Instant,
    ) -> Result<(), Failure> {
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

    /// Says how long an order that stops something waits, which counts as so many. Only the same person's of the same RPC are
    /// before it. A quarter of the caller's time at most: the rest is for carrying it out, and for the nodes to confirm it.
    pub fn stop(
        &self,
        person: Arc<str>,
        rpc: Rpc,
        orders: usize,
        within: Duration,
        now: Instant,
    ) -> Result<Duration, Failure> {
        let (key, longest) = ((person, rpc.path()), STOP_WAITS.min(within / 4));
        let wait = self.stops.debt(key.clone(), now);
        if wait > longest {
            return Err(later(wait.saturating_sub(longest), "orders that stop something"));
        }
        self.stops.spend(key, orders, now);
        Ok(wait)
    }
}

/// Clients send again after this, and give up at RATE_LIMITED.
fn later(wait: Duration, what: &str) -> Failure {
    let wait_ms = u64::try_from(wait.as_millis())
        .unwrap_or(u64::MAX)
        .saturating_add(1);
    let why = format!(
        "{what} have come too fast from this person or organization: send this again in {wait_ms} ms, and fewer at once"
    );
    Failure::new(Code::DaemonUnavailable, why).retry_after_ms(wait_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_messages_are_paid_for_by_their_sender_first() {
        let (pace, start) = (Pace::default(), Instant::now());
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
            let heard = pace.message(&person.into(), &of, bytes, now);
            assert_eq!(heard.is_ok(), is_let_in, "{person} at {second} s");
        }
    }

    #[test]
    fn a_stop_waits_behind_its_senders_own_and_a_refused_one_costs_nothing() {
        let (pace, now) = (Pace::default(), Instant::now());
        let stop = |person: &str, rpc, within_ms, now| {
            pace.stop(person.into(), rpc, 1, Duration::from_millis(within_ms), now)
        };
        // Who, what, with how much time; of a thousand how many are let in, and the last one's wait.
        let rows = [
            ("eve", Rpc::SessionsTerminate, 5_000, 151, STOP_WAITS),
            ("eve", Rpc::HaltsEngage, 5_000, 151, STOP_WAITS),
            ("ada", Rpc::HaltsEngage, 400, 111, Duration::from_millis(100)),
        ];
        for (person, rpc, within_ms, let_in, last) in rows {
            let waits = Vec::from_iter((0..1_000).filter_map(|_| stop(person, rpc, within_ms, now).ok()));
            assert_eq!(waits[100], Duration::ZERO);
            assert_eq!((waits.len(), waits.last()), (let_in, Some(&last)), "{person}");
            assert!(stop(person, rpc, within_ms, now + Duration::from_millis(10)).is_ok());
        }
    }
}
