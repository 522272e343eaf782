//! Collects the facts about this machine that the hook sends with a call
//! (`docs/reference/signals.md`).
//!
//! The hook runs the inspectors only to learn which facts the node will look up. A fact that cannot
//! be established is left out, which the node treats as unknown. That is why the functions here
//! return `None` for every kind of failure.

mod archives;
mod git;
mod new_files;
mod packages;
mod paths;
mod programs;
mod unsaved;
mod worktrees;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use haltgate_decision::ToolName;
use haltgate_decision::machine_facts::{FileAction, FileState, MachineFacts, PackageScript, ScriptFact};
use haltgate_decision::params::json::Value;
use haltgate_decision::params::{DEPTH_MAX, PARAMS_BYTES_MAX};
use haltgate_decision::tool_catalog::{Kind, Tool};
use haltgate_inspect::machine::{Machine, WriteKind, may_need_facts};
use haltgate_inspect::{Context, Inspectors};
use haltgate_protocol::agent::machine_facts;
use haltgate_protocol::guard_config::catalog::parse_catalog;
use haltgate_protocol::guard_config::presets;
use haltgate_protocol::proto::shackle::v1 as proto;

use self::new_files::NewFiles;
use crate::tool_event::{Event, Phase};

/// The name of every built-in tool that changes files contains one of these words.
const FILE_TOOL_WORDS: [&str; 5] = ["write", "edit", "create", "replace", "patch"];

/// Returns the facts for a call that is about to run, and a sentence that names any unsaved files
/// that it affects. Returns `None` if the hook does not know how the tool uses its arguments.
pub async fn collect(
    event: &Event,
    project_dir: &str,
    reports_directory: bool,
    time_limit: Duration,
) -> Option<(Box<proto::MachineFacts>, Option<String>)> {
    let arguments = event.tool_input.as_ref()?.get();
    let cwd = event.cwd.as_deref().unwrap_or(project_dir);
    if arguments.len() > PARAMS_BYTES_MAX || !cwd.starts_with('/') {
        return None;
    }
    let call = Call {
        tool: ToolName::parse(&event.tool_name).ok()?,
        arguments: arguments.to_owned(),
        cwd: cwd.to_owned(),
        project_dir: project_dir.to_owned(),
        reports_directory,
        new_files: NewFiles::new(event),
        // The rest of the time is for stopping Git and cleaning up.
        deadline: Instant::now() + time_limit * 4 / 5,
    };
    // A file system can block forever. The hook then exits without waiting for the thread.
    let collected = tokio::time::timeout(time_limit, tokio::task::spawn_blocking(move || call.facts())).await;
    let facts = match collected {
        Ok(Ok(facts)) => Some(facts?).filter(|(facts, _)| facts.is_within_limits()),
        Ok(Err(_)) | Err(_) => None,
    };
    let (facts, unsaved_files) = facts.unwrap_or_default();
    Some((Box::new(machine_facts::message(facts)), unsaved_files))
}

/// Records the files that a call has created.
pub fn record_new_files(event: &Event) {
    NewFiles::new(event).finish_call(event.phase == Phase::Succeeded);
}

struct Call {
    tool: ToolName,
    arguments: String,
    cwd: String,
    project_dir: String,
    reports_directory: bool,
    new_files: NewFiles,
    deadline: Instant,
}

impl Call {
    fn facts(&self) -> Option<(MachineFacts, Option<String>)> {
        let project = Path::new(&self.project_dir);
        let is_used = |name: &str| self.cwd.contains(name) || self.arguments.contains(name);
        let mut facts = MachineFacts {
            worktrees: worktrees::find(project, is_used).unwrap_or_default(),
            is_directory_uncertain: !self.reports_directory || !Path::new(&self.cwd).is_dir(),
            ..MachineFacts::default()
        };
        let name = self.tool.as_str().to_ascii_lowercase();
        let is_file_tool = FILE_TOOL_WORDS.iter().any(|word| name.contains(word));
        let params = Value::parse(self.arguments.as_bytes(), DEPTH_MAX).ok()?;
        let needs_programs = programs::may_be_needed(&params);
        if self.tool.is_mcp() || !is_file_tool && !needs_programs && !has_relevant_text(&params) {
            return Some((facts, None));
        }
        let base = presets::resolve(&proto::GuardConfig {
            extends: vec![presets::BASE.to_owned()],
            ..proto::GuardConfig::default()
        })
        .ok()?;
        let catalog = parse_catalog("tools", &base.tools).ok()?;
        let mut tool = Tool::default();
        tool.merge(catalog.as_ref(), &self.tool);
        let is_shell = tool.inspect.first()?.kind == Kind::Shell;
        // A tool such as `write_stdin` types into a shell that may be anywhere.
        facts.is_directory_uncertain |= is_shell && is_file_tool;
        let root = if self.project_dir.is_empty() {
            &self.cwd
        } else {
            &self.project_dir
        };
        let workspace = [std::slice::from_ref(root), facts.worktrees.as_slice()].concat();
        let requests = FactRequests::default();
        let context = Context {
            workspace: &workspace,
            cwd: Some(&self.cwd),
            machine: Some(&requests),
            ..Context::default()
        };
        Inspectors::default()
            .begin(&params)
            .run(tool.inspect.iter().map(AsRef::as_ref), &context);
        if needs_programs {
            facts.programs = programs::find(&params, &tool, &context);
        }
        facts.scripts = requests.answered.into_inner().scripts;
        let (files, unsaved_files) = unsaved::check(
            requests.files.into_inner(),
            Path::new(root),
            &self.new_files,
            self.deadline,
        );
        self.new_files
            .start_call(&requests.destinations.into_inner(), is_shell);
        facts.files = files;
        Some((facts, unsaved::describe(&unsaved_files, Path::new(root))))
    }
}

fn has_relevant_text(value: &Value<'_>) -> bool {
    match value {
        Value::String(text) => may_need_facts(text),
        Value::Array(items) => items.iter().any(has_relevant_text),
        Value::Object(fields) => fields
            .iter()
            .any(|(key, field)| key != "description" && has_relevant_text(field)),
        Value::Null | Value::Bool(_) | Value::Number(_) => false,
    }
}

/// Receives the inspectors' requests. Scripts are read at once, because they lead to further
/// requests. Files are checked afterward, so that they can share the Git processes.
#[derive(Debug, Default)]
struct FactRequests {
    files: RefCell<BTreeSet<(FileAction, String)>>,
    answered: RefCell<MachineFacts>,
    destinations: RefCell<BTreeMap<String, WriteKind>>,
}

impl Machine for FactRequests {
    fn file_state(&self, action: FileAction, path: &str) -> Option<FileState> {
        self.files.borrow_mut().insert((action, path.to_owned()));
        None
    }

    fn package_scripts(&self, directory: &str, selector: &str, name: &str) -> Option<Vec<PackageScript>> {
        let mut answered = self.answered.borrow_mut();
        if let Some(scripts) = answered.package_scripts(directory, selector, name) {
            return Some(scripts);
        }
        let scripts = packages::scripts(&paths::absolute(directory)?, selector, name)?;
        answered.scripts.push(ScriptFact {
            directory: directory.to_owned(),
            selector: selector.to_owned(),
            name: name.to_owned(),
            scripts: scripts.clone(),
        });
        Some(scripts)
    }

    fn note_destination(&self, path: &str, kind: WriteKind) {
        let mut destinations = self.destinations.borrow_mut();
        let known = destinations.entry(path.to_owned()).or_insert(kind);
        *known = kind.max(*known);
    }
}
