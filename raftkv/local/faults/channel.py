"""The supervisor's end of the socket to the library in a node's process (`raftkv.injected`)."""

from __future__ import annotations

import contextlib
import json
import socket
from typing import Any


class FaultChannel:
    """Carries a node's settings to its process. A process that starts later gets them too."""

    def __init__(self) -> None:
        self.settings: dict[str, Any] = {}
        self._socket: socket.socket | None = None
        self._sent: dict[str, Any] | None = None
        self._unanswered = 0  # lines
        self.has_answered = False
        """Whether the process has the library, as of the last `deliver`. Older versions and etcd do not have it."""

    def open(self) -> socket.socket:
        """The other end, for a new process. The first settings wait in it."""
        self.close()
        self._socket, other = socket.socketpair()
        self._socket.setblocking(False)
        self._sent, self._unanswered, self.has_answered = None, 0, False
        self.deliver()
        return other

    def deliver(self) -> bool:
        """Send `settings` if they have changed. Returns whether the process has confirmed them."""
        if self._socket is None:
            return False
        with contextlib.suppress(BlockingIOError, ConnectionError):
            if self._sent != self.settings:
                self._socket.sendall(json.dumps(self.settings).encode() + b"\n")
                self._sent = self.settings
                self._unanswered += 1
            if answers := self._socket.recv(4096):
                self._unanswered -= len(answers)
                self.has_answered = True
        return self._sent == self.settings and not self._unanswered

    def close(self) -> None:
        """Close the socket. May be called twice."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None
