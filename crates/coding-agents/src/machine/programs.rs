//! Finds the arguments that an unknown program could run, so that a remembered answer for a wrapper
//! does not cover its inner command.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::path::PathBuf;

use haltgate_decision::Signal;
use haltgate_decision::machine_facts::{FileAction, FileState, PackageScript};
use haltgate_decision::params::json::Value;
use haltgate_decision::tool_catalog::Tool;
use haltgate_inspect::machine::Machine;
use haltgate_inspect::{Context, Inspectors, simple_commands};

/// These commands are not wrappers, so skipping their lookup is safe and saves loading the program
/// data. Each item has the names of programs and, if they have any, of their subcommands.
const COMMON_COMMANDS: [(&str, &str); 5] = [
    (
        "awk cat cd cp cut date diff echo find grep head jq ls make mkdir mv node printf ps pwd pytest python \
        python3 rg rm sed sleep sort tail tee touch tr true uniq wc which",
        "",
    ),
    (
        "git",
        "add branch checkout clean commit diff fetch log pull push reset restore show stash status",
    ),
    ("gh", "api issue pr"),
    ("cargo go", "build check clippy fmt test vet"),
    ("npm pnpm yarn", "ci install run test"),
];

/// Returns whether the arguments of a call may contain a shell command with an unknown program.
pub(super) fn may_be_needed(params: &Value<'_>) -> bool {
    let is_common = |words: &[Option<String>]| {
        let is_in = |index: usize, list: &str| {
            let word = words.get(index).and_then(Option::as_deref);
            list.is_empty() || list.split(' ').any(|name| Some(name) == word)
        };
        COMMON_COMMANDS
            .iter()
            .any(|(programs, subcommands)| is_in(0, programs) && is_in(1, subcommands))
    };
    let Value::Object(fields) = params else {
        return false;
    };
    fields.iter().any(|(key, field)| match field {
        _ if key != "command" && key != "cmd" => false,
        Value::String(text) => {
            simple_commands(text).is_none_or(|all| !all.iter().all(|words| is_common(words)))
        }
        _ => true,
    })
}

/// Returns the arguments that name installed programs. The others are not reported, because they
/// can be secrets.
pub(super) fn find(params: &Value<'_>, tool: &Tool<'_>, context: &Context<'_>) -> Option<Vec<String>> {
    let search = PathSearch {
        directories: std::env::split_paths(&std::env::var_os("PATH")?).collect(),
        results: RefCell::default(),
    };
    let subjects = RefCell::default();
    let context = Context {
        machine: Some(&search),
        subjects: Some(&subjects),
        ..*context
    };
    let signals = Inspectors::default()
        .begin(params)
        .run(tool.inspect.iter().map(AsRef::as_ref), &context);
    let results = search.results.take().into_iter();
    let programs = results.filter_map(|(name, is_program)| is_program.then_some(name));
    (!signals.has(Signal::ShellTooComplex)).then(|| programs.collect())
}

#[derive(Debug)]
struct PathSearch {
    directories: Vec<PathBuf>,
    results: RefCell<BTreeMap<String, bool>>,
}

impl Machine for PathSearch {
    fn file_state(&self, _action: FileAction, _path: &str) -> Option<FileState> {
        None
    }

    fn package_scripts(&self, _directory: &str, _selector: &str, _name: &str) -> Option<Vec<PackageScript>> {
        None
    }

    fn is_program(&self, name: &str) -> Option<bool> {
        let exists = || {
            self.directories
                .iter()
                .any(|directory| directory.join(name).is_file())
        };
        Some(
            *self
                .results
                .borrow_mut()
                .entry(name.to_owned())
                .or_insert_with(exists),
        )
    }
}
