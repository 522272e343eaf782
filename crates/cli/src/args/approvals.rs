//! Arguments of `approvals`.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::{RemoteArgs, parse_duration};

#[derive(Debug, Subcommand)]
pub enum Approvals {
    /// List open approval requests.
    ///
    /// The table shows the start of each call's parameters. `haltgate approvals show` prints all of
    /// them.
    #[command(after_help = examples!["haltgate approvals list"])]
    List {
        #[command(flatten)]
        remote: RemoteArgs,
        /// Include requests that were closed in the last hour, or in the last day if they can be
        /// remembered.
        #[arg(long)]
        all: bool,
    },
    /// Show an approval request and the parameters of its call.
    ///
    /// Values that the agent marked as secret are masked, and the field `masked` lists them.
    #[command(after_help = examples!["haltgate approvals show APPROVAL", "haltgate approvals show APPROVAL --show-secrets"])]
    Show {
        #[command(flatten)]
        remote: RemoteArgs,
        /// Approval ID, or a unique prefix such as `apr_9a20`.
        approval: String,
        /// Print the real values of the parameters that the agent marked as secret. This requires
        /// the approver role, and is recorded in the audit log.
        #[arg(long)]
        show_secrets: bool,
    },
    /// Allow the call to run once.
    ///
    /// If the call's level requires several approvers, this command records your vote.
    #[command(after_help = examples!["haltgate approvals approve APPROVAL --reason 'checked the invoice'"])]
    Approve(ApproveCall),
    /// Deny the call.
    #[command(after_help = examples!["haltgate approvals reject APPROVAL --reason 'wrong recipient'"])]
    Reject(DecideApproval),
    /// Allow the call to run once with different parameters.
    #[command(after_help = examples![r#"haltgate approvals modify APPROVAL --params '{"amount": 50}'"#])]
    Modify {
        #[command(flatten)]
        grant: ApproveCall,
        /// Replacement parameters, as a JSON object. A mask such as `"[masked: /token]"` that you
        /// leave in its place keeps the secret value.
        #[arg(long, value_name = "JSON")]
        params: String,
    },
    /// Mark the request as escalated and leave it open.
    ///
    /// If the guards define a higher level, the request moves to that level and loses its votes.
    #[command(after_help = examples!["haltgate approvals escalate APPROVAL --reason 'above my limit'"])]
    Escalate(DecideApproval),
    /// Cancel an approval that the agent has not used yet.
    #[command(after_help = examples!["haltgate approvals revoke APPROVAL --reason 'the incident is over'"])]
    Revoke(DecideApproval),
    /// Allow unknown programs or MCP tools in a project from now on.
    ///
    /// Without an ID, this lists the last day's questions, including those that a coding agent asked
    /// in its own prompt, and lets you choose among them. With an ID, it also approves that request
    /// if it is open. Calls with a detected risk still need approval.
    #[command(after_help = examples!["haltgate approvals remember", "haltgate approvals remember APPROVAL --for 7d"])]
    Remember(RememberAnswers),
    /// List the remembered answers.
    #[command(after_help = examples!["haltgate approvals remembered"])]
    Remembered(RemoteArgs),
    /// Revoke a remembered answer.
    #[command(after_help = examples!["haltgate approvals forget ANSWER"])]
    Forget {
        #[command(flatten)]
        remote: RemoteArgs,
        /// ID of the answer, or its subject if that is unique.
        answer: String,
        /// Reason to record in the audit log.
        #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
        reason: String,
    },
    /// Show requests as they arrive, and answer each with one key.
    ///
    /// Without a terminal, or with `--output json`, the command only prints the open requests and
    /// then each change.
    #[command(after_help = examples!["haltgate approvals watch"])]
    Watch(RemoteArgs),
}

#[derive(Debug, Args)]
pub struct RememberAnswers {
    #[command(flatten)]
    pub remote: RemoteArgs,
    /// Approval IDs, or unique prefixes such as `apr_9a20`.
    #[arg(value_name = "APPROVAL")]
    pub approvals: Vec<String>,
    /// Choose all recent questions whose latest request was approved, unless their answer was revoked.
    #[arg(long, conflicts_with = "approvals")]
    pub all: bool,
    /// Time after which the answers expire, at most 365 days.
    #[arg(long = "for", value_name = "DURATION", default_value = "30d", value_parser = parse_duration)]
    pub lifetime: Duration,
    /// Reason to record in the audit log.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    pub reason: String,
}

#[derive(Debug, Args)]
pub struct DecideApproval {
    #[command(flatten)]
    pub remote: RemoteArgs,
    /// Approval ID, or a unique prefix such as `apr_9a20`.
    pub approval: String,
    /// Reason to record with the decision and send to the agent.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    pub reason: String,
    /// Digest printed by `haltgate approvals show`. The command fails if the request has changed
    /// since you reviewed it. Without this option, the decision applies to the request as it is
    /// now.
    #[arg(long, value_name = "HEX")]
    pub info_digest: Option<String>,
}

#[derive(Debug, Args)]
pub struct ApproveCall {
    #[command(flatten)]
    pub decide: DecideApproval,
    /// Proceed even if no node has the call's parameters.
    #[arg(long)]
    pub without_params: bool,
}
