//! The arguments of `haltgate kill detector`.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::{RemoteArgs, parse_duration};

#[derive(Debug, Subcommand)]
pub enum Detector {
    /// Pause a scope whenever a detector stops checking in.
    ///
    /// A detector has at most one requirement, which this command replaces.
    #[command(after_help = examples!["haltgate kill detector set spend-rate org/acme --every 5m"])]
    Set {
        #[command(flatten)]
        requirement: Requirement,
        /// Longest time between two check-ins, from 10 seconds to one day.
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        every: Duration,
    },
    /// Delete a detector's check-in requirement. A paused scope stays paused.
    #[command(after_help = examples!["haltgate kill detector delete spend-rate org/acme"])]
    Delete(Requirement),
    /// List the detectors that must check in.
    #[command(after_help = examples!["haltgate kill detector list"])]
    List(RemoteArgs),
    /// Show whether a detector has stopped a scope.
    ///
    /// This prints VIOLATED for a halt, DEGRADED for a pause, and VALID otherwise.
    #[command(after_help = examples!["haltgate kill detector integrity org/acme/agent/bot-1"])]
    Integrity {
        #[command(flatten)]
        remote: RemoteArgs,
        /// Scope to examine, such as `org/ORG/agent/AGENT` or `session/SESSION`.
        scope: String,
    },
}

#[derive(Debug, Args)]
pub struct Requirement {
    #[command(flatten)]
    pub remote: RemoteArgs,
    /// Name of the detector's service key, or the last part of its certificate's identity.
    pub detector: String,
    /// `org/ORG`, `org/ORG/agent/AGENT` or `org/ORG/guard/GUARD`.
    pub scope: String,
    /// Reason to record in the audit log.
    #[arg(long, value_name = "TEXT")]
    pub reason: Option<String>,
}
