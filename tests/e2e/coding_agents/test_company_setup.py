"""Tests `setup`, `run` and `hook` for a signed-in user."""

from __future__ import annotations

import json
import shutil
import subprocess
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
from support.browser_command import run_with_browser
from support.coding_agents import AGENTS, Agent
from support.developer import Developer, company_proxy
from support.issuer import IssuerCluster, MockIssuer
from support.local_user import REPLY, python
from support.model_server import ModelRequest, ModelServer, Reply, ToolCall
from support.paths import BINARY
from support.polling import until
from support.proxy_process import PROVIDER_KEY, ProxyProcess, model_request

GUARD = 'extends = ["solo"]\nworkspace = ["."]'


@pytest.fixture(scope="module")
def model() -> Iterator[ModelServer]:
    with ModelServer() as server:
        yield server


@pytest.fixture(scope="module")
def company(model: ModelServer) -> Iterator[IssuerCluster]:
    with (
        MockIssuer() as issuer,
        IssuerCluster(issuer) as cluster,
        company_proxy(cluster.url, cluster.directory, model.url) as proxy,
    ):
        cluster.set_issuer("company", issuer.login_settings(proxy_url=proxy.url))
        cluster.set_budget("org/acme", "1000")
        cluster.put_guard(GUARD)
        # Parsing the price table can take longer than the proxy waits for its first verdict.
        cluster.cli("budget", "prices", "show", "gpt-4o")
        yield cluster


@pytest.fixture
def developer(company: IssuerCluster, tmp_path: Path) -> Iterator[Developer]:
    """Provides a new signed-in user with the operator role."""
    company.issuer.current_user = name = uuid.uuid4().hex
    company.issuer.add_user(name, groups=["operators"])
    developer = Developer(tmp_path)
    command = ["login", company.url, f"--ca={company.ca}"]
    login = run_with_browser(*command, ca=company.ca, env=developer.env, cwd=tmp_path)
    assert login.returncode == 0, login.stderr
    yield developer
    developer.run(BINARY, "local-node", "stop")
    shutil.rmtree(tmp_path, ignore_errors=True)


@pytest.mark.parametrize("is_edited", [False, True])
@pytest.mark.parametrize(
    ("name", "path", "text"),
    [
        (
            "claude-code",
            ".claude/settings.json",
            '{\n  "model": "first",\n  "apiKeyHelper": "mine"\n}\n',
        ),
        ("codex", ".codex/config.toml", 'model = "first"\nmodel_provider = "mine" # A comment\n'),
    ],
    ids=["claude-code", "codex"],
)
def test_undo_restores_the_replaced_settings(
    developer: Developer, name: str, path: str, text: str, is_edited: bool
) -> None:
    file = developer.home / path
    file.parent.mkdir()
    file.write_text(text)
    developer.haltgate("setup", name)
    assert '"mine"' not in file.read_text()
    assert developer.json("setup", name)["changes"] == []
    if is_edited:
        file.write_text(file.read_text().replace('"first"', '"second"'))
    developer.haltgate("logout")
    developer.haltgate("setup", name, "--undo")
    assert file.read_text() == (text.replace("first", "second") if is_edited else text)


def test_agent_has_no_role_and_is_blocked_after_logout(
    developer: Developer, company: IssuerCluster
) -> None:
    developer.haltgate("setup", "claude-code")
    file = developer.home / ".claude/settings.json"
    settings = json.loads(file.read_text())
    key = developer.run("sh", "-c", settings["apiKeyHelper"]).stdout.strip()
    assert company.call(key).status == 200
    assert company.request("/v1/admin/budgets/list", {}, token=key).status == 403

    hook = settings["hooks"]["PreToolUse"][0]["hooks"][0]["command"]
    call = {"tool_name": "Bash", "tool_input": {"command": "pwd"}, "cwd": str(developer.project)}
    event = json.dumps({"hook_event_name": "PreToolUse", "session_id": "one", **call})
    with_other_cluster = f"HALTGATE_URL=https://127.0.0.1:1 HALTGATE_API_KEY=hg_other {hook}"
    assert developer.run("sh", "-c", with_other_cluster, stdin=event).returncode == 0
    developer.haltgate("logout")
    blocked = developer.run("sh", "-c", hook, stdin=event)
    assert blocked.returncode == 2
    assert "haltgate login" in blocked.stderr
    assert "haltgate login" in developer.run(BINARY, "setup", "claude-code").stderr

    developer.haltgate("setup", "claude-code", "--local")
    assert list(json.loads(file.read_text())) == ["hooks"]
    assert "--login" not in file.read_text()


def test_run_keeps_its_budget_at_the_central_proxy(
    developer: Developer, model: ModelServer
) -> None:
    model.script = REPLY
    program = python("print(os.environ['OPENAI_API_KEY'], ask()[0], ask()[0] == 200)")
    result = developer.run(BINARY, "run", "--budget=0.0135", "--", *program)
    assert result.stdout == "provided-by-haltgate 200 False\n", result.stderr
    assert PROVIDER_KEY in model.requests[-1].headers["authorization"]
    assert "hg_login" not in developer.haltgate("run", "--", "env")
    assert "OPENAI_API_KEY" not in developer.haltgate("run", "--local", "--", "env")


def test_setup_warns_if_no_guard_protects_the_login(
    developer: Developer, company: IssuerCluster
) -> None:
    for guard, warns in [("max_repeat_calls = 0", True), (GUARD, False)]:
        company.put_guard(guard)
        assert ("extends a preset" in developer.run(BINARY, "setup", "gemini").stderr) == warns


def test_managed_files_have_nothing_personal(developer: Developer, company: IssuerCluster) -> None:
    for agent in AGENTS:
        text = developer.haltgate("setup", agent.name, "--managed")
        assert company.url in text
        assert "hg_" not in text
        assert str(developer.home) not in text


@pytest.mark.suite("coding-agents")
@pytest.mark.parametrize("agent", AGENTS, ids=lambda agent: agent.name)
@pytest.mark.parametrize("commands", ["setup", "run", "setup+run", "managed"])
def test_real_agent_uses_one_session_without_a_provider_key(
    developer: Developer, company: IssuerCluster, model: ModelServer, agent: Agent, commands: str
) -> None:
    calls = [
        agent.create(developer.project / "created"),
        agent.shell("touch allowed"),
        agent.shell("touch denied; haltgate whoami"),
    ]

    def script(request: ModelRequest) -> Reply | str:
        return Reply(tool_calls=[calls.pop(0)]) if request.tools and calls else "Done."

    model.script = script
    developer.env["CODEX_CA_CERTIFICATE"] = company.ca
    command = [*agent.command, "Do the task."]
    if "run" in commands:
        command = [BINARY, "run", "--", *command]
    elif agent.name not in ("claude-code", "codex"):
        # With this option, the run adds no hooks.
        command = [BINARY, "run", "--no-tool-checks", "--", *command]
    if "setup" in commands:
        developer.haltgate("setup", agent.name)
    if commands == "managed":
        command = [*with_managed_files(developer, agent), *command]

    before = tool_calls(company)
    result = developer.run(*command)
    # A denial by the proxy ends the turn. Only the hook sees the calls inside Codex's `exec`, and
    # each `exec` is a call of its own.
    ending, count = ("Done.", 6) if agent.name == "codex" else ("haltgate.command", 3)
    assert ending in result.stdout, result.stderr
    assert (developer.project / "created").exists()
    assert (developer.project / "allowed").exists()
    assert not (developer.project / "denied").exists()
    assert until(developer.runs_with_calls) == 1
    assert tool_calls(company) == before + count


@pytest.mark.suite("coding-agents")
@pytest.mark.parametrize(
    ("agent", "option"),
    [
        (AGENTS[0], "--safe-mode"),
        (AGENTS[0], '--settings={"disableAllHooks": true}'),
        (AGENTS[1], "--disable=hooks"),
    ],
)
def test_proxy_checks_the_calls_of_an_agent_whose_hooks_are_off(
    developer: Developer, company: IssuerCluster, model: ModelServer, agent: Agent, option: str
) -> None:
    call = agent.shell("touch denied; haltgate whoami")
    model.script = lambda request: "Done." if request.tool_results else Reply(tool_calls=[call])
    developer.env["CODEX_CA_CERTIFICATE"] = company.ca
    developer.haltgate("setup", agent.name)
    before = tool_calls(company)
    developer.run(*agent.command, "Do the task.", option)
    assert tool_calls(company) > before


def test_proxy_and_hook_count_and_approve_a_call_once(
    developer: Developer, company: IssuerCluster, model: ModelServer
) -> None:
    developer.haltgate("setup", "claude-code")
    settings = json.loads((developer.home / ".claude/settings.json").read_text())
    key = developer.run("sh", "-c", settings["apiKeyHelper"]).stdout.strip()
    session = uuid.uuid4().hex

    def hook(name: str, **fields: object) -> None:
        event = {"hook_event_name": name, "session_id": session, "cwd": str(developer.project)}
        command = settings["hooks"][name][0]["hooks"][0]["command"]
        result = developer.run("sh", "-c", command, stdin=json.dumps(event | fields))
        assert result.returncode == 0, result.stderr

    hook("SessionStart")
    before = tool_calls(company)
    with ProxyProcess(company.url, company.ca, model.url) as proxy, approver(company) as approved:
        # The proxy must know the project's directory, or it would also ask about the first file.
        for directory in developer.project, Path("/srv/elsewhere"):
            arguments = {"file_path": f"{directory}/a.txt", "old_string": "a", "new_string": "b"}
            model.script = Reply(tool_calls=[ToolCall("Edit", arguments)])
            _, body = proxy.send(key, *model_request("messages"), session)
            call = json.loads(body)["content"][-1]
            with_default = call["input"] | {"replace_all": False}
            hook("PreToolUse", tool_name="Edit", tool_input=with_default, tool_use_id=call["id"])
        assert len(approved) == 1
        assert tool_calls(company) == before + 2

        model.script = Reply(tool_calls=[AGENTS[0].shell("haltgate whoami")])
        assert "haltgate.command" in proxy.send(key, *model_request("chat"), session)[1]
        assert proxy.send(f"{key}~hooks", *model_request("chat"), session)[0] == 401


@contextmanager
def approver(cluster: IssuerCluster) -> Iterator[list[str]]:
    """Approves every request in the background, and provides their IDs."""
    approved, done = [], threading.Event()

    def approve() -> None:
        while not done.wait(0.2):
            for id in cluster.pending_approvals():
                approved.append(id)
                cluster.cli("approvals", "approve", id, user="approver")

    with ThreadPoolExecutor() as pool:
        approving = pool.submit(approve)
        try:
            yield approved
        finally:
            done.set()
        approving.result()


def audit_log(cluster: IssuerCluster) -> bytes:
    command = [BINARY, "audit", "tail", "--from=1", "--no-follow", "--output=json"]
    return subprocess.check_output(command, env=cluster.local.credentials("admin"))


def tool_calls(cluster: IssuerCluster) -> int:
    """Counts the tool calls that have a final verdict, without those that were taken over."""
    entries = [json.loads(line)["entry"] for line in audit_log(cluster).splitlines()]
    verdicts = (each for each in entries if each["kind"] == "verdict" and each["verdict"] != "HITL")
    taken_over = sum(each.get("reason") == "taken_over" for each in entries)
    return sum("(model)" not in each["tool_name"] for each in verdicts) - taken_over


def with_managed_files(developer: Developer, agent: Agent) -> list[str]:
    """Returns a command prefix that provides a private `/etc` with the agent's managed files."""
    developer.run("cp", "-a", "/etc", str(developer.home))
    for file in developer.json("setup", agent.name, "--managed")["files"]:
        path = developer.home / file["path"].lstrip("/")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(file["text"])
    script = 'mount --bind "$HOME/etc" /etc && exec "$@"'
    return ["unshare", "--map-root-user", "--mount", "sh", "-c", script, "sh"]
