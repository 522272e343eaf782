//! Keeps the model calls that wait for a balance in the order of their arrival.
//!
//! Only the cluster knows which balances a call needs. It names the one that blocks a call, and the
//! call joins the line for that balance. Only the first call in a line asks again, so a large batch
//! adds no load. A new call tells the cluster which balances have a line, and is sent to that line if
//! it needs one of them. Other calls are not delayed.
//!
//! Each proxy has its own lines, so the calls of another proxy can overtake them.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::capacity::{Consumer, Pool, Reservation};
use crate::cluster::backoff::Backoff;
use crate::failure::Failure;

/// The longest time between the attempts of the first call in a line. The holds that it waits for can
/// belong to other proxies.
pub const POLL_DELAY_MAX: Duration = Duration::from_millis(500);
/// The most balances that the cluster accepts in one request.
const AWAITED_BALANCES_MAX: usize = 64;
/// The memory that a waiting request uses in addition to its body.
const REQUEST_BYTES: usize = 32 << 10;

/// The waiting calls of a proxy.
pub struct Queue {
    /// The line of each balance, ordered by the numbers of the tickets.
    lines: Mutex<HashMap<u64, BTreeMap<u64, Waiter>>>,
    next_number: AtomicU64,
    memory: Pool,
}

struct Waiter {
    session: String,
    wake: Arc<Notify>,
}

/// A call's rank in the order of arrival. Dropping it removes the call from its line.
pub struct Ticket<'q> {
    queue: &'q Queue,
    number: u64,
    session: String,
    wake: Arc<Notify>,
    backoff: Backoff,
    /// The balance in whose line the call is, and the memory that it uses there.
    line: Option<(u64, Reservation)>,
}

impl Queue {
    pub fn new(memory: Pool) -> Self {
        Self {
            lines: Mutex::default(),
            next_number: AtomicU64::new(0),
            memory,
        }
    }

    pub fn ticket(&self, session: &str) -> Ticket<'_> {
        Ticket {
            queue: self,
            number: self.next_number.fetch_add(1, Ordering::Relaxed),
            session: session.to_owned(),
            wake: Arc::default(),
            backoff: Backoff::up_to(POLL_DELAY_MAX),
            line: None,
        }
    }

    /// Wakes the first call of each line if it belongs to `session`. Call this after settling a hold.
    pub fn wake(&self, session: &str) {
        let lines = self.lines.lock();
        let first = lines.values().filter_map(|line| line.values().next());
        first
            .filter(|waiter| waiter.session == session)
            .for_each(|waiter| waiter.wake.notify_one());
    }
}

impl Ticket<'_> {
    /// Returns the balances for which earlier calls are waiting, starting with those of this session.
    pub fn awaited_balances(&self) -> Vec<u64> {
        let lines = self.queue.lines.lock();
        let mut earlier = Vec::from_iter(lines.iter().filter_map(|(balance, line)| {
            let (number, first) = line.first_key_value()?;
            (*number < self.number).then(|| (first.session != self.session, *number, *balance))
        }));
        earlier.sort_unstable();
        earlier
            .into_iter()
            .take(AWAITED_BALANCES_MAX)
            .map(|(.., balance)| balance)
            .collect()
    }

    /// Moves the call to the line of a balance. Fails if the queue has no memory for its body.
    pub fn join(&mut self, balance: u64, consumer: Consumer, body_bytes: usize) -> Result<(), Failure> {
        if self.line.as_ref().is_some_and(|(own, _)| *own == balance) {
            return Ok(());
        }
        self.leave();
        self.line = Some((
            balance,
            self.queue.memory.reserve(consumer, body_bytes + REQUEST_BYTES)?,
        ));
        let waiter = Waiter {
            session: self.session.clone(),
            wake: Arc::clone(&self.wake),
        };
        self.queue
            .lines
            .lock()
            .entry(balance)
            .or_default()
            .insert(self.number, waiter);
        Ok(())
    }

    /// Completes when the call should ask the cluster again.
    pub async fn turn(&mut self) {
        let is_first = self.line.as_ref().is_none_or(|(balance, _)| {
            let lines = self.queue.lines.lock();
            lines.get(balance).and_then(|line| line.keys().next()) == Some(&self.number)
        });
        tokio::select! {
            () = self.wake.notified() => {}
            () = self.backoff.wait(), if is_first => {}
        }
    }

    /// Removes the call from its line, and wakes the next one if this call was the first.
    pub fn leave(&mut self) {
        let Some((balance, _)) = self.line.take() else {
            return;
        };
        let mut lines = self.queue.lines.lock();
        let line = lines.entry(balance).or_default();
        line.remove(&self.number);
        match line.first_key_value() {
            Some((next, waiter)) if *next > self.number => waiter.wake.notify_one(),
            Some(_) => {}
            None => drop(lines.remove(&balance)),
        }
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        self.leave();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use haltgate_decision::Digest;
    use prometheus::IntGauge;

    use super::{Consumer, Pool, Queue};

    fn queue() -> (Queue, Consumer) {
        let (id, gauge) = (Digest::sha256(b"key"), IntGauge::new("used", "Used.").unwrap());
        let consumer = Consumer {
            key: id,
            network: None,
            upstream: None,
            organization: id,
        };
        (Queue::new(Pool::new("queue_memory", 1 << 20, gauge)), consumer)
    }

    #[tokio::test]
    async fn calls_get_their_turns_in_the_order_of_arrival() {
        let (queue, consumer) = queue();
        let [mut first, mut second, mut third] = ["a", "b", "a"].map(|session| queue.ticket(session));
        for ticket in [&mut third, &mut first, &mut second] {
            ticket.join(7, consumer, 0).unwrap();
        }
        assert_eq!(
            (first.awaited_balances(), second.awaited_balances()),
            (vec![], vec![7])
        );
        queue.wake("a");
        let has_turn = [&mut first, &mut second, &mut third].map(|ticket| ticket.turn().now_or_never());
        assert_eq!(has_turn, [Some(()), None, None]);
        drop(first);
        assert_eq!(
            [&mut second, &mut third].map(|ticket| ticket.turn().now_or_never()),
            [Some(()), None]
        );
        drop((second, third));
        assert!(queue.lines.lock().is_empty());
    }

    #[test]
    fn full_queue_refuses_a_call_with_a_retryable_error() {
        let (queue, consumer) = queue();
        let [mut first, mut second] = ["a", "a"].map(|session| queue.ticket(session));
        first.join(7, consumer, 600_000).unwrap();
        assert!(
            second
                .join(7, consumer, 600_000)
                .unwrap_err()
                .retry_after
                .is_some()
        );
        drop(first);
        second.join(7, consumer, 600_000).unwrap();
    }
}
