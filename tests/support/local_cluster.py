"""Runs the nodes that `haltgate dev --no-start` configures.

deploy/tests imports this module without the SDK, so it must need only the standard library.
"""

import json
import os
import signal
import subprocess
from collections.abc import Mapping
from contextlib import nullcontext
from pathlib import Path

from support.paths import BINARY
from support.polling import until


class LocalCluster:
    """The files and processes of a cluster. Nodes are identified by their IDs, which start at 1.

    `settings` is appended to each node's configuration. Every command runs in `environment`.
    """

    def __init__(
        self,
        directory: Path,
        settings: str = "",
        nodes: int = 3,
        environment: Mapping[str, str] = os.environ,
    ) -> None:
        self.binary, self.directory, self.environment = BINARY, directory, environment
        options = [f"--nodes={nodes}", "--base-port=0", "--output=json"]
        command = [self.binary, "dev", str(directory), "--no-start", *options]
        self.layout = json.loads(subprocess.check_output(command, env=environment))
        self.nodes = {node["id"]: node for node in self.layout["nodes"]}
        self.endpoints = ",".join(node["grpc"] for node in self.nodes.values())
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        for node in self.nodes.values():
            with open(node["config"], "a") as config:
                config.write(f"\n{settings}\n")

    def start(
        self,
        node: int,
        variables: Mapping[str, str] | None = None,
        config: Path | None = None,
        log: Path | None = None,
    ) -> None:
        """Starts a node with extra environment variables. Its output is appended to `log`."""
        # `setpriv` kills the node when the calling thread exits for any reason.
        server = ["setpriv", "--pdeathsig", "KILL", self.binary, "server", "--config"]
        with log.open("a") if log else nullcontext() as output:
            self.processes[node] = subprocess.Popen(
                [*server, config or self.nodes[node]["config"]],
                env={**self.environment, **(variables or {})},
                stdout=output,
                stderr=output,
            )

    def initialize(self, timeout: float = 60) -> None:
        """Forms the cluster. All nodes must have been started."""
        init = [self.binary, "cluster", "init", "--config", self.nodes[1]["config"]]
        until(
            lambda: subprocess.call(init, env=self.environment, stdout=subprocess.DEVNULL) == 0,
            timeout,
            description="the cluster is formed",
        )

    def stop(self, node: int, signal_number: int = signal.SIGTERM) -> None:
        """Sends the signal to a node if it is running, and waits for it to exit."""
        self.processes[node].send_signal(signal_number)
        self.processes[node].wait()

    def kill_all(self) -> None:
        for node in self.processes:
            self.stop(node, signal.SIGKILL)

    def credentials(self, client: str) -> dict[str, str]:
        """Returns the environment variables with which the CLI connects as `client`."""
        return {
            "HALTGATE_ENDPOINTS": self.endpoints,
            "HALTGATE_CA": self.layout["ca"],
            "HALTGATE_CERT": f"{self.directory}/clients/{client}.crt",
            "HALTGATE_KEY": f"{self.directory}/clients/{client}.key",
        }
