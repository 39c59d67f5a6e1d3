"""Workarounds for task cancellations that Python 3.11 drops. Delete this module when support for 3.11 ends.

On Python 3.11, `asyncio.wait_for` ignores a cancellation that arrives in the same iteration of the event loop as its
result. That is common after the process was paused, and in a busy task when its program ends. The task then keeps
running, and looks exactly like a task that is cleaning up. So both workarounds first leave time for an ordinary
cleanup:

- `RepeatedCancellation` cancels the body of an `async with` block again after the block has lost its lock.
  `defers_repeats` protects the SDK's own cleanups from these repeated cancellations.
- `Survivors` tells a client to close itself, so that `Closed` ends a task that keeps its program from exiting.

On later versions of Python, the workarounds do nothing.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import math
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
REVIEW_INTERVAL_S: Final = 0.25
SURVIVAL_MAX_S: Final = 20.0
SURVIVAL_REASON: Final = f"the program has cancelled all tasks, and one was still running {SURVIVAL_MAX_S:g} s later"

_repeating: Final[weakref.WeakSet[RepeatedCancellation]] = weakref.WeakSet()


class RepeatedCancellation:
    """Cancels a task again and again after it has lost a lock, in case Python 3.11 has dropped the first cancellation.

    This object calls `cancel` with a message every `REPEAT_AFTER_S` seconds, until `cancel` returns False or `stop` is
    called.

    Nested `async with` blocks often lose their locks together. The cancellation for one block would then interrupt the
    cleanup that the cancellation for another block has started. So while several blocks have lost their locks, a call
    of `cancel` is skipped if anybody else has cancelled the task during the interval. `other_requests` returns the
    number of those cancellations.
    """

    def __init__(self, cancel: Callable[[str], bool], other_requests: Callable[[], int]) -> None:
        self._cancel = cancel
        self._other_requests = other_requests
        self._timer: asyncio.TimerHandle | None = None
        if DROPS_CANCELLATIONS:
            _repeating.add(self)
            self._schedule()

    def stop(self) -> None:
        """Stop repeating the cancellation."""
        _repeating.discard(self)
        if self._timer is not None:
            self._timer.cancel()

    def _schedule(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(REPEAT_AFTER_S, self._repeat, self._other_requests())

    def _repeat(self, earlier_requests: int) -> None:
        is_left_out = len(_repeating) > 1 and self._other_requests() > earlier_requests
        if is_left_out or self._cancel(REPEAT_MESSAGE):
            self._schedule()
        else:
            self.stop()


def defers_repeats(cleanup: CleanupT) -> CleanupT:
    """Decorate a cleanup function so that a `RepeatedCancellation` takes effect only after the cleanup has finished.

    Use this for a cleanup that users may await inside the `async with` block of a lock, and that cannot finish in the
    background. Any other cancellation still interrupts the cleanup.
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
    """Finds the tasks that keep running after a *shutdown*, which is when the program cancels all its tasks.

    This class tracks the tasks that existed when the shutdown began. A task is *spared* if it has cancelled the others,
    or if it was once seen without a pending cancellation. It stays spared, because a failed TaskGroup may later make it
    look cancelled. The other tasks are the *survivors*. They are *overdue* if they still run `SURVIVAL_MAX_S` seconds
    after the last spared task has ended.
    """

    def __init__(self, on_overdue: Callable[[], None]) -> None:
        self._on_overdue = on_overdue
        self._future: _ObservedFuture | None = None
        self._survivors: set[asyncio.Task[Any]] = set()
        self._spared: set[asyncio.Task[Any]] = set()
        # The next two dicts map each task to its `Task.cancelling()` count. The first has the count at the task's last
        # SDK call, and the second has the count at the last `review`.
        self._counts_at_call: Final[weakref.WeakKeyDictionary[asyncio.Task[Any], int]] = weakref.WeakKeyDictionary()
        self._counts_at_review: dict[asyncio.Task[Any], int] = {}
        self._reviewed_at = -math.inf
        self._alone_since: float | None = None
        self.are_overdue = False

    @property
    def are_alone(self) -> bool:
        """Whether, of the tracked tasks, some cancelled ones still run and all uncancelled ones have ended."""
        return self._alone_since is not None

    def note_caller(self) -> None:
        """Record how often the current task has been cancelled so far.

        Those cancellations are then not mistaken for a later shutdown, in which the program cancels all its tasks.
        """
        task = None if self._future is None else asyncio.current_task(self._future.get_loop())
        if task is not None and (task.cancelling() or task in self._counts_at_call):
            self._counts_at_call[task] = task.cancelling()

    def new_future(self) -> asyncio.Future[None]:
        """Return a future for a task to await. Cancelling that task signals that the program is cancelling all tasks.

        The future notices the cancellation at once, and records which tasks exist. The task itself would notice it one
        iteration of the event loop later, when another cancelled task may already have called `wait_for` again and so
        created a new task.
        """
        if not DROPS_CANCELLATIONS:
            return asyncio.Future()
        self._future = _ObservedFuture(self._on_cancel)
        return self._future

    def begin(self) -> None:
        """Start tracking all current tasks, unless the future from `new_future` has noticed that they were cancelled.

        That future misses the cancellation of all tasks if, for example, no task was awaiting it yet.
        """
        if self._future is not None and not self._future.done():
            self._follow(asyncio.all_tasks(self._future.get_loop()))

    def review(self, now: float) -> None:
        """Check which of the tracked tasks are still running although they were cancelled.

        Once they have outlasted the other tracked tasks by `SURVIVAL_MAX_S` seconds, log an error and call
        `on_overdue`.
        """
        if self.are_overdue or now < self._reviewed_at + REVIEW_INTERVAL_S:
            return
        self._reviewed_at = now
        if self._has_main_just_ended():
            self._counts_at_call.clear()
            self._follow(set(self._counts_at_review))
        self._spared |= {task for task in self._survivors if task.cancelling() <= self._counts_at_call.get(task, 0)}
        self._spared = {task for task in self._spared if not task.done()}
        self._survivors = {task for task in self._survivors - self._spared if not task.done()}
        self._counts_at_review = {task: task.cancelling() for task in asyncio.all_tasks()} if self._spared else {}
        if self._spared or not self._survivors:
            self._alone_since = None
        elif self._alone_since is None:
            self._alone_since = now
        elif now >= self._alone_since + SURVIVAL_MAX_S:
            self.are_overdue = True
            text = "raftkv client: closing, because %s: %r. It may have caught CancelledError, or be cleaning up.%s"
            LOG.error(text, SURVIVAL_REASON, next(iter(self._survivors)), ADVICE)
            self._on_overdue()

    def forget(self) -> None:
        """Stop tracking the tasks that existed when the program cancelled all tasks, because that shutdown is over."""
        self._follow(set())

    def _follow(self, tasks: set[asyncio.Task[Any]]) -> None:
        self._survivors = tasks
        self._spared = set()
        self._counts_at_review = {}
        self._alone_since = None

    def _on_cancel(self, loop: asyncio.AbstractEventLoop) -> None:
        self._follow(asyncio.all_tasks(loop))
        if not loop.is_running():
            # The loop is stopped, so this is the end of `asyncio.run`, which cancels every task.
            self._counts_at_call.clear()
        elif (cancelling_task := asyncio.current_task(loop)) is not None:
            self._spared.add(cancelling_task)

    def _has_main_just_ended(self) -> bool:
        """Return whether an uncancelled task has ended and all others were cancelled, since the last `review`.

        That indicates that the program's main task has ended, and that all tasks are being cancelled for a second time.
        An idle client would otherwise miss this, because the first cancellation has left it without a task of its own.
        """
        counts = self._counts_at_review
        has_ended = any(task.done() and task in counts for task in self._spared)
        return has_ended and all(task.done() or task.cancelling() > count for task, count in counts.items())


class _ObservedFuture(asyncio.Future[None]):
    """A future that reports its cancellation at once. A done callback would run only in the next loop iteration."""

    def __init__(self, on_cancel: Callable[[asyncio.AbstractEventLoop], None]) -> None:
        super().__init__()
        self._on_cancel = on_cancel

    def cancel(self, msg: Any = None) -> bool:
        self._on_cancel(self.get_loop())
        return super().cancel(msg)
