"""Checks a certificate against the allowed names and a revocation list, after OpenSSL has verified it."""

from __future__ import annotations

import contextlib
import ipaddress
import re
import ssl
from pathlib import Path
from typing import Any, Final

from raftkv.common.user_text import as_utf8, split_list, unquoted
from raftkv.rpc.tls import common_name_in
from raftkv.server.errors import ConfigError
from raftkv.server.settings.config import NodeConfig

_PEM_LIST: Final = re.compile(rb"-----BEGIN X509 CRL-----.*?(?:-----END X509 CRL-----|\Z)", re.DOTALL)
# Decoding a certificate can raise these errors even after a successful handshake. OpenSSL accepts some certificates
# that Python cannot decode, and it does not verify extra certificates that the chain does not need.
_DECODING_ERRORS: Final = (ValueError, ssl.SSLError)
_UNREADABLE: Final = "a certificate in its chain cannot be decoded"


class CertificatePolicy:
    """The allowed names and the revocation list for the certificates that one port accepts."""

    def __init__(self, config: NodeConfig, side: str) -> None:
        """Load the policy of one port. `side` selects the port's settings: "client" or "peer".

        Raises:
            ConfigError: the revocation list cannot be used.
        """
        self._common_names = _common_names(getattr(config, f"{side}_cert_allowed_cn"))
        if side == "peer":
            self._common_names |= _extra_peer_names(config)
        self._hosts = split_list(getattr(config, f"{side}_cert_allowed_hostname"))
        self._crl_setting = f"{side}_crl_file"
        self.crl_file: str = getattr(config, self._crl_setting)
        self._crl: bytes | None = None
        self._revoked_serials: frozenset[int] = frozenset()
        self.reload()

    def reload(self) -> bool:
        """Read the revocation list, and return whether it has changed. Raise `ConfigError` if it cannot be used."""
        if not self.crl_file:
            return False
        try:
            crl = Path(self.crl_file).read_bytes()
        except OSError as error:
            raise ConfigError(self._crl_setting, f"cannot read {self.crl_file!r}: {error.strerror}") from None
        if crl == self._crl:
            return False
        try:
            self._revoked_serials = _serials_in(crl)
            self._crl = crl
        except ValueError:
            problem = f"{self.crl_file!r} is not a complete certificate revocation list in PEM or DER format"
            raise ConfigError(self._crl_setting, problem) from None
        return True

    def objection(self, connection: ssl.SSLObject) -> str:
        """Return why the certificate of an accepted connection is not allowed, or "" if it is."""
        try:
            certificate: dict[str, Any] = connection.getpeercert() or {}
        except _DECODING_ERRORS:
            return _UNREADABLE
        name = common_name_in(certificate)
        if self._common_names and name not in self._common_names:
            return f"the common name {name!r} is not allowed here"
        alternative_names = certificate.get("subjectAltName", ())
        if self._hosts and not any(_covers(each, host) for each in alternative_names for host in self._hosts):
            return "it is not valid for any of the allowed host names"
        return self.revocation(connection)

    def revocation(self, connection: ssl.SSLObject) -> str:
        """Return a message if a certificate that the other side has sent is revoked or cannot be decoded, or else "".

        As in etcd, only serial numbers are compared. The revocation list's signature and dates are ignored, so an
        expired list does not lock everybody out.
        """
        if self._revoked_serials:
            chain = connection._sslobj.get_unverified_chain() or ()  # type: ignore[attr-defined]  # public in 3.13
            try:
                certificates = [connection.getpeercert(), *(each.get_info() for each in chain)]
            except _DECODING_ERRORS:
                return _UNREADABLE
            for certificate in certificates:
                if certificate and (serial := int(str(certificate["serialNumber"]), 16)) in self._revoked_serials:
                    return f"the serial number {serial:x} is revoked"
        return ""


def split_names_warning(config: NodeConfig) -> str:
    """Return a warning if splitting --peer-cert-allowed-cn at spaces and semicolons admits extra names, or else ""."""
    if not (names := _extra_peer_names(config)):
        return ""
    listed = ", ".join(map(repr, sorted(names)))
    return (
        f"--peer-cert-allowed-cn is also split at spaces and semicolons, so it admits {listed}; "
        "separate the names with commas, and set --peer-cert-exact-cn"
    )


def _common_names(text: str) -> set[str]:
    """Split a list of common names at its commas. As in etcd, a name may contain spaces."""
    return {name for part in unquoted(text).split(",") if (name := unquoted(part))}


def _extra_peer_names(config: NodeConfig) -> set[str]:
    """Return the extra names that result from splitting --peer-cert-allowed-cn at spaces and semicolons too.

    Other lists are split in that way, and a node must not be locked out by it. With --peer-cert-exact-cn, there are no
    extra names.
    """
    text = config.peer_cert_allowed_cn
    return set() if config.peer_cert_exact_cn else set(split_list(text)) - _common_names(text)


def _serials_in(crl: bytes) -> frozenset[int]:
    # The import is lazy, to save startup time and memory on nodes without TLS.
    from cryptography import x509

    try:
        lists = [x509.load_pem_x509_crl(pem) for pem in _PEM_LIST.findall(as_utf8(crl))]
        return frozenset(entry.serial_number for each in lists or [x509.load_der_x509_crl(crl)] for entry in each)
    except x509.InvalidVersion as error:
        raise ValueError(error) from None


def _covers(alternative_name: tuple[str, str], host: str) -> bool:
    """Return whether one subject alternative name is valid for `host`. A `*` matches only the first label of `host`."""
    kind, name = alternative_name
    with contextlib.suppress(ValueError):
        address = ipaddress.ip_address(host.strip("[]"))
        return kind == "IP Address" and ipaddress.ip_address(name.strip()) == address
    host = host.lower().removesuffix(".")
    return kind == "DNS" and name.lower() in (host, f"*.{host.partition('.')[2]}")
