//! How commands become log entries. Those that wait together travel in one entry; operators' go first, in room of
//! their own, and organizations take turns. An idle leader takes what there is at once.
//!
//! Everything is bounded in bytes as well as in number: an entry that no peer would take would stop the cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::OptionFuture;
use futures::stream::FuturesUnordered;
use machine::{Batch, Command, Reply};
use openraft::errors::{ClientWriteError, RaftError};
use store::{Bug, Payload, Progress};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep_until};

use crate::error::{ProposeError, Unavailable};
use crate::proposal::queue::{BatchBuilder, Queue, QueueReceiver, QueuedCommand, queue};
use crate::proposal::trace::EntrySpans;
use crate::raft::{Options, RaftNode};
use crate::time::peer_clocks::{Clocks, Voters};
use crate::time::source::Entropy;

/// Commands in one log entry: more adds latency for the first without fewer fsyncs for the last.
const BATCH_MAX: usize = 256;
/// Of these, calls of one organization where others call, too: what is under way delays them all.
const CALLS_EACH_MAX: usize = 32;
/// Batches under way: one being synced, one being replicated, one behind them. An operator's command waits for
/// these, and for nothing else.
const IN_FLIGHT_MAX: usize = 3;
/// After an entry, calls gather for so many times as long as it took to apply: the busier the processors, the fewer entries.
const LINGER_TIMES: u32 = 4;
const LINGER_MAX: Duration = Duration::from_millis(5);
/// But not after one of fewer commands: few callers wait for nobody.
const LINGER_FROM: usize = 8;
/// Room for agents' calls that wait on the leader: what it decides in a quarter of a second, after which agents
/// have given up. Everybody has a share of it; a full one answers at once, and never grows.
const CALLS_MAX: usize = 1_024;
/// In bytes: so many full entries.
const CALLS_ENTRIES_MAX: usize = 32;
/// Room that only operators' commands may use.
const URGENT_MAX: usize = 256;
const URGENT_ENTRIES_MAX: usize = 16;
/// An order is small. A document (a guard of hundreds of kilobytes) waits with the calls, whoever sends it: it must
/// not stand between an operator and the kill switch.
const ORDER_BYTES_MAX: usize = 64 << 10;

/// Whether a command waits with the agents' calls or goes before them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    Call,
    /// A call that asks again until its time is over where the leader's queue is full: others wait behind it.
    Patient,
    /// Halts, terminations, memberships, and what the cluster needs to go on.
    Urgent,
}

/// Where commands wait on the leader.
pub(crate) struct Queues {
    calls: Queue,
    urgent: Queue,
    command_bytes: usize,
    first_version: Arc<AtomicU32>,
}

impl Queues {
    /// The version of the rules that a cluster begins with that is founded here.
    pub fn first_version(&self) -> u32 {
        self.first_version.load(Ordering::Relaxed)
    }

    /// Of a cluster that is being founded here: the version of the rules that it begins with.
    pub fn begin_with(&self, version: u32) {
        self.first_version.store(version, Ordering::Relaxed);
    }

    /// Refuses what no entry could carry, before it waits anywhere.
    pub fn fits(&self, bytes: usize) -> Result<(), Unavailable> {
        let most = self.command_bytes;
        match bytes > most {
            true => Err(Unavailable::TooLarge { bytes, most }),
            false => Ok(()),
        }
    }

    /// Queues a command that has so many bytes as it travels; its reply comes once it was applied.
    pub fn put(
        &self,
        authenticated_by_node: String,
        command: Command,
        bytes: usize,
        urgency: Priority,
    ) -> Result<impl Future<Output = Result<Reply, ProposeError>>, ProposeError> {
        self.fits(bytes).map_err(ProposeError::Unavailable)?;
        let queue = match urgency {
            Priority::Urgent if bytes <= ORDER_BYTES_MAX => &self.urgent,
            Priority::Urgent | Priority::Call | Priority::Patient => &self.calls,
        };
        let reply = queue.put(authenticated_by_node, command, bytes)?;
        Ok(async move {
            reply
                .await
                .unwrap_or_else(|_closed| Err(stopped("proposer ended")))
        })
    }
}

fn stopped(why: &str) -> ProposeError {
    ProposeError::Unavailable(Unavailable::Stopped(why.to_owned()))
}

/// Takes what waits, stamps it once, and proposes it as one entry.
pub(crate) struct Proposer {
    raft: RaftNode,
    clocks: Arc<Clocks>,
    entropy: Arc<dyn Entropy>,
    progress: watch::Receiver<Progress>,
    calls: QueueReceiver,
    urgent: QueueReceiver,
    entry_bytes: usize,
    /// What a cluster without a state begins with.
    first_version: Arc<AtomicU32>,
}

impl Proposer {
    pub fn new(
        raft: RaftNode,
        clocks: Arc<Clocks>,
        entropy: Arc<dyn Entropy>,
        progress: watch::Receiver<Progress>,
        options: &Options,
    ) -> (Queues, Self) {
        let entry_bytes = match Bug::BatchBoundOff.is_planted() {
            true => usize::MAX >> 16,
            false => options.entry_bytes,
        };
        // What no empty queue has room for would be refused for ever, as a seal is asked again and again.
        let room = |entries: usize| entries.saturating_mul(entry_bytes).max(options.command_bytes);
        let (calls, waiting_calls) = queue(room(CALLS_ENTRIES_MAX), CALLS_MAX);
        let (urgent, waiting_urgent) = queue(room(URGENT_ENTRIES_MAX), URGENT_MAX);
        let proposer = Self {
            raft,
            clocks,
            entropy,
            progress,
            calls: waiting_calls,
            urgent: waiting_urgent,
            entry_bytes,
            first_version: Arc::new(AtomicU32::new(machine::VERSION)),
        };
        let queues = Queues {
            calls,
            urgent,
            command_bytes: options.command_bytes,
            first_version: proposer.first_version.clone(),
        };
        (queues, proposer)
    }

    /// An entry costs the nodes as much as several calls do. So calls gather while one is under way, or lingers, and wake nobody; only
    /// an order, or what the last entry had no room for, follows it at once.
    pub async fn run(mut self) {
        let mut in_flight = FuturesUnordered::new();
        let mut lingers = None;
        loop {
            while in_flight.len() < IN_FLIGHT_MAX && !(self.urgent.is_empty() && self.calls.is_empty()) {
                in_flight.extend(self.propose());
            }
            let has_room = in_flight.len() < IN_FLIGHT_MAX;
            let is_idle = in_flight.is_empty() && lingers.is_none();
            let goes_on = tokio::select! {
                biased;
                Some(until) = in_flight.next() => {
                    lingers = until;
                    true
                }
                Some(()) = OptionFuture::from(lingers.map(sleep_until)) => {
                    lingers = None;
                    true
                }
                comes = self.urgent.comes(), if has_room => comes,
                comes = self.calls.comes(), if is_idle => comes,
            };
            if !goes_on {
                return;
            }
        }
    }

    /// Makes an entry of what waits; gives its way through the log, at whose end all of it is answered, and
    /// it is known until when calls gather.
    fn propose(&mut self) -> Option<impl Future<Output = Option<Instant>> + use<>> {
        let (mut commands, mut authenticated_by_node, mut answers) = (Vec::new(), Vec::new(), Vec::new());
        let mut spans = EntrySpans::default();
        for waiting in self.take() {
            commands.push(waiting.command);
            authenticated_by_node.push(Some(waiting.authenticated_by_node));
            answers.push(waiting.answer);
            spans.begin(waiting.trace);
        }
        if commands.is_empty() {
            return None;
        }
        let Some(batch) = self.stamp(commands, authenticated_by_node) else {
            refuse_all(answers, || ProposeError::Unavailable(Unavailable::NoClock));
            return None;
        };
        let (raft, payload) = (self.raft.clone(), Payload::of(&batch));
        Some(async move {
            match raft.client_write(payload).await {
                Ok(response) => {
                    spans.end(response.data.applied_in);
                    let span = linger(answers.len(), response.data.applied_in);
                    answer_all(answers, response.data.replies);
                    span.map(|span| Instant::now() + span)
                }
                Err(error) => {
                    refuse_all(answers, || lost(&error));
                    None
                }
            }
        })
    }

    /// What waits now, operators' commands first, as much as one entry holds.
    fn take(&mut self) -> Vec<QueuedCommand> {
        let mut entry = BatchBuilder::new(BATCH_MAX, self.entry_bytes);
        entry.fill(&mut self.urgent, BATCH_MAX);
        let each = match self.calls.is_shared() {
            true => CALLS_EACH_MAX,
            false => BATCH_MAX,
        };
        entry.fill(&mut self.calls, each);
        entry.commands
    }

    /// None while nobody can say what time it is: nothing is stamped then.
    fn stamp(&self, commands: Vec<Command>, authenticated_by_node: Vec<Option<String>>) -> Option<Batch> {
        let progress = *self.progress.borrow();
        let (proposed, borne_out) = self.clocks.log_time(&Voters::of(&self.raft), progress.log_time)?;
        let mut seed = [0; 16];
        self.entropy.fill(&mut seed);
        Some(Batch {
            proposed,
            seed,
            version: match progress.version {
                0 => self.first_version.load(Ordering::Relaxed),
                active => active,
            },
            authenticated_by_node,
            commands,
            clock: (borne_out < proposed).then_some(borne_out),
        })
    }
}

/// None where the entry was small or full, and where the timer is too coarse.
fn linger(commands: usize, applied_in: Duration) -> Option<Duration> {
    let span = applied_in.saturating_mul(LINGER_TIMES).min(LINGER_MAX);
    ((LINGER_FROM..BATCH_MAX).contains(&commands) && span >= Duration::from_millis(1)).then_some(span)
}

fn answer_all(answers: Vec<oneshot::Sender<Result<Reply, ProposeError>>>, replies: Vec<Reply>) {
    let mut replies = replies.into_iter();
    for answer in answers {
        let reply = match replies.next() {
            // Another version was activated while this was on its way: nothing was decided, and it is proposed again.
            Some(Reply::OtherVersion(_)) => Err(ProposeError::NotLeader),
            Some(reply) => Ok(reply),
            None => Err(stopped("an applied entry answered too few commands")),
        };
        let _gone = answer.send(reply);
    }
}

fn refuse_all(answers: Vec<oneshot::Sender<Result<Reply, ProposeError>>>, why: impl Fn() -> ProposeError) {
    for answer in answers {
        // A caller that has gone away needs no answer.
        let _gone = answer.send(Err(why()));
    }
}

fn lost(error: &RaftError<store::Raft, ClientWriteError<store::Raft>>) -> ProposeError {
    match error {
        RaftError::APIError(
            ClientWriteError::ForwardToLeader(_) | ClientWriteError::LogEntryDiscarded(_),
        ) => ProposeError::Moved,
        RaftError::APIError(other) => stopped(&other.to_string()),
        RaftError::Fatal(fatal) => stopped(&fatal.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    #[test]
    fn calls_gather_only_on_a_busy_leader_and_briefly() {
        // commands of the last entry, microseconds that it took to apply, and that the next calls gather
        let rows = [
            (1, 9_000, None),
            (7, 900, None),
            (8, 200, None),
            (8, 500, Some(2_000)),
            (200, 90_000, Some(5_000)),
            (256, 9_000, None),
        ];
        for (commands, applied_in, gather) in rows {
            let lingers = super::linger(commands, Duration::from_micros(applied_in));
            assert_eq!(
                lingers,
                gather.map(Duration::from_micros),
                "{commands}, {applied_in}"
            );
        }
    }
}
