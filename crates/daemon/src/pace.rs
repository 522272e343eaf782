//! How fast an organization's people are heard. Every node decodes, checks and keeps what an order holds: whoever has more to
//! say than this is a program that went wrong. Cluster-wide roles are not counted.

use std::sync::Arc;
use std::time::{Duration, Instant};

use decision::OrganizationId;
use wire::{Code, Failure};

use crate::limit::Limit;

/// Bytes a second of one person at this node. An organization has twice as many, so that colleagues find some left.
const PACED_BYTES: u32 = 128 << 10;
/// A message of up to so many is not counted: whatever colleagues send, a halt or an approval passes.
pub const UNPACED_BYTES: usize = 2 << 10;
/// No message counts for more, whatever length it claims: no longer command is taken.
const COUNTED_BYTES_MAX: usize = 1 << 20;
/// Orders a second of one person that stop something. Other orders take nothing from these.
const STOPS_MAX: u32 = 100;
/// How long a further one waits for its turn; where that comes later, it is to be sent again.
const STOP_WAITS: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub struct Pace {
    people: Limit<Arc<str>>,
    organizations: Limit<OrganizationId>,
    stops: Limit<Arc<str>>,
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

    /// Says how long an order that stops something waits, which counts as so many. Only the same person's stops are before it.
    pub fn stop(&self, person: Arc<str>, orders: usize, now: Instant) -> Result<Duration, Failure> {
        let wait = self.stops.debt(Arc::clone(&person), now);
        if wait > STOP_WAITS {
            return Err(later(
                wait.saturating_sub(STOP_WAITS),
                "orders that stop something",
            ));
        }
        self.stops.spend(person, orders, now);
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
        let waits = Vec::from_iter((0..1_000).filter_map(|_| pace.stop("eve".into(), 1, now).ok()));
        assert_eq!(
            (waits[100], waits.len(), waits[150]),
            (Duration::ZERO, 151, STOP_WAITS)
        );
        assert_eq!(pace.stop("ada".into(), 1, now).unwrap(), Duration::ZERO);
        assert!(
            pace.stop("eve".into(), 1, now + Duration::from_millis(10))
                .is_ok()
        );
    }
}
