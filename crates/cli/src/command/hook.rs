//! `haltgate hook`: checks a coding agent's tool call, or reports its outcome.

use haltgate_coding_agents::hook::{self, Options};
use haltgate_connection::agent_connection::agent_key;
use haltgate_terminal::CliError;
use haltgate_terminal::output::outln;

use crate::args::Hook;

pub async fn run(args: Hook) -> Result<(), CliError> {
    if let Some(url) = args.connection.login.as_deref().filter(|_| args.print_key) {
        let key = Box::pin(agent_key(url)).await?;
        outln!("{key}");
        return Ok(());
    }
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
