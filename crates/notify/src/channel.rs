//! The delivery loop of one channel.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use haltgate_audit::Entry;
use haltgate_cluster::{Node, Priority};
use haltgate_state_machine::command::AdvanceChannelCursor;
use haltgate_state_machine::row::{ChannelCursor, StoredChannel};
use haltgate_state_machine::{Command, Owner};
use parking_lot::Mutex;

use crate::config::{ChannelConfig, Slack, Transport};
use crate::error::ChannelError;
use crate::event_log::EventLog;
use crate::message::{self, Message};
use crate::retry_queue::Queue;

/// How often the leader checks for new audit entries.
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The maximum number of pages that are read between two deliveries. Reading far ahead finds a halt
/// even if it follows many other entries and each delivery is slow.
const PAGES_PER_DELIVERY_MAX: usize = 256;
/// How often the cursor is saved when there is nothing to send. This limits how much of the log a
/// new leader has to read again.
const CURSOR_SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// The timeout for saving the cursor. A failure is harmless, because the cursor is saved again
/// later.
const CURSOR_SAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The delivery state of one notification channel on this node.
#[derive(Debug)]
pub struct Channel {
    config: ChannelConfig,
    /// The base URL for links to the console, or `None` if the console is disabled.
    console: Option<String>,
    log: Arc<EventLog>,
    /// The current delivery failure, or `None` while deliveries succeed.
    failing: Mutex<Option<DeliveryFailure>>,
    /// The number of successful attempts since the last call to `take_counts`.
    delivered: AtomicU64,
    /// The number of failed attempts since the last call to `take_counts`.
    failed: AtomicU64,
}

/// Describes a channel whose deliveries are failing.
#[derive(Debug, Clone)]
pub struct DeliveryFailure {
    /// The time of the earliest failure among the undelivered notifications.
    pub since: Instant,
    /// The most recent error message.
    pub reason: String,
}

impl Channel {
    /// Creates a channel. `console` is the base URL for links to the console.
    pub(crate) fn new(config: ChannelConfig, console: Option<String>, log: Arc<EventLog>) -> Self {
        Self {
            config,
            console,
            log,
            failing: Mutex::default(),
            delivered: AtomicU64::new(0),
            failed: AtomicU64::new(0),
        }
    }

    /// Returns the configured name, or the ID of a stored channel.
    pub fn name(&self) -> &str {
        &self.config.name
    }

    /// Returns the Slack settings if this is a Slack channel.
    pub const fn slack(&self) -> Option<&Slack> {
        match &self.config.to {
            Transport::Slack(slack) => Some(slack),
            Transport::Webhook(_) | Transport::Command(_) | Transport::Stored(..) => None,
        }
    }

    pub(crate) const fn stored(&self) -> Option<&StoredChannel> {
        match &self.config.to {
            Transport::Stored(row, _) => Some(row),
            Transport::Webhook(_) | Transport::Command(_) | Transport::Slack(_) => None,
        }
    }

    pub(crate) fn owner(&self) -> Owner {
        self.stored().map_or(Owner::Cluster, |row| row.id.owner)
    }

    /// Returns the current delivery failure, or `None` if deliveries succeed or this node is not
    /// the leader.
    pub fn failing(&self) -> Option<DeliveryFailure> {
        self.failing.lock().clone()
    }

    /// Returns the number of delivery attempts for each outcome, and resets the counters.
    pub fn take_counts(&self) -> [(&'static str, u64); 2] {
        [
            ("delivered", self.delivered.swap(0, Ordering::Relaxed)),
            ("failed", self.failed.swap(0, Ordering::Relaxed)),
        ]
    }

    /// Delivers notifications whenever this node is the leader. This function never returns.
    pub(crate) async fn run(self: Arc<Self>, node: Node) {
        // A channel without a saved cursor begins after `start`, which is the newest audit entry
        // from before this node became the leader. Using the current end of the log instead would
        // skip any entries that are written before the first cursor is saved.
        let mut start = node.progress().head_sequence;
        loop {
            // Read the head before checking leadership, so that `start` never includes an entry
            // that was written while this node was the leader.
            let head = node.progress().head_sequence;
            if node.status().is_leader() {
                self.run_as_leader(&node, start).await;
                *self.failing.lock() = None;
            } else {
                start = head;
            }
            tokio::time::sleep(LOG_POLL_INTERVAL).await;
        }
    }

    /// Delivers notifications from the saved cursor until this node loses leadership. `start` is
    /// the cursor to use if none has been saved yet.
    async fn run_as_leader(&self, node: &Node, start: u64) {
        let channel = self.name();
        let mut saved = match self.load_cursor(node, start).await {
            Ok(Some(cursor)) => cursor,
            Ok(None) => return tracing::debug!(channel, "cannot create the channel's cursor yet"),
            Err(error) => return tracing::debug!(channel, %error, "cannot read the channel's cursor"),
        };
        let (mut queue, mut saved_at) = (Queue::after(saved), Instant::now());
        while node.status().is_leader() {
            let is_caught_up = self.enqueue_new_entries(node, &mut queue).await;
            let has_refilled = queue
                .refill(|from| self.log.page(node, from), |entry| self.delay(node, entry))
                .await;
            let dequeued_one = self.send_one(node, &mut queue).await;
            let cursor = queue.cursor();
            // Save the cursor as soon as a notification is finished, so that a new leader does not
            // send it again. Otherwise, save it only once per interval.
            if cursor > saved
                && (dequeued_one || saved_at.elapsed() >= CURSOR_SAVE_INTERVAL)
                && self.save_cursor(node, cursor).await
            {
                (saved, saved_at) = (cursor, Instant::now());
            }
            if is_caught_up && !has_refilled && !dequeued_one {
                tokio::time::sleep(LOG_POLL_INTERVAL).await;
            }
            // Scanning a long log without matching entries would otherwise never yield.
            tokio::task::yield_now().await;
        }
    }

    /// Returns the saved cursor, which is the audit sequence number up to which all entries have
    /// been handled. For a new channel, it first saves `start` as the cursor. Returns `None` if the
    /// cluster is not bootstrapped or the cursor could not be saved.
    async fn load_cursor(&self, node: &Node, start: u64) -> Result<Option<u64>, ChannelError> {
        if let Some(cursor) = node.reader().row::<ChannelCursor>(&self.config.name)? {
            return Ok(Some(cursor.delivered_to));
        }
        let is_bootstrapped = node.reader().chain()?.is_some();
        Ok((is_bootstrapped && self.save_cursor(node, start).await).then_some(start))
    }

    /// Commits the cursor through Raft, and returns whether that succeeded.
    async fn save_cursor(&self, node: &Node, to: u64) -> bool {
        let channel = self.config.name.clone();
        let command = Command::AdvanceChannelCursor(AdvanceChannelCursor { channel, to });
        let reply = node.propose(command, Priority::Urgent, CURSOR_SAVE_TIMEOUT).await;
        matches!(reply, Ok(haltgate_state_machine::Reply::Done(_)))
    }

    /// Queues the new audit entries. Returns true if no more can be read now.
    async fn enqueue_new_entries(&self, node: &Node, queue: &mut Queue) -> bool {
        let head = node.progress().head_sequence;
        for _ in 0..PAGES_PER_DELIVERY_MAX {
            if head <= queue.read_to() {
                return true;
            }
            let page = self.log.page(node, queue.read_to().saturating_add(1)).await;
            if page.is_empty() {
                return true;
            }
            for entry in &page {
                queue.read(entry, self.delay(node, entry));
            }
            tokio::task::yield_now().await;
        }
        false
    }

    /// Returns whether a stored channel has been changed or deleted. The notifier soon stops such a
    /// channel, and its old receiver must get nothing in the meantime.
    fn is_outdated(&self, node: &Node) -> bool {
        self.stored().is_some_and(|running| {
            let row = node.reader().row::<StoredChannel>(&self.config.name);
            row.ok().flatten().as_ref() != Some(running)
        })
    }

    /// Returns the time from now until an entry's notification is due, or `None` if it needs none.
    fn delay(&self, node: &Node, entry: &Entry) -> Option<Duration> {
        let delay = self.config.notification_delay(entry)?;
        // The delay starts when the entry was written, which is earlier if the channel is behind.
        let age = Duration::from_nanos(node.progress().log_time.since(entry.timestamp).nanos());
        (!message::is_redundant(entry, node)).then(|| delay.saturating_sub(age))
    }

    /// Sends the next notification that is due, and updates the channel's counters and failure
    /// status. Returns whether a notification left the queue, because it was delivered, obsolete or
    /// abandoned.
    async fn send_one(&self, node: &Node, queue: &mut Queue) -> bool {
        let Some(notification) = queue.next(Instant::now()).filter(|_| !self.is_outdated(node)) else {
            return false;
        };
        let entry = &notification.first;
        let result = match Message::build(&notification, &self.config, self.console.as_deref(), node).await {
            Ok(Some(message)) => self.config.to.send(&message).await,
            // The notification is obsolete or filtered out.
            Ok(None) => {
                queue.done(entry);
                return true;
            }
            Err(error) => Err(error),
        };
        let (left_queue, reason) = match result {
            Ok(()) => {
                self.delivered.fetch_add(1, Ordering::Relaxed);
                queue.done(entry);
                (true, self.failing().map(|failing| failing.reason))
            }
            Err(error) => {
                self.failed.fetch_add(1, Ordering::Relaxed);
                // Only the first failure is logged for a tenant, who could otherwise flood the log.
                if self.owner() == Owner::Cluster || self.failing().is_none() {
                    tracing::warn!(channel = self.name(), %error, "failed to deliver a notification");
                }
                if let ChannelError::Throttled { pause, .. } = &error {
                    queue.pause(Instant::now(), *pause);
                }
                (queue.failed(entry, Instant::now()), Some(error.to_string()))
            }
        };
        // The channel counts as failing while any queued notification has failed. A successful
        // delivery keeps the previous reason, because that notification may still be queued.
        let failing = queue.failing_since().zip(reason);
        *self.failing.lock() = failing.map(|(since, reason)| DeliveryFailure { since, reason });
        left_queue
    }
}
