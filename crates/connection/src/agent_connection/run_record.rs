//! The record through which hooks and MCP proxies find the `haltgate run` that encloses them.
//!
//! The variable `HALTGATE_RUN` contains the path of the record. Some coding agents remove variables
//! from the environment of the programs that they start, so the record is also named after the run's
//! process ID, and a program can look for the IDs of its ancestors.
//!
//! The first line of a record describes the run. Hooks and MCP proxies append their announcements
//! as further lines.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};

use rustix::process::{Pid, test_kill_process};
use serde::{Deserialize, Serialize};

use super::{Cluster, ConnectionError, variable};
use crate::files::{ProcessFile, ancestors, open_if_locked};
use crate::local_node::state_dir;

const RUN_VARIABLE: &str = "HALTGATE_RUN";
/// The directory of the records, within the state directory.
const RECORDS_DIR: &str = "runs";
/// A record of this size takes no more announcements. It has room for about 10,000 sessions.
const RECORD_BYTES_MAX: u64 = 1 << 20;

/// What a run shares with its descendants.
#[derive(Debug, Serialize, Deserialize)]
pub struct EnclosingRun {
    /// The key of the run's session.
    pub session_key: String,
    /// `None` if the run uses the local node.
    pub(super) cluster: Option<Cluster>,
    #[serde(skip)]
    path: PathBuf,
    /// What the descendants have announced so far.
    #[serde(skip)]
    pub announcements: Vec<Announcement>,
}

/// What a descendant tells the run. An announcement with a process ID is valid while that process
/// exists.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the comment on each variant describes its fields")]
pub enum Announcement {
    /// The hooks of the coding agent named `agent`, in `process`, check the calls of one session.
    Hooks {
        agent: String,
        session_id: String,
        process: u32,
    },
    /// `haltgate mcp` checks the calls of a server.
    McpProxy { server: String, process: u32 },
    /// A hook has denied a call, which the run's summary should count.
    Denial { tool: String, reason: String },
}

impl EnclosingRun {
    /// Reads a record. Returns `None` if its run has ended.
    pub fn read(path: &Path) -> Option<Self> {
        let mut lines = BufReader::new(open_if_locked(path)?)
            .lines()
            .map_while(Result::ok);
        let run = serde_json::from_str(&lines.next()?).ok()?;
        Some(Self {
            path: path.to_owned(),
            announcements: lines
                .filter_map(|line| serde_json::from_str(&line).ok())
                .collect(),
            ..run
        })
    }

    /// Returns whether a running agent has announced hooks for a session, or for any if `None`.
    pub fn has_hooks(&self, wanted: &str, session: Option<&str>) -> bool {
        self.announcements.iter().any(|announcement| {
            matches!(announcement, Announcement::Hooks { agent, session_id, process }
                if agent == wanted && session.is_none_or(|id| id == session_id) && is_running(*process))
        })
    }

    /// Returns whether a running MCP proxy has announced itself for the server `name`.
    pub fn has_mcp_proxy(&self, name: &str) -> bool {
        self.announcements.iter().any(|announcement| {
            matches!(announcement, Announcement::McpProxy { server, process }
                if server == name && is_running(*process))
        })
    }

    /// Returns whether a tool's name is `mcp__SERVER__TOOL` for the server of a running MCP proxy.
    /// Any shorter name could also be that of one of the program's own tools.
    pub fn has_mcp_proxy_for(&self, tool: &str) -> bool {
        let parts = tool.strip_prefix("mcp__").and_then(|name| name.split_once("__"));
        parts.is_some_and(|(server, tool)| !tool.contains("__") && self.has_mcp_proxy(server))
    }

    /// Returns whether the run uses `cluster`, or the local node of this process if it is `None`.
    pub(super) fn uses(&self, cluster: Option<&Cluster>) -> bool {
        match (&self.cluster, cluster) {
            (None, None) => state_dir().is_ok_and(|dir| self.path.starts_with(dir)),
            (Some(own), Some(other)) => own.is_same(other),
            (Some(_), None) | (None, Some(_)) => false,
        }
    }

    /// Appends an announcement. A failure is ignored, because it only causes a second evaluation.
    pub(super) fn announce(&self, announcement: &Announcement) {
        let is_repeated =
            !matches!(announcement, Announcement::Denial { .. }) && self.announcements.contains(announcement);
        let append = || -> std::io::Result<()> {
            let mut file = File::options().append(true).open(&self.path)?;
            if is_repeated || file.metadata()?.len() >= RECORD_BYTES_MAX {
                return Ok(());
            }
            // One write keeps the lines of concurrent processes apart.
            file.write_all(format!("\n{}", serde_json::to_string(announcement)?).as_bytes())
        };
        let _ = append();
    }
}

/// The record of this process, which is removed when this value is dropped.
#[derive(Debug)]
pub struct RunRecord(ProcessFile);

impl RunRecord {
    pub(super) fn create(session_key: &str, cluster: Option<Cluster>) -> Result<Self, ConnectionError> {
        let run = EnclosingRun {
            session_key: session_key.to_owned(),
            cluster,
            path: PathBuf::new(),
            announcements: Vec::new(),
        };
        let contents = serde_json::to_vec(&run).map_err(ConnectionError::Record)?;
        let dir = state_dir()?.join(RECORDS_DIR);
        Ok(Self(ProcessFile::create(
            &dir,
            &std::process::id().to_string(),
            &contents,
        )?))
    }

    /// Returns the path of the record.
    pub fn path(&self) -> &Path {
        self.0.path()
    }

    /// Returns the environment variable that names this record, and its value.
    pub fn variable(&self) -> (&'static str, String) {
        (RUN_VARIABLE, self.path().display().to_string())
    }
}

/// Returns the innermost `haltgate run` that encloses this process and is still running.
pub fn enclosing_run() -> Option<EnclosingRun> {
    if let Some(run) = variable(RUN_VARIABLE).and_then(|path| EnclosingRun::read(Path::new(&path))) {
        return Some(run);
    }
    let dir = state_dir().ok()?.join(RECORDS_DIR);
    // Usually there is no run, and the ancestors do not have to be looked up.
    fs::read_dir(&dir).ok()?.next()?.ok()?;
    ancestors().find_map(|pid| EnclosingRun::read(&dir.join(pid.to_string())))
}

fn is_running(process: u32) -> bool {
    let pid = i32::try_from(process).ok().and_then(Pid::from_raw);
    // A hook whose parent has exited sees the ID 1.
    pid.is_some_and(|pid| !pid.is_init() && test_kill_process(pid).is_ok())
}
