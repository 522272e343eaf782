//! What clients asked and were told, in simulated time.

use std::time::Duration;

use decision::DurationNs;
use machine::{Command, Reply};

/// One attempt: a command sent once, and what came back, if anything.
#[derive(Debug, Clone)]
pub struct Attempt {
    pub client: usize,
    pub node: String,
    pub command: Command,
    pub invoked: Duration,
    pub returned: Duration,
    pub reply: Option<Reply>,
}

/// Every attempt of a run, in the order in which they ended.
#[derive(Debug, Default)]
pub struct History {
    pub attempts: Vec<Attempt>,
    pub reads: Vec<Reading>,
    notes: Vec<(Duration, String)>,
}

/// A linearizable read that was answered.
#[derive(Debug, Clone)]
pub struct Reading {
    pub node: String,
    pub invoked: Duration,
    /// The log index that it saw the state of.
    pub applied: u64,
    /// How long before it was asked the time was that it saw.
    pub behind: DurationNs,
}

impl History {
    pub fn note(&mut self, at: Duration, what: &str) {
        self.notes.push((at, what.to_owned()));
    }

    /// Everything that happened, in order: the same seed gives the same bytes.
    pub fn trace(&self) -> Vec<(Duration, String)> {
        let mut lines = self.notes.clone();
        lines.extend(self.attempts.iter().map(|it| (it.returned, format!("{it:?}"))));
        lines.extend(self.reads.iter().map(|it| (it.invoked, format!("{it:?}"))));
        lines.sort_by_key(|(at, _)| *at);
        lines
    }

    /// Attempts that were answered.
    pub fn answered(&self) -> impl Iterator<Item = (&Attempt, &Reply)> {
        self.attempts
            .iter()
            .filter_map(|attempt| attempt.reply.as_ref().map(|reply| (attempt, reply)))
    }
}
