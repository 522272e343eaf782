//! Tests how the shell inspector uses facts about the machine.

use haltgate_decision::Signal;
use haltgate_decision::machine_facts::{FileAction, FileState, PackageScript};
use haltgate_decision::params::json::Value;
use haltgate_decision::tool_catalog::{Dialect, Kind};
use haltgate_inspect::Context;
use haltgate_inspect::machine::Machine;

use crate::inspector_helpers;

#[derive(Debug)]
struct Project;

impl Machine for Project {
    fn file_state(&self, _: FileAction, path: &str) -> Option<FileState> {
        Some(match path.rsplit('/').next()? {
            "unknown" => return None,
            "unsaved" => FileState::Unsaved,
            "saved" | "app" => FileState::Committed,
            "dist" | "*" => FileState::Disposable,
            _ => FileState::Missing,
        })
    }

    fn package_scripts(&self, directory: &str, _: &str, name: &str) -> Option<Vec<PackageScript>> {
        let text = match name {
            "unknown" => return None,
            "push" => "drizzle-kit push",
            "outer" => "npm run push -- --force",
            "again" => "npm run again",
            _ => "rimraf dist && some-bundler && cp package.json dist/",
        };
        let [directory, name, text] = [directory, name, text].map(String::from);
        Some(vec![PackageScript {
            directory,
            name,
            text,
        }])
    }
}

fn assert_signal(expected: Signal, commands: &[&str]) {
    let shell = inspector_helpers::inspect(Kind::Shell, Dialect::Generic, []);
    let context = Context {
        workspace: &["/srv/app".to_owned()],
        machine: Some(&Project),
        ..Context::default()
    };
    let wrong = Vec::from_iter(commands.iter().filter_map(|&command| {
        let found = inspector_helpers::detect_in(&context, Some(&shell), Value::String(command.into()));
        let is_trusted = found.has(Signal::ShellWorkspace);
        (!found.has(expected) || is_trusted != (expected == Signal::ShellWorkspace))
            .then(|| format!("{command}: {found}"))
    }));
    assert!(wrong.is_empty(), "expected {expected}: {wrong:#?}");
}

#[test]
fn commands_that_lose_nothing_are_trusted() {
    assert_signal(
        Signal::ShellWorkspace,
        &[
            "rm -rf saved dist/* missing",
            "make && rm -rf dist",
            "rm -rf saved && mv unsaved saved",
            "echo 1 > a.py && python a.py; rm a.py",
            "rmdir unsaved",
            "git status && git reset --hard && git clean -fd",
            "git checkout -- a.py",
            "git fetch && git checkout main",
            "git restore --staged unsaved",
            "git clean -fd",
            "npm install && npm run build && npm test",
            "pnpm push",
            "npm run again",
        ],
    );
}

#[test]
fn unsaved_work_is_reported() {
    assert_signal(
        Signal::PathUnsaved,
        &["rm unsaved", "npx rimraf unsaved", "mv unsaved /tmp/a"],
    );
    assert_signal(
        Signal::ShellGitDiscard,
        &["git checkout unsaved", "git -C unsaved reset --hard"],
    );
}

#[test]
fn unknown_or_obsolete_fact_gives_no_trust() {
    assert_signal(
        Signal::PathUnchecked,
        &[
            "rm unknown",
            "rm -r src/$name",
            "rm part{1..20}",
            "mv unsaved dist/ && rm -rf dist",
            "ln -s unsaved link && rm -rf link/",
            "echo 1 >> saved && rm saved",
            "./edit && rm saved",
            "./edit && rm -r missing",
            "git stash pop && rm missing",
            "git stash pop && rm -r pkg/missing",
            "(sleep 1; rm -rf dist) & mv unsaved dist",
            "while make; do rm -rf dist; mv unsaved dist; done",
        ],
    );
    assert_signal(
        Signal::ShellGitDiscard,
        &[
            "git restore unknown",
            "git restore '*.py'",
            "git restore $file",
            "git reset --hard HEAD~3",
            "git stash pop && git reset --hard",
            "git stash pop && git restore --theirs saved",
            "rm .gitignore && git clean -fd",
            "git --work-tree=a reset --hard",
            "GIT_DIR=a git reset --hard",
            "ssh host git reset --hard",
            "git checkout -f main",
        ],
    );
    assert_signal(
        Signal::ShellUnreadableScript,
        &[
            "npm run unknown",
            "npm run $name",
            "cd $directory && npm test",
            "cp a package.json && npm test",
            "npm pkg set scripts.test=a && npm test",
        ],
    );
    assert_signal(Signal::ShellUnresolved, &["git pull && npm test"]);
}

#[test]
fn package_script_is_inspected_with_its_arguments() {
    assert_signal(
        Signal::ShellDatabaseDestroy,
        &[
            "pnpm push --force",
            "npm run outer",
            "yarn workspace api run outer",
        ],
    );
}
