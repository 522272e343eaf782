//! The surroundings of a call: where it runs, and what it must not touch.

use std::cell::RefCell;
use std::collections::BTreeSet;

use crate::machine::Machine;

/// What the inspectors know about a call in addition to its arguments.
#[derive(Debug, Clone, Copy, Default)]
pub struct Context<'c> {
    /// The absolute paths of the directories in which the agent is trusted to work.
    pub workspace: &'c [String],
    /// The working directory that the client reported, if any. It is empty if the tool works in a
    /// directory that is not known, so that no relative path is inside the workspace.
    pub cwd: Option<&'c str>,
    /// The directory in which the agent was started, if the client reported it.
    pub project_dir: Option<&'c str>,
    /// The facts about the machine, if the client collects them.
    pub machine: Option<&'c dyn Machine>,
    /// The absolute paths of Haltgate's own files and directories. The default locations are always
    /// protected and need not be listed.
    pub protected_paths: &'c [String],
    /// The administrative ports of Haltgate on the loopback interface.
    pub protected_ports: &'c [u16],
    /// If this is set, the shell inspector trusts the commands that are merely unknown, and adds
    /// what an approver would have to allow to the set. The signals are then hypothetical.
    pub subjects: Option<&'c RefCell<BTreeSet<String>>>,
}

impl<'c> Context<'c> {
    /// Returns the directory against which relative paths are resolved: the working directory, or
    /// else the first workspace root. It is empty if there is neither.
    pub fn directory(&self) -> &'c str {
        self.cwd
            .or(self.workspace.first().map(String::as_str))
            .unwrap_or_default()
    }
}
