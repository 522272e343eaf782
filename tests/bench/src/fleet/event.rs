//! The output of the program.
//!
//! Each line is a JSON array of an event's [`Kind`], the agent's number, the times at which the
//! operation started and ended, and a detail. Times are in seconds since the Unix epoch, so that
//! the events of several processes can be compared.

use std::fmt::Display;
use std::time::{SystemTime, UNIX_EPOCH};

use haltgate_terminal::output::outln;
use serde::Serialize;
use serde_json::json;

/// The kind of event. The detail of a failure is its cause.
#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// The agent has a session, whose ID is the detail.
    SessionOpened,
    /// An event stream delivered its `ready` event.
    StreamOpened,
    /// An event stream could not be opened, or ended.
    StreamFailed,
    /// The agent polled for events, because its stream was late or was refused.
    Polled,
    /// A call was allowed.
    Allowed,
    /// A call got another verdict, whose reason is the detail.
    Denied,
    /// One attempt to send a request failed. The agent's code would not notice this.
    AttemptFailed,
    /// The agent got no session or no verdict, even after retries.
    CallFailed,
    /// The cluster accepted the outcome of an allowed call.
    Reported,
    /// The cluster rejected the outcome of an allowed call.
    ReportFailed,
    /// The agent received a stop event. The detail is its reason.
    Halted,
}

/// Prints the events of one agent.
#[derive(Clone, Copy)]
pub struct Log {
    agent: u32,
}

impl Log {
    pub const fn new(agent: u32) -> Self {
        Self { agent }
    }

    /// Prints the event for an operation that has just ended.
    pub fn record(self, kind: Kind, started: SystemTime, detail: impl Display) {
        let [started, ended] = [started, SystemTime::now()]
            .map(|time| time.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64());
        outln!(
            "{}",
            json!([kind, self.agent, started, ended, detail.to_string()])
        );
    }
}
