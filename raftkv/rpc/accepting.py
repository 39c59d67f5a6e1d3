"""Accepts connections on a listening socket.

`loop.create_server` is unsuitable, because it accepts all pending connections in one event-loop iteration, which
delays Raft heartbeats. Under uvloop, `create_server` also closes the listening socket permanently when the process runs
out of file descriptors.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
from collections.abc import Callable
from typing import Final

ACCEPTS_PER_ITERATION: Final = 8
"""The maximum number of connections to accept per event-loop iteration. The rest stay in the kernel's backlog.
Setting up a connection and reading its first requests can take 2 ms, so a larger number would delay Raft heartbeats."""
TLS_ACCEPTS_PER_ITERATION: Final = 1
"""The maximum number of TLS connections to accept per event-loop iteration.

A TLS handshake takes several times as long as setting up a plaintext connection. Each Raft message that a write needs
has to wait for all the handshakes of one iteration.
"""
PAUSE_S: Final = 0.2
"""How long to stop accepting after running out of file descriptors or memory. Without this pause, the event loop would
retry in every iteration."""
_NO_RESOURCES: Final = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)

_log = logging.getLogger("raftkv")


class SocketAcceptor:
    """Owns one listening socket."""

    def __init__(
        self,
        listening: socket.socket,
        backlog: int,
        on_accepted: Callable[[socket.socket], None],
        *,
        has_tls: bool = False,
    ) -> None:
        """Start listening.

        Args:
            listening: a socket that is bound but not listening yet.
            backlog: how many connections may wait in the kernel.
            on_accepted: called on the event loop with the socket of each new connection.
            has_tls: whether the connections begin with a TLS handshake.
        """
        self._socket = listening
        self._on_accepted = on_accepted
        self._accepts_per_iteration = TLS_ACCEPTS_PER_ITERATION if has_tls else ACCEPTS_PER_ITERATION
        self._loop = asyncio.get_running_loop()
        self._resume_timer: asyncio.TimerHandle | None = None
        # This flag suppresses repeated warnings that the process has run out of file descriptors or memory.
        self._was_out_of_resources = False
        listening.listen(backlog)
        self._loop.add_reader(listening, self._accept)

    def close(self) -> None:
        """Stop listening. May be called twice."""
        if self._resume_timer is not None:
            self._resume_timer.cancel()
        if self._socket.fileno() >= 0:
            self._loop.remove_reader(self._socket)
            self._socket.close()

    def _accept(self) -> None:
        for _ in range(self._accepts_per_iteration):
            try:
                accepted, _ = self._socket.accept()
            except BlockingIOError, InterruptedError:
                return
            except OSError as error:
                if error.errno not in _NO_RESOURCES:
                    # The client has already closed this connection.
                    continue
                self._loop.remove_reader(self._socket)
                self._resume_timer = self._loop.call_later(PAUSE_S, self._loop.add_reader, self._socket, self._accept)
                if not self._was_out_of_resources:
                    _log.warning("raftkv: out of resources, so new connections must wait: %s", error.strerror)
                self._was_out_of_resources = True
                return
            self._was_out_of_resources = False
            accepted.setblocking(False)
            self._on_accepted(accepted)
