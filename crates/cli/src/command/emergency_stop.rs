//! `haltgate panic`: the emergency stop of one node of this machine.

use std::io::ErrorKind;

use daemon::Config;
use daemon::emergency_stop::{ControlCommand, send_command};
use serde_json::json;

use crate::args::{EmergencyStop, Output};
use crate::error::{CliError, ExitStatus, file_error};
use crate::output;

pub fn run(args: &EmergencyStop, output: Output) -> Result<(), CliError> {
    let config = Config::load(&args.config)?;
    let given = match (args.lift, args.show) {
        (true, _) => ControlCommand::Lift,
        (false, true) => ControlCommand::Query,
        (false, false) => ControlCommand::Stop,
    };
    let data_dir = &config.node.data_dir;
    let (engaged, running) = send_command(data_dir, given).map_err(|error| match error.kind() {
        ErrorKind::TimedOut => CliError::new(
            ExitStatus::Unavailable,
            format!("node {}: {error}", config.node.id),
        ),
        _ => file_error(data_dir)(error),
    })?;
    match output {
        Output::Json => output::outln!(
            "{}",
            json!({"node": config.node.id, "stopped": engaged, "confirmed_by_node": running})
        ),
        Output::Table => {
            let state = if engaged {
                "stopped: it allows nothing"
            } else {
                "not stopped"
            };
            let by = if running {
                ""
            } else {
                " (it does not run; its next start finds it so)"
            };
            output::outln!("node {}: {state}{by}", config.node.id);
        }
    }
    Ok(())
}
