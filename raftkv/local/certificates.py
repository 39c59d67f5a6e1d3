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

from raftkv.common.own_files import private_file_opener, write_own_file
from raftkv.local.cluster_files import AUTHORITY_NAME

VALID_FOR: Final = timedelta(days=3650)
LOOPBACK: Final = ("localhost", "127.0.0.1", "::1")
NODE_NAME: Final = "raftkv-node"
"""The common name in node certificates. Peer ports accept only this name, so a client cannot impersonate a node."""


@dataclass(frozen=True, slots=True)
class CertificateFiles:
    """The TLS files that one side of a connection needs: the CA's certificate, and its own certificate and key."""

    ca: Path
    cert: Path
    key: Path

    @classmethod
    def named(cls, directory: Path, name: str) -> CertificateFiles:
        """Return the paths that `Authority.issue` uses for the common name `name`."""
        return cls(directory / "ca.pem", directory / f"{name}.pem", directory / f"{name}-key.pem")

    def node_arguments(self) -> list[str]:
        """Return the flags for mutual TLS on a node's client port and peer port."""
        files = {"cert": self.cert, "key": self.key, "trusted-ca": self.ca}
        flags = [f"--{flag_prefix}{name}-file={path}" for flag_prefix in ("", "peer-") for name, path in files.items()]
        return [*flags, "--client-cert-auth", f"--peer-cert-allowed-cn={NODE_NAME}"]


def cluster_certificates(directory: Path, host: str) -> tuple[CertificateFiles, CertificateFiles]:
    """Return (node files, client files). If any file is missing, regenerate all files.

    All nodes share one certificate, which is valid for `host`. The client certificate identifies the user "root".
    """
    node = CertificateFiles.named(directory, NODE_NAME)
    client = CertificateFiles.named(directory, "root")
    if not all(path.exists() for path in (node.ca, node.cert, node.key, client.cert, client.key)):
        authority = Authority(directory)
        # An IPv6 address may be given in brackets, which must not appear in the certificate.
        authority.issue(NODE_NAME, hosts=(*LOOPBACK, host.strip("[]")))
        authority.issue("root", hosts=())
    return node, client


class Authority:
    """A CA that saves `ca.pem` and all issued certificates in a directory. Its private key stays in memory."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._directory = directory
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = f"{AUTHORITY_NAME} {x509.random_serial_number() % (1 << 32):08x}"
        ca_key_usage = x509.KeyUsage(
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
        builder = self._new_builder(self._name, self._key, VALID_FOR).add_extension(ca_key_usage, critical=True)
        self._sign_and_save(
            builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True), directory / "ca.pem"
        )

    def issue(
        self, name: str, *, hosts: Sequence[str] = LOOPBACK, valid_for: timedelta = VALID_FOR
    ) -> CertificateFiles:
        """Issue a certificate with the common name `name`.

        The certificate is valid for a client, and for a server at any of `hosts`.
        """
        files = CertificateFiles.named(self._directory, name)
        key = ec.generate_private_key(ec.SECP256R1())
        extended_key_usage = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH])
        builder = self._new_builder(name, key, valid_for).add_extension(extended_key_usage, critical=False)
        if hosts:
            builder = builder.add_extension(
                x509.SubjectAlternativeName(map(_subject_alt_name, dict.fromkeys(hosts))), critical=False
            )
        with open(files.key, "wb", opener=private_file_opener) as file:
            file.write(
                key.private_bytes(
                    serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
                )
            )
        self._sign_and_save(builder, files.cert)
        return files

    def _new_builder(self, name: str, key: ec.EllipticCurvePrivateKey, valid_for: timedelta) -> x509.CertificateBuilder:
        now = datetime.now(UTC)
        return (
            x509.CertificateBuilder()
            .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]))
            .issuer_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, self._name)]))
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            # The certificate is backdated, because fault injection may set a node's clock back.
            .not_valid_before(now - timedelta(days=365))
            .not_valid_after(now + valid_for)
            .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
        )

    def _sign_and_save(self, builder: x509.CertificateBuilder, path: Path) -> None:
        write_own_file(path, builder.sign(self._key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))


def _subject_alt_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)
