//! `haltgate hook`: checks a coding agent's tool call, or reports its outcome.

use haltgate_coding_agents::hook::{self, Options};

use crate::args::Hook;
use crate::error::CliError;

pub async fn run(args: Hook) -> Result<(), CliError> {
    let options = Options {
        agent: args.agent.0,
        wait: args.wait,
        deadline: args.deadline,
        approvals: args.approvals.into(),
        session_start: args.session_start.map(Into::into),
        connection: args.connection.into(),
    };
    Box::pin(hook::run(options)).await;
    Ok(())
}
