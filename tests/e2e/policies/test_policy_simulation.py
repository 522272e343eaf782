"""Compares policy simulation with the real state machine.

Before each call, `Guards.Check` decides it with the candidate guard in the session's real state.
The simulation must later predict the same verdict from the records alone.
`make bench SUITE=policy-simulation` runs the first test with 20,000 calls and prints the time of
their simulation.
"""

from __future__ import annotations

import base64
import http.client
import json
import os
import random
import ssl
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.cluster import DisposableNode
from support.model_server import ModelServer, Reply, ToolCall
from support.polling import until as wait_until
from support.proxy_process import ProxyProcess, model_request

from e2e.cli.test_cli_conveniences import User

pytestmark = pytest.mark.starts_first


Json = dict[str, Any]
CALLS = int(os.environ.get("SIMULATED_CALLS", "120"))
CALLS_PER_SESSION = 30
# A response lists at most this many calls of each kind.
EXAMPLES_MAX = 1_000
ALLOW, HITL, DENY = "ALLOW", "HITL", "DENY"


def rule(name: str, effect: str, tool: str, **conditions: Any) -> Json:
    return {"id": name, "effect": f"RULE_EFFECT_{effect.upper()}", "tools": [tool], **conditions}


def over(amount: int) -> str:
    return f"args.amount > {amount}"


# The high limits make the real sessions count calls for the lower limits of the candidates.
COMMON: Json = {
    "trip_policy": "TRIP_POLICY_NEVER",
    "rate_max_calls": 1000,
    "rate_window_seconds": 3600,
    "window_max_calls": 1000,
    "window_duration_s": 3600,
}
RULES = [rule("large", "ask", "pay", expr=over(600)), rule("huge", "deny", "pay", expr=over(800))]
PLAIN = [COMMON | {"rules": [rule("shell", effect, "Bash")]} for effect in ("ask", "deny")]
INSPECTING: Json = COMMON | {
    "rules": RULES,
    "extends": ["solo"],
    "tools": [{"tool": "read_mail", "adds_labels": ["seen"]}],
}
AFTER_MAIL = {"labels": [{"label": "seen", "at_least": 2}]}
UNTESTED = rule("untested", "deny", "deploy", given={"not_succeeded": "test"})
CANDIDATE = INSPECTING | {
    "extends": ["team"],
    "tools": [*INSPECTING["tools"], {"tool": "pay"}, {"tool": "deploy"}],
    "max_total_calls": 20,
    "rules": [
        rule("large", "ask", "pay", expr="args.amount > 300 || estimate > 0.000015"),
        rule("production", "deny", "deploy", expr="has(tags.env) && glob(tags.env, 'prod*')"),
        rule("more-mail", "ask", "read_mail", given=AFTER_MAIL),
    ],
}


class Api:
    """Sends requests to a node as an admin and as an agent."""

    def __init__(self, user: User) -> None:
        self.user = user
        self.token = user.run("access", "api-key", "issue", "cluster/admin/test").stdout.strip()
        context = ssl.create_default_context(cafile=user.node.ca)
        self.connection = http.client.HTTPSConnection(user.node.info["https"], context=context)

    def post(self, path: str, body: Json, request_id: str = "") -> Any:
        key = self.token if path.startswith("admin/") else self.user.node.api_key
        headers = {"Authorization": f"Bearer {key}", "Content-Type": "application/json"}
        headers |= {"Idempotency-Key": request_id or os.urandom(8).hex(), "grpc-timeout": "30S"}

        def send() -> list[Any]:
            self.connection.request("POST", f"/v1/{path}", json.dumps(body), headers)
            response = self.connection.getresponse()
            result = json.loads(response.read())
            if response.status == 429:
                return []
            assert response.status < 300 or "verdict" in result, result
            return [result]  # An empty result must also end the wait.

        return wait_until(send, description=f"{path} is not rate limited", interval=0.1)[0]

    def put(self, config: Json, scope: str = "org/acme") -> None:
        self.post("admin/guards/put", {"scope": scope, "config": config})

    def simulate(self, config: Json, scope: str = "org/acme", **options: Any) -> Any:
        request = {"scope": scope, "config": config, "examples": EXAMPLES_MAX, **options}
        return self.post("admin/guards/simulate", request)

    def predict(self, config: Json, **options: Any) -> dict[int, str]:
        """Returns each call's verdict, or why it is undecidable, by its audit sequence number."""
        found = {
            int(call["sequence"]): group.get("undecidable") or group["predicted"]
            for group in self.simulate(config, **options).get("groups", [])
            for call in group["examples"]
        }
        return dict(sorted(found.items()))

    def verdicts(self, config: Json, **options: Any) -> list[str]:
        return list(self.predict(config, **options).values())

    def check(self, session: str, call: Json, config: Json) -> str:
        request = {
            "session_id": session,
            "tool_name": call["tool"],
            "params_json": base64.b64encode(json.dumps(call["params"]).encode()).decode(),
            "estimated_cost_nanos": round(float(call["estimate"]) * 1e9),
            "drafts": [{"scope": "org/acme", "config": config}],
        } | {name: call[name] for name in ("tags", "cwd", "project_dir")}
        return str(self.post("admin/guards/check", request)["verdict"])

    def call(self, tool: str, request_id: str = "", **fields: Any) -> Any:
        return self.post(
            "calls", {"session_key": "run", "tool": tool, "params": {}} | fields, request_id
        )

    def record(self, count: int, candidates: list[Json]) -> dict[int, tuple[Json, list[str]]]:
        """Makes random calls. Returns each with its real verdict under every candidate."""
        generator, recorded = random.Random(os.environ.get("SIMULATION_SEED", "1")), {}
        session, call = "", random_call(generator)
        for number in range(count):
            if number % CALLS_PER_SESSION == 0:
                if session:
                    self.post(f"sessions/{session}/end", {})
                    # That route reads no body, so the node may close the connection.
                    self.connection.close()
                session = self.post("sessions", {})["session"]
            call = call if generator.random() < 0.2 else random_call(generator)
            verdicts = [self.check(session, call, config) for config in candidates]
            response = self.post(f"sessions/{session}/calls", call, f"call-{number}")
            recorded[int(response["audit_sequence"])] = (call, verdicts)
            if response["verdict"].upper() == ALLOW:
                outcome = {
                    "ok": generator.random() < 0.7,
                    "result_hash": generator.choice("ab") * 64,
                }
                self.post(f"sessions/{session}/calls/call-{number}/outcome", outcome)
        return recorded


def random_call(generator: random.Random) -> Json:
    """Returns a call. Its commands are only inspected, and never run."""
    number = generator.randrange(1000)
    commands = ["ls -l", "git push --force", "make test", "touch notes.txt", "frobnicate --all"]
    calls: list[tuple[str, Json]] = [
        ("pay", {"amount": number}),
        ("pay", generator.choice([{"amount": number, "password": "hunter2"}, {"amount": "all"}])),
        ("Bash", {"command": generator.choice(commands)}),
        ("read_mail", {"id": number}),
        ("deploy", {"build": number}),
    ]
    tool, params = generator.choice(calls)
    return {
        "tool": tool,
        "params": params,
        "estimate": generator.choice(["0.00001", "0.00001", "0.00002"]),
        "tags": {"env": generator.choice(["production", "staging"])},
        "cwd": generator.choice(["/srv/app", "/etc"]),
        "project_dir": "/srv/app",
        "follow_approval": False,
    }


@pytest.fixture
def api(tmp_path: Path) -> Iterator[Api]:
    with DisposableNode.dev() as node:
        api = Api(User(node, tmp_path))
        yield api
        api.connection.close()


def test_predictions_equal_real_verdicts(api: Api) -> None:
    api.put(INSPECTING)
    recorded = api.record(CALLS, [CANDIDATE])
    starts = [
        api.post("admin/audit/get-entry", {"sequence": sequence})["entry"]["timestamp_ns"]
        for sequence in list(recorded)[::EXAMPLES_MAX]
    ]
    predicted: dict[int, str] = {}
    for since, until in zip(starts, [*starts[1:], 0], strict=True):
        predicted |= api.predict(CANDIDATE, since_ns=since, until_ns=until)
    assert predicted.keys() == recorded.keys()
    for sequence, (call, [real]) in recorded.items():
        is_redacted = "password" in call["params"]
        assert predicted[sequence] in ([real, "arguments"] if is_redacted else [real]), call
    assert set(predicted.values()) == {ALLOW, HITL, DENY, "arguments"}

    started = time.perf_counter()
    response = api.simulate(CANDIDATE, examples=5)
    seconds = time.perf_counter() - started
    totals: Counter[str] = Counter()
    for group in response["groups"]:
        totals[group.get("undecidable") or group["predicted"]] += int(group["calls"])
    assert totals == Counter(predicted.values())
    print(f"\nsimulated {CALLS} calls in {seconds:.2f} s: {dict(totals)}")


@pytest.mark.parametrize("guard", [*PLAIN, INSPECTING], ids=["ask", "deny", "inspecting"])
def test_only_changed_rules_need_recorded_arguments(api: Api, guard: Json) -> None:
    api.put({"record_arguments": "RECORD_ARGUMENTS_NONE"}, "default")
    api.put(guard)
    decidable: list[Json] = [
        guard | {"allowed_tools": {"tools": ["pay", "Bash"]}, "rate_max_calls": 12},
        guard | {"max_repeat_calls": 1, "window_max_calls": 4, "max_call_usd": 0.000015},
        COMMON | {"hitl_mode": "HITL_ALWAYS", "max_total_calls": 9},
        COMMON | {"rules": [rule("target", "deny", "deploy", expr="target == 'prod'")]},
        guard | {"rules": [rule("after-mail", "ask", "deploy", given=AFTER_MAIL), *guard["rules"]]},
    ]
    uncertain: list[Json] = [
        CANDIDATE,
        COMMON | {"breakers": {"loop_repeats": 3, "failure_excess_threshold": 2}},
        COMMON | {"rules": RULES[:1], "tool_prices": [{"tool": "deploy", "cost_usd": 1e6}]},
    ]
    recorded = api.record(60, decidable + uncertain)
    for index, candidate in enumerate(decidable + uncertain):
        predicted = api.predict(candidate)
        decided = {key: value for key, value in predicted.items() if value in (ALLOW, HITL, DENY)}
        assert decided == {sequence: recorded[sequence][1][index] for sequence in decided}, index
        assert len(decided) >= (60 if candidate in decidable else 1), (index, predicted)


def test_arguments_need_a_role_are_audited_and_can_be_erased(api: Api, tmp_path: Path) -> None:
    api.call("pay", params={"amount": 5})
    file = tmp_path / "candidate.toml"
    file.write_text('rules = [{ id = "any", expr = "args.amount > 1" }]')

    def simulate(role: str) -> tuple[int, int, int]:
        result = api.user.json("guard", "simulate", str(file), HALTGATE_CONTEXT=role)
        views = api.user.run("audit", "search", "--kind=arguments_viewed").stdout
        return result["changed"], result["undecidable"], views.count("arguments_viewed")

    assert simulate("operator") == (0, 1, 0)
    assert simulate("admin") == (1, 0, 1)
    api.user.run("session", "arguments", "erase", "org/acme", "--reason=test")
    assert simulate("admin") == (0, 1, 1)


def test_tags_with_a_secret_are_not_recorded(api: Api) -> None:
    api.call("pay", tags={"env": "test"})
    api.call("pay", tags={"env": "test", "password": "hunter2"})
    candidate = {"rules": [rule("test", "deny", "pay", expr="tags.env == 'test'")]}
    assert api.verdicts(candidate) == [DENY, "arguments"]


def test_candidate_replaces_only_the_guard_of_its_scope(api: Api) -> None:
    named = "org/acme/guard/research"
    api.put({"agents": ["*"], "allowed_tools": {"tools": ["search"]}}, named)
    api.call("pay", session_key="named", guard="research")
    api.call("pay", session_key="limited", limits={"allowed_tools": ["search"]})
    api.call("pay", session_key="free")
    api.user.call("org/globex/agent/bot", "other", "pay", status=1)
    assert api.verdicts({"hitl_mode": "HITL_ALWAYS"}) == [DENY, DENY, HITL]
    assert api.verdicts({"agents": ["*"]}, scope=named) == [ALLOW]
    assert api.verdicts({"agents": ["bot-2"]}, scope=named) == [DENY]
    assert api.verdicts({}, scope="org/acme/agent/bot-2") == []


def test_approved_call_counts_once(api: Api) -> None:
    api.put({"hitl_mode": "HITL_ALWAYS"})
    approval = api.call("pay", "first")["approval"]["id"]
    api.user.run("approvals", "approve", approval, HALTGATE_CONTEXT="approver")
    assert api.call("pay", "first")["verdict"].upper() == ALLOW
    assert api.verdicts({}) == [ALLOW]
    assert api.simulate({})["resent_calls"] == "1"


def test_model_calls_need_no_arguments(api: Api) -> None:
    for model in "gpt-4o-mini", "gpt-4o":
        limits = {"input_tokens": 10, "max_output_tokens": 10}
        api.post("calls", {"session_key": "run", "model": model, "model_call": limits})
    assert api.verdicts({"allowed_models": {"models": ["*-mini"]}}) == [ALLOW, DENY]
    assert api.verdicts({"max_call_usd": 0.000001}) == ["balances"] * 2


def test_effects_that_are_not_simulated_are_reported(api: Api) -> None:
    api.call("pay")
    [budget, labels] = api.simulate({"budget_usd": 1, "tools": INSPECTING["tools"]})["warnings"]
    assert "budget_usd" in budget
    assert "labels" in labels
    api.put({}, "org/acme/guard/parent")
    api.call("search")
    assert api.verdicts({"parent_guard_id": "parent"}) == ["unsupported"] * 2
    with pytest.raises(AssertionError, match="examples: must be at most 1000"):
        api.simulate({}, examples=1001)


def test_loop_is_undecidable_only_if_results_matter(api: Api) -> None:
    for number in range(4):
        api.call("search", f"call-{number}")
        api.post("calls/outcome", {"session_key": "run", "call": f"call-{number}", "ok": True})
    assert api.verdicts({"breakers": {"max_repeats_any_result": 3}}) == [ALLOW] * 3 + [DENY]
    assert api.verdicts({"breakers": {"loop_repeats": 3}}) == [ALLOW] * 3 + ["loop_state"]


def test_repeats_at_the_proxy_are_denied_only_if_the_candidate_asks(api: Api) -> None:
    node = api.user.node
    with (
        ModelServer(Reply(tool_calls=[ToolCall("status")])) as server,
        ProxyProcess(node.url, node.ca, server.url) as proxy,
    ):
        for _ in range(6):
            assert proxy.send(node.api_key, *model_request("chat"), session="run")[0] == 200
    assert api.verdicts({"max_total_calls": 99})[1::2] == [ALLOW] * 6
    assert api.verdicts({"max_repeat_calls": 4})[1::2] == [ALLOW] * 4 + [DENY] * 2


def test_unresolved_call_blocks_only_tracked_tools(api: Api) -> None:
    # A read-only tool also counts as polling, and the candidate must not change loop detection.
    breakers = {"polling_tools": {"tools": ["search"]}}
    guard: dict[str, Any] = {"unresolved": "UNRESOLVED_POLICY_BLOCK", "breakers": breakers}
    api.put(guard)
    api.call("pay", "lost")
    api.post("calls/outcome", {"session_key": "run", "call": "lost", "execution": "unknown"})
    api.call("pay")
    api.call("search")
    read_only = {"tools": [{"tool": "search", "read_only": True}]}
    assert api.verdicts(guard | read_only) == [ALLOW, DENY, ALLOW]


def test_levels_use_the_recorded_proposal(api: Api) -> None:
    def make_calls(run: str) -> list[str]:
        verdicts = []
        for tool in "scan", "review":
            verdicts.append(api.call(tool, tool, session_key=run)["verdict"])
            api.post("calls/outcome", {"session_key": run, "call": tool, "ok": True})
        thorough = {"purpose": "Roll back the faulty release", "blast_radius": "significant"}
        for proposal in [
            thorough | {"evidence": [{"request_id": "scan"}, {"request_id": "review"}]},
            thorough,
            {"purpose": "Fix it", "blast_radius": "critical", "irreversible": True},
        ]:
            verdicts.append(api.call("deploy", session_key=run, proposal=proposal)["verdict"])
        return verdicts

    candidate = {"extends": ["risk"], "max_level": 3}
    make_calls("before")
    predicted = api.verdicts(candidate)
    api.put(candidate)
    assert predicted == make_calls("after") == [ALLOW, ALLOW, ALLOW, HITL, DENY]


def test_delegated_session_keeps_its_guard_and_shares_counters(api: Api) -> None:
    root = api.call("search")["session"]
    child = api.post(f"sessions/{root}/delegations", {"tools": ["search"]})["session"]
    for tool in "pay", "search":
        api.post(f"sessions/{child}/calls", {"tool": tool, "params": {}})
    api.call("pay")
    assert api.verdicts({"max_total_calls": 2}) == [ALLOW, DENY, ALLOW, DENY]
    assert api.verdicts({"max_delegation_depth": 0}) == [ALLOW, DENY, DENY, ALLOW]


def test_prerequisites_follow_the_recorded_outcomes(api: Api) -> None:
    def make_calls(run: str) -> list[str]:
        verdicts = [api.call("deploy", session_key=run)["verdict"]]
        outcomes: list[Json] = [{"ok": ok} for ok in (True, False, True)]
        for number, outcome in enumerate([*outcomes, {"execution": "unknown"}]):
            fields: Json = {"session_key": run, "params": {"build": number}}
            verdicts.append(api.call("test", f"test-{number}", **fields)["verdict"])
            api.post("calls/outcome", {"session_key": run, "call": f"test-{number}"} | outcome)
            verdicts.append(api.call("deploy", **fields)["verdict"])
        return verdicts

    candidate = {"rules": [UNTESTED]}
    make_calls("before")
    predicted = api.verdicts(candidate)
    api.put(candidate)
    assert predicted == make_calls("after")
    assert predicted[::2] == [DENY, ALLOW, DENY, ALLOW, DENY]


def test_unrecorded_arguments_may_exhaust_the_work_limit(api: Api) -> None:
    scan = "args.items.exists(item, item in args.blocked)"
    # The session has no labels, so this rule only uses up the work limit.
    costly = rule("costly", "deny", "pay", expr=scan, given=AFTER_MAIL)
    by_agent = rule("agent", "deny", "pay", expr="agent == 'other'")
    by_amount = rule("amount", "deny", "pay", expr="args.amount > 100")
    params = {"amount": 1, "items": [1] * 1000, "blocked": [2] * 1000}
    api.put({"record_arguments": "RECORD_ARGUMENTS_NONE"}, "default")
    guards = [
        COMMON | {"tools": INSPECTING["tools"], "rules": rules}
        for rules in ([costly], [costly, by_agent], [costly, by_amount], [by_amount])
    ]
    real = []
    for number, guard in enumerate(guards):
        api.put(guard)
        real.append(api.call("pay", params=params, session_key=f"run-{number}")["verdict"])
    assert real == [ALLOW, DENY, DENY, ALLOW]
    for number, guard in enumerate(guards):
        predicted = api.verdicts(guard)
        assert set(predicted) <= {real[number], "arguments"}, number
        assert predicted[number] == real[number]


def test_missing_guards_may_have_left_state(api: Api) -> None:
    blocking = {"unresolved": "UNRESOLVED_POLICY_BLOCK"}
    api.put(blocking | {"tools": INSPECTING["tools"]})
    api.call("read_mail", "mail")
    api.post("calls/outcome", {"session_key": "run", "call": "mail", "execution": "unknown"})
    api.put({})
    hide_earlier_guards(api)
    api.call("pay")
    tainted = rule("tainted", "deny", "pay", given={"labels": [{"label": "seen"}]})
    candidates: list[Json] = [blocking, {"tools": INSPECTING["tools"], "rules": [tainted]}, {}]
    assert [api.verdicts(each)[-1] for each in candidates] == ["history", "arguments", ALLOW]


def test_prerequisite_of_a_missing_guard_can_be_met(api: Api) -> None:
    api.put({"rules": [UNTESTED]})
    hide_earlier_guards(api)
    api.call("test", "test")
    api.post("calls/outcome", {"session_key": "run", "call": "test", "ok": True})
    assert api.call("deploy")["verdict"] == ALLOW
    assert api.verdicts({}, scope="org/acme/agent/bot-1") == [ALLOW, ALLOW]


def hide_earlier_guards(api: Api) -> None:
    """Has the effect of pruning, because a simulation reads only the last 5,000 guard changes."""
    others = [{"scope": f"org/other-{number}", "config": {}} for number in range(16)]
    for _ in range(313):
        api.post("admin/guards/put-bundle", {"guards": others})
    api.put({}, "default")
    wait_until(lambda: not api.simulate({}).get("truncated"))
