"""Answers Haltgate's question in the real, interactive Claude Code, with default settings."""

from __future__ import annotations

import json
import subprocess
from contextlib import closing
from pathlib import Path

import claude_agent_sdk as sdk
import pytest
from support.coding_agents import AGENTS, PROVIDER_KEY, TIMEOUT, VARIABLES, Conversation
from support.paths import BINARY
from support.polling import until
from support.terminal import Terminal

from e2e.coding_agents.test_hook_agents import new_user

pytestmark = pytest.mark.suite("frameworks", environment="claude")

CLAUDE = Path(sdk.__file__).with_name("_bundled") / "claude"


@pytest.mark.parametrize("confirms", [True, False])
def test_user_answers_in_the_prompt_of_claude_code(tmp_path: Path, confirms: bool) -> None:
    with new_user(tmp_path) as user, closing(Conversation()) as conversation:
        state = {
            "hasCompletedOnboarding": True,
            "customApiKeyResponses": {"approved": [PROVIDER_KEY[-20:]]},
            "projects": {str(user.project): {"hasTrustDialogAccepted": True}},
        }
        (user.home / ".claude.json").write_text(json.dumps(state))
        env = {**VARIABLES, **user.env, "TERM": "xterm", "NO_PROXY": "127.0.0.1"}
        env["ANTHROPIC_BASE_URL"] = conversation.model.url
        # Otherwise, Claude Code omits the characters that are already on the screen.
        env["CLAUDE_AX_SCREEN_READER"] = "1"
        subprocess.check_output([BINARY, "setup", "claude-code"], env=env, cwd=user.project)
        marker = user.project / "ran"
        conversation.send(AGENTS[0].shell("touch ran && chmod 777 ran"))

        with closing(Terminal([CLAUDE, "Do the task."], env, user.project)) as claude:
            claude.read_until("makes files world-writable")
            claude.read_until("to cancel")
            halt = user.local("kill", "engage", "global", "--reason=test", "--output=json")
            assert [prompt["tool"] for prompt in json.loads(halt)["open_prompts"]] == ["Bash"]
            user.local("kill", "release", "global", "--reason=test")
            assert not marker.exists()

            claude.press("1\r" if confirms else "2\r")
            if confirms:
                until(lambda: user.audit("settlement"), TIMEOUT)
            else:
                claude.read_until("Interrupted")

        assert marker.exists() == confirms
        assert len(user.audit("approval_decided")) == int(confirms)
        halt = user.local("kill", "engage", "global", "--reason=test", "--output=json")
        assert json.loads(halt)["open_prompts"] == []
