"""The blocking `LeaderTask` and `ScheduledTask`.

Their asyncio twins run in the client's event-loop thread, and call the user's function through a `Bridge`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
import warnings
from collections.abc import Awaitable, Callable
from contextvars import copy_context
from datetime import tzinfo
from functools import partial
from typing import Any, Final, Generic, Self, TypeVar

from raftkv.client import BlockingLeadership, Client, Closed, ConfigError, Duration, Leadership, RaftkvError, Text
from raftkv.client.for_recipes import LoopThread, Wrapper, body_of, guard_work_by
from raftkv.common.context_variables import copy_user_context
from raftkv.host_process import ctrl_c, sigterm
from raftkv.recipes.blocking.bridge import Bridge, Call
from raftkv.recipes.blocking.task_lock import TaskLock
from raftkv.recipes.coordination import leader_task, scheduled_task
from raftkv.recipes.coordination.job_retention import KEEP_DEFAULT_S
from raftkv.recipes.support.names import Named
from raftkv.recipes.support.sync_async_checks import call_synchronous, check_client, check_synchronous
from raftkv.recipes.support.trouble import ends_work

T = TypeVar("T")
LOG: Final = logging.getLogger("raftkv")
PAUSE_S: Final = 0.5
ADVICE_AFTER_LOSS: Final = (
    "This process cannot campaign again until the work ends, so let the work test `held`, `check()` or `lost`."
)


class _TaskLeadership(TaskLock, BlockingLeadership):
    """A leadership that appears lost once its task is stopping."""


class _Runner:
    """Runs the asyncio `task` for a blocking one, in the calling thread or in a background thread.

    Attributes:
        hold: the leadership as the latest call of the user's function sees it, or None before the first call.
    """

    def __init__(self, task: leader_task.LeaderTask[Any], loop_thread: LoopThread, pause_s: float | None) -> None:
        task._pause_s = pause_s
        self._task = task
        self._loop_thread = loop_thread
        self.bridge = Bridge(loop_thread)
        self.hold: _TaskLeadership | None = None
        self._thread: threading.Thread | None = None
        # Each run takes this lock, because the task has only one bridge and one leadership.
        self._running = threading.Lock()

    def is_stopping(self) -> bool:
        return self._task._is_stopping or sigterm.received()

    def stop(self, withdraw: Callable[[], object]) -> None:
        """Mark the task as stopping, and leave the rest to `withdraw` in the loop thread, as a signal handler must."""
        self._task._is_stopping = True
        # SIGTERM has cancelled the task already. A second cancellation would interrupt its resignation.
        if not sigterm.received():
            self._loop_thread.schedule_release(withdraw)

    def run(self, name: Text) -> Any:
        self._begin(name)
        try:
            self._task._election.campaign(b"")._warn_if_nested(threading.current_thread())
            sigterm.install(self)
            return self._run(self._task._campaign_until_done)
        finally:
            sigterm.uninstall(self)
            self._running.release()

    def _begin(self, name: Text) -> None:
        if not self._running.acquire(blocking=False):
            raise ConfigError("task", f"{name!r} is already running; use either its `with` block or `run()`")
        self._task._user_context = copy_user_context()

    def start(self, name: Text) -> None:
        if self._thread is not None:
            raise ConfigError("task", f"{name!r} has already been started")
        self._begin(name)
        thread = threading.Thread(target=self._run_in_background, args=(name,), name="raftkv-leader-task", daemon=True)
        sigterm.install(self)
        try:
            thread.start()
        except RuntimeError:
            self._running.release()
            raise
        self._thread = thread

    def stop_and_wait(self, stop: Callable[[], None]) -> None:
        assert self._thread is not None
        try:
            stop()
            ctrl_c.join(self._thread)
        finally:
            sigterm.uninstall(self)

    def _run_in_background(self, name: Text) -> None:
        try:
            with contextlib.suppress(Closed):
                self._run(self._task._campaign_despite_errors)
        except SystemExit:
            # Log the exit, because SystemExit would otherwise end this thread silently.
            LOG.exception("raftkv leader task %r: the work has called sys.exit, which ends the task", name)
        finally:
            self._running.release()

    def _run(self, campaign: Callable[[], Awaitable[T]]) -> T | None:
        self.bridge = Bridge(self._loop_thread)
        # `stop` cannot miss the new bridge, because it sets its flag before it looks for one.
        return None if self._task._is_stopping else self.bridge.run(partial(self._task._run, campaign))

    def new_hold(self, title: str) -> _TaskLeadership:
        """Return the leadership for a call of the user's function, which the log calls `title`."""
        leadership = self._task._leadership
        assert leadership is not None
        body = body_of(leadership)
        body.description, body.advice = title, ADVICE_AFTER_LOSS
        self.hold = _TaskLeadership(leadership, self._loop_thread, self.is_stopping)
        return self.hold

    async def call(self, function: Callable[[Any], T], argument: object, hold: _TaskLeadership) -> T:
        """Call `function` in the thread that runs the task, with the current context variables."""

        def call() -> T:
            guard_work_by(hold._lock, threading.current_thread())
            return call_synchronous(function, argument)

        started: Call[T] = self.bridge.hand_over(Call(copy_context().run, call))
        return await started.result(hold.end, may_exit=True)


# Docstring generated by scripts/blocking, from its Args section on.
class LeaderTask(Named, Wrapper, Generic[T]):
    """Runs the function `work` in one process at a time, the leader of an election.

    `work` is a plain function, which gets a `BlockingLeadership`. When `work` returns, this process resigns, and the
    next candidate runs its own `work`. If this process loses the leadership, `work` is not interrupted. Instead,
    `leadership.held` becomes False, `leadership.check()` raises, and `leadership.lost` is set. `work` must check one of
    them and end, because the process becomes a candidate again only once `work` has returned or raised. An error is
    logged if `work` is still running `ttl` seconds after the loss.

    `work` is asked to end in the same way when the task is stopped by `stop`, or by the end of a `with` block. SIGTERM
    also stops the task, provided that the main thread has started the task and the application does not handle the
    signal. The process then exits once it has resigned, or after 20 s.

    Call `run`, or use `with LeaderTask(...):` to run the task in the background until the block ends, for example in a
    web framework's lifespan. In the background, an error of `work` is logged, and the task starts again.

    This class is for blocking code. Its asyncio twin is `raftkv.recipes.LeaderTask`.

    ```python
    import time

    def send_heartbeats(leadership: raftkv.BlockingLeadership) -> None:
        while not leadership.lost.wait(0.1):
            client.put("scheduler/heartbeat", "alive")

    with LeaderTask(client, "scheduler", send_heartbeats):
        time.sleep(0.5)  # a service stays here
    ```

    Args:
        client: a client of a raftkv or etcd cluster.
        name: the name of the election.
        work: called with the leadership each time this process becomes the leader. The leadership guards the writes
            that `work` makes through `client`, so the cluster rejects those of a former leader.
        value: what `election.observe()` shows while this process is the leader; by default `HOST:PID`.
        ttl: the time to live of this process's lease, in seconds. An unresponsive leader loses its leadership when
            the lease expires.
        record: whether the cluster keeps the task's run records for `Jobs`.
        keep: seconds to keep the run records after the task has stopped. None keeps them until the job is removed.
            Under a quota, records that would expire are deleted at once, unless another process stands by, or the task
            has failed and the quota is less than half full. Each client leaves behind the records of at most 1,000
            stopped tasks.

    Each call of `work` gets a fresh copy of the context variables with which the task was started, such as an ORM's
    connections or bound log fields. An enclosing `deadline` or lock does not apply to `work`. The copy is shallow, so
    the calls share objects such as a database session or the `decimal` context. Start the task outside any request or
    transaction, or have `work` open its own session.

    Blocking API:
        To let `work` finish, call `run` instead of using a block. If leaving the block normally aborts `work` at its
        `check()`, you get a `RuntimeWarning`, unless you have called `stop` in the block.

        After lost leadership or a failed campaign, the task pauses for `pause_s` seconds. With None, it backs off like
        the asyncio task.
    """

    def __init__(
        self,
        client: Client,
        name: Text,
        work: Callable[[BlockingLeadership], T],
        *,
        value: Text = b"",
        ttl: Duration = 10.0,
        pause_s: float | None = 0.5,
        record: bool = True,
        keep: Duration | None = KEEP_DEFAULT_S,
    ) -> None:
        check_client(client, Client)
        check_synchronous("work", work)
        self._name = name
        self._work = work
        self._wrapped = leader_task.LeaderTask(
            client.async_client, name, self._call_work, value=value, ttl=ttl, record=record, keep=keep
        )
        self._wrapped._has_noticed = self._has_noticed
        self._runner = _Runner(self._wrapped, client.loop_thread, pause_s)
        self._was_stop_seen = False

    def __enter__(self) -> Self:
        """Run the task in a thread until the block ends. The end of the block calls `stop`, and waits for `work`."""
        self._runner.start(self._name)
        return self

    def __exit__(self, kind: object = None, *_: object) -> None:
        is_unasked = kind is None and not self._runner.is_stopping()
        self._runner.stop_and_wait(self.stop)
        if is_unasked and self._runner.hold is not None and self._runner.hold.has_aborted:
            text = (
                f"raftkv leader task {self._name!r}: the end of the `with` block has aborted the work at its `check()`."
                " To wait for the work, call `run()` instead. To stop it on purpose, call `stop()` in the block"
            )
            warnings.warn(text, RuntimeWarning, stacklevel=2)

    # Docstring generated by scripts/blocking.
    @property
    def leading(self) -> bool:
        """Whether this process is guaranteed to be the leader now. Checks the local clock only."""
        return self._wrapped.leading

    # Docstring generated by scripts/blocking.
    @property
    def times_led(self) -> int:
        """How many times this process has become leader."""
        return self._wrapped.times_led

    @property
    def stopped(self) -> bool:
        """Whether `stop` was called. `work` can poll this to return early."""
        self._was_stop_seen = self._runner.is_stopping()
        return self._was_stop_seen

    def stop(self) -> None:
        """Stop campaigning, and ask `work` to end. Does not wait. Callable from any thread, and from a signal handler.

        To `work`, the leadership now appears lost: `held` is False, `check` raises, and `lost` is set. But this process
        remains the leader until `work` has ended, so guarded writes still succeed, and `run` still returns the result
        of `work`. If `work` is not running, or raises LockLost, `run` returns None.
        """
        self._runner.stop(self._withdraw)

    def _withdraw(self) -> None:
        # A leader is not cancelled, because it must still record the work's outcome, resign and return the result.
        if self._wrapped._leadership is None:
            self._runner.bridge.cancel_now()
        elif self._runner.hold is not None:
            self._runner.hold.end()

    def run(self) -> T | None:
        """Call `work` whenever this process is the leader, until one call of `work` returns as the leader.

        This process then resigns, and `run` returns the result of `work`. It returns None if `stop` was called before
        this process became leader.

        This process campaigns again if `work` returns after a known loss of the leadership, if `work` raises LockLost
        or NotLeading, or if `work` or a campaign finds the cluster unreachable or full.

        Raises:
            Exception: any other error raised by `work`. This process resigns first.
            Closed: the client was closed.
        """
        result: T | None = self._runner.run(self._name)
        return result

    async def _call_work(self, leadership: Leadership) -> T:
        hold = self._runner.new_hold(f"raftkv leader task {self._name!r}: the work")
        # The leadership may have been lost, or the task stopped, while the start of the run was being recorded.
        leadership.check()
        if self._runner.is_stopping():
            hold.end()
        leadership.when_lost(hold.end)
        try:
            return await self._runner.call(self._work, hold, hold)
        except RaftkvError as error:
            # An outage would not have ended the task, so it is no error of a task that is being stopped.
            if self._runner.is_stopping() and not ends_work(error, has_caller=True):
                LOG.warning("raftkv leader task %r: the work was interrupted: %r", self._name, error)
                raise asyncio.CancelledError from error
            raise

    def _has_noticed(self) -> bool:
        # If `work` has seen that the property `stopped` is True, it may have returned early.
        return self._was_stop_seen or (self._runner.hold is not None and self._runner.hold.was_notified)


class _ScheduledTwin(scheduled_task.ScheduledTask):
    """The asyncio `ScheduledTask`, with a blocking function as its work."""

    runner: _Runner

    async def _run_as_leader(self, leadership: Leadership) -> Any:
        try:
            await super()._run_as_leader(leadership)
        except asyncio.CancelledError:
            # Return instead, so that a stopped task waits for its resignation.
            leadership.check()
        except Exception as error:
            # The error of a run that was stopped has been logged, and does not reach the caller.
            if not self._was_notified(error):
                raise
            leadership.check()

    async def _call_work(self, shift: scheduled_task.Shift, run: scheduled_task.ScheduledRun) -> None:
        hold = self.runner.new_hold(f"raftkv schedule {self._name!r}: the work for {run.time}")
        scheduled_task.attach(run, hold, hold.lost)
        shift.begin_run(run, hold.end)
        await self.runner.call(self._work, run, hold)

    def _was_notified(self, error: BaseException | None) -> bool:
        if isinstance(error, asyncio.CancelledError):
            # The function has not begun, unless it has raised this error itself.
            return super()._was_notified(error)
        # A run that has only exceeded `max_runtime` has failed, and does not end the leadership.
        hold = self.runner.hold
        return hold is not None and hold.was_notified and (self.runner.is_stopping() or not hold.is_really_held)


# Docstring generated by scripts/blocking, from its Args section on.
class ScheduledTask(Named, Wrapper):
    """Runs the function `work` on a schedule, in only one of many processes for each scheduled time.

    The processes elect a leader, which runs `work`. If the leader dies, another process takes over.

    `work` is a plain function. If this process loses the leadership, `work` is not interrupted. Instead, `run.held`
    becomes False, `run.check()` raises, and `run.lost` is set. The same happens when the run exceeds `max_runtime`, and
    when the task is stopped by `stop` or by the end of a `with` block. SIGTERM also stops the task, provided that the
    main thread has started the task and the application does not handle the signal. An error is logged if `work` is
    still running `ttl` seconds after a loss.

    Call `run`, or use `with ScheduledTask(...):` to run the task in the background until the block exits.

    This class is for blocking code. Its asyncio twin is `raftkv.recipes.ScheduledTask`.

    ```python
    import time

    def report(run: ScheduledRun) -> None:
        client.put("reports/latest", str(run.time))

    with ScheduledTask(client, "report", report, every=1):  # or cron="30 2 * * *"
        time.sleep(1.5)  # a service stays here
    ```

    Args:
        client: a raftkv or etcd client.
        name: processes that use the same name share the schedule.
        work: called with a `ScheduledRun`. The leadership guards the writes that `work` makes through `client`, so
            the cluster rejects those of a former leader.
        every: seconds from one scheduled time to the next. The times are counted from 1970-01-01 00:00 UTC, so
            `every=3600` runs on the hour.
        offset: shifts all scheduled times by this many seconds. `every=86400, offset=9000` is daily at 02:30 UTC.
        cron: a cron expression instead of `every`, such as "30 2 * * MON-FRI" or "@daily". The other shortcuts are
            "@hourly", "@midnight", "@weekly", "@monthly", "@yearly" and "@annually".
        timezone: the time zone of `cron`, such as "Europe/Berlin"; the default is UTC. If daylight saving time skips a
            fixed time, the job runs right after the clocks change. If a fixed time occurs twice, the job runs once.
            With a `tzinfo` class of your own, `Jobs` shows no next time, and may take two days to report the job as
            overdue.
        at_least_once: applies if the leader dies, stops or loses leadership during a run. If False, the run stays
            incomplete. If True, the next leader repeats the whole run. After a restore of the cluster, the times that
            had come before it may have run since the backup. If False, they are recorded as missed. If True, the latest
            one runs.
        max_lateness: a run that would start more than this many seconds after its time is recorded as missed instead.
        max_runtime: a run that takes more than this many seconds has failed, and `work` must end. If it has not ended 5
            seconds later, this process resigns, so that another process takes over the later runs.
        skip_after_change: after the schedule has changed, skip the first time of the new schedule if the last run was
            at most half a period earlier. A daily job that moves by a few hours then does not run twice that day.
        owner: the name of this process in the election `<name>/.schedule/leader` and in `Jobs`; by default `HOST:PID`.
        ttl: seconds after which another process takes over from an unresponsive leader.

    If the task is stopped after a run has become due but before `work` has begun, the run is left to the next leader.
    Context variables are passed to `work` as in `LeaderTask`.

    The leader's clock decides when a run is due. A slow clock delays a run, but never repeats it.

    When a process with a different schedule becomes the leader, these rules apply:

    - A time that is on both schedules runs as usual, even after an outage.
    - The first time that is only on the new schedule is skipped if it comes at most half a period after the last run.
      If the two schedules have different periods, the shorter period counts. The skipped time is recorded at once as
      `missed`, with `by_change=True`. A restart with `skip_after_change=False` does not bring it back.
    - A past time that is only on the new schedule runs if it came after this process created the task, and at most a
      minute ago.
    - A past time that is only on the old schedule, and has not run, is recorded as `missed`.
    """

    def __init__(
        self,
        client: Client,
        name: Text,
        work: Callable[[scheduled_task.ScheduledRun], object],
        *,
        every: Duration | None = None,
        offset: Duration = 0.0,
        cron: str | None = None,
        timezone: str | tzinfo | None = None,
        at_least_once: bool = False,
        max_lateness: Duration | None = None,
        max_runtime: Duration | None = None,
        skip_after_change: bool = True,
        owner: Text = b"",
        ttl: Duration = 10.0,
    ) -> None:
        check_client(client, Client)
        check_synchronous("work", work)
        self._name = name
        self._wrapped = _ScheduledTwin(
            client.async_client,
            name,
            work,  # type: ignore[arg-type]
            every=every,
            offset=offset,
            cron=cron,
            timezone=timezone,
            at_least_once=at_least_once,
            max_lateness=max_lateness,
            max_runtime=max_runtime,
            skip_after_change=skip_after_change,
            owner=owner,
            ttl=ttl,
        )
        self._runner = self._wrapped.runner = _Runner(self._wrapped._leader_task, client.loop_thread, PAUSE_S)

    def __enter__(self) -> Self:
        """Run the task in a thread until the block ends. The end of the block calls `stop`, and waits for `work`."""
        self._runner.start(self._name)
        return self

    def __exit__(self, *_: object) -> None:
        self._runner.stop_and_wait(self.stop)

    def run(self) -> None:
        """Run `work` at each scheduled time while this process is the leader, until `stop` is called.

        Runs never overlap. Scheduled times are missed if a run takes too long, or if no process is available
        for a while. `work` then runs only once, for the latest missed time.

        If `work` raises LockLost, this process campaigns again before it does any more work. Any other exception is
        logged and recorded, and the run counts as completed.

        Raises:
            Closed: the client was closed.
            ConditionFailed: the key `<name>/.schedule/done` does not hold a time (code NOT_A_TIME).
        """
        self._runner.run(self._name)

    def stop(self) -> None:
        """Ask a running `work` to end. `run` returns once it has ended. Callable from any thread.

        If `work` has noticed the request, for example through `ScheduledRun.check`, the run counts as interrupted. If
        `work` never checks, it runs to its end, and the run counts as complete.
        """
        self._runner.stop(lambda: self._runner.bridge.cancel_now())
