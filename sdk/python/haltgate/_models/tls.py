"""Describes the CAs that a client trusts to the proxy, which connects to the provider for it."""

from __future__ import annotations

import _ssl
import hashlib
import os
import ssl
from pathlib import Path
from typing import Any

from haltgate._transport.requests import not_metered


def ca_path(trust: Any, directory: str | None) -> str | None:
    """Returns the CAs of a path or a TLS context, as a path. `None` selects the system's."""
    if not trust or isinstance(trust, (str, os.PathLike)):
        return os.path.abspath(trust) if trust else None
    # A context of truststore wraps one that has only the CAs that it adds to the system's.
    context = getattr(trust, "_ctx", trust)
    if hasattr(context, "_haltgate_has_certificate"):
        raise not_metered("a request with a client certificate")
    if not (directory and hasattr(context, "get_ca_certs") and os.path.isdir(directory)):
        return None
    paths: dict[str, str | None] = vars(context).setdefault("_haltgate_ca_paths", {})
    if directory not in paths:
        pem = "".join(map(ssl.DER_cert_to_PEM_cert, context.get_ca_certs(True))).encode()
        if pem and context is not trust and (system := ssl.get_default_verify_paths().cafile):
            pem += Path(system).read_bytes()
        for capath in getattr(context, "_haltgate_capaths", ()):
            files = filter(Path.is_file, Path(capath).glob("*.[0-9]"))
            pem = b"\n".join([pem, *map(Path.read_bytes, files)])
        paths[directory] = _store(pem, directory) if pem else None
    return paths[directory]


def _store(pem: bytes, directory: str) -> str:
    # This module is slow to import.
    import tempfile

    path = os.path.join(directory, f"{hashlib.sha256(pem).hexdigest()}.pem")
    if not os.path.exists(path):
        with tempfile.NamedTemporaryFile(dir=directory, delete=False) as file:
            file.write(pem)
        os.replace(file.name, path)
    return path


def record_settings() -> None:
    """Makes TLS contexts remember the two settings that cannot be read from them.

    This runs when the package is imported, because a client exists before it is wrapped.
    """
    # truststore, gevent and mocks replace `ssl.SSLContext`.
    cls: Any = next(each for each in _ssl._SSLContext.__subclasses__() if each.__module__ == "ssl")
    load_chain, load_locations = cls.load_cert_chain, cls.load_verify_locations

    def load_cert_chain(self: Any, *args: Any, **kwargs: Any) -> None:
        load_chain(self, *args, **kwargs)
        self._haltgate_has_certificate = True

    def load_verify_locations(
        self: Any, cafile: Any = None, capath: Any = None, cadata: Any = None
    ) -> None:
        load_locations(self, cafile, capath, cadata)
        self._haltgate_ca_paths = {}
        if capath:
            earlier = getattr(self, "_haltgate_capaths", ())
            self._haltgate_capaths = {*earlier, os.path.abspath(os.fsdecode(capath))}

    if getattr(load_chain, "__module__", "") != __name__:
        cls.load_cert_chain, cls.load_verify_locations = load_cert_chain, load_verify_locations
