"""Tracks the certificates that a server's clients use, to find those that have expired or will expire soon.

Only a new handshake shows that a certificate still needs to be renewed. An open connection keeps its old certificate
after a renewal, and a client that has disconnected may never use its certificate again.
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
    """Return the time from which a certificate that is valid from `start` to `end` counts as expiring soon.

    That is when a quarter of its lifetime or `WARNING_PERIOD_MAX_S` remains, whichever is less. Automatic renewal
    normally happens before that time.
    """
    return end - min(WARNING_PERIOD_MAX_S, (end - start) / 4)


class PeerCertificate(NamedTuple):
    """A client's verified certificate. `end` is its expiry time as a Unix timestamp, and `name` is its common name."""

    end: float
    name: str
    serial: str


class _Evidence(Generic[T]):
    """Remembers, for `RECENT_S` seconds, a certificate problem that each client's latest TLS handshake has shown.

    The stored value is either a certificate that expires soon, or the host that has offered an expired certificate.
    """

    def __init__(self) -> None:
        # Each client's certificate or host, with the event-loop time at which it was recorded. The oldest entry comes
        # first.
        self._by_client: dict[Hashable, tuple[T, float]] = {}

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
    """Tracks the certificates of open connections, and recent handshakes with expiring or expired certificates."""

    def __init__(self) -> None:
        self._by_connection: dict[object, PeerCertificate] = {}
        self._open: Counter[PeerCertificate] = Counter()
        self._near_end = _Evidence[PeerCertificate]()
        self._refused_hosts = _Evidence[str]()

    def add(self, connection: object, fields: Mapping[str, Any], *, is_resumed: bool = False) -> None:
        """Record the certificate of a new connection. `fields` is the result of `SSLObject.getpeercert`."""
        try:
            start, end = (ssl.cert_time_to_seconds(fields[name]) for name in ("notBefore", "notAfter"))
        except ValueError:
            # Python cannot parse some dates that OpenSSL accepts, such as the year 1. Skip the certificate, because an
            # exception here would lock the client out.
            return
        certificate = PeerCertificate(end, common_name_in(fields), fields["serialNumber"])
        self._by_connection[connection] = certificate
        self._open[certificate] += 1
        if is_resumed:
            # A resumed TLS session keeps its old certificate even after a renewal, so it does not show whether the
            # client still needs to renew.
            return
        client = certificate.name or fields.get("subjectAltName") or fields.get("subject")
        if warning_time(start, end) < time.time():
            self._near_end.add(client, certificate)
        else:
            self._near_end.discard(client)

    def add_expired(self, host: str) -> None:
        """Record that a handshake from `host` has failed because the client's certificate has expired.

        Only the host is recorded, because the name in the rejected certificate is unknown.
        """
        self._refused_hosts.add(host, host)

    def remove(self, connection: object) -> None:
        """Forget the certificate of a connection that has closed. Do nothing if the connection had no certificate."""
        if certificate := self._by_connection.pop(connection, None):
            self._open[certificate] -= 1
            if not self._open[certificate]:
                del self._open[certificate]

    def near_end(self) -> list[PeerCertificate]:
        """Return the certificates that were close to expiry in a recent handshake, sorted by their expiry time."""
        return sorted(self._near_end.newest_first())

    def refused_hosts(self) -> list[str]:
        """Return the hosts that have recently offered an expired certificate, the latest first."""
        return self._refused_hosts.newest_first()

    def expired_while_open(self, now: float) -> list[PeerCertificate]:
        """Return the expired certificates that open connections still use, sorted by their expiry time."""
        return sorted(each for each in self._open if each.end < now)
