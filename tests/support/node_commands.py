"""Administers a `haltgate.testing.Node`, which has default settings, through the CLI."""

import json
import subprocess
from decimal import Decimal
from typing import Any

from haltgate.testing import Node


def cli(node: Node, *args: str, user: str = "admin") -> Any:
    """Runs a CLI command as `user` and returns its JSON output."""
    credentials = [
        f"--{flag}={node.directory}/clients/{user}.{suffix}"
        for flag, suffix in [("cert", "crt"), ("key", "key")]
    ]
    remote = [f"--endpoints={node.info['grpc']}", f"--ca={node.ca}", *credentials]
    process = subprocess.run(
        [node.binary, *args, *remote, "--output=json"], stdout=subprocess.PIPE, check=True
    )
    return json.loads(process.stdout)


def spent(node: Node) -> Decimal:
    """Returns the organization's spending, after checking that no budget is on hold."""
    balance = cli(node, "budget", "show", "total", "--org=acme")
    assert balance["held"] == "0.00"
    return Decimal(balance["spent"])


def put_guard(node: Node, scope: str, text: str) -> None:
    (node.directory / "guard.toml").write_text(text)
    cli(node, "guard", "set", scope, str(node.directory / "guard.toml"))
