//! The command that starts the server behind the stdio transport.

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::process::Stdio;

use tokio::sync::mpsc;

use super::lines::{self, Line};
use super::server_process::ServerProcess;

/// Describes how to start a server as a child process.
#[expect(missing_debug_implementations, reason = "the fields can contain secrets")]
pub struct ServerCommand {
    /// The program and its arguments.
    pub words: Vec<OsString>,
    /// The complete environment of the process.
    pub variables: Vec<(OsString, OsString)>,
    /// The working directory.
    pub dir: PathBuf,
}

impl ServerCommand {
    /// Starts the server, and returns its input and output. Its standard error goes to `log`.
    pub(super) fn start(
        &self,
        log: Stdio,
    ) -> io::Result<(ServerProcess, mpsc::Sender<String>, mpsc::Receiver<Line>)> {
        let (process, input, output) = ServerProcess::spawn(&self.words, |command| {
            command.env_clear().envs(self.variables.clone());
            command.current_dir(&self.dir).stderr(log);
        })?;
        Ok((process, lines::write(input).0, lines::read(output)))
    }
}
