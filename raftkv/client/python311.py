"""Remedies for the cancellations that Python 3.11 drops. Delete this module and its uses with that version.

On Python 3.11, `asyncio.wait_for` ignores a cancellation that arrives in the same turn of the event loop as its result.
That is common after a pause of the process, and in a busy task when its program ends. The task then runs on, and looks
exactly like a task that is cleaning up. So both remedies first leave time for an ordinary cleanup:

- `RepeatedCancellation` stops the body of a block that has lost its lock. `defers_repeats` protects our own cleanups.
- `Survivors` tells a client to close itself, so that `Closed` ends a task that keeps its program from exiting.

On later versions of Python, they do nothing.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import sys
import weakref
from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar, cast

from raftkv.common.cancelling import being_cancelled

CleanupT = TypeVar("CleanupT", bound=Callable[..., Coroutine[Any, Any, None]])

LOG: Final = logging.getLogger("raftkv")
DROPS_CANCELLATIONS: Final = sys.version_info < (3, 12)
ADVICE: Final = (
    " On Python 3.11, asyncio.wait_for can also drop a cancellation, so use asyncio.timeout instead."
    if DROPS_CANCELLATIONS
    else ""
)
REPEAT_AFTER_S: Final = 10.0
REPEAT_MESSAGE: Final = "the lock was lost, and its block is still open"
SURVIVAL_MAX_S: Final = 20.0
SURVIVAL_REASON: Final = f"the program has cancelled all tasks, and one was still running {SURVIVAL_MAX_S:g} s later"

_repeating: Final[weakref.WeakSet[RepeatedCancellation]] = weakref.WeakSet()


class RepeatedCancellation:
    """Calls `cancel` with a message every `REPEAT_AFTER_S` seconds, until it returns False or `stop` is called."""

    def __init__(self, cancel: Callable[[str], bool]) -> None:
        self._cancel = cancel
        self._timer: asyncio.TimerHandle | None = None
        if DROPS_CANCELLATIONS:
            _repeating.add(self)
            self._schedule()

    def stop(self) -> None:
        """Make no more calls."""
        _repeating.discard(self)
        if self._timer is not None:
            self._timer.cancel()

    def _schedule(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(REPEAT_AFTER_S, self._repeat)

    def _repeat(self) -> None:
        if self._cancel(REPEAT_MESSAGE):
            self._schedule()
        else:
            self.stop()


def defers_repeats(cleanup: CleanupT) -> CleanupT:
    """Decorate a cleanup so that a `RepeatedCancellation` takes effect only after the cleanup has finished.

    Use this for a cleanup that users may await inside a lock's block, and that cannot finish in the background. Any
    other cancellation still interrupts the cleanup.
    """

    @functools.wraps(cleanup)
    async def call(*args: Any, **kwargs: Any) -> None:
        if _repeating and being_cancelled():
            await _wait_despite_repeats(asyncio.create_task(cleanup(*args, **kwargs), name="raftkv cleanup"))
        else:
            await cleanup(*args, **kwargs)

    return cast("CleanupT", call) if DROPS_CANCELLATIONS else cleanup


async def _wait_despite_repeats(task: asyncio.Task[None]) -> None:
    cancellation: asyncio.CancelledError | None = None
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            cancellation = error
            if error.args != (REPEAT_MESSAGE,):
                task.cancel(*error.args)
    task.result()
    if cancellation is not None:
        raise cancellation


class Survivors:
    """Follows the tasks from before a shutdown, to find those that run on although they were cancelled.

    The survivors are overdue once they have been alone for `SURVIVAL_MAX_S` seconds.
    """

    def __init__(self, on_overdue: Callable[[], None]) -> None:
        self._on_overdue = on_overdue
        self._tasks: list[asyncio.Task[Any]] = []
        self._cancelling_task: asyncio.Task[Any] | None = None
        self._alone_since: float | None = None
        self._earlier_requests: Final[weakref.WeakKeyDictionary[asyncio.Task[Any], int]] = weakref.WeakKeyDictionary()
        self._future: _ObservedFuture | None = None
        self.are_overdue = False

    @property
    def are_alone(self) -> bool:
        """Whether there are survivors, and all other tasks from before the shutdown have ended."""
        return self._alone_since is not None

    def note_caller(self) -> None:
        """Note the cancellations that the current task has had before any shutdown. A failed TaskGroup leaves one."""
        task = None if self._future is None else asyncio.current_task(self._future.get_loop())
        if task is not None and (task.cancelling() or task in self._earlier_requests):
            self._earlier_requests[task] = task.cancelling()

    def new_future(self) -> asyncio.Future[None]:
        """Return a future for a task to await. The shutdown begins at the moment when that task is cancelled.

        The task itself would learn of that a turn too late, after a survivor's next `wait_for` has started a new task.
        """
        if not DROPS_CANCELLATIONS:
            return asyncio.Future()
        self._future = _ObservedFuture(lambda loop: self._note_tasks(loop, asyncio.current_task(loop)))
        return self._future

    def begin(self) -> None:
        """Note the present tasks if the future has missed the shutdown, for example because nothing awaited it yet."""
        if self._future is not None and not self._future.done():
            self._note_tasks(self._future.get_loop(), None)

    def _note_tasks(self, loop: asyncio.AbstractEventLoop, cancelling_task: asyncio.Task[Any] | None) -> None:
        self._tasks = list(asyncio.all_tasks(loop))
        self._cancelling_task = cancelling_task
        self._alone_since = None

    def review(self, now: float) -> None:
        """Log an error and call `on_overdue` if the survivors have just become overdue."""
        if self.are_overdue:
            return
        had_spared_tasks = not all(map(self._is_cancelled, self._tasks))
        self._tasks = [task for task in self._tasks if not task.done()]
        has_spared_tasks = not all(map(self._is_cancelled, self._tasks))
        if had_spared_tasks and not has_spared_tasks:
            # If `main` has just ended, `asyncio.run` has cancelled the newer tasks. An idle client has no task that
            # would notice this second shutdown.
            self._tasks = list(filter(self._is_cancelled, asyncio.all_tasks()))
        if has_spared_tasks or not self._tasks:
            self._alone_since = None
        elif self._alone_since is None:
            self._alone_since = now
        elif now >= self._alone_since + SURVIVAL_MAX_S:
            self.are_overdue = True
            text = "raftkv client: closing, because %s: %r. It may have caught CancelledError, or be cleaning up.%s"
            LOG.error(text, SURVIVAL_REASON, self._tasks[0], ADVICE)
            self._on_overdue()

    def _is_cancelled(self, task: asyncio.Task[Any]) -> bool:
        return task is not self._cancelling_task and task.cancelling() > self._earlier_requests.get(task, 0)

    def forget(self) -> None:
        """Let go of the tasks, because the shutdown is over."""
        self._tasks = []
        self._cancelling_task = None
        self._alone_since = None


class _ObservedFuture(asyncio.Future[None]):
    """A future that reports its cancellation at once, whereas a done callback runs in the next turn of the loop."""

    def __init__(self, on_cancel: Callable[[asyncio.AbstractEventLoop], None]) -> None:
        super().__init__()
        self._on_cancel = on_cancel

    def cancel(self, msg: Any = None) -> bool:
        self._on_cancel(self.get_loop())
        return super().cancel(msg)
