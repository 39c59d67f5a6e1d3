"""Bounds the memory that a server's clients tie up by sending or reading slowly.

Flow control limits the memory of each connection, but not the total of all connections, and it does not stop a handler
from producing a response that nobody reads. So a server counts the bytes that its calls hold. A large response waits
until it fits under the limit, and stalled calls are ended to free memory for it. Small responses never wait. If they
exceed the limit, the server ends the calls that have gone longest without progress. These calls rarely belong to a
client that keeps up, and the server does not have to know who its clients are.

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
"""A call that has made no progress for this long may be ended, to free memory for a response that is waiting."""
ROOM_POLL_S: Final = 0.02
SMALL_BYTES_MAX: Final = 64 << 10
"""A response of at most this size is sent at once, without waiting for spare capacity under the memory limits."""


class Pieces:
    """A large message that is kept as a list of parts.

    Joining the parts would double the memory that the message takes, and would block the event loop.
    """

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
    """Combine `parts` into one message: `Pieces` if the total exceeds 1 MiB, and otherwise joined bytes."""
    pieces = Pieces(parts)
    return pieces if len(pieces) > 1 << 20 else b"".join(parts)


class HeldBytes:
    """Counts and limits the memory that a server's calls hold for either their requests or their responses."""

    def __init__(self, bytes_max: int, spare_bytes: int = 0) -> None:
        """Create a memory counter that starts at zero.

        `make_room` and `reserve` use `bytes_max` as the limit. `hold` evicts the holders of memory only while the total
        exceeds `bytes_max + spare_bytes`.
        """
        self.bytes = 0
        self.bytes_max = bytes_max
        self._spare_bytes = spare_bytes
        # Each holder maps to its size in bytes, the time of its last progress, and the function that ends it. The
        # holder that has gone longest without progress comes first.
        self._held: OrderedDict[object, tuple[int, float, Callable[[], None]]] = OrderedDict()
        self._reserving = asyncio.Lock()

    def hold(self, holder: object, size: int, evict: Callable[[], None], *, has_moved: bool = False) -> None:
        """Record that `holder` now holds `size` bytes. If the total is too large, evict the longest-stalled holders.

        `evict` must end `holder`, and is called in a later event-loop iteration. `has_moved` means that `holder` has
        just made progress.
        """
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
        """End stalled calls until `size` more bytes fit under the limit, and return whether the bytes fit.

        If no bytes are held at all, any size fits.
        """
        stalled_since = time.monotonic() - STALLED_S
        while self.bytes and self.bytes + size > self.bytes_max:
            if not self._held or next(iter(self._held.values()))[1] > stalled_since:
                return False
            self._evict_first()
        return True

    @contextlib.asynccontextmanager
    async def reserve(self, size: int) -> AsyncIterator[None]:
        """Wait until `size` more bytes fit under the limit, and count them as held for the duration of the block."""
        async with self._reserving:
            # Poll, because no event marks the moment at which a call has stalled.
            while not self.make_room(size):  # noqa: ASYNC110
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
    """The memory that all calls of one server hold for requests and responses, and the limits on that memory."""

    def __init__(self, incoming_bytes_max: int, outgoing_bytes_max: int, small_responses_bytes: int) -> None:
        self.incoming = HeldBytes(incoming_bytes_max)
        """Counts the bytes of requests that are incomplete or not read yet, and of unusually long headers."""
        self.outgoing = HeldBytes(outgoing_bytes_max, small_responses_bytes)
        """Counts the bytes of responses that are still waiting to be sent to the clients."""


class ConnectionRoom:
    """Holds back large responses while the unary calls of one connection have many unsent bytes.

    The unsent bytes of streaming calls do not count, because a client may leave a stream unread while it waits for the
    response to a unary call.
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
        """Wait until the connection's unsent bytes are below `BYTES_MAX`.

        Waiters continue one at a time, because each waiter is about to add a response of its own.
        """
        async with self._line:
            while self.is_full:
                self._has_room.clear()
                await self._has_room.wait()
