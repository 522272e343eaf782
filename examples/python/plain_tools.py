"""Guards plain functions. A fixed list of tasks takes the place of a model."""

import haltgate

haltgate.init(budget_usd="5.00", allowed_tools=["shell", "translate"], max_repeats=3)


@haltgate.guard()
def shell(command: str) -> str:
    return f"simulated: {command}"


@haltgate.guard(estimate="0.20")
def translate(volume: int) -> str:
    return f"simulated: translated volume {volume}"


@haltgate.guard()
def delete_database(name: str) -> str:
    return f"simulated: deleted {name}"


TASKS = {
    "List the files.": lambda: shell("ls"),
    "Wait for the build.": lambda: [shell("cat build.log") for _ in range(100)],
    "Translate the archive.": lambda: [translate(volume) for volume in range(100)],
    "Reset the test data.": lambda: delete_database("production"),
    "Free up disk space.": lambda: shell("rm -rf /"),
}

for task, perform in TASKS.items():
    # Each run has its own budget and its own history of calls.
    with haltgate.run(budget_usd="0.50"):
        try:
            print(task, perform())
        except haltgate.Denied as denied:
            print(task, "Stopped:", denied.reason)
