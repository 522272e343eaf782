//! The arguments of `haltgate kill detector`.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};

use super::{RemoteArgs, parse_duration};

#[derive(Debug, Subcommand)]
pub enum Detector {
    /// Report suspicious behavior in a scope. This needs the detector or admin role.
    #[command(after_help = examples![
        "haltgate kill detector report org/acme/agent/bot-1 --severity high --reason 'runaway spend'",
    ])]
    Report {
        #[command(flatten)]
        remote: RemoteArgs,
        /// Scope that the report is about, such as `org/ORG/agent/AGENT` or `session/SESSION`.
        scope: String,
        /// Severity of the report.
        #[arg(long, value_enum)]
        severity: Severity,
        /// Reason to send to the agents and record in the audit log.
        #[arg(long, value_name = "TEXT")]
        reason: String,
    },
    /// Tell the cluster that a detector is running.
    ///
    /// This needs the detector's certificate.
    #[command(after_help = examples!["haltgate kill detector check-in --cert detector.crt --key detector.key"])]
    CheckIn(RemoteArgs),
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
    /// Name of the detector's service token, or the last part of its certificate's identity.
    pub detector: String,
    /// `org/ORG`, `org/ORG/agent/AGENT` or `org/ORG/guard/GUARD`.
    pub scope: String,
    /// Reason to record in the audit log.
    #[arg(long, value_name = "TEXT")]
    pub reason: Option<String>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub enum Severity {
    /// Only record the report.
    Low,
    /// Pause the scope.
    Medium,
    /// Halt the scope.
    High,
}
