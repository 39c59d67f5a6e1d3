"""Which certificates a server's clients use, and when a certificate is near its end.

Only a handshake shows that a certificate needs renewing. An open connection keeps its certificate after a renewal, and
a client that has left may never use its certificate again.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from collections import Counter
from collections.abc import Hashable, Mapping
from typing import Any, Final, Generic, NamedTuple, TypeVar

from raftkv.rpc.tls import common_name_in

WARNING_PERIOD_MAX_S: Final = 30 * 24 * 3600
RECENT_S: Final = 3600.0
RECENT_CLIENTS_MAX: Final = 256
T = TypeVar("T")


def warning_time(start: float, end: float) -> float:
    """Return when a certificate is near its end: with a quarter of its life left, since automatic renewal is sooner."""
    return end - min(WARNING_PERIOD_MAX_S, (end - start) / 4)


class PeerCertificate(NamedTuple):
    """A verified certificate. Its end is a Unix timestamp."""

    end: float
    name: str
    serial: str


class _Evidence(Generic[T]):
    """What the latest handshake of each client has shown, for `RECENT_S`."""

    def __init__(self) -> None:
        self._by_client: dict[Hashable, tuple[T, float]] = {}  # with the loop's time; the oldest first

    def add(self, client: Hashable, evidence: T) -> None:
        self.discard(client)
        self._by_client[client] = evidence, asyncio.get_running_loop().time()
        if len(self._by_client) > RECENT_CLIENTS_MAX:
            self.discard(next(iter(self._by_client)))

    def discard(self, client: Hashable) -> None:
        self._by_client.pop(client, None)

    def newest_first(self) -> list[T]:
        since = asyncio.get_running_loop().time() - RECENT_S
        return [evidence for evidence, seen_at in reversed(self._by_client.values()) if seen_at > since]


class PeerCertificates:
    """The certificates of open connections, and the recent handshakes that call for a renewal."""

    def __init__(self) -> None:
        self._by_connection: dict[object, PeerCertificate] = {}
        self._open: Counter[PeerCertificate] = Counter()
        self._near_end = _Evidence[PeerCertificate]()
        self._refused_hosts = _Evidence[str]()

    def add(self, connection: object, fields: Mapping[str, Any], *, is_resumed: bool = False) -> None:
        """Record a new connection. `fields` are those of `SSLObject.getpeercert`."""
        try:
            start, end = (ssl.cert_time_to_seconds(fields[name]) for name in ("notBefore", "notAfter"))
        except ValueError:  # a date that only OpenSSL reads, such as the year 1, must not lock the client out
            return
        certificate = PeerCertificate(end, common_name_in(fields), fields["serialNumber"])
        self._by_connection[connection] = certificate
        self._open[certificate] += 1
        if is_resumed:  # a TLS session also keeps its certificate after a renewal
            return
        client = certificate.name or fields.get("subjectAltName") or fields.get("subject")
        if warning_time(start, end) < time.time():
            self._near_end.add(client, certificate)
        else:
            self._near_end.discard(client)

    def add_expired(self, host: str) -> None:
        """Record that a handshake has failed because the client's certificate has expired. Its name is unknown."""
        self._refused_hosts.add(host, host)

    def remove(self, connection: object) -> None:
        """Record the end of a connection, with or without a certificate."""
        if certificate := self._by_connection.pop(connection, None):
            self._open[certificate] -= 1
            if not self._open[certificate]:
                del self._open[certificate]

    def near_end(self) -> list[PeerCertificate]:
        """Return the certificates that were near their end in a recent handshake, the first to end first."""
        return sorted(self._near_end.newest_first())

    def refused_hosts(self) -> list[str]:
        """Return the hosts that have recently offered an expired certificate, the latest first."""
        return self._refused_hosts.newest_first()

    def expired_while_open(self, now: float) -> list[PeerCertificate]:
        """Return the expired certificates of open connections, the first to end first."""
        return sorted(each for each in self._open if each.end < now)
