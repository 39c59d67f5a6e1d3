"""A throw-away certificate authority, for local clusters and tests."""

from __future__ import annotations

import ipaddress
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

VALID_FOR: Final = timedelta(days=3650)
LOOPBACK: Final = ("localhost", "127.0.0.1", "::1")
NODE_NAME: Final = "raftkv-node"
"""The common name of the nodes. Peers accept no other, so a client's certificate cannot pass for a node's."""


@dataclass(frozen=True, slots=True)
class CertificateFiles:
    """The files that one side of a connection needs."""

    ca: Path
    cert: Path
    key: Path

    @classmethod
    def named(cls, directory: Path, name: str) -> CertificateFiles:
        """Where `Authority.issue` puts them."""
        return cls(directory / "ca.pem", directory / f"{name}.pem", directory / f"{name}-key.pem")

    def node_arguments(self) -> list[str]:
        """The flags for mutual TLS on both ports of a node."""
        files = {"cert": self.cert, "key": self.key, "trusted-ca": self.ca}
        flags = [f"--{port}{name}-file={path}" for port in ("", "peer-") for name, path in files.items()]
        return [*flags, "--client-cert-auth", f"--peer-cert-allowed-cn={NODE_NAME}"]


def cluster_certificates(directory: Path, host: str) -> tuple[CertificateFiles, CertificateFiles]:
    """The files for the nodes at `host`, and for a client with the common name root. Missing ones are made."""
    node, client = CertificateFiles.named(directory, NODE_NAME), CertificateFiles.named(directory, "root")
    if not all(path.exists() for path in (node.ca, node.cert, node.key, client.cert, client.key)):
        authority = Authority(directory)
        authority.issue(NODE_NAME, hosts=(*LOOPBACK, host.strip("[]")))
        authority.issue("root", hosts=())
    return node, client


class Authority:
    """Writes `ca.pem` to a directory, and issues certificates beside it. Its own key is never stored."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._directory = directory
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = f"raftkv throw-away authority {x509.random_serial_number() % (1 << 32):08x}"
        signs_certificates = x509.KeyUsage(
            digital_signature=False,
            content_commitment=False,
            key_encipherment=False,
            data_encipherment=False,
            key_agreement=False,
            key_cert_sign=True,
            crl_sign=True,
            encipher_only=False,
            decipher_only=False,
        )
        draft = self._draft(self._name, self._key, VALID_FOR).add_extension(signs_certificates, critical=True)
        self._sign(draft.add_extension(x509.BasicConstraints(True, 0), critical=True), directory / "ca.pem")

    def issue(
        self, name: str, *, hosts: Sequence[str] = LOOPBACK, valid_for: timedelta = VALID_FOR
    ) -> CertificateFiles:
        """Issue a certificate with the common name `name`, for a client, and for a server at `hosts`."""
        files = CertificateFiles.named(self._directory, name)
        key = ec.generate_private_key(ec.SECP256R1())
        uses = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH])
        draft = self._draft(name, key, valid_for).add_extension(uses, critical=False)
        if hosts:
            draft = draft.add_extension(x509.SubjectAlternativeName(map(_host, dict.fromkeys(hosts))), critical=False)
        files.key.touch(mode=0o600)
        files.key.write_bytes(
            key.private_bytes(
                serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
            )
        )
        self._sign(draft, files.cert)
        return files

    def _draft(self, name: str, key: ec.EllipticCurvePrivateKey, valid_for: timedelta) -> x509.CertificateBuilder:
        now = datetime.now(UTC)
        return (
            x509.CertificateBuilder()
            .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]))
            .issuer_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, self._name)]))
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - timedelta(days=365))  # a node's clock may be set back on purpose
            .not_valid_after(now + valid_for)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
        )

    def _sign(self, draft: x509.CertificateBuilder, path: Path) -> None:
        path.write_bytes(draft.sign(self._key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))


def _host(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)
