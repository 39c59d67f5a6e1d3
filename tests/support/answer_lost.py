"""A way to a node that loses an answer: the request arrives, and from then on nothing comes back."""

from __future__ import annotations

import contextlib
import socket
import threading
from typing import Self


class AnswerLost:
    """Forwards connections to an address, until one of them carries `request` there."""

    def __init__(self, address: str, request: bytes, *, closed: bool) -> None:
        """
        Args:
            closed: connections end then, as when the node is killed; else they are silent, as when it is frozen.
        """
        host, _, port = address.rpartition(":")
        self._place = (host, int(port))
        self._request = request
        self._closed = closed
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._sockets: list[socket.socket] = [self._listener]
        self.endpoint = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.happened = threading.Event()

    def __enter__(self) -> Self:
        threading.Thread(target=self._accept, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        for each in self._sockets:
            self._end(each)

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                caller, _ = self._listener.accept()
                node = socket.create_connection(self._place)
                self._sockets += [caller, node]
                threading.Thread(target=self._carry, args=(caller, node, True), daemon=True).start()
                threading.Thread(target=self._carry, args=(node, caller, False), daemon=True).start()

    def _carry(self, source: socket.socket, target: socket.socket, there: bool) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                if there and self._request in data:
                    self.happened.set()
                if there or not self.happened.is_set():
                    target.sendall(data)
                elif self._closed:
                    break
        if self._closed or not self.happened.is_set():
            self._end(source)
            self._end(target)

    @staticmethod
    def _end(each: socket.socket) -> None:
        with contextlib.suppress(OSError):
            each.shutdown(socket.SHUT_RDWR)
        each.close()
