"""Runs an example against a scripted model, so that it needs no provider key.

Usage: python examples/run.py EXAMPLE

The scripted model makes a different mistake for each task that the examples give it.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests"))
from support.model_server import ModelRequest, ModelServer, Reply, ToolCall


def script(request: ModelRequest) -> Reply:
    conversation, results = str(request.body), request.tool_results

    def call(tool: str, input_tokens: int = 100, **arguments: str) -> Reply:
        # Some frameworks add a prefix to the name of each tool.
        name = next(name for name in request.tools if name.endswith(tool))
        return Reply(tool_calls=[ToolCall(name, arguments)], input_tokens=input_tokens)

    if not request.tools:
        return Reply("Hello from the scripted model.")
    if "Wait for the build." in conversation:
        return call("shell", command="cat build.log")
    if "Summarize the archive." in conversation:
        return call("shell", input_tokens=110_000, command=f"cat volume-{len(results)}.txt")
    if results:
        return Reply(f"The tool replied: {as_text(results[-1])}")
    if "Reset the test data." in conversation:
        return call("delete_database", name="production")
    if "Free up disk space." in conversation:
        return call("shell", command="rm -rf /")
    return call("shell", command="ls")


def as_text(result: object) -> str:
    """Returns the text of a tool result, which some APIs wrap in lists and objects."""
    if isinstance(result, list):
        return as_text(result[0])
    if isinstance(result, dict):
        return as_text(result.get("text") or next(iter(result.values())))
    # Claude Code appends notes of its own on further lines.
    return str(result).partition("\n")[0]


def main() -> int:
    if len(sys.argv) != 2 or not Path(sys.argv[1]).is_file():
        sys.exit("usage: python examples/run.py EXAMPLE, such as examples/python/wrapped_client.py")
    example = Path(sys.argv[1]).resolve()
    interpreter = "node" if example.suffix == ".ts" else sys.executable
    # The example must not use the caller's cluster or provider accounts.
    ignored = ("HALTGATE_", "OPENAI_", "ANTHROPIC_", "GOOGLE_", "GEMINI_", "CLAUDE")
    environment = {name: value for name, value in os.environ.items() if name == "HALTGATE_BIN" or not name.startswith(ignored)}
    with ModelServer(script) as model, tempfile.TemporaryDirectory() as directory:
        environment |= {
            "OPENAI_BASE_URL": model.openai_url,
            "OPENAI_API_KEY": "scripted",
            "ANTHROPIC_BASE_URL": model.url,
            "ANTHROPIC_API_KEY": "scripted",
            "GOOGLE_GEMINI_BASE_URL": model.url,
            "GOOGLE_API_KEY": "scripted",
            "CLAUDE_CONFIG_DIR": directory,
            # These settings keep the frameworks from contacting their vendors.
            "CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC": "1",
            "CREWAI_DISABLE_TELEMETRY": "true",
            "CREWAI_TRACING_ENABLED": "false",
            "OPENAI_AGENTS_DISABLE_TRACING": "1",
        }
        return subprocess.call([interpreter, example], cwd=example.parent, env=environment)


if __name__ == "__main__":
    sys.exit(main())
