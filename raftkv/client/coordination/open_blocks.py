"""`OpenBlock` keeps a lock object from being acquired while another task or thread is inside a block that has lost it.

The code in that block uses the same object. Its guarded writes would be accepted under the new holder's fencing token,
and the end of its block would release the new holder's lock.
"""

from __future__ import annotations

import asyncio
import threading
import weakref
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raftkv.client.coordination.nesting import BLOCKS_MAX

if TYPE_CHECKING:
    from raftkv.client.coordination.base_lock import Acquisition

Runner: TypeAlias = "asyncio.Task[Any] | threading.Thread"

# The blocks that the current context has entered. A task that is started inside a block inherits them.
_entered: Final = ContextVar[tuple["OpenBlock", ...]]("raftkv open lock blocks", default=())


@dataclass(frozen=True, slots=True)
class Caller:
    """The task or thread that calls a method of a lock, and the blocks in which that task or thread was started."""

    runner: Runner
    blocks: tuple[OpenBlock, ...]

    @classmethod
    def current(cls) -> Caller:
        """Return the current task, or the current thread if it runs no task."""
        try:
            task = asyncio.current_task()
        except RuntimeError:
            task = None
        return cls(task or threading.current_thread(), _entered.get())


class OpenBlock:
    """One `with` or `async with` block of a lock. Create this object in the task or thread that enters the block."""

    def __init__(self) -> None:
        caller = Caller.current()
        self._runner: Final = weakref.ref(caller.runner)
        self._is_in_thread: Final = isinstance(caller.runner, threading.Thread)
        # The acquisition with which the block has begun. It is None before that, and after the block has ended.
        self.acquisition: Acquisition | None = None
        _entered.set((*still_open(caller.blocks[-BLOCKS_MAX:]), self))

    def end(self) -> None:
        """Note that the block has ended. Any thread may call this."""
        self.acquisition = None

    def excludes(self, caller: Caller) -> bool:
        """Return whether this block has lost its lock, and belongs to a task or thread other than `caller`."""
        runner = self._runner()
        acquisition = self.acquisition
        if acquisition is None or not acquisition.is_lost:
            return False
        # The context identifies the block's own code, because a server's pooled thread may enter a block for one
        # request and then serve another. The runner counts only if the context may have forgotten the block.
        if self in caller.blocks or (runner is caller.runner and len(caller.blocks) > BLOCKS_MAX):
            return False
        # A task that has ended entered the block on behalf of an unknown one, as `asyncio.wait_for` does. A pooled
        # thread, however, may end while the request that has entered the block goes on.
        return self._is_in_thread or (isinstance(runner, asyncio.Task) and not runner.done())


def still_open(blocks: tuple[OpenBlock, ...]) -> tuple[OpenBlock, ...]:
    """Return those of `blocks` that have acquired their lock and have not ended."""
    return tuple(each for each in blocks if each.acquisition is not None)
