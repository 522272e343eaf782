//! Arguments of `hook`.

use std::time::Duration;

use clap::Args;

use super::{AgentArg, AgentConnectionArgs, ApprovalPrompt, HookOrigin, parse_duration};

#[derive(Debug, Args)]
pub struct Hook {
    /// The coding agent that runs the hook.
    #[arg(value_enum)]
    pub agent: AgentArg,
    /// How long to wait for a decision if the call needs approval.
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = parse_duration)]
    pub wait: Duration,
    /// Overall time limit. It must be shorter than the hook's timeout in the coding agent, because
    /// most agents run the tool when that timeout expires. The default is `--wait` plus 25 seconds.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    pub deadline: Option<Duration>,
    /// Where approval requests are answered. The coding agent's prompt is used only with the local
    /// node, and only if the tool cannot run without an answer.
    #[arg(long, value_enum, value_name = "WHERE", default_value_t = ApprovalPrompt::Client)]
    pub approvals: ApprovalPrompt,
    /// Handle the start of a session: tell an enclosing `haltgate run` that the hooks are active.
    #[arg(long, value_enum, value_name = "ORIGIN", hide = true)]
    pub session_start: Option<HookOrigin>,
    /// Print the agent key of `--login`. A coding agent runs this to authenticate its model calls.
    #[arg(long, requires = "login")]
    pub print_key: bool,
    #[command(flatten)]
    pub connection: AgentConnectionArgs,
}
