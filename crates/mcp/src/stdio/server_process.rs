//! Starts the server, and makes sure that none of its processes outlives the proxy.
//!
//! The server runs in a separate process group, because launchers such as `npx` start further
//! processes. The leader of the group is a small shell script that waits for a pipe from the proxy
//! to be closed, and then kills the group. That also works if the proxy is killed with SIGKILL.

use std::ffi::OsString;
use std::io::{self, PipeReader, PipeWriter};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};
use tokio::time::timeout;

const WATCHDOG: &str = "trap '' TERM; read line; kill -s TERM 0; sleep 1; kill -s KILL 0";
/// How long the server has to exit after its input is closed, and again after SIGTERM.
const EXIT_WAIT: Duration = Duration::from_secs(2);

/// The server's processes, which are killed when this value is dropped.
pub struct ServerProcess {
    server: Child,
    /// The group's ID cannot be reused until this process has been waited for.
    watchdog: Child,
}

impl ServerProcess {
    /// Starts the server without Haltgate's variables, and returns its input and output.
    pub fn spawn(
        command: &[OsString],
        configure: impl FnOnce(&mut Command),
    ) -> io::Result<(Self, PipeWriter, PipeReader)> {
        let (program, arguments) = command.split_first().ok_or(io::ErrorKind::InvalidInput)?;
        let watchdog = Command::new("/bin/sh")
            .args(["-c", WATCHDOG])
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()?;
        let group = group_id(&watchdog).ok_or(io::ErrorKind::NotFound)?;
        let ((server_input, input), (output, server_output)) = (io::pipe()?, io::pipe()?);
        let mut command = Command::new(program);
        command.args(arguments).stdin(server_input).stdout(server_output);
        configure(&mut command);
        for (name, _) in std::env::vars_os() {
            if name.as_encoded_bytes().starts_with(b"HALTGATE_") {
                command.env_remove(name);
            }
        }
        let server = command
            .process_group(group.as_raw_pid())
            .spawn()
            .inspect_err(|_| {
                let _ = kill_process_group(group, Signal::KILL);
            })?;
        Ok((Self { server, watchdog }, input, output))
    }

    /// Waits until the server's first process has exited.
    pub async fn exited(&mut self) -> Option<ExitStatus> {
        self.server.wait().await.ok()
    }

    /// Ends all of the server's processes. The caller must have closed the server's input.
    pub async fn stop(&mut self) {
        if timeout(EXIT_WAIT, self.exited()).await.is_err() {
            self.signal(Signal::TERM);
            let _ = timeout(EXIT_WAIT, self.exited()).await;
        }
        self.signal(Signal::KILL);
        let _ = self.server.start_kill();
        let _ = (self.server.wait().await, self.watchdog.wait().await);
    }

    fn signal(&self, signal: Signal) {
        if let Some(group) = group_id(&self.watchdog) {
            let _ = kill_process_group(group, signal);
        }
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
    }
}

fn group_id(leader: &Child) -> Option<Pid> {
    Pid::from_raw(i32::try_from(leader.id()?).ok()?)
}
