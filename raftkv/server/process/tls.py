"""Loads the TLS certificates for a node's client and peer ports, and opens connections to other nodes.

The files are reloaded when they change. New connections use the new certificate, and existing connections are
unaffected. If the new files are unusable, the previous ones stay in effect. For example, the files are briefly unusable
when the certificate file has been replaced but the key file has not been replaced yet. While the current certificate is
valid, a new one is not loaded before its validity begins.

The setting `allow_plaintext` is for migrating a cluster to TLS. With it, a node also accepts plaintext connections, and
connects in plaintext to nodes that have no TLS yet.
"""

from __future__ import annotations

import asyncio
import ssl
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Final, NamedTuple

import structlog

from raftkv.rpc.connection import Connection
from raftkv.rpc.dialing import dial
from raftkv.rpc.limits import peer_limits
from raftkv.rpc.opening import ServerTls
from raftkv.rpc.peer_certificates import warning_time
from raftkv.rpc.tls import CERTIFICATE, NOT_TLS, PRIVATE_KEY, load_certificate, read_pem
from raftkv.server.errors import ConfigError
from raftkv.server.process.certificate_policy import CertificatePolicy
from raftkv.server.settings.cipher_suites import openssl_ciphers
from raftkv.server.settings.config import NodeConfig

RELOAD_EVERY_S: Final = 1.0
EXPIRY_WARNING_INTERVAL_S: Final = 24 * 3600.0
TLS_TIMEOUT_FACTOR: Final = 3
"""Multiplies the connect timeout, because connecting with TLS takes three round trips instead of one."""
_VERSIONS: Final = {"TLS1.2": ssl.TLSVersion.TLSv1_2, "TLS1.3": ssl.TLSVersion.TLSv1_3}


class _Validity(NamedTuple):
    start: datetime
    end: datetime


@dataclass(frozen=True, slots=True)
class _Pems:
    """The contents of the PEM files for one port."""

    certificate: bytes
    key: bytes
    # The trusted CA certificates. This field is empty if clients need no certificate.
    authorities: bytes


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
        # The last error that was logged for each file.
        self._logged_errors: dict[str, str] = {}
        # The time at which the certificate in use expires. It is in the past if there is no valid certificate.
        self._serves_until = datetime.min.replace(tzinfo=UTC)
        # A warning about the certificate chain. `reload` logs it later, because logging is not set up yet at startup.
        self._chain_warning = ""
        self.policy = CertificatePolicy(config, "peer" if prefix else "client")
        self._next_expiry_warning_at = 0.0
        self._build_contexts(self._read_files())

    @property
    def has_unusable_file(self) -> bool:
        """Whether a changed file could not be loaded, so that its previous content is still in use."""
        return bool(self._logged_errors)

    @property
    def expiries(self) -> dict[str, datetime]:
        """The expiry date of each certificate file, keyed by the file's setting.

        For the chain, this is the earliest date among the certificates that were unexpired when the file was loaded.
        For the trusted CAs, it is the latest date, because one valid CA is enough.
        """
        return {setting: min(each.end for each in needed) for setting, needed in self._needed.items()}

    def near_end(self, now: float) -> dict[str, datetime]:
        """Like `expiries`, but only for the certificates that will expire soon or have expired."""
        return {
            setting: min(ends)
            for setting, needed in self._needed.items()
            if (ends := [end for start, end in needed if warning_time(start.timestamp(), end.timestamp()) < now])
        }

    def reload(self, *, repeat_errors: bool = False) -> None:
        """Reload changed files, and warn if a certificate expires soon. This blocks, so call it in a thread.

        The error of an unusable file is logged only once, unless `repeat_errors` is set.
        """
        if repeat_errors:
            self._logged_errors.clear()
        log = structlog.get_logger()
        cert_file = getattr(self._config, self._cert_setting)
        self._try_reload(self._reload_pems, cert_file)
        # Reload the revocation list separately, so that an unusable certificate file does not delay a revocation.
        self._try_reload(self.policy.reload, self.policy.crl_file)
        if self._chain_warning:
            log.warning("certificate_chain_invalid", file=cert_file, detail=self._chain_warning)
            self._chain_warning = ""
        if time.monotonic() >= self._next_expiry_warning_at:
            for setting, expires in self.near_end(time.time()).items():
                self._next_expiry_warning_at = time.monotonic() + EXPIRY_WARNING_INTERVAL_S
                log.warning("certificate_expires", file=getattr(self._config, setting), at=expires.isoformat())

    def _try_reload(self, reload: Callable[[], bool], file: str) -> None:
        log = structlog.get_logger()
        try:
            if reload():
                log.info("certificate_reloaded", file=file)
            self._logged_errors.pop(file, None)
        except ConfigError as error:
            if str(error) != self._logged_errors.get(file):
                self._logged_errors[file] = str(error)
                log.error("certificate_unusable", reason=str(error), detail="the previous files remain in use")

    def _reload_pems(self) -> bool:
        if (pems := self._read_files()) == self._pems:
            return False
        self._build_contexts(pems)
        return True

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
        now = datetime.now(UTC)
        chain = _validities(self._cert_setting, pems.certificate)
        if self._is_for_peers:
            self.policy.check_own_certificate(pems.certificate)
        # Only the first certificate of the chain must be unexpired. Clients may not need the others, such as a
        # cross-signed root.
        validities = {self._cert_setting: _Validity(max(each.start for each in chain), chain[0].end)}
        needed = {self._cert_setting: [each for each in chain if each.end >= now]}
        if pems.authorities:
            # During a CA rotation the file contains both CAs, and one valid CA is enough.
            authorities = _validities(self._ca_setting, pems.authorities)
            needed[self._ca_setting] = [max(authorities, key=lambda each: each.end)]
            starts, ends = zip(*authorities, strict=True)
            validities[self._ca_setting] = _Validity(min(starts), max(ends))
        for setting, (start, end) in validities.items():
            if end < now:
                raise ConfigError(setting, f"the certificate expired on {end:%Y-%m-%d at %H:%M} UTC")
            # Reject a certificate that is not valid yet only while the certificate in use is still valid. Otherwise
            # accept it, because this machine's clock may be slow.
            if now < start and now < self._serves_until:
                raise ConfigError(setting, f"the certificate is not valid before {start:%Y-%m-%d at %H:%M:%S} UTC")
        server_context = self._configure_context(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), pems)
        # "h2" comes first because a proxy offers both protocols, and can forward gRPC only over HTTP/2.
        server_context.set_alpn_protocols(["h2"] if self._is_for_peers else ["h2", "http/1.1"])
        if self.policy.crl_file:
            # Disable session tickets. A ticket lacks the client's intermediate CAs, so a resumed session could not be
            # checked for their revocation.
            server_context.options |= ssl.OP_NO_TICKET
            server_context.num_tickets = 0
        client_context = self._configure_context(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), pems)
        client_context.set_alpn_protocols(["h2"])
        # With --join, this node connects to another node's client port and must verify its certificate. If no CA is
        # configured for the client port, trust the system's CAs and the peer CAs.
        if not pems.authorities:
            client_context.load_default_certs()
            if peer_authorities := self._read_pem_setting("peer_trusted_ca_file"):
                _trust_authorities(client_context, "peer_trusted_ca_file", peer_authorities)
        self.server_context, self.client_context, self._pems = server_context, client_context, pems
        self._serves_until = chain[0].end if chain[0].start <= now else now
        self._needed: dict[str, list[_Validity]] = needed
        self._chain_warning = "; ".join(
            f"certificate {number} is valid only from {start:%Y-%m-%d %H:%M} to {end:%Y-%m-%d %H:%M} UTC"
            for number, (start, end) in enumerate(chain, 1)
            if not start <= now <= end
        )
        self._next_expiry_warning_at = 0.0

    def _configure_context(self, context: ssl.SSLContext, pems: _Pems) -> ssl.SSLContext:
        """Apply the TLS settings to `context`. The versions and cipher suites hold for all of a node's connections."""
        config = self._config
        context.minimum_version = _VERSIONS[config.tls_min_version]
        context.maximum_version = _VERSIONS[config.tls_max_version]
        if ciphers := openssl_ciphers(config.cipher_suites):
            try:
                context.set_ciphers(ciphers)
            except ssl.SSLError:
                raise ConfigError("cipher_suites", "OpenSSL supports none of these suites") from None
        elif config.cipher_suites:
            # All the configured suites belong to TLS 1.3, so TLS 1.2 is not allowed.
            context.minimum_version = ssl.TLSVersion.TLSv1_3
        # HTTP/2 forbids renegotiation.
        context.options |= ssl.OP_NO_RENEGOTIATION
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
    # As in etcd, trust an intermediate CA without its root.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    try:
        context.load_verify_locations(cadata=authorities.decode("ascii", "ignore"))
    except ssl.SSLError as error:
        raise ConfigError(setting, f"OpenSSL cannot use it: {error}") from None


def _validities(setting: str, pem: bytes) -> list[_Validity]:
    # The import is lazy, to save startup time and memory on nodes without TLS.
    from cryptography import x509

    try:
        certificates = x509.load_pem_x509_certificates(pem)
        return [_Validity(each.not_valid_before_utc, each.not_valid_after_utc) for each in certificates]
    except ValueError, x509.InvalidVersion:
        raise ConfigError(setting, "the file contains a damaged or truncated certificate") from None


class NodeTls:
    """The TLS configuration of the client and peer ports. A port without a certificate uses plaintext."""

    def __init__(self, config: NodeConfig) -> None:
        """
        Raises:
            ConfigError: a file cannot be used.
        """
        self._config = config
        # SIGHUP and the periodic timer reload the files in different threads.
        self._reload_lock = threading.Lock()
        self._client_certificates = PortCertificates(config, prefix="") if config.cert_file else None
        self._peer_certificates = PortCertificates(config, prefix="peer_") if config.peer_cert_file else None
        self.ports = [port for port in (self._client_certificates, self._peer_certificates) if port is not None]
        """The certificates of each port that uses TLS."""
        # The TLS settings for accepting connections on each port; None for a plaintext port.
        self.client_port = self._server_tls(self._client_certificates)
        self.peer_port = self._server_tls(self._peer_certificates)

    def _server_tls(self, port: PortCertificates | None) -> ServerTls | None:
        if port is None:
            return None
        return ServerTls(lambda: port.server_context, self._config.allow_plaintext, port.policy.objection)

    def reload(self, *, repeat_errors: bool = False) -> None:
        """Reload the changed files of both ports; see `PortCertificates.reload`."""
        with self._reload_lock:
            for port in self.ports:
                port.reload(repeat_errors=repeat_errors)

    async def reload_periodically(self) -> None:
        """Reload changed files and warn of expiring certificates, until cancelled."""
        while self.ports:
            await asyncio.to_thread(self.reload)
            await asyncio.sleep(RELOAD_EVERY_S)

    async def dial_peer(self, address: str, timeout_s: float) -> Connection:
        """Connect to another node's peer port. Raise OSError on failure."""
        return await self._dial(self._peer_certificates, address, timeout_s)

    async def dial_client_port(self, address: str, timeout_s: float) -> Connection:
        """Connect to another node's client port, using TLS if our own client port does. Raise OSError on failure."""
        return await self._dial(self._client_certificates, address, timeout_s)

    async def _dial(self, port: PortCertificates | None, address: str, timeout_s: float) -> Connection:
        limits = peer_limits(self._config.election_ms)
        timeout_s = max(timeout_s, limits.ping_timeout_s)
        if port is not None:
            try:
                connection = await dial(address, timeout_s * TLS_TIMEOUT_FACTOR, limits, port.client_context)
            except OSError as error:
                # Fall back to plaintext only if the remote node has no TLS at all. Falling back after every TLS error
                # would hide a bad certificate until `allow_plaintext` is turned off.
                if not (self._config.allow_plaintext and _remote_lacks_tls(error)):
                    raise
            else:
                # Check outgoing connections too, so that a node with a revoked certificate receives no data. This
                # applies only to the peer port, because only the peer revocation list covers the certificates of nodes.
                ssl_object = connection.ssl_object if port is self._peer_certificates else None
                if ssl_object is not None and (revocation := port.policy.revocation(ssl_object)):
                    connection.abort(revocation)
                    raise ConnectionError(f"its certificate was rejected: {revocation}")
                return connection
        return await dial(address, timeout_s, limits)


def _remote_lacks_tls(error: OSError) -> bool:
    """Return whether the remote side responded to the handshake with non-TLS data or closed the connection."""
    return isinstance(error, ConnectionResetError) or getattr(error, "reason", "") in NOT_TLS
