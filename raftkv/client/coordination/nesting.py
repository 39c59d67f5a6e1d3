"""Finds a thread or task that is about to wait for a lock inside its own block of that lock."""

from __future__ import annotations

import weakref
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from raftkv.client.connections.pool import Pool
    from raftkv.client.coordination.base_lock import Acquisition

BLOCKS_MAX: Final = 32  # only the innermost blocks are remembered, so that entering thousands stays cheap


class Place(NamedTuple):
    """What a lock competes for."""

    prefix: bytes  # of the contenders' keys, with the namespace
    holders_max: float = 1  # how many may hold it while this lock does


class _Block(NamedTuple):
    runner: weakref.ref[object]
    acquisition: weakref.ref[Acquisition]
    place: Place

    def pool_if_held_by(self, runner: object) -> Pool | None:
        acquisition = self.acquisition()
        if acquisition is None or self.runner() is not runner or not acquisition.is_held:
            return None
        return acquisition.lease._context.pool


# Both the context and the runner must match. A child task inherits the context, and a server's pooled thread may enter
# a block for one request and then serve another.
_blocks: Final = ContextVar[tuple[_Block, ...]]("raftkv lock blocks", default=())


def enter_block(runner: object, acquisition: Acquisition, place: Place) -> None:
    """Record that `runner`, the current thread or task, is inside a block for as long as `acquisition` is held."""
    outer = _blocks.get()[-BLOCKS_MAX:]
    outer = tuple(each for each in outer if (held := each.acquisition()) and held.is_held)
    _blocks.set((*outer, _Block(weakref.ref(runner), weakref.ref(acquisition), place)))


def waits_for_itself(runner: object, pool: Pool, place: Place) -> bool:
    """Return whether the blocks that `runner` is inside leave no room for it at `place`."""
    limits = [
        each.place.holders_max
        for each in _blocks.get()
        if each.place.prefix == place.prefix
        and (other := each.pool_if_held_by(runner))
        and not set(other.addresses).isdisjoint(pool.addresses)  # the same cluster, perhaps through another client
    ]
    return len(limits) >= min([place.holders_max, *limits])
