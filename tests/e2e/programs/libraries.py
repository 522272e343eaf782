"""Programs that use a library in its ordinary way, and ask a model until a request fails.

Usage: python libraries.py LIBRARY MODEL
"""

import sys

QUESTIONS = [f"What is {number} squared?" for number in range(100)]


def use_dspy(model: str) -> None:
    import dspy

    dspy.configure(lm=dspy.LM(model))
    for question in QUESTIONS:
        print(dspy.Predict("question -> answer")(question=question).answer)


def use_litellm(model: str) -> None:
    import litellm

    for question in QUESTIONS:
        response = litellm.completion(model, [{"role": "user", "content": question}])
        print(response.choices[0].message.content)


def use_llm(model: str) -> None:
    import llm

    for question in QUESTIONS:
        print(llm.get_model(model.partition("/")[2]).prompt(question).text())


def use_minisweagent(model: str) -> None:
    import yaml
    from minisweagent import package_dir
    from minisweagent.agents.default import DefaultAgent
    from minisweagent.environments.local import LocalEnvironment
    from minisweagent.models.litellm_model import LitellmModel

    options = yaml.safe_load((package_dir / "config/mini.yaml").read_text())["agent"]
    DefaultAgent(LitellmModel(model_name=model), LocalEnvironment(), **options).run(QUESTIONS[0])


def use_smolagents(model: str) -> None:
    from smolagents import CodeAgent, LiteLLMModel

    CodeAgent(tools=[], model=LiteLLMModel(model), max_steps=len(QUESTIONS)).run(QUESTIONS[0])


def use_strands(model: str) -> None:
    from strands import Agent
    from strands.models.openai import OpenAIModel

    provider, _, name = model.partition("/")
    agent = Agent(model=name if provider == "bedrock" else OpenAIModel(model_id=name))
    for question in QUESTIONS:
        agent(question)


if __name__ == "__main__":
    globals()[f"use_{sys.argv[1]}"](sys.argv[2])
