//! `haltgate local-node`: controls the process of the local node.

use haltgate_connection::local_node;
use haltgate_local_node::background_node;
use haltgate_terminal::{CliError, output};

use crate::args::{LocalNode, Output};

pub async fn run(command: LocalNode, output: Output) -> Result<(), CliError> {
    match command {
        LocalNode::Stop => stop(output).await,
        LocalNode::Serve { dir, idle_timeout } => Box::pin(background_node::serve(&dir, idle_timeout)).await,
    }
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
