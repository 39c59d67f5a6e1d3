"""Loads the TLS certificates for a node's client and peer ports, and opens connections to other nodes.

The files are reloaded when they change. New connections use the new certificate, and existing connections are
unaffected. If the new files are unusable, the previous ones stay in effect. For example, the files are briefly unusable
when the certificate file has been replaced but the key file has not been replaced yet.

The setting `allow_plaintext` is for migrating a cluster to TLS. With it, a node also accepts plaintext connections, and
connects in plaintext to nodes that have no TLS yet.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Final

import structlog

from raftkv.rpc.connection import Connection, dial
from raftkv.rpc.opening import ServerTls
from raftkv.rpc.tls import CERTIFICATE, NOT_TLS, PRIVATE_KEY, load_certificate, read_pem
from raftkv.server.config import NodeConfig
from raftkv.server.errors import ConfigError
from raftkv.user_text import split_list

RELOAD_EVERY_S: Final = 1.0
EXPIRY_WARNING_PERIOD: Final = timedelta(days=30)  # warnings start this long before a certificate expires
EXPIRY_WARNING_INTERVAL_S: Final = 24 * 3600.0
TLS_TIMEOUT_FACTOR: Final = 3
"""Multiplies the connect timeout, because connecting with TLS takes three round trips instead of one."""


@dataclass(frozen=True, slots=True)
class _Pems:
    """The contents of the PEM files for one port."""

    certificate: bytes
    key: bytes
    authorities: bytes  # the trusted CA certificates; empty if clients need no certificate


class PortCertificates:
    """The certificate and trusted CAs of one port.

    They are loaded into two SSL contexts: `server_context` accepts connections, and `client_context` dials other nodes.
    """

    def __init__(self, config: NodeConfig, prefix: str) -> None:
        """Load the port's files. `prefix` selects the settings: "" for the client port, "peer_" for the peer port.

        Raises:
            ConfigError: a file cannot be used.
        """
        self._config = config
        self._is_for_peers = bool(prefix)
        self._cert_setting, self._key_setting, self._ca_setting = (
            f"{prefix}{name}_file" for name in ("cert", "key", "trusted_ca")
        )
        self._last_logged_error = ""
        self._next_expiry_warning_at = 0.0
        self._build_contexts(self._read_files())

    def reload(self) -> None:
        """Reload changed files, and warn if a certificate expires soon. This blocks, so call it in a thread."""
        log = structlog.get_logger()
        try:
            if (pems := self._read_files()) != self._pems:
                self._build_contexts(pems)
                log.info("certificate_reloaded", file=getattr(self._config, self._cert_setting))
            self._last_logged_error = ""
        except ConfigError as error:
            if str(error) != self._last_logged_error:
                self._last_logged_error = str(error)
                log.error(
                    "certificate_unusable", reason=self._last_logged_error, detail="the previous files remain in use"
                )
        if time.monotonic() >= self._next_expiry_warning_at:
            for setting, expires in self.expiries.items():
                if expires - datetime.now(UTC) < EXPIRY_WARNING_PERIOD:
                    self._next_expiry_warning_at = time.monotonic() + EXPIRY_WARNING_INTERVAL_S
                    log.warning("certificate_expires", file=getattr(self._config, setting), at=expires.isoformat())

    def _read_files(self) -> _Pems:
        return _Pems(
            self._read_pem_setting(self._cert_setting),
            self._read_pem_setting(self._key_setting, PRIVATE_KEY),
            self._read_pem_setting(self._ca_setting),
        )

    def _read_pem_setting(self, setting: str, pem_label: bytes = CERTIFICATE) -> bytes:
        path = getattr(self._config, setting)
        try:
            return read_pem(path, pem_label) if path else b""
        except ValueError as error:
            raise ConfigError(setting, str(error)) from None

    def _build_contexts(self, pems: _Pems) -> None:
        # The certificate file may hold a chain, which is valid only until its earliest expiry.
        expiries = {self._cert_setting: min(_expiry_dates(self._cert_setting, pems.certificate))}
        if pems.authorities:  # during a CA rotation the file also contains the old CA, so use the latest expiry
            expiries[self._ca_setting] = max(_expiry_dates(self._ca_setting, pems.authorities))
        for setting, expires in expiries.items():
            if expires < datetime.now(UTC):
                raise ConfigError(setting, f"the certificate expired on {expires:%Y-%m-%d at %H:%M} UTC")
        server_context = self._configure_context(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), pems)
        # Prefer HTTP/1.1 on the client port, so that tools such as curl, which offer both protocols, use it. gRPC
        # clients offer only HTTP/2 ("h2"), so they are unaffected.
        server_context.set_alpn_protocols(["h2"] if self._is_for_peers else ["http/1.1", "h2"])
        client_context = self._configure_context(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), pems)
        client_context.set_alpn_protocols(["h2"])
        # With --join, this node connects to another node's client port and must verify its certificate. If no CA is
        # configured for the client port, trust the system's CAs and the peer CAs.
        if not pems.authorities:
            client_context.load_default_certs()
            if peer_authorities := self._read_pem_setting("peer_trusted_ca_file"):
                _trust_authorities(client_context, "peer_trusted_ca_file", peer_authorities)
        self.server_context, self.client_context, self._pems = server_context, client_context, pems
        self.expiries = expiries
        """The certificate expiry date, by setting name."""
        self._next_expiry_warning_at = 0.0

    def _configure_context(self, context: ssl.SSLContext, pems: _Pems) -> ssl.SSLContext:
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.options |= ssl.OP_NO_RENEGOTIATION  # HTTP/2 forbids it
        if pems.authorities:
            context.verify_mode = ssl.CERT_REQUIRED
            _trust_authorities(context, self._ca_setting, pems.authorities)
        try:
            load_certificate(context, pems.certificate, pems.key)
        except OSError as error:
            if getattr(error, "reason", "") in ("KEY_VALUES_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
                raise ConfigError(
                    self._key_setting, f"this is not the key of {getattr(self._config, self._cert_setting)}"
                ) from None
            raise ConfigError(self._key_setting, f"OpenSSL cannot use it: {error}") from None
        return context


def _trust_authorities(context: ssl.SSLContext, setting: str, authorities: bytes) -> None:
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # as in etcd, trust an intermediate CA without its root
    try:
        context.load_verify_locations(cadata=authorities.decode("ascii", "ignore"))
    except ssl.SSLError as error:
        raise ConfigError(setting, f"OpenSSL cannot use it: {error}") from None


def _expiry_dates(setting: str, pem: bytes) -> list[datetime]:
    from cryptography import x509  # imported lazily to save startup time and memory on nodes without TLS

    try:
        return [certificate.not_valid_after_utc for certificate in x509.load_pem_x509_certificates(pem)]
    except (ValueError, x509.InvalidVersion):
        raise ConfigError(setting, "the file contains a damaged or truncated certificate") from None


class NodeTls:
    """The TLS configuration of the client and peer ports. A port without a certificate uses plaintext."""

    def __init__(self, config: NodeConfig) -> None:
        """
        Raises:
            ConfigError: a file cannot be used.
        """
        self._config = config
        self._client_certificates = PortCertificates(config, prefix="") if config.cert_file else None
        self._peer_certificates = PortCertificates(config, prefix="peer_") if config.peer_cert_file else None
        self.ports = [port for port in (self._client_certificates, self._peer_certificates) if port is not None]
        """The certificates of each port that uses TLS."""
        # The TLS settings for accepting connections on each port; None for a plaintext port.
        self.client_port = self._server_tls(self._client_certificates, allowed_names="")
        self.peer_port = self._server_tls(self._peer_certificates, config.peer_cert_allowed_cn)

    def _server_tls(self, port: PortCertificates | None, allowed_names: str) -> ServerTls | None:
        """Build a port's TLS settings. Unless `allowed_names` is empty, a certificate's common name must be in it."""
        if port is None:
            return None
        return ServerTls(
            lambda: port.server_context, self._config.allow_plaintext, frozenset(split_list(allowed_names))
        )

    async def reload_periodically(self) -> None:
        """Reload changed files and warn of expiring certificates, until cancelled."""
        while self.ports:
            for port in self.ports:
                await asyncio.to_thread(port.reload)
            await asyncio.sleep(RELOAD_EVERY_S)

    async def dial_peer(self, address: str, timeout_s: float) -> Connection:
        """Connect to another node's peer port. Raise OSError on failure."""
        return await self._dial(self._peer_certificates, address, timeout_s)

    async def dial_client_port(self, address: str, timeout_s: float) -> Connection:
        """Connect to another node's client port, using TLS if our own client port does. Raise OSError on failure."""
        return await self._dial(self._client_certificates, address, timeout_s)

    async def _dial(self, port: PortCertificates | None, address: str, timeout_s: float) -> Connection:
        if port is not None:
            try:
                return await dial(address, timeout_s * TLS_TIMEOUT_FACTOR, tls=port.client_context)
            except OSError as error:
                # Fall back to plaintext only if the remote node has no TLS at all. Falling back after every TLS error
                # would hide a bad certificate until `allow_plaintext` is turned off.
                if not (self._config.allow_plaintext and _remote_lacks_tls(error)):
                    raise
        return await dial(address, timeout_s)


def _remote_lacks_tls(error: OSError) -> bool:
    """Return whether the remote side responded to the handshake with non-TLS data or closed the connection."""
    return isinstance(error, ConnectionResetError) or getattr(error, "reason", "") in NOT_TLS
