//! Finds the processes of the command in Linux's `/proc`. On other systems, it finds none.
//!
//! A process belongs to the command if its parent does. A background process can lose its parent
//! before it is seen, and is then recognized by the proxy's URL in its environment.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// The length at which the name of a program is truncated.
const NAME_CHARS_MAX: usize = 64;

/// The processes of one command.
pub struct Processes {
    /// Whether a process belongs to the command, by its ID.
    known: BTreeMap<u32, bool>,
    proxy_url: String,
}

impl Processes {
    /// Notes the processes that exist already, so call it before the command starts.
    pub fn new(proxy_url: String) -> Self {
        let known = all_ids().into_iter().map(|id| (id, false)).collect();
        Self { known, proxy_url }
    }

    /// Returns the IDs of the command's processes. It omits Haltgate's own, such as hooks and
    /// nodes.
    pub fn list(&mut self) -> Vec<u32> {
        let ids = all_ids();
        self.known.retain(|id, _| ids.contains(id));
        for id in ids {
            if !self.known.contains_key(&id)
                && let Some(is_member) = self.is_member(id)
            {
                self.known.insert(id, is_member);
            }
        }
        let own = executable("self");
        let members = self.known.iter().filter(|(_, is_member)| **is_member);
        let ids = members.map(|(id, _)| *id);
        ids.filter(|id| executable(&id.to_string()) != own).collect()
    }

    /// Returns the names of the command's processes that have the proxy's URL in their environment.
    pub fn proxy_users(&mut self) -> BTreeSet<String> {
        let ids = self.list().into_iter();
        let users = ids.filter(|id| self.has_proxy_url(*id) == Some(true));
        users
            .filter_map(|id| Some(format!("{} (process {id})", name(id)?)))
            .collect()
    }

    /// Returns `None` if that cannot be decided yet.
    fn is_member(&self, id: u32) -> Option<bool> {
        let stat = fs::read(format!("/proc/{id}/stat")).ok()?;
        // The state and the parent follow the name, which can contain any character.
        let stat = String::from_utf8_lossy(&stat);
        let parent: u32 = stat.rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok()?;
        match self.known.get(&parent) {
            _ if parent == std::process::id() => Some(true),
            Some(true) => Some(true),
            Some(false) => self.has_proxy_url(id),
            None => self.has_proxy_url(id).filter(|has_url| *has_url),
        }
    }

    /// Returns `None` if the environment is empty, as it is while a process starts a program.
    fn has_proxy_url(&self, id: u32) -> Option<bool> {
        match fs::read(format!("/proc/{id}/environ")) {
            Ok(variables) if variables.is_empty() => None,
            Ok(variables) => Some(String::from_utf8_lossy(&variables).contains(&self.proxy_url)),
            Err(_) => Some(false),
        }
    }
}

/// Returns the name of a process's program. The arguments can contain a key, so they are left out.
pub fn name(id: u32) -> Option<String> {
    let command = fs::read(format!("/proc/{id}/cmdline")).ok()?;
    let command = String::from_utf8_lossy(&command);
    let name = Path::new(command.split('\0').next()?).file_name()?.to_str()?;
    // A program that sets its title can put the arguments into this field.
    let word = name.chars().take_while(|c| !c.is_whitespace() && !c.is_control());
    Some(word.take(NAME_CHARS_MAX).collect())
}

/// Returns the inode and the path of each socket that a process has open.
pub fn sockets(id: u32) -> impl Iterator<Item = (u64, std::path::PathBuf)> {
    let entries = fs::read_dir(format!("/proc/{id}/fd"))
        .into_iter()
        .flatten()
        .flatten();
    entries.filter_map(|entry| {
        let target = fs::read_link(entry.path()).ok()?;
        let inode = target.to_str()?.strip_circumfix("socket:[", ']')?;
        Some((inode.parse().ok()?, entry.path()))
    })
}

fn all_ids() -> BTreeSet<u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect()
}

/// Returns the device and the inode of a process's executable.
fn executable(process: &str) -> Option<(u64, u64)> {
    let file = fs::metadata(format!("/proc/{process}/exe")).ok()?;
    Some((file.dev(), file.ino()))
}
