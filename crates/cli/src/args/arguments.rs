//! Arguments of `arguments`.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::{RemoteArgs, parse_duration};

#[derive(Debug, Subcommand)]
pub enum Arguments {
    /// Show the recorded arguments of a session's calls or of an approval request.
    ///
    /// Secrets are redacted. This requires the approver, auditor or admin role, and is recorded in
    /// the audit log.
    #[command(after_help = examples![
        "haltgate session arguments show SESSION",
        "haltgate session arguments show SESSION --call 7",
        "haltgate session arguments show --approval APPROVAL",
    ])]
    Show(ShowArguments),
    /// Erase recorded arguments from every node.
    ///
    /// This requires the admin role and cannot be undone. A node that is down erases the arguments
    /// when it returns. The audit log is not changed, and later calls are still recorded.
    #[command(after_help = examples![
        "haltgate session arguments erase session/SESSION --reason 'customer request 4707'",
        "haltgate session arguments erase org/acme --older-than 7d --reason 'shorter retention'",
    ])]
    Erase(EraseArguments),
}

#[derive(Debug, Args)]
pub struct ShowArguments {
    #[command(flatten)]
    pub remote: RemoteArgs,
    /// Name, ID or ID prefix of the session whose calls to show. It may have ended.
    #[arg(required_unless_present = "approval")]
    pub session: Option<String>,
    /// Show only the call with this number. Can be repeated.
    #[arg(long, value_name = "NUMBER", conflicts_with = "approval")]
    pub call: Vec<u64>,
    /// Show the call that needed this approval, and the approver's edit. Can be repeated.
    #[arg(long, value_name = "APPROVAL", conflicts_with = "session")]
    pub approval: Vec<String>,
}

#[derive(Debug, Args)]
pub struct EraseArguments {
    #[command(flatten)]
    pub remote: RemoteArgs,
    /// Calls whose arguments to erase: `session/ID`, `org/ORG/agent/AGENT`, `org/ORG` or `global`.
    pub scope: String,
    /// Erase only the arguments of calls that are at least this old, such as `12h` or `7d`.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub older_than: Option<Duration>,
    /// Reason to record in the audit log. Do not include the data that you are erasing.
    #[arg(long, value_name = "TEXT")]
    pub reason: String,
}
