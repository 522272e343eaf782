//! The undelivered notifications of one channel (destination), with exponential backoff for
//! retries.
//!
//! Each notification is an entry of the audit log, and is identified by its sequence number. The
//! queue exists only in the leader's memory. The cluster stores only a cursor, which is the
//! sequence number up to which all entries have been handled. The cursor never passes a queued
//! entry, so a new leader rebuilds the queue by reading the audit log from there.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use audit::Entry;

/// When this many notifications are queued, the channel stops reading the audit log (backpressure).
const QUEUED_MAX: usize = 1_000;
/// The delay after the first failure. It doubles up to `BACKOFF_MAX`, which is short because an
/// approval request stays open for only a few minutes.
const BACKOFF_INITIAL: Duration = Duration::from_secs(2);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// A notification is abandoned after failing for this long.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);

#[derive(Debug)]
pub struct Queue {
    /// The sequence number of the last audit entry that was read.
    read_to: u64,
    /// The queued notifications, keyed by audit sequence number.
    pending: BTreeMap<u64, Delivery>,
}

#[derive(Debug)]
struct Delivery {
    entry: Entry,
    /// The time of the next delivery attempt.
    due_at: Instant,
    /// The delay that follows the next failure.
    backoff: Duration,
    /// The time of the first failed attempt, or `None` if no attempt has failed.
    failing_since: Option<Instant>,
}

impl Queue {
    /// Creates an empty queue that starts after the given audit sequence number.
    pub const fn after(sequence: u64) -> Self {
        Self {
            read_to: sequence,
            pending: BTreeMap::new(),
        }
    }

    pub const fn read_to(&self) -> u64 {
        self.read_to
    }

    pub fn is_full(&self) -> bool {
        self.pending.len() >= QUEUED_MAX
    }

    /// Returns the sequence number up to which every entry has been handled. For example, if
    /// entries up to 20 have been read and entries 12 and 17 are still queued, the cursor is 11.
    pub fn cursor(&self) -> u64 {
        self.pending
            .first_key_value()
            .map_or(self.read_to, |(sequence, _)| sequence.saturating_sub(1))
    }

    /// Marks an entry as read, and queues it for delivery after `delay`. A delay of `None` means
    /// that the entry needs no notification on this channel.
    pub fn read(&mut self, entry: &Entry, delay: Option<Duration>) {
        self.read_to = self.read_to.max(entry.sequence);
        if let Some(delay) = delay {
            let pending = Delivery {
                entry: entry.clone(),
                due_at: Instant::now().checked_add(delay).unwrap_or_else(Instant::now),
                backoff: BACKOFF_INITIAL,
                failing_since: None,
            };
            self.pending.insert(entry.sequence, pending);
        }
    }

    /// Returns the next entry that is due. First attempts precede retries, so a notification that
    /// always fails does not block the others.
    pub fn next(&self, now: Instant) -> Option<Entry> {
        let due = self.pending.values().filter(|pending| pending.due_at <= now);
        let next = due.min_by_key(|pending| {
            (
                pending.failing_since.is_some(),
                pending.due_at,
                pending.entry.sequence,
            )
        });
        next.map(|pending| pending.entry.clone())
    }

    /// Removes a notification that was delivered or is no longer needed.
    pub fn done(&mut self, sequence: u64) {
        self.pending.remove(&sequence);
    }

    /// Records a failure and schedules a retry. Returns true if the notification is abandoned
    /// instead.
    pub fn failed(&mut self, sequence: u64, now: Instant) -> bool {
        let Some(pending) = self.pending.get_mut(&sequence) else {
            return false;
        };
        let since = *pending.failing_since.get_or_insert(now);
        pending.due_at = now.checked_add(pending.backoff).unwrap_or(now);
        pending.backoff = pending.backoff.saturating_mul(2).min(BACKOFF_MAX);
        let is_abandoned = now.duration_since(since) >= DELIVERY_TIMEOUT;
        if is_abandoned {
            tracing::error!(
                sequence,
                "abandoned a notification after 24 hours of failed deliveries"
            );
            self.pending.remove(&sequence);
        }
        is_abandoned
    }

    /// Returns the time of the earliest failure among the queued notifications.
    pub fn failing_since(&self) -> Option<Instant> {
        self.pending
            .values()
            .filter_map(|pending| pending.failing_since)
            .min()
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use audit::{Entry, Kind};
    use decision::Timestamp;

    use super::{BACKOFF_MAX, DELIVERY_TIMEOUT, QUEUED_MAX, Queue};

    fn entry(sequence: u64) -> Entry {
        Entry {
            sequence,
            ..Entry::blank(Kind::HaltEngaged, Timestamp::ZERO)
        }
    }

    #[test]
    fn failed_delivery_is_retried_without_blocking_others() {
        let mut queue = Queue::after(10);
        queue.read(&entry(11), None);
        queue.read(&entry(12), Some(Duration::ZERO));
        queue.read(&entry(13), Some(Duration::ZERO));
        queue.read(&entry(14), None);
        let start = Instant::now();
        assert_eq!((queue.read_to(), queue.cursor()), (14, 11));
        assert_eq!(queue.next(start).unwrap().sequence, 12);
        assert!(!queue.failed(12, start));
        assert_eq!(queue.next(start).unwrap().sequence, 13);
        queue.done(13);
        // The cursor stays before the failed entry, so a new leader would retry it.
        assert_eq!((queue.next(start), queue.cursor()), (None, 11));
        assert_eq!(queue.failing_since(), Some(start));
        let later = start + Duration::from_secs(3);
        assert_eq!(queue.next(later).unwrap().sequence, 12);
        queue.done(12);
        assert_eq!((queue.cursor(), queue.failing_since()), (14, None));
    }

    #[test]
    fn delivery_backs_off_and_is_abandoned_after_a_day() {
        let mut queue = Queue::after(0);
        queue.read(&entry(1), Some(Duration::ZERO));
        let (start, mut now, mut tries) = (Instant::now(), Instant::now(), 0);
        while !queue.failed(1, now) {
            tries += 1;
            assert!(queue.next(now).is_none());
            now += BACKOFF_MAX;
            assert!(queue.next(now).is_some());
        }
        assert!(now - start >= DELIVERY_TIMEOUT && tries > 100);
        assert_eq!(queue.cursor(), 1);
    }

    #[test]
    fn queue_size_is_bounded() {
        let mut queue = Queue::after(0);
        for sequence in 1.. {
            if queue.is_full() {
                break;
            }
            queue.read(&entry(sequence), Some(Duration::from_secs(60)));
        }
        assert_eq!(queue.pending.len(), QUEUED_MAX);
        assert!(queue.next(Instant::now()).is_none());
    }
}
