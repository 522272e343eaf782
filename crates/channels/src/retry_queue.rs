//! What a channel has still to be told, and when it is tried again.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use audit::Entry;

/// Messages that wait, or that failed: beyond them nothing is read until one is done with.
const WAITING_MAX: usize = 1_000;
/// The pause after a first failure; it doubles, up to the longest: a question is open for some minutes only.
const FIRST_PAUSE: Duration = Duration::from_secs(2);
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
/// A message that nobody took for so long is given up.
const GIVEN_UP: Duration = Duration::from_secs(24 * 3_600);

#[derive(Debug)]
pub struct Queue {
    read_to: u64,
    /// By sequence.
    waiting: BTreeMap<u64, Waiting>,
}

#[derive(Debug)]
struct Waiting {
    entry: Entry,
    /// When it is tried.
    at: Instant,
    pause: Duration,
    failing_since: Option<Instant>,
}

impl Queue {
    pub const fn after(sequence: u64) -> Self {
        Self {
            read_to: sequence,
            waiting: BTreeMap::new(),
        }
    }

    pub const fn read_to(&self) -> u64 {
        self.read_to
    }

    pub fn is_full(&self) -> bool {
        self.waiting.len() >= WAITING_MAX
    }

    /// Everything up to here is done with.
    pub fn told_to(&self) -> u64 {
        self.waiting
            .first_key_value()
            .map_or(self.read_to, |(sequence, _)| sequence.saturating_sub(1))
    }

    /// Takes an entry in that the channel wants to hear of so long after it happened; passes over one that it does not.
    pub fn read(&mut self, entry: &Entry, after: Option<Duration>) {
        self.read_to = self.read_to.max(entry.sequence);
        if let Some(after) = after {
            let waiting = Waiting {
                entry: entry.clone(),
                at: Instant::now().checked_add(after).unwrap_or_else(Instant::now),
                pause: FIRST_PAUSE,
                failing_since: None,
            };
            self.waiting.insert(entry.sequence, waiting);
        }
    }

    /// The one whose turn has come: what was never tried goes first, so that one that always fails holds up no other.
    pub fn next(&self, now: Instant) -> Option<Entry> {
        let due = self.waiting.values().filter(|waiting| waiting.at <= now);
        let next = due.min_by_key(|waiting| {
            (
                waiting.failing_since.is_some(),
                waiting.at,
                waiting.entry.sequence,
            )
        });
        next.map(|waiting| waiting.entry.clone())
    }

    pub fn done(&mut self, sequence: u64) {
        self.waiting.remove(&sequence);
    }

    /// Puts it off; says whether it is given up.
    pub fn failed(&mut self, sequence: u64, now: Instant) -> bool {
        let Some(waiting) = self.waiting.get_mut(&sequence) else {
            return false;
        };
        let since = *waiting.failing_since.get_or_insert(now);
        waiting.at = now.checked_add(waiting.pause).unwrap_or(now);
        waiting.pause = waiting.pause.saturating_mul(2).min(LONGEST_PAUSE);
        let given_up = now.duration_since(since) >= GIVEN_UP;
        if given_up {
            tracing::error!(sequence, "a message was given up: nobody took it for a day");
            self.waiting.remove(&sequence);
        }
        given_up
    }

    /// Since when the one fails that has failed longest.
    pub fn failing_since(&self) -> Option<Instant> {
        self.waiting
            .values()
            .filter_map(|waiting| waiting.failing_since)
            .min()
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use audit::{Entry, Kind};
    use decision::Timestamp;

    use super::{GIVEN_UP, LONGEST_PAUSE, Queue, WAITING_MAX};

    fn entry(sequence: u64) -> Entry {
        Entry {
            sequence,
            ..Entry::blank(Kind::HaltEngaged, Timestamp::ZERO)
        }
    }

    #[test]
    fn what_fails_is_tried_again_and_holds_up_nobody() {
        let mut queue = Queue::after(10);
        queue.read(&entry(11), None);
        queue.read(&entry(12), Some(Duration::ZERO));
        queue.read(&entry(13), Some(Duration::ZERO));
        queue.read(&entry(14), None);
        let begun = Instant::now();
        assert_eq!((queue.read_to(), queue.told_to()), (14, 11));
        assert_eq!(queue.next(begun).unwrap().sequence, 12);
        assert!(!queue.failed(12, begun));
        assert_eq!(queue.next(begun).unwrap().sequence, 13);
        queue.done(13);
        // Whoever leads next begins with the one that is open.
        assert_eq!((queue.next(begun), queue.told_to()), (None, 11));
        assert_eq!(queue.failing_since(), Some(begun));
        let later = begun + Duration::from_secs(3);
        assert_eq!(queue.next(later).unwrap().sequence, 12);
        queue.done(12);
        assert_eq!((queue.told_to(), queue.failing_since()), (14, None));
    }

    #[test]
    fn pauses_grow_and_end_with_the_day() {
        let mut queue = Queue::after(0);
        queue.read(&entry(1), Some(Duration::ZERO));
        let (begun, mut now, mut tries) = (Instant::now(), Instant::now(), 0);
        while !queue.failed(1, now) {
            tries += 1;
            assert!(queue.next(now).is_none());
            now += LONGEST_PAUSE;
            assert!(queue.next(now).is_some());
        }
        assert!(now - begun >= GIVEN_UP && tries > 100);
        assert_eq!(queue.told_to(), 1);
    }

    #[test]
    fn a_channel_that_nobody_hears_takes_so_much_memory_and_no_more() {
        let mut queue = Queue::after(0);
        for sequence in 1.. {
            if queue.is_full() {
                break;
            }
            queue.read(&entry(sequence), Some(Duration::from_secs(60)));
        }
        assert_eq!(queue.waiting.len(), WAITING_MAX);
        assert!(queue.next(Instant::now()).is_none());
    }
}
