//! The record of client requests, responses and fault events, in simulated time.

use std::time::Duration;

use haltgate_decision::DurationNs;
use haltgate_state_machine::{Command, Reply};

/// One attempt to send a command, and its result.
#[derive(Debug, Clone)]
pub struct Attempt {
    /// The number of the client that sent the command.
    pub client: usize,
    /// The node that received the command.
    pub node: String,
    pub command: Command,
    /// When the client started the attempt.
    pub invoked: Duration,
    /// When the client received the reply or gave up.
    pub returned: Duration,
    /// `None` if the attempt failed or timed out. The command may still have been applied.
    pub reply: Option<Reply>,
}

/// The history of one test run.
#[derive(Debug, Default)]
pub struct History {
    /// All attempts, in the order in which they finished.
    pub attempts: Vec<Attempt>,
    pub reads: Vec<ReadRecord>,
    events: Vec<(Duration, String)>,
}

/// A successful linearizable read.
#[derive(Debug, Clone)]
pub struct ReadRecord {
    pub node: String,
    pub invoked: Duration,
    /// The applied log index of the state that the read returned.
    pub applied: u64,
    /// How far the time that the read observed lagged behind the time of its invocation.
    pub time_lag: DurationNs,
}

impl History {
    /// Records an event, such as a fault, for the trace.
    pub fn record_event(&mut self, at: Duration, event: &str) {
        self.events.push((at, event.to_owned()));
    }

    /// Returns all events in chronological order. The same seed always produces the same trace.
    pub fn trace(&self) -> Vec<(Duration, String)> {
        let mut lines = self.events.clone();
        lines.extend(
            self.attempts
                .iter()
                .map(|item| (item.returned, format!("{item:?}"))),
        );
        lines.extend(self.reads.iter().map(|item| (item.invoked, format!("{item:?}"))));
        lines.sort_by_key(|(at, _)| *at);
        lines
    }

    /// Returns the attempts that received a reply.
    pub fn answered(&self) -> impl Iterator<Item = (&Attempt, &Reply)> {
        self.attempts
            .iter()
            .filter_map(|attempt| attempt.reply.as_ref().map(|reply| (attempt, reply)))
    }
}
