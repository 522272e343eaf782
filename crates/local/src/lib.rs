//! Nodes as processes of this machine: one way to start and end them, for the demo, the benchmark and the tests of real
//! processes. Their files come from `haltgate local-cluster`.

use std::fs::OpenOptions;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, BufRead as _, BufReader};
use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::time::Duration;

/// Lines of a node's log that are shown where something went wrong.
const LOG_LINES: usize = 20;
/// A node that has neither started nor refused after so long hangs.
const START_WITHIN: Duration = Duration::from_secs(120);

/// The nodes of one cluster. Dropping them ends those that run, and nothing else.
#[derive(Debug)]
pub struct Nodes {
    /// Where their logs are.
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
    /// Nodes that this binary runs with these configurations; none is started yet.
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

    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    pub fn runs(&self, place: usize) -> bool {
        self.process(place).is_some()
    }

    /// The process of a node that was started, though it may have ended by itself.
    pub fn process(&self, place: usize) -> Option<&Child> {
        self.nodes.get(place)?.process.as_ref()
    }

    /// From its next start on, a node is run by another binary.
    pub fn run_by(&mut self, place: usize, binary: &Path) {
        if let Some(node) = self.nodes.get_mut(place) {
            binary.clone_into(&mut node.binary);
        }
    }

    /// Starts a node, under another program (such as `strace -f`) where one is given, and waits until it listens.
    ///
    /// # Errors
    /// It ended before, or hangs (`TimedOut`); with the end of what it logged.
    pub fn start(&mut self, place: usize, under: &[&str]) -> io::Result<()> {
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.log(place))?;
        let Some(node) = self.nodes.get_mut(place) else {
            return Err(io::Error::other(format!(
                "there is no node {}",
                place.saturating_add(1)
            )));
        };
        let mut command = match under.split_first() {
            None => Command::new(&node.binary),
            Some((program, arguments)) => {
                let mut command = Command::new(program);
                command.args(arguments).arg(&node.binary);
                command
            }
        };
        command.arg("server").arg("--config").arg(&node.config);
        let mut process = command.stdout(Stdio::piped()).stderr(log).spawn()?;
        let (stdout, (say, said)) = (process.stdout.take(), mpsc::channel());
        // It ends with the process at the latest.
        std::thread::spawn(move || say.send(stdout.and_then(|out| BufReader::new(out).lines().next())));
        let (kind, what) = match said.recv_timeout(START_WITHIN) {
            Ok(Some(Ok(line))) if line == "ready" => {
                node.process = Some(process);
                return Ok(());
            }
            Ok(_) => (io::ErrorKind::Other, "it did not start"),
            Err(_) => (io::ErrorKind::TimedOut, "it hung at its start"),
        };
        let _ended_already = process.kill();
        process.wait()?;
        Err(io::Error::new(kind, format!("{what}\n{}", self.log_end(place))))
    }

    /// SIGKILL; nothing where it does not run.
    ///
    /// # Errors
    /// The system refuses.
    pub fn kill(&mut self, place: usize) -> io::Result<()> {
        match self.nodes.get_mut(place).and_then(|node| node.process.take()) {
            Some(mut process) => process.kill().and_then(|()| process.wait()).map(drop),
            None => Ok(()),
        }
    }

    /// Waits until a node has ended, and says how; none where it was not started.
    pub fn wait(&mut self, place: usize) -> Option<ExitStatus> {
        self.nodes.get_mut(place)?.process.take()?.wait().ok()
    }

    /// The end of what a node logged, under its name.
    pub fn log_end(&self, place: usize) -> String {
        let text = std::fs::read_to_string(self.log(place)).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        let end = lines
            .get(lines.len().saturating_sub(LOG_LINES)..)
            .unwrap_or_default();
        format!("--- node {} ---\n{}", place.saturating_add(1), end.join("\n"))
    }

    fn log(&self, place: usize) -> PathBuf {
        self.dir.join(format!("node-{}.log", place.saturating_add(1)))
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for place in 0..self.len() {
            let _ended_already = self.kill(place);
        }
    }
}

/// Below those that Linux gives to whoever connects: one of these could be taken before its node starts, or while it is down.
const PORTS: Range<u16> = 10_000..32_768;

/// Ports that are free now, all different.
///
/// # Errors
/// There are not so many.
pub fn free_ports(number: usize) -> io::Result<Vec<u16>> {
    // Others look at the same time, and begin elsewhere.
    let chance = usize::try_from(RandomState::new().hash_one(())).unwrap_or_default();
    let all = PORTS.cycle().skip(chance % PORTS.len()).take(PORTS.len());
    let free = all.filter(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok());
    let free: Vec<u16> = free.take(number).collect();
    match free.len() == number {
        true => Ok(free),
        false => Err(io::ErrorKind::AddrNotAvailable.into()),
    }
}
