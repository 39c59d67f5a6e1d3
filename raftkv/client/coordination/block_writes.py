"""`BlockWrites` orders the writes that a lock guards by default before that lock's release.

The cluster would reject a write that arrives after the release, although the lock was never lost. So a release first
waits for the writes in flight. New writes wait for the release, because only its result shows whether the lock was
lost, in which case they must fail.

    UNUSED --a block begins--> OPEN <--`pause`, `resume`--> PAUSED
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from raftkv.client.callbacks import Callbacks

if TYPE_CHECKING:
    from raftkv.client.connections.pool import Pool

# The longest that a closing client or the next acquisition waits for a block's writes. Both have little time.
BLOCK_WRITES_WAIT_S: Final = 1.0


class _State(enum.Enum):
    UNUSED = enum.auto()
    """The lock is held without a block, or its kind of block guards no writes."""
    OPEN = enum.auto()
    PAUSED = enum.auto()


class BlockWrites:
    """The writes of one acquisition's block. Only `expect` may be called outside the client's event loop."""

    def __init__(self) -> None:
        self._state = _State.UNUSED
        self._in_flight = 0
        self._on_idle: Final = Callbacks()
        self._on_resumed: Final = Callbacks()

    @property
    def is_expected(self) -> bool:
        """Whether the lock has had a block whose writes it guards."""
        return self._state is not _State.UNUSED

    @property
    def is_idle(self) -> bool:
        """Whether no write is in flight."""
        return not self._in_flight

    @property
    def is_paused(self) -> bool:
        """Whether new writes must wait, because the lock is being given up."""
        return self._state is _State.PAUSED

    def expect(self) -> None:
        """Note that a block has begun, whose writes the lock guards."""
        if self._state is _State.UNUSED:
            self._state = _State.OPEN

    def begin(self) -> None:
        """Count a write as in flight until `end`."""
        self._in_flight += 1

    def end(self) -> None:
        """Note that a write has been answered, or that its caller has stopped waiting."""
        self._in_flight -= 1
        if not self._in_flight:
            self._on_idle.fire()

    async def pause(self) -> None:
        """Hold new writes back until `resume`."""
        # Let the tasks that the block has just created send their first write while the lock is still held.
        await asyncio.sleep(0)
        self._state = _State.PAUSED

    def resume(self) -> None:
        """Let the writes go on that `pause` has held back."""
        if self._state is _State.PAUSED:
            self._state = _State.OPEN
            self._on_resumed.fire()

    async def wait_until_idle(self) -> None:
        """Wait until no write is in flight."""
        while self._in_flight:
            await _next_firing(self._on_idle)

    async def wait_until_resumed(self) -> None:
        """Wait while new writes are held back."""
        while self.is_paused:
            await _next_firing(self._on_resumed)


class DelayedReleases:
    """A client's releases in the background that still wait for the writes of their blocks. It is false if empty."""

    def __init__(self, pool: Pool) -> None:
        self._pool: Final = pool
        # Each event is set when its release has begun, and maps to the key of that lock.
        self._keys: Final[dict[asyncio.Event, bytes]] = {}

    def __bool__(self) -> bool:
        return bool(self._keys)

    def add(self, key: bytes, writes: BlockWrites, begin_release: Callable[[], None]) -> None:
        """Call `begin_release` for the lock with this `key` once `writes` is idle. A shutdown waits for that."""
        self._keys[has_begun := asyncio.Event()] = key

        async def release_later() -> None:
            await writes.wait_until_idle()
            begin_release()
            del self._keys[has_begun]
            has_begun.set()

        self._pool.tasks.spawn_awaited_by_close(release_later, "release")

    async def wait_for(self, name: bytes) -> None:
        """Wait briefly until the releases below `name` have begun, so that the client is not in its own way."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(BLOCK_WRITES_WAIT_S):
                for has_begun in [event for event, key in self._keys.items() if key.startswith(name + b"/")]:
                    await has_begun.wait()


async def _next_firing(callbacks: Callbacks) -> None:
    fired = asyncio.Event()
    remove = callbacks.add(fired.set)
    try:
        await fired.wait()
    finally:
        remove()
