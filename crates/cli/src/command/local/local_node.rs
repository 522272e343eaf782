//! `haltgate local`: administers the local node.

use haltgate_local_node::local_node::{self, LocalNode};
use haltgate_terminal::output;

use crate::args::{Local, Output};
use crate::error::CliError;

/// Runs a `haltgate` command as the local node's admin, or as its approver if it needs that role.
pub async fn run(args: Local, output: Output) -> Result<(), CliError> {
    if let Some(dir) = &args.serve {
        return Ok(Box::pin(local_node::serve(dir, args.idle_timeout)).await?);
    }
    if args.command == ["stop"] {
        return stop(output).await;
    }
    let node = LocalNode::attach(Some(args.idle_timeout)).await?;
    let format = (output == Output::Json).then(|| "--output=json".into());
    let Err(error) = node.exec(format.into_iter().chain(args.command));
    Err(error.into())
}

/// Stops the node if it is running, and waits until it has exited.
async fn stop(output: Output) -> Result<(), CliError> {
    let was_running = local_node::stop().await?;
    match (output, was_running) {
        (Output::Json, _) => output::outln!("{}", serde_json::json!({ "was_running": was_running })),
        (Output::Table, true) => output::outln!("stopped the local node"),
        (Output::Table, false) => output::outln!("the local node is not running"),
    }
    Ok(())
}
