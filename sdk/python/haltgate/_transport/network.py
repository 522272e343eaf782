"""TCP connections to a node: name resolution, failover among addresses, and HTTP proxies.

A host name often has one address for each node. `Route` therefore treats the addresses as
alternatives. It does not let one that drops packets use up the timeout, and it tries an address
last after a request to it has failed.
"""

from __future__ import annotations

import base64
import errno
import ipaddress
import os
import selectors
import socket
import time
from contextlib import ExitStack, suppress
from typing import Any, NamedTuple
from urllib.parse import quote, unquote, urlsplit

from haltgate._threads import DaemonThread

# How long a connection attempt has before the next address is tried in parallel, in seconds. This
# is the minimum that section 5 of RFC 8305 (Happy Eyeballs) recommends.
_NEXT_ADDRESS_DELAY = 0.1
_MAX_PROXY_RESPONSE_BYTES = 16 << 10
# The results of a nonblocking `connect` that do not indicate a failure.
_CONNECTING = (0, errno.EINPROGRESS, errno.EWOULDBLOCK)


class Address(NamedTuple):
    """One address of a host."""

    family: int
    sockaddr: Any


class Proxy(NamedTuple):
    """An HTTP proxy that supports the CONNECT method."""

    host: str
    port: int
    credentials: str
    """The user name and password, separated by a colon, or an empty string."""

    def __repr__(self) -> str:
        return f"http://{authority(self.host, self.port)}"

    @property
    def url(self) -> str:
        """The URL, including the credentials."""
        user = self.credentials and f"{quote(self.credentials, safe=':')}@"
        return f"http://{user}{authority(self.host, self.port)}"

    @classmethod
    def from_env(cls, host: str, port: int) -> Proxy | None:
        """Returns the proxy for a server according to `HTTPS_PROXY` and `NO_PROXY`.

        Raises:
            ValueError: The server needs a proxy, and its URL is not an `http://` URL.
        """
        url = _variable("https_proxy")
        if not url or any(_matches(rule, host, port) for rule in _variable("no_proxy").split(",")):
            return None
        parts = urlsplit(url if "://" in url else f"http://{url}")
        if parts.scheme != "http" or not parts.hostname:
            raise ValueError(
                f"unsupported proxy in HTTPS_PROXY: expected http://HOST:PORT; to connect without "
                f"a proxy, add {host} to NO_PROXY"
            )
        credentials = f"{parts.username}:{parts.password or ''}" if parts.username else ""
        return cls(parts.hostname, parts.port or 80, unquote(credentials))


class Route:
    """The way to reach one host and port. It is thread-safe."""

    def __init__(self, host: str, port: int) -> None:
        self.proxy = Proxy.from_env(host, port)
        self._target = authority(host, port)
        self._first_hop = (self.proxy.host, self.proxy.port) if self.proxy else (host, port)
        # The result of the latest successful lookup, in the order in which to try the addresses.
        self._addresses: list[Address] = []

    @property
    def has_alternatives(self) -> bool:
        """Whether the host had more than one address when it was last resolved."""
        return len(self._addresses) > 1

    def connect(self, timeout: float) -> tuple[socket.socket, Address]:
        """Returns a connected socket and its address, or raises `OSError` within `timeout`."""
        deadline = time.monotonic() + timeout
        self._resolve(timeout)
        tcp, address = _connect_to_first(self._addresses, deadline)
        try:
            tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if self.proxy:
                _open_tunnel(tcp, self.proxy, self._target, deadline)
        except BaseException:
            tcp.close()
            self.demote(address)
            raise
        return tcp, address

    def demote(self, address: Address) -> None:
        """Makes later connections try `address` last."""
        self._addresses = sorted(self._addresses, key=lambda other: other == address)

    def _resolve(self, timeout: float) -> None:
        """Updates the addresses. If DNS is slow or down, the previous ones stay in use."""
        errors: list[Exception] = []

        def look_up() -> None:
            try:
                results = socket.getaddrinfo(*self._first_hop, type=socket.SOCK_STREAM)
            except (OSError, ValueError) as error:
                errors.append(error)
                return
            found = dict.fromkeys(Address(result[0], result[4]) for result in results)
            known = [address for address in self._addresses if address in found]
            self._addresses = known + [address for address in found if address not in known]

        if _parse_ip(self._first_hop[0]):
            look_up()
        else:
            # A lookup has no timeout, so it runs on a thread. A late result serves the next call.
            thread = DaemonThread(target=look_up, name="haltgate-dns")
            try:
                thread.start()
            except RuntimeError:
                look_up()
            else:
                thread.join(timeout / 4 if self._addresses else timeout)
        if not self._addresses:
            cause = errors[0] if errors else "the lookup timed out"
            raise ConnectionError(f"cannot resolve {self._first_hop[0]}: {cause}")


def authority(host: str, port: int) -> str:
    """Returns the host and port, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def time_until(deadline: float) -> float:
    """Returns the seconds until a `time.monotonic` deadline, or raises `TimeoutError` after it."""
    if (seconds := deadline - time.monotonic()) <= 0:
        raise TimeoutError("the request timed out")
    return seconds


def _connect_to_first(addresses: list[Address], deadline: float) -> tuple[socket.socket, Address]:
    """Starts connections to the addresses one after another, and returns the first to succeed."""
    untried = list(addresses)
    failure = OSError()
    with selectors.DefaultSelector() as selector, ExitStack() as sockets:
        while untried or selector.get_map():
            if untried:
                address = untried.pop(0)
                try:
                    tcp = sockets.enter_context(socket.socket(address.family))
                    tcp.setblocking(False)
                    if (code := tcp.connect_ex(address.sockaddr)) not in _CONNECTING:
                        raise OSError(code, os.strerror(code))
                except OSError as error:
                    failure = error
                    continue
                selector.register(tcp, selectors.EVENT_WRITE, (tcp, address))
            wait = time_until(deadline)
            for key, _ in selector.select(min(wait, _NEXT_ADDRESS_DELAY) if untried else wait):
                tcp, address = key.data
                selector.unregister(tcp)
                if not (code := tcp.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)):
                    # Leaving the block closes every socket, so return a duplicate of this one.
                    return tcp.dup(), address
                failure = OSError(code, os.strerror(code))
    raise failure


def _open_tunnel(tcp: socket.socket, proxy: Proxy, target: str, deadline: float) -> None:
    """Asks a proxy to connect `tcp` to `target` (RFC 9110, section 9.3.6)."""
    lines = [f"CONNECT {target} HTTP/1.1", f"Host: {target}"]
    if proxy.credentials:
        encoded = base64.b64encode(proxy.credentials.encode()).decode()
        lines.append(f"Proxy-Authorization: Basic {encoded}")
    tcp.settimeout(time_until(deadline))
    tcp.sendall("\r\n".join([*lines, "", ""]).encode())
    # In TLS the client sends first, so these reads cannot consume any of the server's data.
    response = b""
    while b"\r\n\r\n" not in response:
        tcp.settimeout(time_until(deadline))
        response += (data := tcp.recv(4096))
        if not data or len(response) > _MAX_PROXY_RESPONSE_BYTES:
            raise ConnectionError("the proxy did not answer the CONNECT request")
    status = response.partition(b"\r\n")[0].partition(b" ")[2].decode("latin-1")
    if not status.startswith("2"):
        raise ConnectionError(f"the proxy refused the connection with status {status[:100]!r}")


def _variable(name: str) -> str:
    """Returns a proxy variable. As in curl, the lowercase name takes precedence."""
    return os.environ.get(name, os.environ.get(name.upper(), "")).strip()


def _matches(rule: str, host: str, port: int) -> bool:
    """Returns whether one entry of `NO_PROXY` applies to a server."""
    rule = rule.strip().lower()
    if rule == "*":
        return True
    name = rule.removesuffix(f":{port}") if rule.count(":") == 1 or "]" in rule else rule
    if ip := _parse_ip(host):
        with suppress(ValueError):
            return ip in ipaddress.ip_network(name.strip("[]"), strict=False)
        return False
    domain = name.lstrip("*.")
    return bool(domain) and f".{host}".endswith(f".{domain}")


def _parse_ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None
