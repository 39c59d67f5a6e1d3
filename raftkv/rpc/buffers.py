"""Bounds the memory that a server's clients tie up by sending or reading slowly.

Flow control bounds each connection, but not their sum, and it does not stop a handler from producing a response that
nobody reads. So a server counts what its calls hold. A large response waits until there is room for it, and stalled
calls are preempted for it. If small ones exceed the limit, the calls that have waited longest are ended. A client that
keeps up is rarely among them, and nobody has to be identified first.

In this package, *room* means the spare capacity under these limits on memory.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable
from typing import Final

STALLED_S: Final = 2.0
"""A call that has not moved for this long is preempted for a response that is waiting for room."""
ROOM_POLL_S: Final = 0.02
SMALL_BYTES_MAX: Final = 64 << 10
"""A response of at most this size never waits for room."""


class Pieces:
    """A large message in several parts. Joining them would take as much memory again, and block the event loop."""

    __slots__ = ("_size", "parts")

    def __init__(self, parts: list[bytes]) -> None:
        self.parts = parts
        self._size = sum(map(len, parts))

    def __len__(self) -> int:
        return self._size

    def __bytes__(self) -> bytes:
        return b"".join(self.parts)

    def __add__(self, suffix: bytes) -> Pieces:
        return Pieces([*self.parts, suffix])


Payload = bytes | Pieces


def payload_of(parts: list[bytes]) -> Payload:
    """Return the message that consists of `parts`."""
    pieces = Pieces(parts)
    return pieces if len(pieces) > 1 << 20 else b"".join(parts)


class HeldBytes:
    """The bytes that calls hold in one direction."""

    def __init__(self, bytes_max: int, spare_bytes: int = 0) -> None:
        """`make_room` and `reserve` keep to `bytes_max`. `hold` may use `spare_bytes` more."""
        self.bytes = 0
        self.bytes_max = bytes_max
        self._spare_bytes = spare_bytes
        # holder -> (bytes, when it last moved, the function that ends it); the longest wait first
        self._held: OrderedDict[object, tuple[int, float, Callable[[], None]]] = OrderedDict()
        self._reserving = asyncio.Lock()

    def hold(self, holder: object, size: int, evict: Callable[[], None], *, has_moved: bool = False) -> None:
        """Set how many bytes `holder` holds. `evict` must end it, and is called in a later event-loop iteration."""
        if size <= 0:
            self.bytes -= self._held.pop(holder, (0,))[0]
            return
        old_size, moved_at, _ = self._held.get(holder) or (0, time.monotonic(), evict)
        self._held[holder] = (size, time.monotonic() if has_moved else moved_at, evict)
        if has_moved:
            self._held.move_to_end(holder)
        self.bytes += size - old_size
        while self.bytes > self.bytes_max + self._spare_bytes and len(self._held) > 1:
            self._evict_first()

    def make_room(self, size: int) -> bool:
        """End stalled calls until `size` more bytes fit, and return whether they do. Anything fits by itself."""
        stalled_since = time.monotonic() - STALLED_S
        while self.bytes and self.bytes + size > self.bytes_max:
            if not self._held or next(iter(self._held.values()))[1] > stalled_since:
                return False
            self._evict_first()
        return True

    @contextlib.asynccontextmanager
    async def reserve(self, size: int) -> AsyncIterator[None]:
        """Wait until `size` bytes fit, and count them for the duration of the block."""
        async with self._reserving:
            while not self.make_room(size):  # noqa: ASYNC110 - no event marks the moment at which a call has stalled
                await asyncio.sleep(ROOM_POLL_S)
        self.bytes += size
        try:
            yield
        finally:
            self.bytes -= size

    def _evict_first(self) -> None:
        _, (size, _, evict) = self._held.popitem(last=False)
        self.bytes -= size
        asyncio.get_running_loop().call_soon(evict)


class Buffers:
    """What all calls of one server hold."""

    def __init__(self, incoming_bytes_max: int, outgoing_bytes_max: int, small_responses_bytes: int) -> None:
        self.incoming = HeldBytes(incoming_bytes_max)
        """Requests that are incomplete or not read yet, and long headers."""
        self.outgoing = HeldBytes(outgoing_bytes_max, small_responses_bytes)
        """Responses that the clients have not taken yet."""


class ConnectionRoom:
    """Holds back large responses while the unary calls of one connection have many unsent bytes.

    Streams do not count. A client may well leave a stream unread while it waits for a unary call.
    """

    BYTES_MAX: Final = 16 << 20

    def __init__(self) -> None:
        self.unsent_bytes = 0
        self._has_room = asyncio.Event()
        self._line = asyncio.Lock()

    def add(self, size: int) -> None:
        self.unsent_bytes += size
        if self.unsent_bytes < self.BYTES_MAX:
            self._has_room.set()

    @property
    def is_full(self) -> bool:
        return self.unsent_bytes >= self.BYTES_MAX

    async def wait(self) -> None:
        """Wait until there is room. Waiters go on one at a time, because each is about to use some."""
        async with self._line:
            while self.is_full:
                self._has_room.clear()
                await self._has_room.wait()
