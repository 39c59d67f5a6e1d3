"""Logs the state changes of the outgoing stream to one peer. Repeated events are rate-limited. The events are:

peer_connected      the stream was opened; the event summarizes any failures logged before it
peer_disconnected   the stream broke, and why
peer_unreachable    no stream could be opened for `PATIENCE_S` or longer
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
from raftkv.rpc.tls import failure_text
from raftkv.server.logs.repeated import Repeated

PATIENCE_S: Final = 1.0
"""How long a peer must be unreachable before a warning is logged. The peer may still be starting."""
CLOSED: Final = "the connection was closed"
"""The reason that the RPC layer reports when the peer has closed the connection."""
HINT: Final = "is this a node's peer port, and is TLS disabled on it?"
"""Appended to the reason when the peer accepts a connection but closes it without responding."""


def reason_of(fault: OSError) -> str:
    """Return a short description of a connection error."""
    if isinstance(fault, ssl.SSLError):
        return failure_text(fault)
    if isinstance(fault, socket.gaierror):
        return f"name not found: {(fault.strerror or str(fault)).lower()}"
    if isinstance(fault, TimeoutError) and not fault.errno:
        return str(fault) or "timed out"
    if fault.errno:
        return os.strerror(fault.errno).lower()  # asyncio's own text repeats the address
    return str(fault) or type(fault).__name__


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
        # An event counts as a repeat if its `distinct_by` fields match an earlier event.
        self._connected_log = Repeated(self._log, "peer_connected", distinct_by=("address",), level=logging.INFO)
        self._disconnected_log = Repeated(self._log, "peer_disconnected")
        self._unreachable_log = Repeated(
            self._log, "peer_unreachable", distinct_by=("address", "reason"), grace_period_s=PATIENCE_S
        )
        self._refused_log = Repeated(self._log, "peer_refused", distinct_by=("address", "reason"), level=logging.ERROR)

    def connected(self, address: str) -> None:
        """Log that the peer has accepted the stream."""
        refused_summary, unreachable_summary = self._refused_log.end(), self._unreachable_log.end()
        if refused_summary or unreachable_summary:
            self._log.info(
                "peer_connected",
                name=self._get_peer_name(),
                address=address,
                **(refused_summary or unreachable_summary),
            )
        else:
            self._connected_log.add(name=self._get_peer_name(), address=address)

    def broken(self, address: str, ended: CallStatus) -> None:
        """Log that an established stream has closed with the status `ended`."""
        self._disconnected_log.add(name=self._get_peer_name(), address=address, reason=ended.reason)

    def unreachable(self, address: str, fault: OSError | CallStatus) -> None:
        """Log that the peer could not be reached."""
        reason = fault.reason if isinstance(fault, CallStatus) else reason_of(fault)
        if reason == CLOSED:
            reason = f"{reason}: {HINT}"
        self._unreachable_log.add(name=self._get_peer_name(), address=address, reason=reason)

    def refused(self, address: str, ended: CallStatus) -> None:
        """Log that the peer has rejected the stream with the status `ended`."""
        self._refused_log.add(name=self._get_peer_name(), address=address, code=ended.code.name, reason=ended.reason)

    def reset(self, outbox: int) -> None:
        """Log that this node is resetting the stream because the peer is not reading from it.

        Args:
            outbox: how many messages were waiting to be sent.
        """
        self._log.warning("peer_reset", name=self._get_peer_name(), reason="the peer is not reading", outbox=outbox)
