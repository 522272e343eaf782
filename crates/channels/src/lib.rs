//! Approval channels: people hear of held calls and of the kill switch where they are, beside the console (docs/how-to/send-notifications.md).
//!
//! What happened stands in the audit log already, so that is what is told: the leader reads it, sends what a channel wants to
//! hear, and the cluster remembers how far each channel was told. Whoever leads next goes on from there, so each message
//! arrives at least once, with one id.

mod config;
mod message;
mod retry_queue;
mod slack;
mod transport;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use cluster::{Node, Priority};
use machine::Command;
use machine::command::AdvanceChannelCursor;
use machine::row::Channel as Told;

pub use crate::config::{ChannelConfig, Slack, Transport, WrongChannel};
use crate::message::Message;
use crate::retry_queue::Queue;
pub use crate::slack::ButtonAction;

/// How often the leader looks for news.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// Audit entries that are read at once.
const PAGE: usize = 1_000;
/// How often it is written down how far a channel was told that nothing was sent to: a new leader reads less again.
const NOTE_EVERY: Duration = Duration::from_secs(60);
/// How long it may take to write that down. Where it fails, it is written with the next.
const NOTE: Duration = Duration::from_secs(2);

/// One channel, as this node tells it while it leads.
#[derive(Debug)]
pub struct Channel {
    setting: ChannelConfig,
    /// Where links to the console begin; none where there is no console.
    console: Option<String>,
    failing: Mutex<Option<Failing>>,
    taken: AtomicU64,
    failed: AtomicU64,
}

/// Since when the oldest message that waits has failed, and why one failed last.
#[derive(Debug, Clone)]
pub struct Failing {
    pub since: Instant,
    pub why: String,
}

impl Channel {
    pub fn new(setting: ChannelConfig, console: Option<String>) -> Self {
        Self {
            setting,
            console,
            failing: Mutex::default(),
            taken: AtomicU64::new(0),
            failed: AtomicU64::new(0),
        }
    }

    pub fn name(&self) -> &str {
        &self.setting.name
    }

    /// Its Slack app, where it is told by one.
    pub const fn slack(&self) -> Option<&Slack> {
        match &self.setting.to {
            Transport::Slack(slack) => Some(slack),
            Transport::Webhook(_) | Transport::Command(_) => None,
        }
    }

    /// None where it hears everything, or another node leads.
    pub fn failing(&self) -> Option<Failing> {
        self.failing
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// How many deliveries went which way since this was last asked.
    pub fn take_counts(&self) -> [(&'static str, u64); 2] {
        [
            ("taken", self.taken.swap(0, Ordering::Relaxed)),
            ("failed", self.failed.swap(0, Ordering::Relaxed)),
        ]
    }

    fn is(&self, failing: Option<Failing>) {
        *self.failing.lock().unwrap_or_else(PoisonError::into_inner) = failing;
    }

    /// Tells the channel whenever this node leads.
    pub async fn tell(self: Arc<Self>, node: Node) {
        // The newest entry from before it led: calls do not wait until a channel has begun.
        let mut before = node.progress().head_sequence;
        loop {
            let head = node.progress().head_sequence;
            if node.status().is_leader() {
                self.lead(&node, before).await;
                self.is(None);
            } else {
                before = head;
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Goes on from where it was told to, until another node leads.
    async fn lead(&self, node: &Node, before: u64) {
        let mut noted = match self.begin(node, before).await {
            Ok(told_to) => told_to,
            Err(why) => return tracing::debug!(channel = self.name(), why, "not told yet"),
        };
        let (mut queue, mut noted_at) = (Queue::after(noted), Instant::now());
        while node.status().is_leader() {
            let is_all = self.read(node, &mut queue);
            let sent = self.send_one(node, &mut queue).await;
            let told_to = queue.told_to();
            if told_to > noted && (sent || noted_at.elapsed() >= NOTE_EVERY) && self.note(node, told_to).await
            {
                (noted, noted_at) = (told_to, Instant::now());
            }
            if is_all && !sent {
                tokio::time::sleep(LOOK_EVERY).await;
            }
            // A long log without news has nothing else to wait for.
            tokio::task::yield_now().await;
        }
    }

    /// Where to go on. A channel that is new hears of what follows `head`.
    async fn begin(&self, node: &Node, head: u64) -> Result<u64, String> {
        let before = node.reader().row::<Told>(&self.setting.name);
        if let Some(told) = before.map_err(|error| error.to_string())? {
            return Ok(told.told_to);
        }
        let chain = node.reader().chain().map_err(|error| error.to_string())?;
        chain.ok_or("there is no cluster yet")?;
        match self.note(node, head).await {
            true => Ok(head),
            false => Err("the cluster does not take it".to_owned()),
        }
    }

    async fn note(&self, node: &Node, to: u64) -> bool {
        let told = AdvanceChannelCursor {
            channel: self.setting.name.clone(),
            to,
        };
        let noted = node
            .propose(Command::AdvanceChannelCursor(told), Priority::Urgent, NOTE)
            .await;
        matches!(noted, Ok(machine::Reply::Done(_)))
    }

    /// Reads what happened since; says whether that was all.
    fn read(&self, node: &Node, queue: &mut Queue) -> bool {
        if queue.is_full() || node.progress().head_sequence <= queue.read_to() {
            return true;
        }
        match node.reader().entries(queue.read_to().saturating_add(1), PAGE) {
            Ok(entries) => {
                for entry in &entries {
                    queue.read(entry, self.setting.hears(entry));
                }
                entries.len() < PAGE
            }
            // This node may still have to fetch old entries from others.
            Err(error) => {
                tracing::debug!(channel = self.name(), %error, "not read");
                true
            }
        }
    }

    /// Sends the message whose turn it is; says whether one is done with.
    async fn send_one(&self, node: &Node, queue: &mut Queue) -> bool {
        let Some(entry) = queue.next(Instant::now()) else {
            return false;
        };
        let sequence = entry.sequence;
        let said = match Message::of(&entry, &self.setting, self.console.as_deref(), node).await {
            Ok(Some(message)) => self.setting.to.send(&message).await,
            // Nobody needs to hear of it any more.
            Ok(None) => {
                queue.done(sequence);
                return true;
            }
            Err(why) => Err(why),
        };
        let (is_done, why) = match said {
            Ok(()) => {
                self.taken.fetch_add(1, Ordering::Relaxed);
                queue.done(sequence);
                (true, self.failing().map(|failing| failing.why))
            }
            Err(why) => {
                self.failed.fetch_add(1, Ordering::Relaxed);
                tracing::warn!(channel = self.name(), why, "a message was not delivered");
                (queue.failed(sequence, Instant::now()), Some(why))
            }
        };
        let since = queue.failing_since();
        self.is(since.and_then(|since| Some(Failing { since, why: why? })));
        is_done
    }
}
