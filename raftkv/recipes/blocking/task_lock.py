"""The lock that the function of a blocking task gets. It also tells the function when to end."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from raftkv.client import BlockingLock, LockState, NotLeading
from raftkv.client.for_recipes import LostEvent, as_coroutine

LOG: Final = logging.getLogger("raftkv")


class _Notice(LostEvent):
    """An event that remembers whether anybody has seen it set."""

    was_seen = False

    def is_set(self) -> bool:
        if is_set := super().is_set():
            self.was_seen = True
        return is_set


class TaskLock(BlockingLock):
    """A lock that appears lost once its task is stopping. It is still held, so `guard` stays valid."""

    def __init__(self, real: BlockingLock, is_stopping: Callable[[], bool]) -> None:
        super().__init__(real._lock, real._loop_thread)
        self.has_aborted = False  # whether `check` has raised although the lock is held
        self._is_stopping = is_stopping
        self._notice = _Notice(lambda: is_stopping() or real.lost.is_set(), real.remaining)
        self.lost = self._notice
        self._over: asyncio.Future[None] = real._loop_thread.loop.create_future()

    @property
    def was_notified(self) -> bool:
        """Whether the work has learned that it should end. Work that has not has run to completion."""
        return self._notice.was_seen

    @property
    def is_really_held(self) -> bool:
        """Whether the lock is held, stopping or not."""
        return super().held

    @property
    def state(self) -> LockState:
        return LockState.LOST if self.lost.is_set() else super().state

    @property
    def held(self) -> bool:
        return not self.lost.is_set() and super().held

    def remaining(self) -> float:
        return 0.0 if self.lost.is_set() else super().remaining()

    def check(self) -> None:
        is_over = self.lost.is_set()
        super().check()
        if is_over:
            self.has_aborted = True
            raise NotLeading("this task was stopped", code="LOCK_LOST")

    def when_lost(self, callback: Callable[[], None]) -> None:
        def tell() -> None:
            self._notice.was_seen = True
            try:
                callback()
            except Exception:
                LOG.exception("raftkv leader task: the callback %r failed", callback)

        self._loop_thread.run(as_coroutine(lambda: tell() if self._over.done() else self.when_over(tell)))

    def when_over(self, callback: Callable[[], None]) -> None:
        """Like `when_lost`, but without telling the work. Call it in the loop thread."""
        self._over.add_done_callback(lambda _: callback())

    def end(self) -> None:
        """Wake whatever waits for the loss. Call it in the loop thread."""
        self.lost.set()
        if not self._over.done():
            self._over.set_result(None)
