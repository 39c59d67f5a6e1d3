"""Which certificates a server's clients use, and when a certificate is near its end."""

from __future__ import annotations

import asyncio
import ssl
from collections import Counter
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from raftkv.rpc.tls import common_name_in

WARNING_PERIOD_MAX_S: Final = 30 * 24 * 3600
RECENT_S: Final = 3600.0
RECENT_NAMES_MAX: Final = 256


def warning_time(start: float, end: float) -> float:
    """Return when a certificate is near its end: with a quarter of its life left, since automatic renewal is sooner."""
    return end - min(WARNING_PERIOD_MAX_S, (end - start) / 4)


class PeerCertificate(NamedTuple):
    """A verified certificate. The times are Unix timestamps."""

    end: float
    warning_time: float
    name: str
    serial: str


class PeerCertificates:
    """The certificates of open connections, and the last one of each name, for clients that connect only briefly."""

    def __init__(self) -> None:
        self._by_connection: dict[object, PeerCertificate] = {}
        self._open: Counter[PeerCertificate] = Counter()
        self._recent: dict[str, tuple[PeerCertificate, float]] = {}  # with the loop's time; the oldest first

    def add(self, connection: object, fields: Mapping[str, Any]) -> None:
        """Record a new connection. `fields` are those of `SSLObject.getpeercert`."""
        try:
            start, end = (ssl.cert_time_to_seconds(fields[name]) for name in ("notBefore", "notAfter"))
        except ValueError:  # a date that only OpenSSL reads, such as the year 1, must not lock the client out
            return
        certificate = PeerCertificate(end, warning_time(start, end), common_name_in(fields), fields["serialNumber"])
        self._by_connection[connection] = certificate
        self._open[certificate] += 1
        self._recent.pop(certificate.name, None)
        self._recent[certificate.name] = certificate, asyncio.get_running_loop().time()
        if len(self._recent) > RECENT_NAMES_MAX:
            del self._recent[next(iter(self._recent))]

    def remove(self, connection: object) -> None:
        """Record the end of a connection, with or without a certificate."""
        if certificate := self._by_connection.pop(connection, None):
            self._open[certificate] -= 1
            if not self._open[certificate]:
                del self._open[certificate]

    def near_end(self, now: float) -> list[PeerCertificate]:
        """Return those in use that are near their end or past it, the first to end first."""
        since = asyncio.get_running_loop().time() - RECENT_S
        recent = [certificate for certificate, seen_at in self._recent.values() if seen_at > since]
        return sorted({each for each in (*self._open, *recent) if each.warning_time < now})
