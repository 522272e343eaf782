//! `haltgate kill emergency-stop`: makes the node on this machine deny every call, without using
//! Raft.

use std::io::ErrorKind;

use haltgate_local_node::config_error;
use haltgate_server::Config;
use haltgate_server::emergency_stop::{ControlCommand, send_command};
use haltgate_terminal::CliError;
use serde_json::json;

use crate::args::{EmergencyStop, Output};
use crate::error::file_error;

pub fn run(args: &EmergencyStop, output: Output) -> Result<(), CliError> {
    let config = Config::load(&args.config).map_err(config_error)?;
    let command = match (args.lift, args.show) {
        (true, _) => ControlCommand::Lift,
        (false, true) => ControlCommand::Query,
        (false, false) => ControlCommand::Stop,
    };
    let (node, data_dir) = (config.node.id, &config.node.data_dir);
    let (engaged, running) = send_command(data_dir, command).map_err(|error| match error.kind() {
        ErrorKind::TimedOut => CliError::unavailable(error).context(format!("node {node}")),
        _ => file_error(data_dir)(error),
    })?;
    let mut message = match engaged {
        true => format!("node {node}: emergency stop is engaged; the node denies all calls"),
        false => format!("node {node}: emergency stop is not engaged"),
    };
    if !running {
        message += " (the node is not running, so this applies when it starts)";
    }
    let value = json!({ "node": node, "stopped": engaged, "confirmed_by_node": running });
    output.summary(value, message);
    Ok(())
}
