//! Connects the event after a tool to the event before it, which another process handled.
//!
//! Gemini CLI and Copilot CLI give their calls no IDs. The hook therefore chooses a request ID, and
//! stores it in a file that is named after the session, the tool and the arguments. It does the
//! same for a call that the user is asked to approve in the agent's prompt. The files are read only
//! after the tool has run, to report its outcome and to record that approval.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use haltgate_decision::Digest;
use haltgate_http_api::hook::Event;
use haltgate_local_node::files::create_private_dir;
use haltgate_local_node::local_node::state_dir;
use haltgate_terminal::file_error;
use serde::{Deserialize, Serialize};

use super::error::HookError;

/// The directory of the files, within the state directory.
const CALLS_DIR: &str = "hook-calls";
/// The number of files to keep. A file stays behind if the agent does not run the tool after all.
const CALLS_MAX: usize = 256;

/// A call whose outcome has not been reported yet.
#[derive(Serialize, Deserialize)]
pub struct RunningCall {
    pub request_id: String,
    /// The working directory before the call. The call itself can change it.
    pub cwd: Option<String>,
    pub project_dir: String,
    /// The approval request that the agent's prompt answers.
    pub approval_id: Option<String>,
}

impl RunningCall {
    pub fn store(&self, event: &Event) -> Result<(), HookError> {
        self.store_in(&state_dir()?.join(CALLS_DIR), event)
    }

    /// Removes and returns the call that an event completes. Among identical calls, this is the
    /// newest, because an older one may never have run.
    pub fn take(event: &Event) -> Option<Self> {
        Self::take_from(&state_dir().ok()?.join(CALLS_DIR), event)
    }

    fn store_in(&self, dir: &Path, event: &Event) -> Result<(), HookError> {
        create_private_dir(dir)?;
        for old in newest_first(dir).skip(CALLS_MAX - 1) {
            let _ = fs::remove_file(old);
        }
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let path = dir.join(format!(
            "{:020}-{}.{}",
            now.as_nanos(),
            std::process::id(),
            key(event)
        ));
        let json = serde_json::to_vec(self).map_err(file_error(&path))?;
        Ok(fs::write(&path, json).map_err(file_error(&path))?)
    }

    fn take_from(dir: &Path, event: &Event) -> Option<Self> {
        let key = key(event);
        let mut matching =
            newest_first(dir).filter(|path| path.extension().is_some_and(|found| *found == *key));
        matching.find_map(|path| {
            let call = serde_json::from_slice(&fs::read(&path).ok()?).ok()?;
            // If two hooks read the same file, only one of them can remove it.
            fs::remove_file(&path).ok().map(|()| call)
        })
    }
}

fn newest_first(dir: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut paths = Vec::from_iter(entries.map(|entry| entry.path()));
    paths.sort();
    paths.into_iter().rev()
}

/// Returns a digest of the fields that are the same in both events of a call.
fn key(event: &Event) -> String {
    let call = match (&*event.tool_use_id, &event.tool_input) {
        ("", Some(arguments)) => arguments.get(),
        (id, _) => id,
    };
    Digest::sha256([&event.session_id, &event.tool_name, call].join("\0").as_bytes()).to_string()
}

#[cfg(test)]
mod tests {
    use super::{CALLS_MAX, Event, RunningCall};

    #[test]
    fn newest_matching_call_is_taken_once_and_old_calls_are_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let event = |tool: &str| Event {
            tool_name: tool.to_owned(),
            ..Event::default()
        };
        let store = |tool, id: &str| {
            let call = RunningCall {
                request_id: id.to_owned(),
                cwd: None,
                project_dir: String::new(),
                approval_id: None,
            };
            call.store_in(dir.path(), &event(tool)).unwrap();
        };
        let take = |tool| RunningCall::take_from(dir.path(), &event(tool)).map(|call| call.request_id);
        for (tool, id) in [("a", "1"), ("a", "2"), ("b", "3")] {
            store(tool, id);
        }
        assert_eq!(
            [take("a"), take("a"), take("a")],
            [Some("2".into()), Some("1".into()), None]
        );
        (0..CALLS_MAX).for_each(|_| store("c", "4"));
        assert_eq!(
            (take("b"), dir.path().read_dir().unwrap().count()),
            (None, CALLS_MAX)
        );
    }
}
