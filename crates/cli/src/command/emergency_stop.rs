//! `haltgate emergency-stop`: makes the node on this machine deny every call, without using Raft.

use std::io::ErrorKind;

use daemon::Config;
use daemon::emergency_stop::{ControlCommand, send_command};
use serde_json::json;

use crate::args::{EmergencyStop, Output};
use crate::error::{CliError, file_error};
use crate::output;

pub fn run(args: &EmergencyStop, output: Output) -> Result<(), CliError> {
    let config = Config::load(&args.config)?;
    let command = match (args.lift, args.show) {
        (true, _) => ControlCommand::Lift,
        (false, true) => ControlCommand::Query,
        (false, false) => ControlCommand::Stop,
    };
    let data_dir = &config.node.data_dir;
    let (engaged, running) = send_command(data_dir, command).map_err(|error| match error.kind() {
        ErrorKind::TimedOut => CliError::unavailable(error).context(format!("node {}", config.node.id)),
        _ => file_error(data_dir)(error),
    })?;
    let state = if engaged {
        "engaged; the node denies all calls"
    } else {
        "not engaged"
    };
    let remark = if running {
        ""
    } else {
        " (the node is not running, so this applies when it starts)"
    };
    output::summary(
        output,
        &json!({"node": config.node.id, "stopped": engaged, "confirmed_by_node": running}),
        &format!("node {}: emergency stop is {state}{remark}", config.node.id),
    );
    Ok(())
}
