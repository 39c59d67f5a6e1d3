"""`TaskLock`, the lock that a blocking task passes to the user's function. It also signals when to stop."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final

from raftkv.client import BlockingLock, Lock, LockState, NotLeading
from raftkv.client.for_recipes import LoopThread, LostEvent, as_coroutine

LOG: Final = logging.getLogger("raftkv")
STOPPED_REASON: Final = "this task was stopped"


class _Notice(LostEvent):
    """The `lost` event of a `TaskLock`. It records whether `is_set` has ever returned True."""

    was_seen = False

    def is_set(self) -> bool:
        if is_set := super().is_set():
            self.was_seen = True
        return is_set


class TaskLock(BlockingLock):
    """A lock that appears lost to the user's function once its task is stopping.

    A stop does not release the real lock, so `guard` stays valid.
    """

    def __init__(self, real: Lock, loop_thread: LoopThread, is_stopping: Callable[[], bool]) -> None:
        super().__init__(real, loop_thread)
        # True once `check` has raised only because the task is stopping, while the real lock was still held.
        self.has_aborted = False
        self._is_stopping = is_stopping
        # The message of `check` if the user's function must end although its task goes on.
        self._why_ended = STOPPED_REASON
        self._notice = _Notice(lambda: is_stopping() or real.state is LockState.LOST, real.remaining)
        self.lost = self._notice
        self._over: asyncio.Future[None] = loop_thread.loop.create_future()

    @property
    def was_notified(self) -> bool:
        """Whether the user's function has seen that the lock is lost or the task is stopping.

        A function that returns without having seen this counts as having run to completion.
        """
        return self._notice.was_seen

    @property
    def is_really_held(self) -> bool:
        """Whether the real lock is held. Unlike `held`, this stays True while the task is stopping."""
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
            raise NotLeading(STOPPED_REASON if self._is_stopping() else self._why_ended, code="LOCK_LOST")

    def when_lost(self, callback: Callable[[], None]) -> None:
        def tell() -> None:
            self._notice.was_seen = True
            try:
                callback()
            except Exception:
                LOG.exception("raftkv leader task: the callback %r failed", callback)

        def register() -> None:
            if self._over.done():
                tell()
            else:
                self._over.add_done_callback(lambda _: tell())

        self._loop_thread.run(as_coroutine(register))

    def end(self, reason: str = STOPPED_REASON) -> None:
        """Set `lost`, and run the `when_lost` callbacks. Call this only in the event-loop thread.

        `check` raises an error with this `reason` from now on, unless the real lock is lost or the task is stopping.
        """
        self._why_ended = reason
        self.lost.set()
        if not self._over.done():
            self._over.set_result(None)
