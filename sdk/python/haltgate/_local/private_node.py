"""The `haltgate` executable: the private node, private proxies and the commands that the SDK runs.

A private node is the ordinary server with one member, so the rules have only one implementation. It
exits when its standard input closes or its parent dies. Nothing restarts it, because a new node
would have a fresh budget.
"""

from __future__ import annotations

import atexit
import json
import os
import selectors
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import threading
import weakref
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from haltgate._models.call import warn_once
from haltgate._transport.client_logic import Attempt, unavailable
from haltgate._transport.http import (
    Connection,
    PrivateNodeProtocol,
    Request,
    Response,
    StrPath,
    log,
)
from haltgate.client import Haltgate
from haltgate.verdict import Unavailable

_PROTOCOL = 1
# All times are in seconds. A busy laptop is slow, and there is no other node to fail over to.
_REQUEST_TIMEOUT = 10.0
_STOP_TIMEOUT = 5.0
_KEPT_VARIABLES = ("HALTGATE_GUARD_AUDIT_RECORD_ARGUMENTS", "HALTGATE_PROXY_URL")
_INSTALL_HINT = 'install it with `pip install "haltgate[local]"`'


@dataclass(frozen=True)
class NodeAddress:
    """The address and credentials of a private node. They must stay out of the environment."""

    url: str
    api_key: str = field(repr=False)
    admin_env: dict[str, str] = field(repr=False)
    binary: str
    proxy: tuple[str, str] = field(repr=False)

    def command(self, *arguments: str) -> Any:
        """Runs a command as the node's administrator. See `run_command`."""
        return run_command(*arguments, node=self)


class _Server:
    """A child process that has a proxy, and that runs until its standard input closes."""

    def __init__(self, command: list[str], settings: bytes = b"") -> None:
        """Starts the process, and returns when it is ready."""
        # Unlike a pipe, a file cannot fill up and block the node.
        with tempfile.TemporaryFile() as errors:
            self._process = subprocess.Popen(
                command,
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=errors,
                env=_environment(),
                # Ctrl+C must reach only the program, which may still have calls to make.
                start_new_session=True,
            )
            self.is_owned = True
            _servers.add(self)
            try:
                assert self._process.stdin and self._process.stdout
                self._process.stdin.write(settings)
                self._ready = ready = json.loads(self._process.stdout.readline())
                if ready.get("protocol", _PROTOCOL) != _PROTOCOL:
                    raise ValueError("incompatible protocol")
                self.proxy: tuple[str, str] = ready["proxy_url"], ready["directory"]
            except BaseException as error:
                self.stop()
                if not isinstance(error, Exception):
                    raise
                errors.seek(0)
                reason = _error_text(errors.read()) or (
                    f"the executable does not match this version of the SDK; {_INSTALL_HINT}"
                )
                raise RuntimeError(f"`{' '.join(command)}` failed to start: {reason}") from None

    def stop(self) -> None:
        """Stops the process, and waits for it unless it still has open requests."""
        if self.is_owned and (count := self._request_stop()):
            log.warning(
                "Haltgate: %s still open, so the charges so far are incomplete",
                "1 model request is" if count == 1 else f"{count} model requests are",
            )
            self._disown()
        self._close_pipes()
        try:
            self._process.wait(_STOP_TIMEOUT)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()

    def _request_stop(self) -> int:
        """Returns the number of open requests."""
        assert self._process.stdin and self._process.stdout
        self._process.stdin.close()
        with selectors.DefaultSelector() as selector, suppress(ValueError, KeyError):
            selector.register(self._process.stdout, selectors.EVENT_READ)
            if selector.select(_STOP_TIMEOUT):
                summary = json.loads(self._process.stdout.readline())
                for warning in summary["warnings"]:
                    warn_once(warning)
                return int(summary["open_requests"])
        return 0

    def _close_pipes(self) -> None:
        for pipe in self._process.stdin, self._process.stdout:
            if pipe:
                pipe.close()

    def _disown(self) -> None:
        # A fork must not keep the node's input open, or wait for a process that is not its child.
        self.is_owned, self._process.returncode = False, 0
        self._close_pipes()


class PrivateNode(_Server):
    """The node that serves this program and its workers."""

    def __init__(self, data_dir: StrPath | None, has_console: bool) -> None:
        command = [find_binary(), "private-node", *(["--console"] if has_console else [])]
        if data_dir is not None:
            command += ["--data-dir", os.path.abspath(os.path.expanduser(data_dir))]
        super().__init__(command)
        url, key, admin_env = (self._ready[name] for name in ("url", "api_key", "admin_env"))
        self.address = NodeAddress(url, key, admin_env, command[0], self.proxy)


def private_proxy(settings: bytes) -> tuple[str, str]:
    """Returns the URL and the directory of this process's proxy for a cluster."""
    with _proxy_locks.setdefault(os.getpid(), threading.Lock()):
        server = _proxies.get(settings)
        if not server or server._process.poll() is not None:
            if server:
                server._close_pipes()
            server = _proxies[settings] = _Server([find_binary(), "private-proxy"], settings)
        return server.proxy


@atexit.register
def stop_proxies() -> None:
    while _proxies:
        _proxies.popitem()[1].stop()


class LocalClient(Haltgate):
    """The client of a private node. It does not retry after the node has exited."""

    # Starting a thread for each report would be a large part of the time of a local call.
    _worker_idle_time = 1.0

    def __init__(self, node: NodeAddress) -> None:
        super().__init__(node.url, api_key=node.api_key, timeout=_REQUEST_TIMEOUT)
        self.node, self._node_proxy = node, node.proxy
        self._has_exited = False

    def _new_connection(self, attempt: Attempt) -> Connection:
        connection = super()._new_connection(attempt)
        connection.http = PrivateNodeProtocol(attempt.endpoint, self._credentials.api_key)
        return connection

    def _exchange(self, attempt: Attempt) -> Response:
        try:
            response = super()._exchange(attempt)
        except (FileNotFoundError, ConnectionRefusedError):
            self._has_exited = True
            raise unavailable(
                "daemon_unavailable",
                "the private Haltgate node has exited, so every call is denied; restart the program",
            ) from None
        self._has_exited = False
        return response

    def _send(self, request: Request) -> None:
        try:
            super()._send(request)
        except Unavailable:
            # No node will ever accept the report, and waiting for one would delay the exit.
            if not self._has_exited:
                raise


def run_command(*arguments: str, input: bytes = b"", node: NodeAddress | None = None) -> Any:
    """Returns the JSON output of a command, or raises `ValueError` if it printed only an error."""
    output, error, _ = try_command(*arguments, input=input, node=node)
    if output is None:
        raise ValueError(error)
    return output


def try_command(
    *arguments: str, input: bytes = b"", node: NodeAddress | None = None
) -> tuple[Any, str, int]:
    """Returns a command's JSON output or `None`, its error message and its exit status."""
    result = subprocess.run(
        [node.binary if node else find_binary(), "--output", "json", *arguments],
        input=input,
        capture_output=True,
        env={**_environment(), **(node.admin_env if node else {})},
        check=False,
    )
    output = None
    with suppress(ValueError):
        output = json.loads(result.stdout)
    error = _error_text(result.stderr) or f"haltgate exited with status {result.returncode}"
    return output, error, result.returncode


def find_binary() -> str:
    """Returns the path of the executable, or raises `FileNotFoundError`."""
    if configured := os.environ.get("HALTGATE_BIN"):
        if path := shutil.which(configured):
            return os.path.abspath(path)
        raise FileNotFoundError(
            f"HALTGATE_BIN is {configured}, which is not an executable; "
            f"correct the variable, or unset it and {_INSTALL_HINT}"
        )
    if path := _wheel_binary() or shutil.which("haltgate"):
        return os.path.abspath(path)
    raise FileNotFoundError(
        f"the haltgate executable was not found; {_INSTALL_HINT}, "
        "or build it and either add it to PATH or set HALTGATE_BIN to its path"
    )


def _wheel_binary() -> str | None:
    """Finds the script of the `haltgate-server` wheel, even if its directory is not on `PATH`."""
    if path := shutil.which("haltgate", path=sysconfig.get_path("scripts")):
        return path
    # This is slower, but it also covers `pip install --user` and layered environments.
    from importlib import metadata

    with suppress(metadata.PackageNotFoundError):
        for file in metadata.files("haltgate-server") or ():
            if file.name == "haltgate" and (path := shutil.which(str(file.locate()))):
                return path
    # `pip install --target` records a wrong path for the script.
    return shutil.which("haltgate", path=os.path.join(os.path.dirname(__file__), "..", "..", "bin"))


def _environment() -> dict[str, str]:
    """Returns the environment without the settings for another cluster."""
    return {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("HALTGATE_") or name in _KEPT_VARIABLES
    }


def _error_text(stderr: bytes) -> str:
    return stderr.decode(errors="replace").strip().removeprefix("error: ")


_servers: weakref.WeakSet[_Server] = weakref.WeakSet()
_proxies: dict[bytes, _Server] = {}
# One lock for each process, because a fork can copy a lock while it is held.
_proxy_locks: dict[int, threading.Lock] = {}


def _disown_after_fork() -> None:
    for server in _servers:
        server._disown()


if sys.platform != "win32":
    os.register_at_fork(after_in_child=_disown_after_fork)
