//! `haltgate demo`: runs one of the two demonstrations.

use haltgate_demo::console::{self, Access};
use haltgate_demo::tour;
use haltgate_terminal::CliError;
use haltgate_terminal::output::{self, outln};
use serde_json::json;

use crate::args::Output;

pub async fn run_tour() -> Result<(), CliError> {
    Ok(Box::pin(tour::run()).await?)
}

pub async fn run_console(output: Output) -> Result<(), CliError> {
    Ok(Box::pin(console::run(|access| announce(access, output))).await?)
}

fn announce(access: &Access, output: Output) {
    let Access {
        console,
        variables,
        env_file,
    } = access;
    if output == Output::Json {
        let line = json!({ "console_url": console.link(), "env": variables, "env_file": env_file });
        output::announce(&line.to_string());
        return;
    }
    outln!("The demo is running. Press Ctrl+C to stop it and discard its data.\n");
    console.announce(true);
    outln!("\nTo run `haltgate` commands against the demo, load its settings in another terminal:");
    outln!("  . {}", env_file.display());
}
