"""Checks a certificate against the allowed names and purposes, and a revocation list, after OpenSSL has verified it."""

from __future__ import annotations

import contextlib
import ipaddress
import re
import ssl
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from raftkv.common.user_text import as_utf8, read_limited, split_list, unquoted
from raftkv.rpc.tls import PEM_BYTES_MAX, common_name_in
from raftkv.server.errors import ConfigError
from raftkv.server.settings.config import NodeConfig

if TYPE_CHECKING:
    from cryptography.x509 import Certificate

_PEM_LIST: Final = re.compile(rb"-----BEGIN X509 CRL-----.*?(?:-----END X509 CRL-----|\Z)", re.DOTALL)
# Decoding a certificate can raise these errors even after a successful handshake. OpenSSL accepts some certificates
# that Python cannot decode, and it does not verify extra certificates that the chain does not need.
_DECODING_ERRORS: Final = (ValueError, ssl.SSLError)
_UNREADABLE: Final = "a certificate in its chain cannot be decoded"


class CertificatePolicy:
    """The allowed names and purposes, and the revocation list for the certificates that one port accepts."""

    def __init__(self, config: NodeConfig, side: str) -> None:
        """Load the policy of one port. `side` selects the port's settings: "client" or "peer".

        Raises:
            ConfigError: the revocation list cannot be used.
        """
        self._common_names = _common_names(getattr(config, f"{side}_cert_allowed_cn"))
        self._hosts = split_list(getattr(config, f"{side}_cert_allowed_hostname"))
        # Without a list of allowed peers, only its purposes tell a node's certificate from that of an application. A
        # node also serves with its certificate, so that certificate always allows server authentication.
        self._requires_server_usage = side == "peer" and not (self._common_names or self._hosts)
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
            crl = read_limited(Path(self.crl_file), PEM_BYTES_MAX)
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

    def check_own_certificate(self, pem: bytes) -> None:
        """Raise `ConfigError` if peers with these settings would refuse the node's own certificate by mistake."""
        from cryptography import x509

        certificate = x509.load_pem_x509_certificates(pem)[0]
        try:
            names = certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)
        except ValueError:
            # Peers decode the subject with OpenSSL, which also accepts text in Latin-1.
            names = []
        for name in names[-1:]:
            _check_commas(self._common_names, str(name.value))
        if self._requires_server_usage:
            try:
                _may_serve(certificate)
            except ValueError as error:
                raise ConfigError(
                    "peer_cert_file",
                    f"its extensions cannot be read ({error}), so peers cannot tell it from a client's certificate; "
                    "issue a correct certificate, or list the nodes in --peer-cert-allowed-cn",
                ) from None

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
        if self._requires_server_usage and (objection := _objection_to_usage(connection)):
            return objection
        return self.revocation(connection)

    def revocation(self, connection: ssl.SSLObject) -> str:
        """Return a message if a certificate that the other side has sent is revoked or cannot be decoded, or else "".

        As in etcd, only serial numbers are compared. The revocation list's signature and dates are ignored, so an
        expired list does not lock everybody out.
        """
        if self._revoked_serials:
            # The public method returns only DER bytes, whereas these objects use the decoder of `getpeercert`.
            chain = connection._sslobj.get_unverified_chain() or ()  # type: ignore[attr-defined]
            try:
                certificates = [connection.getpeercert(), *(each.get_info() for each in chain)]
            except _DECODING_ERRORS:
                return _UNREADABLE
            for certificate in certificates:
                if certificate and (serial := int(str(certificate["serialNumber"]), 16)) in self._revoked_serials:
                    return f"the serial number {serial:x} is revoked"
        return ""


def _common_names(text: str) -> list[str]:
    """Split a list of common names at its commas. As in etcd, a name may contain spaces."""
    return [name for part in unquoted(text).split(",") if (name := unquoted(part))]


def _check_commas(allowed_names: list[str], own_name: str) -> None:
    """Raise `ConfigError` if the node's name is only a word of an allowed name, and show the corrected list."""
    # The other names may contain spaces on purpose.
    corrected = [
        word for name in allowed_names for word in (split_list(name) if own_name in split_list(name) else [name])
    ]
    if own_name in corrected and own_name not in allowed_names:
        raise ConfigError(
            "peer_cert_allowed_cn",
            f"only commas separate names, so the list lacks this node's name {own_name!r}; "
            f"write {','.join(corrected)!r}",
        )


def _objection_to_usage(connection: ssl.SSLObject) -> str:
    """Return a message if the other side's certificate excludes server authentication, or else ""."""
    from cryptography import x509

    try:
        if _may_serve(x509.load_der_x509_certificate(connection.getpeercert(binary_form=True) or b"")):
            return ""
    except (ValueError, x509.InvalidVersion) as error:
        return f"its extensions cannot be read ({error}); to admit it, list the nodes in --peer-cert-allowed-cn"
    return "its extended key usage lacks serverAuth, so it belongs to a client and not to a node"


def _may_serve(certificate: Certificate) -> bool:
    """Return whether a certificate allows server authentication. Raise `ValueError` if any extension is invalid."""
    from cryptography import x509
    from cryptography.x509.oid import ExtendedKeyUsageOID

    try:
        usages = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except x509.ExtensionNotFound:
        # A certificate without this extension is valid for every purpose.
        return True
    except (x509.DuplicateExtension, x509.UnsupportedGeneralNameType) as error:
        raise ValueError(error) from None
    return ExtendedKeyUsageOID.SERVER_AUTH in usages or ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE in usages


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
