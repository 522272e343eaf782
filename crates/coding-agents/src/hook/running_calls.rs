//! Connects the event after a tool to the event before it, which another process handled.
//!
//! Gemini CLI and Copilot CLI give their calls no IDs. The hook therefore chooses a request ID, and
//! stores it in a file that is named after the session, the tool and the arguments. It does the
//! same for a call that the user is asked to approve in the agent's prompt. Nothing in these files
//! can let a tool run.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use haltgate_connection::files::create_private_dir;
use haltgate_connection::local_node::state_dir;
use haltgate_decision::Digest;
use haltgate_protocol::proto::shackle::v1::MachineFacts;
use haltgate_terminal::file_error;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::error::HookError;
use super::open_prompts::OpenPrompt;
use crate::tool_event::Event;

/// The directory of the files, within the state directory.
const CALLS_DIR: &str = "hook-calls";
/// The number of files to keep, apart from open prompts. A file stays behind if the agent does not
/// run the tool after all.
const CALLS_MAX: usize = 256;

/// A call whose outcome has not been reported yet.
#[derive(Serialize, Deserialize)]
pub struct RunningCall {
    pub request_id: String,
    /// The working directory before the call. The call itself can change it.
    pub cwd: Option<String>,
    pub project_dir: String,
    /// The facts from before the call, on which its approval request is based.
    pub machine_facts: Option<Box<MachineFacts>>,
    /// The permission prompt for the call, if the hook requested one.
    pub prompt: Option<OpenPrompt>,
}

impl RunningCall {
    pub fn store(&self, event: &Event) -> Result<(), HookError> {
        store(&state_dir()?.join(CALLS_DIR), &key(event), self)
    }

    /// Removes and returns the call that an event completes. Among identical calls, this is the
    /// newest, because an older one may never have run.
    pub fn take(event: &Event) -> Option<Self> {
        take(&state_dir().ok()?.join(CALLS_DIR), &key(event))
    }
}

impl OpenPrompt {
    /// Returns the prompts that may still be open, newest first.
    pub fn list() -> Vec<Self> {
        let paths = state_dir()
            .into_iter()
            .flat_map(|dir| newest_first(&dir.join(CALLS_DIR)));
        let prompts = paths.filter_map(|path| read::<RunningCall>(&path)?.prompt);
        prompts.filter(Self::may_be_open).collect()
    }
}

/// Stores a marker by which the hook recognizes the next identical call as a repeat.
pub fn expect_repeat(event: &Event) -> Result<(), HookError> {
    store(&state_dir()?.join(CALLS_DIR), &repeat_key(event), &())
}

/// Removes the marker of [`expect_repeat`] for a call, and returns whether there was one.
pub fn take_expected_repeat(event: &Event) -> bool {
    state_dir().is_ok_and(|dir| take::<()>(&dir.join(CALLS_DIR), &repeat_key(event)).is_some())
}

fn store(dir: &Path, key: &str, value: &impl Serialize) -> Result<(), HookError> {
    create_private_dir(dir)?;
    for old in newest_first(dir).skip(CALLS_MAX - 1) {
        let prompt = read::<RunningCall>(&old).and_then(|call| call.prompt);
        if !prompt.is_some_and(|prompt| prompt.may_be_open()) {
            let _ = fs::remove_file(old);
        }
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let path = dir.join(format!("{:020}-{}.{key}", now.as_nanos(), std::process::id()));
    let json = serde_json::to_vec(value).map_err(file_error(&path))?;
    Ok(fs::write(&path, json).map_err(file_error(&path))?)
}

fn take<T: DeserializeOwned>(dir: &Path, key: &str) -> Option<T> {
    let mut matching = newest_first(dir).filter(|path| path.extension().is_some_and(|found| found == key));
    matching.find_map(|path| {
        let value = read(&path)?;
        // If two hooks read the same file, only one of them can remove it.
        fs::remove_file(&path).ok().map(|()| value)
    })
}

fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

fn newest_first(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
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
    digest(event, call)
}

/// Returns a digest of the fields that are the same when the model repeats a call. Models often
/// reword the `description` of a shell command.
fn repeat_key(event: &Event) -> String {
    let arguments = event.tool_input.as_ref().map_or("", |arguments| arguments.get());
    let mut arguments: BTreeMap<String, Value> = serde_json::from_str(arguments).unwrap_or_default();
    arguments.remove("description");
    format!("repeat-{}", digest(event, &json!(arguments).to_string()))
}

fn digest(event: &Event, call: &str) -> String {
    Digest::sha256([&event.session_id, &event.tool_name, call].join("\0").as_bytes()).to_string()
}

#[cfg(test)]
mod tests {
    use super::{CALLS_MAX, Event, RunningCall, key};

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
                machine_facts: None,
                prompt: None,
            };
            super::store(dir.path(), &key(&event(tool)), &call).unwrap();
        };
        let take =
            |tool| super::take::<RunningCall>(dir.path(), &key(&event(tool))).map(|call| call.request_id);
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
