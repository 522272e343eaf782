//! Runs Haltgate nodes as child processes on the local machine.
//!
//! The demo, the benchmark and the process tests all use this module to start and stop nodes. The
//! configuration files come from `haltgate dev --no-start`. Methods identify a node by its
//! zero-based index, while log files and messages number the nodes from 1.

use std::fs::OpenOptions;
use std::io::{self, BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::time::Duration;

/// The number of log lines to include in an error report.
const LOG_LINES: usize = 20;
/// The time after which a node that has neither become ready nor exited is considered hung.
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// The nodes of one local cluster. Dropping this value kills the processes that it started.
#[derive(Debug)]
pub struct Nodes {
    /// The directory for the nodes' log files.
    dir: PathBuf,
    nodes: Vec<Node>,
}

#[derive(Debug)]
struct Node {
    binary: PathBuf,
    config: PathBuf,
    process: Option<Child>,
}

impl Nodes {
    /// Defines one node per configuration file, without starting any. Logs are written to `dir`.
    pub fn new(dir: &Path, binary: &Path, configs: impl IntoIterator<Item = PathBuf>) -> Self {
        let node = |config| Node {
            binary: binary.to_owned(),
            config,
            process: None,
        };
        Self {
            dir: dir.to_owned(),
            nodes: configs.into_iter().map(node).collect(),
        }
    }

    /// Returns the number of nodes, whether or not they are running.
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Returns whether there are no nodes.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Returns whether the node was started and has not been killed or waited for since.
    pub fn is_running(&self, index: usize) -> bool {
        self.process(index).is_some()
    }

    /// Returns the process of a started node. The process may have exited on its own.
    pub fn process(&self, index: usize) -> Option<&Child> {
        self.nodes.get(index)?.process.as_ref()
    }

    /// Sets the binary that the node uses from its next start.
    pub fn set_binary(&mut self, index: usize, binary: &Path) {
        if let Some(node) = self.nodes.get_mut(index) {
            binary.clone_into(&mut node.binary);
        }
    }

    /// Starts a node and waits until it is listening. If `wrapper` is not empty, the node runs
    /// under that command, such as `strace -f`.
    ///
    /// # Errors
    /// Fails if the node exits before it is ready, or with `TimedOut` if it hangs. The error
    /// includes the end of the node's log.
    pub fn start(&mut self, index: usize, wrapper: &[&str]) -> io::Result<()> {
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.log(index))?;
        let missing = || io::Error::other(format!("node {} does not exist", index.saturating_add(1)));
        let node = self.nodes.get_mut(index).ok_or_else(missing)?;
        let mut command = match wrapper.split_first() {
            None => Command::new(&node.binary),
            Some((program, arguments)) => {
                let mut command = Command::new(program);
                command.args(arguments).arg(&node.binary);
                command
            }
        };
        command.arg("server").arg("--config").arg(&node.config);
        let mut process = command.stdout(Stdio::piped()).stderr(log).spawn()?;
        let (pipe, (sender, receiver)) = (process.stdout.take(), mpsc::channel());
        // A node prints `ready` once it is listening. Read that line in a thread, so that the wait
        // can time out. The thread ends after the first line or when the process exits.
        std::thread::spawn(move || sender.send(pipe.and_then(|out| BufReader::new(out).lines().next())));
        let (kind, message) = match receiver.recv_timeout(START_TIMEOUT) {
            Ok(Some(Ok(line))) if line == "ready" => {
                node.process = Some(process);
                return Ok(());
            }
            // Do not reword "did not start". The tests that inject bugs search for this text; see
            // the store's `injected_bugs.rs`.
            Ok(_) => (io::ErrorKind::Other, "the node did not start"),
            Err(_) => (io::ErrorKind::TimedOut, "the node hung during startup"),
        };
        let _ = process.kill();
        process.wait()?;
        Err(io::Error::new(
            kind,
            format!("{message}\n{}", self.log_tail(index)),
        ))
    }

    /// Kills a node with SIGKILL and waits for it to exit. Does nothing if the node is not running.
    ///
    /// # Errors
    /// Fails if the operating system cannot signal or wait for the process.
    pub fn kill(&mut self, index: usize) -> io::Result<()> {
        match self.nodes.get_mut(index).and_then(|node| node.process.take()) {
            Some(mut process) => process.kill().and_then(|()| process.wait()).map(drop),
            None => Ok(()),
        }
    }

    /// Waits for a node to exit and returns its exit status, or `None` if it was not started.
    pub fn wait(&mut self, index: usize) -> Option<ExitStatus> {
        self.nodes.get_mut(index)?.process.take()?.wait().ok()
    }

    /// Returns the last lines of a node's log under a heading with the node's number.
    pub fn log_tail(&self, index: usize) -> String {
        let text = std::fs::read_to_string(self.log(index)).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        let tail = lines
            .get(lines.len().saturating_sub(LOG_LINES)..)
            .unwrap_or_default();
        format!("--- node {} ---\n{}", index.saturating_add(1), tail.join("\n"))
    }

    fn log(&self, index: usize) -> PathBuf {
        self.dir.join(format!("node-{}.log", index.saturating_add(1)))
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for index in 0..self.len() {
            let _ = self.kill(index);
        }
    }
}
