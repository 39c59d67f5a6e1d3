"""A socket that carries fault injection settings to a node from its supervisor (the parent process).

An *update* is one JSON line with all of the settings. In the node, `raftkv.injected` applies the update and
acknowledges it with one byte.
"""

from __future__ import annotations

import contextlib
import json
import socket
from typing import Any


class FaultChannel:
    """Sends `settings` to one node's process, and sends them again whenever the node restarts."""

    def __init__(self) -> None:
        self.settings: dict[str, Any] = {}
        """The faults that the node should simulate. Assign a new dict to change them: a change in place is not sent."""
        self._socket: socket.socket | None = None
        self._sent_settings: dict[str, Any] | None = None
        # The number of updates that have been sent but not yet acknowledged.
        self._pending_acks = 0
        self.has_acknowledged = False
        """Whether the process has acknowledged any update, as of the last `send_and_poll` call.

        This stays False if the process runs another program, such as etcd, which lacks fault injection.
        """

    def open(self) -> socket.socket:
        """Create a socket pair and send the current settings. Return the socket for the new node process to inherit."""
        self.close()
        self._socket, node_socket = socket.socketpair()
        self._socket.setblocking(False)
        self._sent_settings, self._pending_acks, self.has_acknowledged = None, 0, False
        self.send_and_poll()
        return node_socket

    def send_and_poll(self) -> bool:
        """Send `settings` if they have changed, and return whether the node has acknowledged them. Never blocks."""
        if self._socket is None:
            return False
        with contextlib.suppress(BlockingIOError, ConnectionError):
            if self._sent_settings != self.settings:
                self._socket.sendall(json.dumps(self.settings).encode() + b"\n")
                self._sent_settings = self.settings
                self._pending_acks += 1
            if acks := self._socket.recv(4096):
                self._pending_acks -= len(acks)
                self.has_acknowledged = True
        return self._sent_settings == self.settings and not self._pending_acks

    def close(self) -> None:
        """Close the socket. Safe to call more than once."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None
