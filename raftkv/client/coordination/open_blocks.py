"""The record of the locks' `with` blocks that the running code is inside. It follows the caller's context.

The record answers three questions:

- Which locks guard a write that names no guards? See `guarding_locks`.
- May this caller acquire a lock object whose open block has lost it? See `OpenBlock.excludes`.
- Is this thread about to wait for a lock that it holds? See `waits_for_itself`.

A task inherits the record of the code that starts it. The end of a block removes the block only from the context that
has entered it. So a block that has lost its lock still guards its tasks, but not the code after it.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import threading
import weakref
from collections.abc import Collection
from contextvars import ContextVar, Token
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias

from raftkv.common.context_variables import set_during_block

if TYPE_CHECKING:
    from raftkv.client.connections.pool_slot import PoolSlot
    from raftkv.client.coordination.acquisition import Acquisition

Runner: TypeAlias = "asyncio.Task[Any] | threading.Thread"


class Place(NamedTuple):
    """Identifies the wait queue of a lock. Two lock objects compete if they have the same cluster and key prefix."""

    # The addresses of the cluster. Two different clients may be connected to the same cluster.
    addresses: tuple[str, ...]
    # The prefix of the contenders' keys, including the client's namespace.
    prefix: bytes
    # The most holders that the queue allows while this lock is held: 1 for an exclusive lock, the number of permits for
    # a semaphore, and infinity for a read lock.
    holders_max: float = 1


class _Entry(NamedTuple):
    """A block as one context sees it."""

    block: OpenBlock
    # The acquisition under which the context runs. A block that acquires its lock again has several.
    acquisition: Acquisition
    guards_writes: bool

    @property
    def is_over(self) -> bool:
        """Whether the entry can no longer matter to any of the record's questions."""
        state = self.block.state
        if state is _State.ENDED:
            return not (self.guards_writes and self.acquisition.guards_block)
        return state is _State.FORGOTTEN


type GuardingBlocks = tuple[_Entry, ...]

# The blocks of the current context, outermost first. This is no `own_variable`, because the function of a blocking
# `LeaderTask` may run in a thread that is inside a block, and `waits_for_itself` must then see that block.
_entries: Final = ContextVar[tuple[_Entry, ...]]("raftkv lock blocks", default=())
# The result of this is empty outside all blocks. A write tests it first, because that is cheaper than any Python call.
entered_blocks: Final = _entries.get
# This variable has no value. Its tokens tell one context from another, because only the context that made one can
# reset it.
_context_mark: Final = ContextVar[None]("raftkv context mark")


@dataclass(frozen=True, slots=True)
class Caller:
    """The task or thread that calls a method of a lock, and the blocks that its context is inside."""

    runner: Runner
    entries: tuple[_Entry, ...]

    @classmethod
    def current(cls) -> Caller:
        """Return the current task, or the current thread if it runs no task."""
        try:
            task = asyncio.current_task()
        except RuntimeError:
            task = None
        return cls(task or threading.current_thread(), _entries.get())


class _State(enum.Enum):
    OPEN = enum.auto()
    ENDED = enum.auto()
    """The context that entered the block has left it. Its tasks may still be inside."""
    FORGOTTEN = enum.auto()
    """The block has ended elsewhere, and could not be removed from its context, so it counts in no context."""


class OpenBlock:
    """One `with` or `async with` block of a lock. Create this object in the task or thread that enters the block.

    Args:
        place: the lock's wait queue, or None if a nested acquisition cannot wait for this one.
        guards_writes: whether the lock guards the writes in the block.
        thread: the thread that enters a blocking block.
    """

    def __init__(self, place: Place | None, *, guards_writes: bool, thread: threading.Thread | None = None) -> None:
        runner = Caller.current().runner
        self._runner: Final = weakref.ref(runner)
        self._is_in_thread: Final = isinstance(runner, threading.Thread)
        self.thread = None if thread is None else weakref.ref(thread)
        self._place: Final = place
        self._guards_writes: Final = guards_writes
        self._mark: Token[None] | None = None
        self.state = _State.OPEN
        # The acquisition with which the block has begun. It is None before that, and after the block has ended.
        self.acquisition: Acquisition | None = None

    def enter(self, acquisition: Acquisition) -> None:
        """Put the current context inside the block, which must end in the same context."""
        self._mark = _context_mark.set(None)
        self.join(acquisition)

    def join(self, acquisition: Acquisition) -> None:
        """Put the current context inside the block, under `acquisition` in place of any earlier one."""
        others = (each for each in _entries.get() if each.block is not self and not each.is_over)
        _entries.set((*others, _Entry(self, acquisition, self._guards_writes)))
        if self._guards_writes:
            acquisition.block_writes.expect()

    def end(self) -> None:
        """End the block, and take the current context out of it."""
        mark, self._mark = self._mark, None
        state = _State.FORGOTTEN
        if mark is not None:
            with contextlib.suppress(ValueError):
                _context_mark.reset(mark)
                state = _State.ENDED
        _entries.set(tuple(each for each in _entries.get() if each.block is not self))
        self.state, self.acquisition = state, None

    def forget(self) -> None:
        """End the block on behalf of a context that has failed to call `end`."""
        if self.state is _State.OPEN:
            self.state, self.acquisition, self._mark = _State.FORGOTTEN, None, None

    def excludes(self, caller: Caller) -> bool:
        """Return whether this block has lost its lock, and belongs to a task or thread other than `caller`.

        That caller must not acquire the same lock object. The block's guarded writes would be accepted under the new
        holder's fencing token, and the end of the block would release the new holder's lock.
        """
        runner = self._runner()
        acquisition = self.acquisition
        if acquisition is None or not acquisition.is_lost:
            return False
        # The context identifies the block's own code, because a server's pooled thread may enter a block for one
        # request and then serve another.
        if any(each.block is self for each in caller.entries):
            return False
        # A task that has ended entered the block on behalf of an unknown one, as `asyncio.wait_for` does. A pooled
        # thread, however, may end while the request that has entered the block goes on.
        return self._is_in_thread or (isinstance(runner, asyncio.Task) and not runner.done())


def still_open(blocks: tuple[OpenBlock, ...]) -> tuple[OpenBlock, ...]:
    """Return those of `blocks` that have acquired their lock and have not ended."""
    return tuple(each for each in blocks if each.acquisition is not None)


def guarding_locks(client: PoolSlot) -> list[Acquisition]:
    """Return the locks that guard the current context's writes through `client` by default, innermost first."""
    locks: list[Acquisition] = []
    inner_prefixes: set[bytes] = set()
    for block, acquisition, guards_writes in reversed(_entries.get()):
        if not guards_writes or acquisition.context.pool_slot is not client or block.state is _State.FORGOTTEN:
            continue
        if not acquisition.guards_block or acquisition in locks[-1:]:
            continue
        if (place := block._place) is not None:
            # A task that has taken its block's lock anew is a rightful holder, although that block has lost the lock.
            # The open block of another reader still counts, because it may hold its lock too.
            if place.prefix in inner_prefixes and (place.holders_max == 1 or block.state is _State.ENDED):
                continue
            inner_prefixes.add(place.prefix)
        locks.append(acquisition)
    return locks


def guarding_blocks(client: PoolSlot) -> GuardingBlocks:
    """Return the blocks that determine `guarding_locks`. Callers with equal results have the same default guards."""
    if not (entries := _entries.get()):
        return ()
    return tuple(
        each
        for each in entries
        if each.guards_writes and each.acquisition.context.pool_slot is client and not each.is_over
    )


def inside_blocks(blocks: GuardingBlocks) -> contextlib.AbstractContextManager[None]:
    """Give the writes of the `with` body the default guards of the caller for whom `guarding_blocks` gave `blocks`."""
    return set_during_block(_entries, blocks)


def continue_under(acquisition: Acquisition, blocks: Collection[OpenBlock]) -> None:
    """Make a new `acquisition` guard the rest of those `blocks` that the current context is inside."""
    for entry in _entries.get() if blocks else ():
        if entry.block in blocks:
            entry.block.join(acquisition)


def stop_guarding(blocks: Collection[OpenBlock]) -> None:
    """Make `blocks` guard no more writes of the current context. The tasks that it has started stay guarded."""
    if blocks:
        _entries.set(
            tuple(each._replace(guards_writes=False) if each.block in blocks else each for each in _entries.get())
        )


def guard_only_by(block: OpenBlock) -> None:
    """Make the open `block` the only one that guards the writes of the current context, which must be a fresh copy."""
    assert block.acquisition is not None, "the block must be open"
    _entries.set(_unguarding_entries())
    block.join(block.acquisition)


def outside_blocks() -> contextlib.AbstractContextManager[None]:
    """Make no enclosing block guard the writes of the `with` body, or of the tasks that it starts."""
    return set_during_block(_entries, _unguarding_entries())


def _unguarding_entries() -> tuple[_Entry, ...]:
    return tuple(each._replace(guards_writes=False) for each in _entries.get())


def waits_for_itself(thread: threading.Thread, place: Place) -> bool:
    """Return whether `thread` already holds so many locks at `place` that it cannot get another one.

    A block counts only if both the context and the thread have entered it. A new thread may inherit the context, and a
    server's pooled thread may enter a block for one request and then serve another. The blocks of asyncio tasks do not
    count, because `asyncio.timeout` or a cancellation may end their wait.
    """
    limits = {
        acquisition: held.holders_max
        for block, acquisition, _ in _entries.get()
        if (held := block._place) is not None
        and held.prefix == place.prefix
        and block.thread is not None
        and block.thread() is thread
        and acquisition.is_held
        and not set(held.addresses).isdisjoint(place.addresses)
    }
    return len(limits) >= min([place.holders_max, *limits.values()])
