"""Recognizes that a node has reached one of its limits on watches, and tells the user which one."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftkv.client.callbacks import LOG
from raftkv.client.calls.faults import Fault, FaultKind
from raftkv.client.connections.endpoint import Endpoint
from raftkv.common.watch_limits import KEYS_TOO_LARGE, STREAMS_MAX, TOO_MANY_WATCHES

if TYPE_CHECKING:
    from raftkv.client.connections.pool import Pool

RETRY_AFTER_S: Final = 1.0
LOG_INTERVAL_S: Final = 60.0
_STREAMS_LIMIT: Final = "watch_streams_max"
# The limit on the streams of all methods has no name, so only this text identifies it.
_ALL_STREAMS_TEXT: Final = "raftkv: too many open streams"
_LIMIT_BY_REASON: Final = {TOO_MANY_WATCHES: "watches_max", KEYS_TOO_LARGE: "watches_bytes_max"}


def fault_from_refusal(cancel_reason: str) -> Fault | None:
    """Return the fault for a watch that a node has rejected because of a limit, or None for any other reason."""
    if (limit := _LIMIT_BY_REASON.get(cancel_reason)) is None:
        return None
    return Fault(FaultKind.OVERLOADED, "TOO_MANY_REQUESTS", cancel_reason, True, RETRY_AFTER_S, field=limit)


def naming_the_limit(fault: Fault) -> Fault:
    """Return `fault`, with a clear text if it is about the limit on streams. The node sends etcd's vague text."""
    if fault.field != _STREAMS_LIMIT:
        return fault
    return replace(fault, text=f"raftkv: too many watch streams on this node; the limit is {STREAMS_MAX}")


def is_watch_limit(fault: Fault) -> bool:
    """Return whether `fault` says that the node has reached a limit on watches or on their streams."""
    return fault.field in (_STREAMS_LIMIT, *_LIMIT_BY_REASON.values()) or fault.text.startswith(_ALL_STREAMS_TEXT)


class WatchLimitLog:
    """Logs that watches of one client are waiting for room on a node, at most once in `LOG_INTERVAL_S`."""

    def __init__(self, _: Pool) -> None:
        self._logged_at = -math.inf

    def add(self, fault: Fault, endpoint: Endpoint) -> None:
        """Record that a watch has to wait, because no node has room for it. `endpoint` was the last one to say so."""
        if (now := endpoint.clock()) >= self._logged_at + LOG_INTERVAL_S:
            self._logged_at = now
            LOG.error("raftkv client: watches are waiting for room at %s: %s", endpoint.address, fault.text)
