//! Tests how the shell inspector uses facts about the machine.

use haltgate_decision::inspector_signal::{Signal, Signals};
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
            "unsaved" if path == "/srv/app/unsaved" => FileState::Unsaved,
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
            "cp -n saved unsaved",
            "sort unsaved > sorted && mv sorted unsaved",
            "mv unsaved old && cp saved unsaved",
            "mkdir d && mv a d && mv b d",
            "find . -name __pycache__ -exec rm -rf {} +",
            "make && find . -type f '(' -name '*.pyc' -o -name '*.o' ')' -delete",
            "find . -path ./a -prune -o -name dist -exec rm -r {} ';'",
        ],
    );
}

#[test]
fn unsaved_work_is_reported() {
    assert_signal(
        Signal::PathUnsaved,
        &[
            "rm unsaved",
            "npx rimraf unsaved",
            "mv unsaved /tmp/a",
            "cp -rT saved unsaved",
            "cp -r /tmp/a/. unsaved",
            "ln -sf a/unsaved",
            "cp unsaved b || cp saved unsaved",
            ": > unsaved 2>>a.log",
            "git show HEAD:unsaved > /tmp/a && cp /tmp/a unsaved",
        ],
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
            "cp saved unknown",
            "mv a.py c.py && mv b.py c.py",
            "git stash pop && cp a saved",
            "for f in $(git diff --name-only); do git show HEAD:$f > $f; done",
            "ln -s /srv/app/unsaved /tmp/link && rm -rf /tmp/link/",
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
            "git clean -fX -- dist",
            "git clean -fdx",
            "git clean -f --exclude='!dist'",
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
fn search_that_can_delete_other_files_is_not_a_cleanup() {
    assert_signal(
        Signal::ShellFindDelete,
        &[
            "find . -name '*.py' -delete",
            "find . -delete -name '*.pyc'",
            "find . ! -name '*.pyc' -delete",
            "find . ! '(' -name '*.pyc' ')' -delete",
            "find . -name '*.pyc' -o -delete",
            "find . -name '*.pyc' , -delete",
            "find . '(' -type f -o -name '*.pyc' ')' -delete",
            "find . -name dist -exec rm -rf {} src ';'",
            "find -L . -name '*.pyc' -delete",
            "find .. -name '*.pyc' -delete",
            "mv unsaved a.pyc && find . -name '*.pyc' -delete",
        ],
    );
}

#[test]
fn text_of_a_package_script_gives_no_trust() {
    let shell = inspector_helpers::inspect(Kind::Shell, Dialect::Generic, []);
    for script in [
        "npm test",
        "npm run db:reset",
        "pnpm deploy:prod",
        "yarn other",
        "npm -C /opt test",
    ] {
        let command = format!("node gen.js && {script}");
        let detect = |machine: Option<&'static dyn Machine>| {
            let context = Context {
                workspace: &["/srv/app".to_owned()],
                machine,
                ..Context::default()
            };
            inspector_helpers::detect_in(&context, Some(&shell), Value::String(command.as_str().into()))
        };
        let (by_name, by_text) = (detect(None), detect(Some(&Project)));
        let lost_risks = by_name - by_text - Signals::ASSURANCES - Signal::ShellUnlisted;
        let gained_trust = (by_text - by_name) & Signals::ASSURANCES;
        assert_eq!(lost_risks | gained_trust, Signals::NONE, "{command}");
    }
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
