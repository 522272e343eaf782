"""Generates docs/reference/python.md from the SDK's docstrings.

With `--check`, the script writes nothing and exits with status 1 if the page is out of date. It
parses the source instead of importing it, so the agent frameworks do not need to be installed.
"""

from __future__ import annotations

import ast
import re
import sys
import textwrap
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

SDK = Path(__file__).resolve().parents[1]
PAGE = SDK.parents[1] / "docs/reference/python.md"
WIDTH = 100

INTRODUCTION = """\
<!-- Generated from docstrings by sdk/python/tools/generate_reference.py. Do not edit. -->

# Python SDK reference

This page describes the public API of the `haltgate` package, which requires Python 3.10 or later.
To get started, see [Use the SDK](../how-to/use-the-sdk.md). For agent frameworks, see
[Guard an agent framework](../integrations/frameworks.md).

An agent opens a [session](../concepts/verdicts-and-sessions.md#sessions) for each run. Before each
tool call, it asks the Haltgate cluster for a
[verdict](../concepts/verdicts-and-sessions.md#verdicts): ALLOW, DENY or HITL (a person must approve
the call). After an allowed call, it sends a *report* with the outcome and the cost. This page also
uses the following terms:

- A [guard](../concepts/guards.md) is the set of limits and policy rules that the cluster applies.
  The functions named `guard` on this page do not define one. They make a tool request a verdict.
- A [halt](../how-to/use-the-kill-switch.md) is an engaged kill switch, which stops agents.
- A [budget](../concepts/budgets.md) limits cost, tokens or calls per calendar period.
- A [label](../concepts/guards.md#labels) records that a session has read a kind of data.
- A *successor* is the replacement call that an [approver](../how-to/require-approval.md) creates by
  editing the parameters of a call."""

# Each section has a title, the module from which users import its names, and its source file.
SECTIONS = [
    ("Three-line start", "haltgate", "_local/runtime"),
    ("Runs", "haltgate", "_local/run"),
    ("Local approvals", "haltgate", "_local/approvals"),
    ("Inspection", "haltgate", "_local/inspection"),
    ("Synchronous client", "haltgate", "client"),
    ("Asyncio client", "haltgate", "aio"),
    ("Model calls", "haltgate", "_models/call"),
    ("Token usage", "haltgate", "_models/usage"),
    ("Verdicts and exceptions", "haltgate", "verdict"),
    ("Testing", "haltgate.testing", "testing/__init__"),
    ("pytest fixtures", "", "testing/pytest_plugin"),
    ("LangChain and LangGraph", "haltgate.langchain", "langchain"),
    ("OpenAI Agents SDK", "haltgate.openai_agents", "openai_agents"),
    ("Claude Agent SDK", "haltgate.claude_agent", "claude_agent"),
    ("Pydantic AI", "haltgate.pydantic_ai", "pydantic_ai"),
    ("CrewAI", "haltgate.crewai", "crewai"),
    ("Google ADK", "haltgate.google_adk", "google_adk"),
    ("Microsoft Agent Framework", "haltgate.agent_framework", "agent_framework"),
]
# Public functions and classes that only the package itself uses.
INTERNAL = {
    "Approver",
    "HoldRenewer",
    "model_denial_error",
    "open_call",
    "options_from_env",
    "rate_limit_delay",
    "stopped_error",
    "stops_run",
    "warn_each_time",
    "warn_once",
}

Function = ast.FunctionDef | ast.AsyncFunctionDef


def main() -> int:
    page = "\n\n".join(render_page()) + "\n"
    if "--check" not in sys.argv:
        PAGE.write_text(page)
    elif not PAGE.exists() or PAGE.read_text() != page:
        print(f"{PAGE} is out of date; run `python {Path(__file__).resolve()}`", file=sys.stderr)
        return 1
    return 0


def render_page() -> Iterator[str]:
    """Yields the Markdown blocks of the page."""
    yield INTRODUCTION
    # Public classes are documented together with the members that they inherit from these.
    bases = {
        node.name: node
        for node in parse("_session") + parse("_transport/blocking")
        if isinstance(node, ast.ClassDef)
    }
    for title, module, source in SECTIONS:
        yield f"## {title}"
        if module:
            yield f"Import these names from `{module}`."
        for node in parse(source):
            if isinstance(node, ast.ClassDef) and is_public(node.name):
                yield from render_class(node, bases)
            elif isinstance(node, Function) and is_public(node.name) and not is_overload(node):
                yield f"### `{node.name}`"
                # Tests request fixtures by name, so their signatures are not useful.
                if module:
                    yield render_signature(node.name, node)
                yield from render_docstring(node)
    yield "## Type aliases"
    yield "These names appear in the signatures above. `StrPath` is a `str` or an `os.PathLike`."
    sources = (
        "_transport/client_logic",
        "_adapters/authorizer",
        "_local/runtime",
        "_local/approvals",
    )
    yield "\n".join(render_attributes([node for source in sources for node in parse(source)]))


def render_class(node: ast.ClassDef, bases: dict[str, ast.ClassDef]) -> Iterator[str]:
    """Yields the blocks for a class: its description, constructor, attributes and methods."""
    yield f"### `{node.name}`"
    yield from render_docstring(node)
    members = list(node.body)
    # `Session` derives from `BaseSession[Call]`, so its inherited methods return that call type.
    call_type = ""
    for expression in node.bases:
        base, _, argument = ast.unparse(expression).removesuffix("]").partition("[")
        if base in bases:
            members += bases[base].body
            call_type = argument
    functions = [member for member in members if isinstance(member, Function)]
    constructors = [function for function in functions if function.name == "__init__"]
    if constructors and ast.get_docstring(constructors[0]):
        yield render_signature(node.name, constructors[0])
        yield from render_docstring(constructors[0])
    statements = [statement for constructor in constructors for statement in constructor.body]
    if attributes := list(render_attributes(members + statements)):
        yield "**Attributes**"
        yield "\n".join(attributes)
    for function in functions:
        # Methods without a docstring only implement a framework's interface.
        if is_public(function.name) and ast.get_docstring(function):
            name = f"{node.name}.{function.name}"
            yield f"#### `{name}`"
            yield render_signature(name, function).replace("CallType", call_type)
            yield from render_docstring(function)


def render_signature(name: str, function: Function) -> str:
    """Returns a signature as a code block, with one parameter per line if it is long."""
    returns = ast.unparse(function.returns) if function.returns else "None"
    if "property" in map(ast.unparse, function.decorator_list):
        return f"```text\n{name}: {returns}\n```"
    args = function.args
    # The defaults belong to the last parameters, so pad the list at the front.
    defaults = [None] * (len(args.args) - len(args.defaults)) + list(args.defaults)
    parameters = list(map(render_parameter, args.args, defaults))
    if args.kwonlyargs:
        parameters += ["*", *map(render_parameter, args.kwonlyargs, args.kw_defaults)]
    parameters = [parameter for parameter in parameters if parameter not in ("self", "cls")]
    start = f"async {name}(" if isinstance(function, ast.AsyncFunctionDef) else f"{name}("
    end = ")" if function.name == "__init__" else f") -> {returns}"
    signature = start + ", ".join(parameters) + end
    if len(signature) > WIDTH - 20:
        signature = "\n".join([start, *(f"    {parameter}," for parameter in parameters), end])
    return f"```text\n{signature}\n```"


def render_parameter(arg: ast.arg, default: ast.expr | None) -> str:
    return ast.unparse(arg) + (f" = {ast.unparse(default)}" if default else "")


def render_docstring(node: ast.ClassDef | Function) -> Iterator[str]:
    """Converts a Google-style docstring. Its `Args` and `Raises` sections become lists."""
    docstring = ast.get_docstring(node)
    if not docstring:
        raise ValueError(f"{node.name} is public and needs a docstring")
    for paragraph in docstring.split("\n\n"):
        heading, _, entries = paragraph.partition(":\n")
        if heading in ("Args", "Raises"):
            yield "**Arguments**" if heading == "Args" else "**Raises**"
            items = re.split(r"\n(?=\w)", textwrap.dedent(entries))
            yield "\n".join(render_item(*item.split(": ", 1)) for item in items)
        else:
            yield wrap(paragraph)


def render_attributes(statements: list[ast.stmt]) -> Iterator[str]:
    """Yields a list item for each public assignment that is followed by a docstring."""
    for statement, following in pairwise(statements):
        match statement, following:
            case (
                ast.Assign(targets=[target]) | ast.AnnAssign(target=target),
                ast.Expr(value=ast.Constant(value=str(docstring))),
            ):
                name = ast.unparse(target).removeprefix("self.")
                if isinstance(statement, ast.AnnAssign):
                    name += f": {ast.unparse(statement.annotation)}"
                if is_public(name):
                    yield render_item(name, docstring)


def render_item(name: str, description: str) -> str:
    return wrap(f"- `{name}`: {description}", indent="  ")


def wrap(text: str, indent: str = "") -> str:
    return textwrap.fill(
        " ".join(text.split()), WIDTH, subsequent_indent=indent, break_on_hyphens=False
    )


def parse(source: str) -> list[ast.stmt]:
    return ast.parse((SDK / f"haltgate/{source}.py").read_text()).body


def is_overload(function: Function) -> bool:
    return "overload" in map(ast.unparse, function.decorator_list)


def is_public(name: str) -> bool:
    return not name.startswith("_") and name not in INTERNAL


if __name__ == "__main__":
    sys.exit(main())
