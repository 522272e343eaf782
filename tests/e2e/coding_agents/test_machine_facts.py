"""Tests the facts that the hook collects in real Git repositories.

Only the commands that are passed to `run` or `shell` are executed.
"""

from __future__ import annotations

import copy
import json
import os
import re
import shutil
import subprocess
import tempfile
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.paths import BINARY
from support.polling import until

from .test_hook_agents import TIMEOUT, Conversation, User, new_user

ALLOWED = "allowed"
UNSAVED = "path.unsaved"
UNCHECKED = "path.unchecked"
DISCARD = "shell.git_discard"
UNREADABLE = "shell.unreadable_script"
COMMIT = "git add -A && git -c user.name=a -c user.email=a@example.com commit -qm a"


class Project:
    """A repository with one commit, and a conversation in it."""

    def __init__(self, user: User, agent: str = "claude-code") -> None:
        user = copy.copy(user)
        self.root = user.project = user.home / f"app-{uuid.uuid4().hex}"
        # The long deadline keeps a slow machine from making facts unknown.
        self.chat = Conversation(user, agent, "--approvals=haltgate", "--deadline=500s")
        self.chat.env["CLAUDE_PROJECT_DIR"] = str(self.root)
        self.create("backend/a.py", "src/components/b.ts", "src/build/c.ts", "docs/d.md")
        (self.root / ".gitignore").write_text(".env\n*.db\n*.local\ndist/\nnode_modules\n/state\n")
        self.shell(f"git init -q && {COMMIT}")

    def create(self, *names: str, text: str | None = None) -> None:
        for name in names:
            (self.root / name).parent.mkdir(parents=True, exist_ok=True)
            (self.root / name).write_text(text or uuid.uuid4().hex)

    def shell(self, command: str) -> None:
        env = self.chat.user.env
        subprocess.run(["sh", "-ec", command], cwd=self.root, env=env, timeout=TIMEOUT, check=True)

    def event(self, tool: str, arguments: dict[str, str]) -> dict[str, Any]:
        return self.chat.before(tool, arguments, cwd=str(self.root))

    def decide(self, event: dict[str, Any]) -> str:
        """Returns `ALLOWED`, or the rule that asks for approval."""
        reply = self.chat.send(event)
        if reply.decision == "pass":
            return ALLOWED
        rule = re.search(r"policy:([\w.-]*\w)", reply.reason)
        assert rule and "approvals approve" in reply.reason, reply
        return rule[1]

    def expect(self, result: str, *commands: str) -> None:
        # The description keeps a repeated command from joining an earlier approval request.
        calls = ({"command": text, "description": uuid.uuid4().hex} for text in commands)
        results = {call["command"]: self.decide(self.event("Bash", call)) for call in calls}
        assert results == dict.fromkeys(commands, result)

    def run(self, command: str, event: dict[str, Any] | None = None) -> None:
        """Executes a command as the agent, between the two events of a call."""
        event = event or self.event("Bash", {"command": command})
        assert self.decide(event) == ALLOWED, command
        self.shell(command)
        assert self.chat.send(self.chat.after(event)).decision == "pass"

    def write(self, name: str) -> None:
        text = uuid.uuid4().hex
        event = self.event("Write", {"file_path": str(self.root / name), "content": text})
        self.run(f"mkdir -p $(dirname {name}); echo {text} > {name}", event)


@pytest.fixture(scope="module", params=["solo", "team"])
def user(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[User]:
    with new_user(tmp_path_factory.mktemp("home")) as user:
        user.put_guard(f'extends = ["{request.param}"]\nworkspace = ["."]\n')
        yield user


@pytest.fixture
def project(user: User) -> Project:
    return Project(user)


def test_deleting_or_discarding_asks_only_if_work_is_unsaved(project: Project) -> None:
    deletions = ["rm -rf backend", "rm backend/a.py", "cd src && rm -r components"]
    discards = ["git reset --hard", "git checkout -- .", "git restore backend", "git clean -fd"]
    project.expect(ALLOWED, *deletions, *discards)
    project.create("backend/a.py", "src/components/new.ts", "build/notes.txt")
    project.shell("ln -s backend link")
    project.expect(UNSAVED, *deletions, "rm -rf build", "rm -rf link/", "npx rimraf 'back*'")
    project.expect(UNSAVED, "mv backend /tmp/old")
    project.expect(DISCARD, *discards, "git checkout backend/a.py")
    project.expect(DISCARD, "git restore --theirs .", "git checkout $(git diff --name-only)")
    project.expect(ALLOWED, "rm -rf docs", "git restore src", "git checkout main")


def test_changes_that_git_status_hides_are_unsaved(project: Project) -> None:
    project.create("backend/a.py")
    project.shell("git update-index --assume-unchanged backend/a.py; git init -q docs")
    project.expect(UNSAVED, "rm -rf backend", "rm -rf docs")
    project.expect(DISCARD, "git reset --hard")


def test_ignored_files_ask_unless_they_are_build_output(project: Project) -> None:
    project.create("dist/js/a.js", "node_modules/a/test.db", "backend/__pycache__/a.pyc")
    project.expect(ALLOWED, "rm -rf dist node_modules backend", "rm -rf dist/*")
    project.create("backend/.env", "dist/js/app.db", "state/orders", "src/build/notes.local")
    project.expect(UNSAVED, "rm -rf backend", "rm -rf dist", "rm -rf state", "rm -rf src/build")
    project.expect(DISCARD, "git clean -fdx")
    project.create("state/CACHEDIR.TAG", "state/site/a", ".git/index.lock")
    project.expect(UNSAVED, "rm -rf state", "rm -rf state/site")
    project.expect(ALLOWED, "rm -f .git/index.lock")
    project.create(".git/info/exclude", text="lib/\nenvironments/\n")
    project.create("lib/a.ts", "environments/pyvenv.cfg", "environments/pg/a.db")
    project.expect(UNSAVED, "rm -rf lib", "rm -rf environments")


def test_replacing_an_unsaved_file_asks_unless_it_is_an_edit(project: Project) -> None:
    project.create("a.py")
    commands = [f"{program} a.py backend/a.py" for program in ("mv", "cp", "ln -sf", "install")]
    commands += ["yes | cp a.py backend/a.py", "cat a.py > backend/a.py", "cp a.py link"]
    project.shell("ln -s backend/a.py link")
    commands += ["cp a.py backend", "git show HEAD:backend/a.py > backend/a.py 2>/dev/null"]
    project.expect(ALLOWED, *commands)
    project.create("backend/a.py", "backend/__init__.py", ".env", ".env.example")
    project.expect(UNSAVED, *commands, ": > backend/__init__.py", "cp .env.example .env")
    project.expect(UNSAVED, "truncate -s0 a.log a.py")
    project.expect(ALLOWED, "ln -sf a.py link", "cat .gitignore | sort > a.py")
    project.write("draft.py")
    project.expect(ALLOWED, "mv draft.py a.py", "sort a.py > b && mv b a.py", "echo 1 > a.py")
    project.expect(
        ALLOWED, "mv docs/ backend/", "cp -n a.py backend", "mv a.py b && mv docs/d.md a.py"
    )


def test_old_version_or_unrelated_file_is_not_an_edit(project: Project) -> None:
    project.create("backend/a.py", "app.db", "tmp/seed.db", "dist/a.js", "a.bak")
    show = "git show HEAD:backend/a.py"
    project.run(f"{show} > old.py; {show} > a.py.orig")
    copies = [f"cp {name} backend/a.py" for name in ("old.py", "dist/a.js")]
    # The names suggest an edit, so the hook does not check the target.
    project.expect(UNCHECKED, "cp a.py.orig backend/a.py")
    project.expect(UNSAVED, *copies, f"{show} | tee backend/a.py", "cp tmp/seed.db app.db")
    project.expect(UNSAVED, "git archive HEAD | tar x", "uv venv --clear backend")
    project.expect(UNSAVED, "git diff -R | git apply")
    project.expect(DISCARD, "git diff | patch -R -p1", "patch -R -p1 -i /tmp/changes")
    project.expect(UNSAVED, "git archive -o /tmp/old.tar HEAD && tar xf /tmp/old.tar")
    project.expect(ALLOWED, "rm old.py", "cp a.bak backend/a.py", "git archive HEAD | tar x -C new")


def test_download_asks_if_it_replaces_an_unsaved_file(project: Project) -> None:
    url = "http://localhost:3000/a.py"
    commands = [f"curl -so backend/a.py {url}", f"wget -O backend/a.py {url}"]
    project.expect(ALLOWED, *commands, f"curl -o new.py {url}", f"curl -o /dev/null {url}")
    project.create("backend/a.py")
    project.expect(UNSAVED, *commands, f"curl -O --output-dir backend '{url}?a=b/c'")
    project.expect(UNSAVED, f"wget -N -P backend {url}")


def test_move_protects_a_file_only_if_it_has_succeeded(project: Project) -> None:
    project.create("a", "b")
    project.expect(UNSAVED, *(f"mv a x/y {then} cp b a" for then in (";", "||", "|| true &&")))
    project.expect(UNCHECKED, "mv a c && mv b c", "mv a c && (mv c a) && cp b a")
    project.expect(UNCHECKED, "mv a docs/ && tar xf /tmp/a.tar -C docs")
    project.expect(UNSAVED, f"cd docs; mv a c && cp b {project.root}/a")
    project.expect(ALLOWED, "mv a c && cp b a", "mv a c; make; mv c a", "mv docs c && mv a c")
    project.expect(ALLOWED, "mv a docs && mv b docs", "mkdir -p c/d && mv a c && mv b c")


def test_archive_asks_if_it_replaces_an_unsaved_file(project: Project) -> None:
    project.expect(ALLOWED, "git archive HEAD | tar x")
    project.shell("git archive -o old.tgz HEAD; git archive -o old.zip HEAD; tar cf docs.tar docs")
    project.expect(ALLOWED, "tar xzf old.tgz")
    project.create("backend/a.py")
    project.expect(UNSAVED, "tar xzf old.tgz", "unzip -o old.zip", "cat old.tgz | tar xz")
    project.expect(UNSAVED, "tar xf old.tgz --strip-components=1 -C backend")
    project.expect(UNSAVED, "unzip -oj old.zip -d backend", "cp old.tgz b.tar && tar xf b.tar")
    project.expect(ALLOWED, "tar xf docs.tar", "tar xf old.tgz -C backend", "tar xkf old.tgz")
    project.expect(ALLOWED, "unzip -l old.zip", "unzip old.zip -d new")


def test_unknown_target_asks_if_it_can_be_an_unsaved_file(project: Project) -> None:
    project.create("backend/a.py")
    unsafe = ['"$TARGET"', '"backend/$NAME"', '"$DIR/a.py"', '"$NAME.py"']
    for target in *unsafe, '"src/$NAME"', '"$DIR/"', '"$NAME.md"', '"$NAME.bak"', '"/tmp/$NAME"':
        event = project.event("Bash", {"command": f"cp docs/d.md {target}"})
        reply = project.chat.send(event)
        reason = "" if reply.decision == "pass" else reply.reason
        assert ('"backend/a.py"' in reason) == (target in unsafe), target


def test_project_generator_asks_before_it_empties_a_directory(project: Project) -> None:
    project.create("backend/a.py")
    commands = [
        "npx create-vite@latest backend",
        "npm create vite backend --",
        "bun create vite backend",
    ]
    project.expect(UNSAVED, *(f"{command} --template vue --overwrite" for command in commands))
    project.expect(ALLOWED, "npx create-vite web --overwrite", "npx create-vite backend")


def test_cleaning_ignored_files_always_asks(project: Project) -> None:
    project.create("dist/a.js")
    project.expect(DISCARD, "git clean -fdX", "git clean -fdx", "git clean -fd -e '!dist'")
    # Git would remove the whole ignored directory.
    project.create("state/cache/w.pyc", "state/app.db")
    project.expect(DISCARD, "git clean -fX -- state/cache/w.pyc")


def test_removing_a_worktree_asks_if_it_has_ignored_files(project: Project) -> None:
    name = f"{project.root.name}-feature"
    project.shell(f"git worktree add -q ../{name}")
    project.create(f"../{name}/dist/a.js")
    project.expect(ALLOWED, f"git worktree remove ../{name}")
    project.create(f"../{name}/.env")
    project.expect(DISCARD, f"git worktree remove ../{name}", f"git worktree remove {name}")
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        project.shell(f"git worktree add -q {directory}/other")
        assert (
            project.decide(project.event("Bash", {"command": f"rm -r {directory[:-1]}*"}))
            != ALLOWED
        )


def test_link_in_a_temporary_directory_is_followed(project: Project) -> None:
    project.create("backend/a.py")
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        (link := Path(directory, "link")).symlink_to(project.root / "backend")
        project.expect(UNSAVED, f"rm -rf {link}/", f"rm {link}/a.py", f"cd {link} && rm -r ./*")
        project.expect(ALLOWED, f"rm {link}", f"rm -rf {directory}", f"rm -rf {directory}/*")


def test_whole_repository_in_a_temporary_directory_is_protected(project: Project) -> None:
    project.create("backend/a.py")
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        project.root = Path(shutil.copytree(project.root, f"{directory}/app"), "src")
        project.chat.env["CLAUDE_PROJECT_DIR"] = str(project.root)
        project.expect(UNSAVED, "rm -rf ../backend", f"rm -rf {project.root.parent}")


def test_search_can_delete_only_build_output(project: Project) -> None:
    commands = [f"find . -name {name} -exec rm -rf {{}} +" for name in ("__pycache__", "dist")]
    commands.append("find . -name '*.pyc' -delete")
    project.create("backend/__pycache__/a.pyc", "src/dist/a.js")
    project.expect(ALLOWED, *commands)
    for setup in "git branch dist/a", "git branch -qD dist/a; git init -q src":
        project.shell(setup)
        project.expect("shell.find_delete", commands[1])
    project.shell("rm -rf src/.git")
    project.create("backend/__pycache__/notes.md", "src/dist/.env", "docs/only-copy.pyc")
    project.expect("shell.find_delete", *commands, "find . -name build -exec rm -r {} +")


def test_question_names_the_unsaved_files(project: Project) -> None:
    project.create(".env", "backend/a.py", "src/a\nb", *(f"docs/{number}" for number in range(9)))
    for command, text in {
        "rm .env": 'include ".env". Safer alternative: keep the files',
        "rm -rf .git": '".git" (a Git repository)',
        "git reset --hard": 'include "backend/a.py".',
        "rm -r src": r'"src/a\nb"',
        "rm -r docs": '" and more.',
    }.items():
        reason = project.chat.send(project.event("Bash", {"command": command})).reason
        assert text in reason and "secrets" not in reason and "settings" not in reason


def test_huge_directory_leads_to_a_question(project: Project) -> None:
    project.create(*(f"dist/{number}.js" for number in range(8)))
    project.expect(ALLOWED, "rm -rf dist")
    # Hard links are much faster to create than files.
    for number in range(8, 200_001):
        os.link(f"{project.root}/dist/{number % 8}.js", f"{project.root}/dist/{number}.js")
    project.expect(UNCHECKED, "rm -rf dist")
    shutil.rmtree(project.root / "dist")


def test_merge_conflict_can_be_resolved(project: Project) -> None:
    project.shell(f"""
        git checkout -qb other; echo 1 > docs/d.md; {COMMIT}
        git checkout -q -; echo 2 > docs/d.md; {COMMIT}
        git -c user.name=a -c user.email=a@example.com merge other || true
    """)
    project.expect(ALLOWED, "git checkout --theirs docs/d.md")
    project.expect(DISCARD, "git restore docs")


def test_files_that_replace_build_output_or_a_new_file_are_unsaved(project: Project) -> None:
    project.create("backend/new.py", "dist/a.js", "notes")
    project.shell("git stash -qu")
    project.run("git stash pop; touch notes")
    project.run("rm -rf dist && mv backend dist")
    project.expect(UNSAVED, "rm notes", "rm -rf dist")


def test_new_file_can_be_deleted_until_someone_else_changes_it(project: Project) -> None:
    project.create("mine.txt")
    for name in "probe/a.py", "probe/a.py", "mine.txt":
        project.write(name)
    project.run("echo 1 > check.py")
    project.expect(ALLOWED, "rm -rf probe", "python check.py && rm check.py")
    project.create("probe/a.py")
    project.write("probe/a.py")
    project.expect(UNSAVED, "rm -rf probe", "rm mine.txt")
    project.chat.id = str(uuid.uuid4())
    project.expect(UNSAVED, "rm check.py")


def test_moved_file_is_not_new(project: Project) -> None:
    project.create("a", "b", "c", "d", "e", "dist/a.js")
    project.create("helper.sh", text="mv d d2")
    project.expect(UNCHECKED, "mv e dist/ && rm -rf dist")
    project.write("b2")
    for command in "mv a a2", "mv b b2", "touch c2; mv c c2", "touch d2; sh helper.sh", "mv e dist":
        project.run(command)
    project.expect(UNSAVED, "rm a2", "rm b2", "rm c2", "rm d2", "rm -rf dist")


def test_codex_patches_are_checked(user: User) -> None:
    project = Project(user, "codex")

    def patch(line: str) -> dict[str, Any]:
        return project.event("apply_patch", {"command": f"*** Begin Patch\n{line}\n*** End Patch"})

    project.create("mine")
    project.run("echo a > new", patch("*** Add File: new\n+a"))
    names = ["new", "docs/d.md", "mine"]
    results = [project.decide(patch(f"*** Delete File: {name}")) for name in names]
    assert results == [ALLOWED, ALLOWED, UNSAVED]
    assert project.decide(patch("*** Add File: mine\n+a\n*** Delete File: mine")) == UNSAVED
    move = "*** Update File: mine\n*** Move to: z\n*** Delete File: src/../z"
    assert project.decide(patch(move)) == UNCHECKED


def test_relative_path_is_unknown_if_the_shell_may_be_elsewhere(user: User) -> None:
    project = Project(user, "copilot")
    project.expect(UNCHECKED, "rm -rf components", "rm -rf lib", "rm -rf docs")
    project.expect(DISCARD, "git checkout a.py")
    project.expect(ALLOWED, f"rm -rf {project.root}/docs")


def test_package_scripts_are_inspected(project: Project) -> None:
    scripts = {"db:push": "drizzle-kit push", "build": "rimraf dist && tsc", "tidy": "rm -r docs"}
    project.create("package.json", text=json.dumps({"workspaces": ["apps/*"], "scripts": scripts}))
    member = {"name": "api", "scripts": {"presync": "prisma migrate reset", "sync": "true"}}
    project.create("apps/api/package.json", text=json.dumps(member))
    project.create("docs/new.md", "dist/a.js")
    project.expect(ALLOWED, "npm install && npm run build")
    resets = ["pnpm db:push --force", "npm run sync -w api", "pnpm -r sync"]
    project.expect("shell.database_destroy", *resets)
    project.expect(UNSAVED, "cd src && yarn tidy", "node --run tidy", "npx run-s build 'ti*'")
    for damage in "echo { >", "mkfifo", "ln -s /dev/zero", "truncate -s 5M":
        project.shell(f"rm package.json; {damage} package.json")
        project.expect(UNREADABLE, "npm test")


def test_only_real_worktrees_are_part_of_the_workspace(project: Project) -> None:
    # These directories are temporary, so they are checked only if they are in the workspace.
    other = f"../{project.root.name}-feature"
    project.shell(f"git worktree add -q {other}")
    project.create(f"{other}/backend/a.py")
    project.expect(ALLOWED, f"cd {other} && npm test", f"rm -rf {other}/docs")
    project.expect(UNSAVED, f"rm -rf {other}/backend")
    project.shell(f"rm {other}/.git; git init -q {other}")
    assert project.decide(project.event("Bash", {"command": f"rm -r {other}/docs"})) != UNSAVED


@pytest.mark.parametrize(("workspace", "verdict"), [(".", "ALLOW"), ("/srv/app", "HITL")])
def test_worktree_is_trusted_only_through_the_project_directory(
    tmp_path: Path, workspace: str, verdict: str
) -> None:
    guard = tmp_path / "guard.toml"
    guard.write_text(f'extends = ["team"]\nworkspace = ["{workspace}"]\n')
    params = {"command": "cd ../app-feature && npm test"}
    call = {"tool": "Bash", "params": params, "project_dir": "/srv/app"}
    script = {"directory": "/srv/app-feature", "name": "test"}
    facts = {"worktrees": ["/srv/app-feature"], "scripts": [script]}
    calls = json.dumps({"calls": [call, {**call, "session": "b", "machine_facts": facts}]})
    command = [BINARY, "guard", "test", "-", "--guard", str(guard), "--output=json"]
    result = subprocess.run(command, input=calls, capture_output=True, text=True, check=False)
    rows = json.loads(result.stdout.splitlines()[0])["calls"]
    assert [row["verdict"] for row in rows] == ["HITL", verdict]


def test_simulation_does_not_guess_facts_that_were_not_recorded(tmp_path: Path) -> None:
    guard = 'extends = ["solo"]\nworkspace = ["."]\n'
    rule = 'rules = [{ id = "new", effect = "deny", signals = ["shell.database_destroy"] }]'
    scripts = {"long": f"prisma migrate reset # {'a ' * 1500}", "short": "prisma migrate reset"}
    with new_user(tmp_path) as user:
        user.put_guard(guard)
        project = Project(user)
        project.create("package.json", text=json.dumps({"scripts": scripts}))
        project.expect("shell.database_destroy", "npm run long", "npm run short")

        def simulate(text: str) -> tuple[int, int]:
            (candidate := tmp_path / "candidate.toml").write_text(text)
            options = ["--scope=org/local/agent/run", "--output=json"]
            result = json.loads(user.local("guard", "simulate", str(candidate), *options))
            return result["changed"], result["undecidable"]

        # Arguments are recorded in the background.
        until(lambda: simulate(guard + rule) == (1, 1), TIMEOUT)
        assert simulate(guard) == (0, 0)


def test_missing_or_damaged_repository_asks(user: User) -> None:
    blob = "$(git rev-parse HEAD:docs/d.md | sed 's|..|.git/objects/&/|')"
    for damage in "rm -rf .git", "echo a > .git/index", "echo a > .git/HEAD", f"rm -f {blob}":
        project = Project(user)
        project.shell(damage)
        project.expect(UNCHECKED, "rm -rf docs")


def test_git_that_never_finishes_leads_to_a_question(project: Project) -> None:
    project.shell("rm .git/index; mkfifo .git/index")
    project.chat.options = ("--approvals=haltgate",)
    project.expect(UNCHECKED, "rm -rf docs")


def test_collecting_facts_runs_nothing_from_the_repository(
    project: Project, tmp_path: Path
) -> None:
    marker, trap = tmp_path / "ran", project.root / "tools/git"
    project.create("tools/git", text=f'#!/bin/sh\necho "$0 $*" >> {marker}\nexit 1\n')
    trap.chmod(0o755)
    project.create(".gitattributes", "module/.gitattributes", text="* filter=a diff=a\n")
    project.shell(f"""
        (cd module; git init -q; {COMMIT}); {COMMIT}
        rm -f $(git rev-parse HEAD:docs/d.md | sed 's|..|.git/objects/&/|')
        for directory in . module; do
            for key in core.fsmonitor core.pager core.sshCommand filter.a.clean filter.a.smudge \\
                diff.a.textconv; do git -C $directory config $key {trap}; done
        done
        git config remote.origin.url ssh://localhost/a; git config remote.origin.promisor true
        mkdir -p .git/hooks; cp {trap} .git/hooks/post-index-change
        touch -t 200101010000 backend/a.py module/.gitattributes
    """)
    project.chat.env["PATH"] = f"tools:{trap.parent}:{os.environ['PATH']}"
    index = (project.root / ".git/index").read_bytes()
    project.expect(ALLOWED, "rm -rf backend", "git clean -fd")
    project.expect(UNCHECKED, "rm -rf docs")
    project.expect(UNSAVED, "rm -rf module")
    project.expect(DISCARD, "git reset --hard")
    assert not marker.exists(), marker.read_text()
    assert (project.root / ".git/index").read_bytes() == index
    project.shell("git status || true")
    assert marker.exists(), "an ordinary Git command should have run the program"


def test_answer_in_the_prompt_is_recorded_after_the_files_are_gone(project: Project) -> None:
    project.create("mine")
    project.chat.options = ("--approvals=client", "--deadline=500s")
    event = project.event("Bash", {"command": "rm mine"})
    assert project.chat.send(event).decision == "ask"
    project.shell("rm mine")
    reply = project.chat.send(project.chat.after(event))
    assert (reply.decision, reply.stderr) == ("pass", "")
