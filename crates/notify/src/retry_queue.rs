//! The undelivered notifications of one channel (destination), with exponential backoff for
//! retries.
//!
//! Each notification is an entry of the audit log, and is identified by its sequence number. The
//! queue exists only in the leader's memory. The cluster stores only a cursor, which is the
//! sequence number up to which all entries have been handled. The cursor never passes an
//! undelivered entry, so a new leader rebuilds the queue by reading the audit log from there.
//!
//! One organization must not delay the notifications of another, or the announcement of a halt. The
//! queue therefore has separate *lanes* for the halts and for the other notifications of each
//! organization. Halts are sent first, and lanes of the same kind take turns. If a lane is full,
//! the channel continues to read the log for the other lanes. The full lane remembers the first
//! entry that it skipped, and reads the log again from there when it has room.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use haltgate_audit::{Entry, Kind};

use crate::event_log::Page;
use crate::notification::{self, Notification};

/// The maximum number of notifications in one lane.
const LANE_MAX: usize = 256;
/// When this many notifications are queued, only an empty lane accepts another.
const QUEUED_MAX: usize = 16_384;
/// The maximum number of organizations' halts that are sent in a row while other notifications are
/// due. A tenant that keeps engaging and releasing halts cannot block those notifications.
const CONSECUTIVE_HALTS_MAX: u32 = 8;
/// The delay after the first failure. It doubles up to `BACKOFF_MAX`, which is short because an
/// approval request stays open for only a few minutes.
const BACKOFF_INITIAL: Duration = Duration::from_secs(2);
const BACKOFF_MAX: Duration = Duration::from_secs(60);
/// How long the first event of a [group](notification::group) waits for others.
const GROUP_DELAY: Duration = Duration::from_secs(3);
/// The minimum time between two notifications of one group.
const GROUP_INTERVAL: Duration = Duration::from_secs(60);
/// A notification is abandoned after failing for this long.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);

#[derive(Debug)]
pub struct Queue {
    /// The sequence number of the last audit entry that was read.
    read_to: u64,
    /// The lanes that have queued or skipped notifications.
    lanes: BTreeMap<LaneId, Lane>,
    /// The number of notifications in all lanes.
    len: usize,
    /// A counter that increases whenever a lane gets a turn.
    turns: u64,
    consecutive_halts: u32,
    /// The end of the last pause that the receiver requested.
    paused_until: Option<Instant>,
    /// When each recently notified group may have its next notification.
    quiet_until: BTreeMap<String, Instant>,
}

/// The kind of a lane's notifications, and their organization.
type LaneId = (Class, String);

/// The kinds of notifications, from the most urgent to the least.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    GlobalHalt,
    Halt,
    Other,
}

#[derive(Debug, Default)]
struct Lane {
    /// The queued notifications, keyed by audit sequence number.
    pending: BTreeMap<u64, Delivery>,
    /// If the lane has skipped notifications, the sequence number from which it must read again.
    skipped_from: Option<u64>,
    /// The value of `Queue::turns` when the lane last sent a notification or was created.
    sent_at: u64,
    /// The value of `Queue::turns` when the lane last read the log again.
    refilled_at: u64,
}

#[derive(Debug)]
struct Delivery {
    notification: Notification,
    /// The group whose events are added. The first attempt clears it, so retries are identical.
    group: Option<String>,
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
            lanes: BTreeMap::new(),
            len: 0,
            turns: 0,
            consecutive_halts: 0,
            paused_until: None,
            quiet_until: BTreeMap::new(),
        }
    }

    pub const fn read_to(&self) -> u64 {
        self.read_to
    }

    /// Returns the sequence number up to which every entry has been handled. For example, if
    /// entries up to 20 have been read and entries 12 and 17 are still queued, the cursor is 11.
    pub fn cursor(&self) -> u64 {
        let first_unhandled = |lane: &Lane| lane.pending.keys().next().copied().or(lane.skipped_from);
        let first = self.lanes.values().filter_map(first_unhandled).min();
        first.map_or(self.read_to, |sequence| sequence.saturating_sub(1))
    }

    /// Marks a new entry as read, and queues it for delivery after `delay`. A delay of `None` means
    /// that the entry needs no notification on this channel.
    pub fn read(&mut self, entry: &Entry, delay: Option<Duration>) {
        self.read_to = self.read_to.max(entry.sequence);
        let Some(delay) = delay else { return };
        let lane = self.lanes.entry(lane_id(entry)).or_insert_with(|| Lane {
            sent_at: self.turns,
            ..Lane::default()
        });
        if lane.skipped_from.is_some() || !lane.push(entry, delay, &self.quiet_until, &mut self.len) {
            lane.skipped_from.get_or_insert(entry.sequence);
        }
    }

    /// Lets one lane that has room again queue the notifications that it skipped. Returns whether
    /// it made progress.
    ///
    /// `read_page` returns the page that starts at a sequence number, and `delay` returns
    /// the time until an entry's notification is due, or `None` if the entry needs none.
    pub async fn refill<F: Future<Output = Page>>(
        &mut self,
        read_page: impl FnOnce(u64) -> F,
        delay: impl Fn(&Entry) -> Option<Duration>,
    ) -> bool {
        let len = self.len;
        let waiting = self.lanes.iter_mut().filter(|(_, lane)| {
            // Waiting until half of the lane is free avoids reading a page for every notification.
            lane.skipped_from.is_some() && lane.pending.len() <= LANE_MAX / 2 && lane.has_room(len)
        });
        let Some((id, lane)) =
            waiting.min_by_key(|((class, _), lane)| (*class != Class::GlobalHalt, lane.refilled_at))
        else {
            return false;
        };
        self.turns = self.turns.saturating_add(1);
        lane.refilled_at = self.turns;
        let before = lane.skipped_from;
        for entry in read_page(before.unwrap_or_default()).await {
            if entry.sequence <= self.read_to
                && lane_id(&entry) == *id
                && let Some(delay) = delay(&entry)
                && !lane.push(&entry, delay, &self.quiet_until, &mut self.len)
            {
                break;
            }
            lane.skipped_from = (entry.sequence < self.read_to).then(|| entry.sequence.saturating_add(1));
            if lane.skipped_from.is_none() {
                break;
            }
        }
        let has_progressed = lane.skipped_from != before;
        self.lanes.retain(|_, lane| !lane.is_finished());
        has_progressed
    }

    /// Returns the next due notification, and counts that as its lane's turn. Within a lane, first
    /// attempts precede retries, so a notification that always fails does not block the others.
    pub fn next(&mut self, now: Instant) -> Option<Notification> {
        if self.paused_until.is_some_and(|end| now < end) {
            return None;
        }
        let halts_must_wait = self.consecutive_halts >= CONSECUTIVE_HALTS_MAX;
        let lanes = self.lanes.iter_mut();
        let due = lanes.filter(|(_, lane)| lane.pending.values().any(|pending| pending.due_at <= now));
        let ((class, _), lane) = due.min_by_key(|((class, _), lane)| {
            (halts_must_wait && *class == Class::Halt, *class, lane.sent_at)
        })?;
        self.turns = self.turns.saturating_add(1);
        lane.sent_at = self.turns;
        self.consecutive_halts = match class {
            Class::GlobalHalt | Class::Halt => self.consecutive_halts.saturating_add(1),
            Class::Other => 0,
        };
        let due = lane.pending.values_mut().filter(|pending| pending.due_at <= now);
        let next = due.min_by_key(|pending| (pending.failing_since.is_some(), pending.due_at))?;
        if let Some(group) = next.group.take() {
            self.quiet_until.retain(|_, end| now < *end);
            self.quiet_until.insert(group, now + GROUP_INTERVAL);
        }
        Some(next.notification.clone())
    }

    /// Delays all notifications, because a receiver's rate limit applies to the whole channel.
    pub fn pause(&mut self, now: Instant, duration: Duration) {
        self.paused_until = now.checked_add(duration);
    }

    /// Removes a notification that was delivered or is no longer needed.
    pub fn done(&mut self, entry: &Entry) {
        let id = lane_id(entry);
        let Some(lane) = self.lanes.get_mut(&id) else {
            return;
        };
        if lane.pending.remove(&entry.sequence).is_some() {
            self.len = self.len.saturating_sub(1);
        }
        if lane.is_finished() {
            self.lanes.remove(&id);
        }
    }

    /// Records a failure and schedules a retry. Returns true if the notification is abandoned
    /// instead.
    pub fn failed(&mut self, entry: &Entry, now: Instant) -> bool {
        let lane = self.lanes.get_mut(&lane_id(entry));
        let Some(pending) = lane.and_then(|lane| lane.pending.get_mut(&entry.sequence)) else {
            return false;
        };
        let since = *pending.failing_since.get_or_insert(now);
        pending.due_at = now.checked_add(pending.backoff).unwrap_or(now);
        pending.backoff = pending.backoff.saturating_mul(2).min(BACKOFF_MAX);
        let is_abandoned = now.duration_since(since) >= DELIVERY_TIMEOUT;
        if is_abandoned {
            tracing::error!(
                sequence = entry.sequence,
                "abandoned a notification after 24 hours of failed deliveries"
            );
            self.done(entry);
        }
        is_abandoned
    }

    /// Returns the time of the earliest failure among the queued notifications.
    pub fn failing_since(&self) -> Option<Instant> {
        let pending = self.lanes.values().flat_map(|lane| lane.pending.values());
        pending.filter_map(|pending| pending.failing_since).min()
    }
}

impl Lane {
    /// Adds an entry to its group's notification, or else queues a new one and increments
    /// `queue_len`. Returns false if there is no room.
    fn push(
        &mut self,
        entry: &Entry,
        delay: Duration,
        quiet_until: &BTreeMap<String, Instant>,
        queue_len: &mut usize,
    ) -> bool {
        let group = notification::group(entry);
        if group.is_some()
            && let Some(pending) = self.pending.values_mut().find(|pending| pending.group == group)
        {
            pending.notification.add(entry);
            return true;
        }
        if !self.has_room(*queue_len) {
            return false;
        }
        let now = Instant::now();
        let due_at = match &group {
            Some(group) => quiet_until
                .get(group)
                .copied()
                .unwrap_or(now)
                .max(now + GROUP_DELAY),
            None => now.checked_add(delay).unwrap_or(now),
        };
        let delivery = Delivery {
            notification: Notification::new(entry),
            group,
            due_at,
            backoff: BACKOFF_INITIAL,
            failing_since: None,
        };
        self.pending.insert(entry.sequence, delivery);
        *queue_len = queue_len.saturating_add(1);
        true
    }

    fn has_room(&self, queue_len: usize) -> bool {
        self.pending.is_empty() || (self.pending.len() < LANE_MAX && queue_len < QUEUED_MAX)
    }

    fn is_finished(&self) -> bool {
        self.pending.is_empty() && self.skipped_from.is_none()
    }
}

fn lane_id(entry: &Entry) -> LaneId {
    let class = match entry.kind {
        Kind::HaltEngaged | Kind::HaltReleased | Kind::HaltExpired if entry.organization_id.is_empty() => {
            Class::GlobalHalt
        }
        Kind::HaltEngaged | Kind::HaltReleased | Kind::HaltExpired => Class::Halt,
        _ => Class::Other,
    };
    (class, notification::organization(entry).to_owned())
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use haltgate_audit::{Entry, Kind};
    use haltgate_decision::Timestamp;

    use super::{BACKOFF_MAX, DELIVERY_TIMEOUT, GROUP_DELAY, GROUP_INTERVAL, LANE_MAX, Queue};
    use crate::message::tests::alert;

    const NOW: Option<Duration> = Some(Duration::ZERO);

    fn entry(sequence: u64) -> Entry {
        entry_of(sequence, Kind::HaltEngaged, "")
    }

    fn entry_of(sequence: u64, kind: Kind, organization: &str) -> Entry {
        Entry {
            sequence,
            organization_id: organization.to_owned(),
            ..Entry::blank(kind, Timestamp::ZERO)
        }
    }

    /// Reads all of `log`, whose sequence numbers start at 1, and delivers every notification.
    /// Returns the sequence numbers in the order of delivery.
    async fn deliver_all(log: &[Entry]) -> Vec<u64> {
        let mut queue = Queue::after(0);
        for entry in log {
            queue.read(entry, NOW);
        }
        let page = |from: u64| {
            let rest = log[usize::try_from(from).unwrap() - 1..].iter();
            std::future::ready(rest.take(100).cloned().map(Into::into).collect())
        };
        let mut delivered = Vec::new();
        loop {
            let has_refilled = queue.refill(page, |_| NOW).await;
            assert!(queue.lanes.values().all(|lane| lane.pending.len() <= LANE_MAX));
            if let Some(entry) = queue.next(Instant::now()).map(|next| next.first) {
                assert!(queue.cursor() < entry.sequence);
                queue.done(&entry);
                delivered.push(entry.sequence);
            } else if !has_refilled {
                assert_eq!((queue.cursor(), queue.len), (queue.read_to(), 0));
                return delivered;
            }
        }
    }

    #[test]
    fn failed_delivery_is_retried_without_blocking_others() {
        let mut queue = Queue::after(10);
        queue.read(&entry(11), None);
        queue.read(&entry(12), NOW);
        queue.read(&entry(13), NOW);
        queue.read(&entry(14), None);
        let start = Instant::now();
        assert_eq!((queue.read_to(), queue.cursor()), (14, 11));
        assert_eq!(queue.next(start).unwrap().first.sequence, 12);
        assert!(!queue.failed(&entry(12), start));
        assert_eq!(queue.next(start).unwrap().first.sequence, 13);
        queue.done(&entry(13));
        // The cursor stays before the failed entry, so a new leader would retry it.
        assert_eq!((queue.next(start), queue.cursor()), (None, 11));
        assert_eq!(queue.failing_since(), Some(start));
        let later = start + Duration::from_secs(3);
        assert_eq!(queue.next(later).unwrap().first.sequence, 12);
        queue.done(&entry(12));
        assert_eq!((queue.cursor(), queue.failing_since()), (14, None));
    }

    #[test]
    fn alerts_of_one_budget_are_combined_and_sent_at_most_once_a_minute() {
        let mut queue = Queue::after(0);
        for sequence in 1..=5_000 {
            let organization_id = format!("org-{}", sequence % 3);
            queue.read(
                &Entry {
                    organization_id,
                    ..alert(sequence, "budget/users", "ada")
                },
                NOW,
            );
        }
        queue.read(&alert(5_001, "org/acme/budget/total", ""), NOW);
        let attempt = queue.next(Instant::now() + GROUP_DELAY).unwrap();
        assert_eq!((attempt.count(), queue.len, queue.cursor()), (5_000, 2, 0));
        queue.done(&alert(5_001, "org/acme/budget/total", ""));

        // The first attempt has been made, so a later alert must not change the notification.
        queue.read(&alert(5_002, "budget/users", "bob"), NOW);
        let now = Instant::now() + GROUP_DELAY;
        let combined = queue.next(now).unwrap();
        assert_eq!((combined.count(), combined.listed().count()), (5_000, 20));
        queue.done(&combined.first);
        assert_eq!((queue.next(now), queue.cursor()), (None, 5_001));
        assert_eq!(queue.next(now + GROUP_INTERVAL).unwrap().first.sequence, 5_002);
    }

    #[test]
    fn delivery_backs_off_and_is_abandoned_after_a_day() {
        let mut queue = Queue::after(0);
        queue.read(&entry(1), NOW);
        let (start, mut now, mut tries) = (Instant::now(), Instant::now(), 0);
        while !queue.failed(&entry(1), now) {
            tries += 1;
            assert!(queue.next(now).is_none());
            now += BACKOFF_MAX;
            assert!(queue.next(now).is_some());
        }
        assert!(now - start >= DELIVERY_TIMEOUT && tries > 100);
        assert_eq!(queue.cursor(), 1);
    }

    #[tokio::test]
    async fn backlog_of_one_organization_delays_neither_halts_nor_other_organizations() {
        let mut log = Vec::from_iter((1..=2_400).map(|sequence| entry_of(sequence, Kind::Verdict, "acme")));
        log.push(entry_of(2_401, Kind::Verdict, "globex"));
        log.push(entry_of(2_402, Kind::HaltEngaged, "acme"));
        log.push(entry(2_403));
        let delivered = deliver_all(&log).await;
        assert_eq!(delivered[..4], [2_403, 2_402, 1, 2_401]);
        assert_eq!(
            delivered[4..],
            Vec::from_iter(2..=2_400),
            "nothing is lost or repeated"
        );
    }

    #[tokio::test]
    async fn flood_of_halts_does_not_block_other_notifications() {
        let mut log =
            Vec::from_iter((1..=1_000).map(|sequence| entry_of(sequence, Kind::HaltEngaged, "acme")));
        log.push(entry_of(1_001, Kind::Verdict, "globex"));
        assert!(deliver_all(&log).await[..10].contains(&1_001));
    }
}
