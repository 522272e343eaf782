//! Conversion of the facts that a call reports about its machine.

use haltgate_decision::machine_facts::{
    FACT_BYTES_MAX, FACTS_MAX, FileAction, FileFact, FileState, MachineFacts, PackageScript, ScriptFact,
};

use crate::proto::shackle::v1 as proto;
use crate::validate::{ValidationError, reject};

/// Parses the facts of a call, if it has any.
///
/// # Errors
/// Fails if the facts exceed a limit, or have an unknown action or state or a relative worktree.
pub fn parse(call: &proto::PreExecRequest) -> Result<Option<Box<MachineFacts>>, ValidationError> {
    let Some(message) = &call.machine_facts else {
        return Ok(None);
    };
    let files = message.files.iter().map(|fact| {
        Some(FileFact {
            action: FileAction::from_name(&fact.action)?,
            path: fact.path.clone(),
            state: FileState::from_name(&fact.state)?,
        })
    });
    let Some(files) = files.collect() else {
        return reject("machine_facts.files", "contains an unknown action or state");
    };
    if !message.worktrees.iter().all(|path| path.starts_with('/')) {
        return reject("machine_facts.worktrees", "must contain only absolute paths");
    }
    let scripts = message.scripts.iter().cloned().map(|fact| ScriptFact {
        directory: fact.directory,
        selector: fact.selector,
        name: fact.name,
        scripts: Vec::from_iter(fact.scripts.into_iter().map(|script| PackageScript {
            directory: script.directory,
            name: script.name,
            text: script.text,
        })),
    });
    let facts = MachineFacts {
        worktrees: message.worktrees.clone(),
        files,
        scripts: scripts.collect(),
        is_directory_uncertain: message.is_directory_uncertain,
        programs: message.has_checked_programs.then(|| message.programs.clone()),
    };
    if !facts.is_within_limits() {
        let reason =
            format!("must have at most {FACTS_MAX} items of each kind and {FACT_BYTES_MAX} bytes of text");
        return reject("machine_facts", reason);
    }
    Ok(Some(Box::new(facts)))
}

/// Converts facts to their message.
pub fn message(facts: MachineFacts) -> proto::MachineFacts {
    let files = facts.files.into_iter().map(|fact| proto::FileFact {
        action: fact.action.to_string(),
        path: fact.path,
        state: fact.state.to_string(),
    });
    let scripts = facts.scripts.into_iter().map(|fact| proto::ScriptFact {
        directory: fact.directory,
        selector: fact.selector,
        name: fact.name,
        scripts: Vec::from_iter(fact.scripts.into_iter().map(|script| proto::PackageScript {
            directory: script.directory,
            name: script.name,
            text: script.text,
        })),
    });
    proto::MachineFacts {
        worktrees: facts.worktrees,
        files: files.collect(),
        scripts: scripts.collect(),
        is_directory_uncertain: facts.is_directory_uncertain,
        has_checked_programs: facts.programs.is_some(),
        programs: facts.programs.unwrap_or_default(),
    }
}
