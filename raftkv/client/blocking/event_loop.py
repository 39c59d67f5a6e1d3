"""The event loop of the blocking clients: asyncio's own, with fewer system calls.

A blocking call is a chain of callbacks, each of which schedules the next. asyncio polls its sockets between any two of
them, and each poll releases the interpreter's lock.
"""

from __future__ import annotations

import asyncio
import socket
from collections import deque
from typing import Final

CALLBACKS_WITHOUT_POLL_MAX: Final = 32  # so that a busy task cannot keep sockets and timers waiting


def new_event_loop() -> asyncio.AbstractEventLoop:
    """Return a `_Loop`, unless the program or its platform uses another kind of loop, such as uvloop."""
    loop = asyncio.new_event_loop()
    # `_Loop` builds on private attributes, which a later Python may drop.
    if type(loop) is not asyncio.SelectorEventLoop or not all(hasattr(loop, name) for name in _PRIVATE_ATTRIBUTES):
        return loop
    loop.__class__ = _Loop  # a new loop would lack what the program's event loop policy has set, such as a selector
    assert isinstance(loop, _Loop)
    loop.add_reader(loop._ssock, loop._read_from_self)  # replaces the method of the base class
    return loop


_PRIVATE_ATTRIBUTES: Final = ("_ready", "_ssock", "_run_once", "_read_from_self", "_process_self_data")


class _Loop(asyncio.SelectorEventLoop):
    """Runs callbacks in the same order as its base class. A put takes 6 system calls in this thread instead of 11."""

    _ready: deque[asyncio.Handle]
    _ssock: socket.socket  # other threads wake the loop through it

    def _run_once(self) -> None:
        super()._run_once()  # type: ignore[misc]
        ready = self._ready
        for _ in range(CALLBACKS_WITHOUT_POLL_MAX):
            if not ready:
                return
            handle = ready.popleft()
            if not handle.cancelled():
                handle._run()

    def _read_from_self(self) -> None:
        # asyncio reads until a read fails. One read is enough, because the next poll reports what is left.
        try:
            data = self._ssock.recv(4096)
        except BlockingIOError:
            return
        self._process_self_data(data)  # type: ignore[attr-defined]
