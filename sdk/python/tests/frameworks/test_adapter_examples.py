"""Runs the example of each adapter in the environment of its framework."""

import pytest
from support.paths import ROOT
from test_examples import check_example

SUITES = {
    "agent_framework_agent": pytest.mark.suite("frameworks", environment="agent-framework"),
    "claude_agent": pytest.mark.suite("frameworks", environment="claude-agent"),
    "crewai_agent": pytest.mark.suite("frameworks", environment="crewai"),
    "google_adk_agent": pytest.mark.suite("frameworks", environment="google-adk"),
    "langchain_agent": pytest.mark.suite("frameworks", environment="langchain"),
    "openai_agents_agent": pytest.mark.suite("frameworks", environment="openai-agents"),
    "pydantic_ai_agent": pytest.mark.suite("frameworks", environment="pydantic-ai"),
}
EXAMPLES = sorted(path.stem for path in ROOT.glob("examples/python/*_agent.py"))


@pytest.mark.parametrize("name", [pytest.param(name, marks=SUITES[name]) for name in EXAMPLES])
def test_example_stops_four_mistakes(name: str) -> None:
    check_example(name)
