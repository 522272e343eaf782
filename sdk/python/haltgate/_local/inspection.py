"""Functions that evaluate text, calls and audit logs with the `haltgate` executable."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NoReturn

from haltgate import _context
from haltgate._local.default_rules import DEFAULT_RULES
from haltgate._local.limits import (
    collect_limits,
    dollars,
    rules_of,
    with_max_repeats,
)
from haltgate._local.private_node import LocalClient, run_command, try_command
from haltgate._params import dump_json, encode_params
from haltgate._transport.http import StrPath

_CALL_KEYS = ("tool", "params", "cost", "model", "tags")


def check(
    text: str,
    kind: Literal["shell", "sql", "path", "url", "mail"] | None = None,
    *,
    guard_file: StrPath | None = None,
    allowlist: Collection[str] = (),
    workspace: StrPath | None = None,
) -> Evaluation:
    """Inspects a shell command, SQL statement, path, URL or email address without executing it.

    This function needs no `init`. It starts a process, so use `guard` to check every call.

    Args:
        text: The text to inspect.
        kind: The kind of the text. By default, it is detected.
        guard_file: The guard file whose rules apply. The default is the `team` preset, which
            requires approval for anything that it does not know to be safe.
        allowlist: The commands, SQL functions, directories, hosts or addresses that are expected.
        workspace: The directory in which the agent may change files and run project code.

    Raises:
        ValueError: `kind` or the guard file is invalid.
        FileNotFoundError: The `haltgate` executable is not installed.
    """
    if not isinstance(text, str):
        raise TypeError(f"text must be a string, not {type(text).__name__}")
    if kind not in (None, "shell", "sql", "path", "url", "mail"):
        raise ValueError(f"kind must be shell, sql, path, url or mail, not {kind!r}")
    options = [*_option("guard", guard_file), *_repeated("allowlist", allowlist)]
    options += _option("workspace", workspace)
    result = run_command("check", *options, *([kind] if kind else []), "-", input=text.encode())
    return _evaluation(result, kind=result["kind"])


def evaluate(
    calls: Iterable[Mapping[str, Any] | tuple[str, Mapping[str, Any]] | str],
    *,
    guard_file: StrPath | None = None,
    budget_usd: str | float | None = None,
    allowed_tools: Collection[str] | None = None,
    allowed_models: Collection[str] | None = None,
    max_repeats: int | None = None,
    max_calls: int | None = None,
    limits: Mapping[str, Any] | None = None,
    default_rules: bool = True,
) -> Evaluation:
    """Evaluates a sequence of calls in one session, without running or recording anything.

    The result describes the first call with the strictest verdict, and its `calls` has the result
    of each call. An allowed call counts as successful. This function needs no `init`. The limits
    have the same meaning as in `init`, with one exception: a guard file, or `limits` with
    `extends` or with both `rules` and `tools`, is evaluated without the default rules.

    Args:
        calls: The calls in order. Each is a pair of a tool and its parameters, or a mapping with
            `tool` and optionally `params`, `cost` in US dollars, `model` and `tags`. A string is a
            call to the tool `shell` with the parameter `command`.

    Raises:
        ValueError: A call, a limit or the guard file is invalid, or a limit is set twice.
        FileNotFoundError: The `haltgate` executable is not installed.
    """
    if isinstance(calls, (str, Mapping)):
        raise TypeError("calls must be a list of calls; use haltgate.check for a single text")
    merged: dict[str, Any] = {}
    for each in collect_limits(
        budget_usd, allowed_tools, allowed_models, max_repeats, max_calls, None, limits
    ):
        if twice := merged.keys() & each.keys():
            raise ValueError(f"limits.{min(twice)} is also set by another argument; remove one")
        merged |= each
    if guard_file is None:
        merged = with_max_repeats(merged, max_repeats)
    # Everything becomes one guard here, in which the catalog of the default rules would disable a
    # rule for `tool.unlisted`.
    has_own_policy = "extends" in merged or {"rules", "tools"} <= merged.keys()
    if default_rules and guard_file is None and not has_own_policy:
        own_ids = [rule.get("id") for rule in rules_of(merged)]
        added = [rule for rule in DEFAULT_RULES["rules"] if rule["id"] not in own_ids]
        merged["rules"] = [*(merged.get("rules") or ()), *added]
        merged["tools"] = [*(merged.get("tools") or ()), *DEFAULT_RULES["tools"]]
    cases = [{"session": "run", **_call_fields(call)} for call in calls]
    body = dump_json({"limits": merged, "calls": cases}, sort_keys=False)
    options = _option("guard", guard_file)
    result = run_command("guard", "test", *options, "-", input=body.encode())
    results = tuple(_evaluation(call, tool=call["tool"]) for call in result["calls"])
    for verdict in "DENY", "HITL", "ALLOW":
        for call in result["calls"]:
            if call["verdict"] == verdict:
                return _evaluation(call, tool=call["tool"], calls=results)
    return Evaluation("ALLOW", "", "There are no calls.")


@dataclass(frozen=True, slots=True)
class Evaluation:
    """The result of `check` or `evaluate`. Using it as a Boolean raises `TypeError`."""

    verdict: Literal["ALLOW", "DENY", "HITL"]
    """The decision. `HITL` means that the call would need approval."""
    reason: str
    """A stable, machine-readable code, such as `policy:shell.delete_root`."""
    explanation: str
    """The reason for the verdict in full sentences."""
    signals: tuple[str, ...] = ()
    """The findings of the inspectors, such as `shell.delete_recursive`."""
    kind: str | None = None
    """For `check`, the kind of the text."""
    tool: str | None = None
    """For `evaluate`, the name of the tool."""
    calls: tuple[Evaluation, ...] = field(default=(), repr=False)
    """For `evaluate`, the result of each call."""

    @property
    def allowed(self) -> bool:
        """Whether the verdict is ALLOW."""
        return self.verdict == "ALLOW"

    def __str__(self) -> str:
        return f"{self.verdict}: {self.explanation}"

    def __bool__(self) -> NoReturn:
        raise TypeError("an Evaluation cannot be used as a boolean; test its `allowed` instead")


def export_audit(path: StrPath) -> list[str]:
    """Writes the private node's audit log to a file, and returns the keys that signed it.

    Store the keys apart from the file, and pass them to `verify_audit`.

    Raises:
        Unavailable: `init` has not been called (`not_initialized`).
        RuntimeError: The program uses a cluster, whose log only an auditor can export.
        ValueError: The file cannot be written, or the node has exited.
    """
    client = _context.current(warns=False)._transport
    if not isinstance(client, LocalClient):
        raise RuntimeError(  # noqa: TRY004 (the mode is wrong, not the type of an argument)
            "export_audit works only in local mode; on a cluster, run `haltgate audit export`"
        )
    # This delivers the queued reports, so that the log contains them.
    client.close()
    client.node.command("audit", "export", *_option("to", path))
    return [key["public_key"] for key in client.node.command("audit", "key", "list")]


def verify_audit(
    path: StrPath,
    keys: Collection[str] | StrPath | None = None,
    *,
    checkpoint: StrPath | None = None,
    self_signed_ok: bool = False,
    replay: bool = False,
) -> AuditResult:
    """Verifies the hashes, links and signatures of an exported audit log.

    This function needs no `init`. Anyone can sign a forged log with a new key, so verification
    fails unless `keys` or `checkpoint` authenticates the file.

    Args:
        path: A file from `export_audit` or `haltgate audit export`.
        keys: The trusted public keys, as `export_audit` returns them, or the path of the stored
            output of `haltgate audit key list --output json`.
        checkpoint: The path of a trusted checkpoint, which also reveals a truncated log.
        self_signed_ok: Trust the keys in the file itself. This detects damage but not forgery.
        replay: Also compute each verdict again from its recorded inputs.

    Raises:
        FileNotFoundError: The file does not exist, or the `haltgate` executable is not installed.
    """
    os.stat(path)
    is_file = isinstance(keys, (str, os.PathLike))
    output, error, status = try_command(
        "audit",
        "verify",
        *(_option("keys", keys) if is_file else _repeated("key", keys or ())),
        *_option("checkpoint", checkpoint),
        *(["--self-signed-ok"] if self_signed_ok else []),
        *(["--replay"] if replay else []),
        os.path.abspath(path),
    )
    details = output or {}
    if status and details.get("not_authenticated") and not self_signed_ok:
        error = f"{details['not_authenticated']}; pass keys or checkpoint"
    return AuditResult(status == 0, error if status else "", details.get("entries", 0), details)


@dataclass(frozen=True, slots=True)
class AuditResult:
    """The result of `verify_audit`. As a Boolean, it has the value of `ok`."""

    ok: bool
    """Whether the log passed every check."""
    error: str
    """The reason why it did not, or an empty string."""
    entries: int
    """The number of entries, or 0 if the log is damaged."""
    details: dict[str, Any] = field(repr=False)
    """The output of `haltgate audit verify --output json`."""

    def __bool__(self) -> bool:
        return self.ok


def _call_fields(call: Any) -> dict[str, Any]:
    match call:
        case str():
            fields: dict[str, Any] = {"tool": "shell", "params": {"command": call}}
        case (tool, params):
            fields = {"tool": tool, "params": params}
        case {}:
            fields = dict(call)
        case _:
            raise TypeError(f"each call must be a mapping, a pair or a string, not {call!r}")
    if unknown := fields.keys() - _CALL_KEYS:
        raise ValueError(f"a call has no key {min(unknown)}; its keys are {', '.join(_CALL_KEYS)}")
    if fields.get("cost") is not None:
        fields["cost"] = dollars("cost", fields["cost"])
    return fields | {"params": encode_params(fields.get("params") or {}).values}


def _evaluation(result: Mapping[str, Any], **fields: Any) -> Evaluation:
    signals = tuple(result["signals"])
    return Evaluation(result["verdict"], result["reason"], result["explanation"], signals, **fields)


def _option(name: str, path: Any) -> list[str]:
    return [] if path is None else [f"--{name}={os.path.abspath(path)}"]


def _repeated(name: str, values: Any) -> list[str]:
    return [f"--{name}={value}" for value in ([values] if isinstance(values, str) else values)]
