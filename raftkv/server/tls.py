"""TLS of a node: its certificates for clients and for peers, and how it dials other nodes.

The files are read again when they change. New connections get the new certificate, and open ones go on. If the new
files cannot be used, as between the writes of a certificate and of its key, the old ones stay in use.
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
WARN_BEFORE: Final = timedelta(days=30)
WARN_EVERY_S: Final = 24 * 3600.0
HANDSHAKE_FACTOR: Final = 3
"""With TLS, connecting takes three round trips instead of one, so it may take this many times as long."""


@dataclass(frozen=True, slots=True)
class _Pems:
    """The content of the files of one port."""

    certificate: bytes
    key: bytes
    authorities: bytes  # empty if clients need no certificate


class PortCertificates:
    """The certificate of one port, and the authorities that it trusts."""

    def __init__(self, config: NodeConfig, prefix: str) -> None:
        """Read the files of the settings whose names begin with `prefix`: "" or "peer_".

        Raises:
            ConfigError: a file cannot be used.
        """
        self._config = config
        self._is_for_peers = bool(prefix)
        self._cert, self._key, self._ca = (f"{prefix}{name}_file" for name in ("cert", "key", "trusted_ca"))
        self._problem = ""  # what was last logged about files that cannot be used
        self._warn_at = 0.0  # no warning of an expiry before this time
        self._use(self._read())

    def reload(self) -> None:
        """Use the files anew if they have changed. This reads the disk, so call it in a thread."""
        log = structlog.get_logger()
        try:
            if (pems := self._read()) != self._pems:
                self._use(pems)
                log.info("certificate_reloaded", file=getattr(self._config, self._cert))
            self._problem = ""
        except ConfigError as fault:
            if str(fault) != self._problem:
                self._problem = str(fault)
                log.error("certificate_unusable", reason=self._problem, detail="the earlier files stay in use")
        if time.monotonic() >= self._warn_at:
            for setting, expires in self.expiries.items():
                if expires - datetime.now(UTC) < WARN_BEFORE:
                    self._warn_at = time.monotonic() + WARN_EVERY_S
                    log.warning("certificate_expires", file=getattr(self._config, setting), at=expires.isoformat())

    def _read(self) -> _Pems:
        return _Pems(self._pem(self._cert), self._pem(self._key, PRIVATE_KEY), self._pem(self._ca))

    def _pem(self, setting: str, wanted: bytes = CERTIFICATE) -> bytes:
        path = getattr(self._config, setting)
        try:
            return read_pem(path, wanted) if path else b""
        except ValueError as fault:
            raise ConfigError(setting, str(fault)) from None

    def _use(self, pems: _Pems) -> None:
        expiries = {self._cert: min(_expiries(self._cert, pems.certificate))}
        if pems.authorities:  # while an authority is replaced, the file has the old one too
            expiries[self._ca] = max(_expiries(self._ca, pems.authorities))
        for setting, expires in expiries.items():
            if expires < datetime.now(UTC):
                raise ConfigError(setting, f"the certificate has expired on {expires:%Y-%m-%d at %H:%M} UTC")
        accepting = self._context(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), pems)
        # gRPC clients offer h2 alone. A client that offers both, such as curl, wants plain HTTP.
        accepting.set_alpn_protocols(["h2"] if self._is_for_peers else ["http/1.1", "h2"])
        connecting = self._context(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), pems)
        connecting.set_alpn_protocols(["h2"])
        if not pems.authorities:  # for --join, which calls another node's port for clients
            connecting.load_default_certs()
            if peer_authorities := self._pem("peer_trusted_ca_file"):
                _trust(connecting, "peer_trusted_ca_file", peer_authorities)
        self.accepting, self.connecting, self._pems = accepting, connecting, pems
        self.expiries = expiries
        """When the file of each setting expires."""
        self._warn_at = 0.0

    def _context(self, context: ssl.SSLContext, pems: _Pems) -> ssl.SSLContext:
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.options |= ssl.OP_NO_RENEGOTIATION  # HTTP/2 forbids it
        if pems.authorities:
            context.verify_mode = ssl.CERT_REQUIRED
            _trust(context, self._ca, pems.authorities)
        try:
            load_certificate(context, pems.certificate, pems.key)
        except OSError as fault:
            if getattr(fault, "reason", "") in ("KEY_VALUES_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
                raise ConfigError(self._key, f"this is not the key of {getattr(self._config, self._cert)}") from None
            raise ConfigError(self._key, f"OpenSSL cannot use it: {fault}") from None
        return context


def _trust(context: ssl.SSLContext, setting: str, authorities: bytes) -> None:
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # as in etcd, an intermediate authority is enough
    try:
        context.load_verify_locations(cadata=authorities.decode("ascii", "ignore"))
    except ssl.SSLError as fault:
        raise ConfigError(setting, f"OpenSSL cannot use it: {fault}") from None


def _expiries(setting: str, pem: bytes) -> list[datetime]:
    from cryptography import x509  # a node without TLS starts sooner and stays smaller without it

    try:
        return [each.not_valid_after_utc for each in x509.load_pem_x509_certificates(pem)]
    except (ValueError, x509.InvalidVersion):
        raise ConfigError(setting, "a certificate in it is damaged or cut short") from None


class NodeTls:
    """TLS of both ports. A port without a certificate has plain text."""

    def __init__(self, config: NodeConfig) -> None:
        """
        Raises:
            ConfigError: a file cannot be used.
        """
        self._config = config
        self._for_clients = PortCertificates(config, "") if config.cert_file else None
        self._for_peers = PortCertificates(config, "peer_") if config.peer_cert_file else None
        self.ports = [each for each in (self._for_clients, self._for_peers) if each is not None]
        self.client_port = self._server_tls(self._for_clients, "")
        self.peer_port = self._server_tls(self._for_peers, config.peer_cert_allowed_cn)

    def _server_tls(self, port: PortCertificates | None, allowed_names: str) -> ServerTls | None:
        if port is None:
            return None
        return ServerTls(lambda: port.accepting, self._config.allow_plaintext, frozenset(split_list(allowed_names)))

    async def follow_files(self) -> None:
        """Reload changed files and warn of their expiry, until cancelled."""
        while self.ports:
            for port in self.ports:
                await asyncio.to_thread(port.reload)
            await asyncio.sleep(RELOAD_EVERY_S)

    async def dial_peer(self, address: str, timeout_s: float) -> Connection:
        """Connect to another node's port for peers. Raises OSError."""
        return await self._dial(self._for_peers, address, timeout_s)

    async def dial_client_port(self, address: str, timeout_s: float) -> Connection:
        """Connect to another node's port for clients, which is taken to have TLS if this node's has. Raises OSError."""
        return await self._dial(self._for_clients, address, timeout_s)

    async def _dial(self, port: PortCertificates | None, address: str, timeout_s: float) -> Connection:
        if port is not None:
            try:
                return await dial(address, timeout_s * HANDSHAKE_FACTOR, tls=port.connecting)
            except OSError as fault:
                # A wrong certificate must show now, and not only when plain text is switched off.
                if not (self._config.allow_plaintext and _has_no_tls(fault)):
                    raise
        return await dial(address, timeout_s)


def _has_no_tls(fault: OSError) -> bool:
    """Whether the other side has answered the handshake with something else, or has closed the connection."""
    return isinstance(fault, ConnectionResetError) or getattr(fault, "reason", "") in NOT_TLS
