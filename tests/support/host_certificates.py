"""Creates a test CA, and a certificate with which a loopback server can act as other hosts."""

import shutil
import ssl
import tempfile
from collections.abc import Sequence
from datetime import datetime, timedelta, timezone
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

_PEM = serialization.Encoding.PEM
_CA_NAME = x509.Name.from_rfc4514_string("CN=Scripted model server CA")


class HostCertificates:
    """`ca` is the path of the CA's certificate, and `context` serves all of `hosts`."""

    def __init__(self, hosts: Sequence[str]) -> None:
        self._directory = Path(tempfile.mkdtemp(prefix="haltgate-ca-"))
        self.ca, chain = str(self._directory / "ca.pem"), self._directory / "server.pem"
        ca_key, key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
        # Python 3.13 rejects a CA without key usage, and a certificate without key identifiers.
        signs_certificates = x509.KeyUsage(
            False, False, False, False, False, True, True, False, False
        )
        ca = (
            _builder(_CA_NAME, ca_key, ca_key)
            .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
            .add_extension(signs_certificates, critical=True)
            .sign(ca_key, hashes.SHA256())
        )
        server = (
            _builder(x509.Name.from_rfc4514_string("CN=Scripted model server"), key, ca_key)
            .add_extension(x509.SubjectAlternativeName(map(x509.DNSName, hosts)), critical=False)
            .sign(ca_key, hashes.SHA256())
        )
        Path(self.ca).write_bytes(ca.public_bytes(_PEM))
        pkcs8, unencrypted = serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        chain.write_bytes(server.public_bytes(_PEM) + key.private_bytes(_PEM, pkcs8, unencrypted))
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.context.load_cert_chain(chain)

    def delete(self) -> None:
        shutil.rmtree(self._directory)


def _builder(
    subject: x509.Name, key: ec.EllipticCurvePrivateKey, ca_key: ec.EllipticCurvePrivateKey
) -> x509.CertificateBuilder:
    now, day = datetime.now(timezone.utc), timedelta(days=1)
    authority = x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key())
    return (
        x509.CertificateBuilder(
            _CA_NAME, subject, key.public_key(), x509.random_serial_number(), now - day, now + day
        )
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(authority, critical=False)
    )
