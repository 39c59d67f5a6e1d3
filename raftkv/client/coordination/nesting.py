"""Finds a thread that is about to wait for a lock inside its own block of that lock.

A task is not judged, because `asyncio.timeout` or a cancellation may end its wait.
"""

from __future__ import annotations

import weakref
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from raftkv.client.coordination.base_lock import Acquisition

BLOCKS_MAX: Final = 32  # only the innermost blocks are remembered, so that entering thousands stays cheap


class Place(NamedTuple):
    """What a lock competes for."""

    addresses: tuple[str, ...]  # of the cluster, which two clients may share
    prefix: bytes  # of the contenders' keys, with the namespace
    holders_max: float = 1  # how many may hold it while this lock does


class _Block(NamedTuple):
    runner: weakref.ref[object]
    acquisition: weakref.ref[Acquisition]
    place: Place

    @property
    def is_held(self) -> bool:
        acquisition = self.acquisition()
        return acquisition is not None and acquisition.is_held


# Both the context and the runner must match. A new thread may inherit the context, and a server's pooled thread may
# enter a block for one request and then serve another. This is no `own_variable`, because the function of a blocking
# task may run in the thread that is inside the block.
_blocks: Final = ContextVar[tuple[_Block, ...]]("raftkv lock blocks", default=())


def enter_block(runner: object, acquisition: Acquisition, place: Place) -> None:
    """Record that `runner`, the current thread, is inside a block for as long as `acquisition` is held."""
    outer = (each for each in _blocks.get()[-BLOCKS_MAX:] if each.is_held)
    _blocks.set((*outer, _Block(weakref.ref(runner), weakref.ref(acquisition), place)))


def waits_for_itself(runner: object, place: Place) -> bool:
    """Return whether the blocks that `runner` is inside leave no room for it at `place`."""
    limits = [
        each.place.holders_max
        for each in _blocks.get()
        if each.place.prefix == place.prefix
        and each.runner() is runner
        and each.is_held
        and not set(each.place.addresses).isdisjoint(place.addresses)
    ]
    return len(limits) >= min([place.holders_max, *limits])
