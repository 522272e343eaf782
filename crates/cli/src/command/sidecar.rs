//! `haltgate sidecar`: serves SP/1.0 clients on Unix sockets.

use haltgate_sidecar::Options;
use haltgate_terminal::CliError;

use crate::args::Sidecar;

pub async fn run(args: Sidecar) -> Result<(), CliError> {
    let options = Options {
        socket: args.socket,
        frame_socket: args.frame_socket,
        config: args.config,
        wait: args.wait,
        connection: args.connection.into(),
    };
    Ok(Box::pin(haltgate_sidecar::run(options)).await?)
}
