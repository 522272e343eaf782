//! `haltgate dev --no-start`: generates the files of a cluster, and prints how to start it.

use haltgate_connection::local_cluster::{DEFAULT_BASE_PORT, ports, write};
use haltgate_local_node::dev_node::create_ignored_dir;
use haltgate_terminal::CliError;
use haltgate_terminal::output::outln;
use serde_json::json;

use crate::args::{Dev, Output};

pub fn run(args: &Dev, output: Output) -> Result<(), CliError> {
    create_ignored_dir(&args.dir)?;
    let layout = write(
        &args.dir,
        &ports(
            args.base_port.unwrap_or(DEFAULT_BASE_PORT),
            args.nodes.unwrap_or(1),
        )?,
        "",
    )?;
    if output == Output::Json {
        outln!("{}", json!(layout));
        return Ok(());
    }
    for node in &layout.nodes {
        outln!("haltgate server --config {} &", node.config.display());
    }
    if let Some(first) = layout.nodes.first() {
        outln!("haltgate cluster init --config {}", first.config.display());
    }
    let env = args.dir.join("env");
    outln!(
        ". {}    # sets the connection variables for a cluster admin",
        env.display()
    );
    Ok(())
}
