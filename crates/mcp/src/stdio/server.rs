//! The server behind the stdio transport, which is either a child process or a URL.

use std::ffi::OsString;
use std::io;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::lines::{self, Line};
use super::remote::RemoteServer;
use super::server_process::{EXIT_WAIT, ServerProcess};
use crate::state::Proxy;

/// Describes how to reach a server.
#[expect(missing_debug_implementations, reason = "the fields can contain secrets")]
pub enum Endpoint {
    /// A server that runs as a child process.
    Command {
        /// The program and its arguments.
        words: Vec<OsString>,
        /// The complete environment of the process.
        variables: Vec<(OsString, OsString)>,
        /// The working directory.
        dir: PathBuf,
    },
    /// A server that uses streamable HTTP.
    Remote(Arc<RemoteServer>),
}

pub enum RunningServer {
    Process(Box<ServerProcess>),
    /// The token is canceled when the connection has ended.
    Remote(CancellationToken),
}

impl Endpoint {
    /// Starts the server or connects to it, and returns its input and output. `proxy` is `None` if
    /// the caller only lists the tools, in which case the server's log is discarded.
    pub(super) fn open(
        &self,
        proxy: Option<Arc<Proxy>>,
    ) -> io::Result<(RunningServer, mpsc::Sender<String>, mpsc::Receiver<Line>)> {
        match self {
            Self::Command {
                words,
                variables,
                dir,
            } => {
                let (process, input, output) = ServerProcess::spawn(words, |command| {
                    command.env_clear().envs(variables.clone()).current_dir(dir);
                    if proxy.is_none() {
                        command.stderr(Stdio::null());
                    }
                })?;
                let server = RunningServer::Process(Box::new(process));
                Ok((server, lines::write(input).0, lines::read(output)))
            }
            Self::Remote(server) => {
                let ended = CancellationToken::new();
                let (input, output) = server.connect(proxy, ended.clone().drop_guard());
                Ok((RunningServer::Remote(ended), input, output))
            }
        }
    }
}

impl RunningServer {
    /// Waits until the process has exited or the connection has ended.
    pub async fn exited(&mut self) -> Option<ExitStatus> {
        match self {
            Self::Process(process) => process.exited().await,
            Self::Remote(ended) => {
                ended.cancelled().await;
                None
            }
        }
    }

    /// Ends the process or the connection. The caller must have closed the server's input.
    pub async fn stop(&mut self) {
        match self {
            Self::Process(process) => process.stop().await,
            Self::Remote(ended) => {
                let _ = timeout(EXIT_WAIT, ended.cancelled()).await;
                ended.cancel();
            }
        }
    }
}
