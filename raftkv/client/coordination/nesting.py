"""Detects a thread that is about to wait for a lock that it already holds in an enclosing `with` block.

asyncio tasks are not checked, because `asyncio.timeout` or a cancellation may end their wait.
"""

from __future__ import annotations

import weakref
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from raftkv.client.coordination.base_lock import Acquisition

# Only this many of the innermost lock blocks are remembered, so that entering thousands of nested blocks stays cheap.
BLOCKS_MAX: Final = 32


class Place(NamedTuple):
    """Identifies the wait queue of a lock. Two lock objects compete if they have the same cluster and key prefix."""

    # The addresses of the cluster. Two different clients may be connected to the same cluster.
    addresses: tuple[str, ...]
    # The prefix of the contenders' keys, including the client's namespace.
    prefix: bytes
    # The most holders that the queue allows while this lock is held: 1 for an exclusive lock, the number of permits for
    # a semaphore, and infinity for a read lock.
    holders_max: float = 1


class _Block(NamedTuple):
    runner: weakref.ref[object]
    acquisition: weakref.ref[Acquisition]
    place: Place

    @property
    def is_held(self) -> bool:
        acquisition = self.acquisition()
        return acquisition is not None and acquisition.is_held


# The lock blocks that the current context has entered. A block counts only if its `runner` is also the current thread.
# Neither the context nor the thread is enough alone: a new thread may inherit the context, and a server's pooled thread
# may enter a block for one request and then serve another.
#
# This is a plain `ContextVar`, because an `own_variable` is hidden from the user's function that a recipe such as the
# blocking `LeaderTask` calls. That function must see this variable, as it may run in the thread that is inside the
# block.
_blocks: Final = ContextVar[tuple[_Block, ...]]("raftkv lock blocks", default=())


def enter_block(runner: object, acquisition: Acquisition, place: Place) -> None:
    """Record that the current thread, `runner`, is inside a lock's block. This counts while `acquisition` is held."""
    outer = (each for each in _blocks.get()[-BLOCKS_MAX:] if each.is_held)
    _blocks.set((*outer, _Block(weakref.ref(runner), weakref.ref(acquisition), place)))


def waits_for_itself(runner: object, place: Place) -> bool:
    """Return whether the thread `runner` already holds so many locks at `place` that it cannot get another one."""
    limits = [
        each.place.holders_max
        for each in _blocks.get()
        if each.place.prefix == place.prefix
        and each.runner() is runner
        and each.is_held
        and not set(each.place.addresses).isdisjoint(place.addresses)
    ]
    return len(limits) >= min([place.holders_max, *limits])
