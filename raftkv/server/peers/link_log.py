"""Logs the state changes of the outgoing stream to one peer. Repeated events are rate-limited. The events are:

peer_connected      the stream was opened; if failures to open it were logged, this event summarizes them
peer_disconnected   the stream broke, and why
peer_unreachable    no stream could be opened for `UNREACHABLE_GRACE_S` or longer
peer_refused        the peer refuses the stream, for example because it belongs to another cluster
peer_reset          this node reset the stream because the peer was not reading from it
"""

from __future__ import annotations

import logging
import os
import socket
import ssl
from collections.abc import Callable
from typing import Final

import structlog

from raftkv.raft.types import NodeId
from raftkv.rpc.call import CallStatus
from raftkv.rpc.tls import tls_error_text
from raftkv.server.logs.repeated import RateLimitedLog

UNREACHABLE_GRACE_S: Final = 1.0
"""How long a peer must be unreachable before a warning is logged. The peer may still be starting."""
CLOSED_REASON: Final = "the connection was closed"
"""The reason that the RPC layer reports when the peer has closed the connection."""
CLOSED_HINT: Final = "is this a node's peer port, and is TLS disabled on it?"
"""Appended to the reason when the peer accepts a connection but closes it without responding."""


def describe_connection_error(error: OSError) -> str:
    """Return a short description of a connection error."""
    if isinstance(error, ssl.SSLError):
        return tls_error_text(error)
    if isinstance(error, socket.gaierror):
        return f"name not found: {(error.strerror or str(error)).lower()}"
    if isinstance(error, TimeoutError) and not error.errno:
        return str(error) or "timed out"
    if error.errno:
        # Do not use asyncio's own error text, because it includes the address, which is logged separately.
        return os.strerror(error.errno).lower()
    return str(error) or type(error).__name__


class LinkLog:
    """The log for the outgoing stream to one peer."""

    def __init__(self, peer: NodeId, name: Callable[[], str]) -> None:
        """
        Args:
            peer: the peer at the other end.
            name: returns the peer's name, or "" if the name is not known yet.
        """
        self._get_peer_name = name
        self._log = structlog.get_logger().bind(peer=f"{peer:x}")
        # A `RateLimitedLog` logs one kind of event and rate-limits its repeats. An event is a repeat if its
        # `distinct_by` fields match an earlier event.
        self._connected_log = RateLimitedLog(self._log, "peer_connected", distinct_by=("address",), level=logging.INFO)
        self._disconnected_log = RateLimitedLog(self._log, "peer_disconnected")
        self._unreachable_log = RateLimitedLog(
            self._log, "peer_unreachable", distinct_by=("address", "reason"), grace_period_s=UNREACHABLE_GRACE_S
        )
        self._refused_log = RateLimitedLog(
            self._log, "peer_refused", distinct_by=("address", "reason"), level=logging.ERROR
        )

    def connected(self, address: str) -> None:
        """Log that the peer has accepted the stream."""
        # `end` marks a problem as resolved. It returns a summary as log fields, or {} if nothing was logged.
        refused_summary = self._refused_log.end()
        unreachable_summary = self._unreachable_log.end()
        if refused_summary or unreachable_summary:
            self._log.info(
                "peer_connected",
                name=self._get_peer_name(),
                address=address,
                **(refused_summary or unreachable_summary),
            )
        else:
            self._connected_log.add(name=self._get_peer_name(), address=address)

    def broken(self, address: str, status: CallStatus) -> None:
        """Log that an established stream has closed with `status`."""
        self._disconnected_log.add(name=self._get_peer_name(), address=address, reason=status.reason)

    def unreachable(self, address: str, error: OSError | CallStatus) -> None:
        """Log that the peer could not be reached."""
        reason = error.reason if isinstance(error, CallStatus) else describe_connection_error(error)
        if reason == CLOSED_REASON:
            reason = f"{reason}: {CLOSED_HINT}"
        self._unreachable_log.add(name=self._get_peer_name(), address=address, reason=reason)

    def refused(self, address: str, status: CallStatus) -> None:
        """Log that the peer has rejected the stream with `status`."""
        self._refused_log.add(name=self._get_peer_name(), address=address, code=status.code.name, reason=status.reason)

    def reset(self, unsent_count: int) -> None:
        """Log that this node is resetting the stream because the peer is not reading from it.

        Args:
            unsent_count: how many messages were waiting to be sent.
        """
        self._log.warning(
            "peer_reset", name=self._get_peer_name(), reason="the peer is not reading", outbox=unsent_count
        )
