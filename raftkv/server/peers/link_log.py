"""What the log says of the stream to one peer: which peer, which address, which error, since when.

peer_connected      the stream was opened; if that ended a logged problem, with the fields of `Repeated.end`
peer_disconnected   the stream broke, and why
peer_unreachable    no stream could be opened for `PATIENCE_S` or longer
peer_refused        the peer refuses the stream, for example because it belongs to another cluster
peer_reset          this node ended the stream because the peer did not read it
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
"""Only a peer that cannot be reached for longer than this is logged, because it may be starting."""
CLOSED: Final = "the connection was closed"
"""What `rpc.connection` gives as the reason if the other side has closed the connection."""
HINT: Final = "is this a node's port for peers, and without TLS?"
"""The log adds this if the address accepts a connection, but closes it without an answer."""


def reason_of(fault: OSError) -> str:
    """Why an address can't be reached, in a few plain words."""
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
    """Writes the lines about one `Link`."""

    def __init__(self, peer: NodeId, name: Callable[[], str]) -> None:
        """
        Args:
            peer: the peer at the other end.
            name: returns the peer's name, or an empty text while it is not known.
        """
        self._name = name
        self._log = structlog.get_logger().bind(peer=f"{peer:x}")
        self._connected = Repeated(self._log, "peer_connected", distinct_by=("address",), level=logging.INFO)
        self._broken = Repeated(self._log, "peer_disconnected")
        self._unreachable = Repeated(
            self._log, "peer_unreachable", distinct_by=("address", "reason"), patience_s=PATIENCE_S
        )
        self._refused = Repeated(self._log, "peer_refused", distinct_by=("address", "reason"), level=logging.ERROR)

    def connected(self, address: str) -> None:
        """The peer has accepted the stream."""
        refused, unreachable = self._refused.end(), self._unreachable.end()  # empty if no problem was logged
        if refused or unreachable:
            self._log.info("peer_connected", name=self._name(), address=address, **(refused or unreachable))
        else:
            self._connected.add(name=self._name(), address=address)

    def broken(self, address: str, ended: CallStatus) -> None:
        """An accepted stream has ended."""
        self._broken.add(name=self._name(), address=address, reason=ended.reason)

    def unreachable(self, address: str, fault: OSError | CallStatus) -> None:
        """The peer could not be reached."""
        reason = fault.reason if isinstance(fault, CallStatus) else reason_of(fault)
        if reason == CLOSED:
            reason = f"{reason}: {HINT}"
        self._unreachable.add(name=self._name(), address=address, reason=reason)

    def refused(self, address: str, ended: CallStatus) -> None:
        """The peer has refused the stream."""
        self._refused.add(name=self._name(), address=address, code=ended.code.name, reason=ended.reason)

    def reset(self, outbox: int) -> None:
        """This node ends the stream because the peer does not read it.

        Args:
            outbox: how many messages were waiting.
        """
        self._log.warning("peer_reset", name=self._name(), reason="it does not read", outbox=outbox)
