"""Fixtures for the tests that use the providers' real SDKs."""

import pytest
from fake_node import write_certificates


@pytest.fixture(autouse=True)
def _trust_only_one_ca(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Saves each new client from loading the system's CAs, which takes up to 120 ms."""
    directory = tmp_path_factory.mktemp("ca")
    write_certificates(directory, "localhost")
    monkeypatch.setenv("SSL_CERT_FILE", str(directory / "ca.pem"))
