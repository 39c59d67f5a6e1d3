"""The blocking `LeaderTask` and `ScheduledTask`, which run the user's function in a thread."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
import time
import warnings
from collections.abc import Callable
from datetime import tzinfo
from functools import partial
from typing import Final, Generic, Self, TypeVar

from raftkv.client import (
    BlockingLeadership,
    Client,
    Closed,
    ConfigError,
    Duration,
    LockLost,
    LockState,
    NotLeading,
    RaftkvError,
    Text,
)
from raftkv.client.blocking.coordination import as_coroutine
from raftkv.client.blocking.lost_event import LostEvent
from raftkv.client.blocking.twins import Wrapper
from raftkv.host_process import ctrl_c, sigterm
from raftkv.recipes.coordination import leader_task, scheduled_task
from raftkv.recipes.coordination.job_recorder import Recorder, make_room
from raftkv.recipes.coordination.job_records import JobKeys
from raftkv.recipes.coordination.job_retention import KEEP_DEFAULT_S, Retention
from raftkv.recipes.support.names import Named
from raftkv.recipes.support.sync_async_checks import call_synchronous, check_client, check_synchronous

T = TypeVar("T")
R = TypeVar("R")
LOG: Final = logging.getLogger("raftkv")


class _Notice(LostEvent):
    """An event that remembers whether anybody has seen it set."""

    was_seen = False

    def is_set(self) -> bool:
        if is_set := super().is_set():
            self.was_seen = True
        return is_set


class _TaskLeadership(BlockingLeadership):
    """A leadership that appears lost once its task is stopping. It is still held, so `guard` stays valid."""

    def __init__(self, real: BlockingLeadership, is_stopping: Callable[[], bool]) -> None:
        super().__init__(real._leadership, real._loop_thread)
        self.has_aborted = False  # whether `check` has raised although this process leads
        self._is_stopping = is_stopping
        self._notice = _Notice(lambda: is_stopping() or real.lost.is_set(), real.remaining)
        self.lost = self._notice
        self._over: asyncio.Future[None] = real._loop_thread.loop.create_future()

    @property
    def was_told(self) -> bool:
        """Whether the work has learned that it should end. Work that has not has run to completion."""
        return self._notice.was_seen

    @property
    def is_really_held(self) -> bool:
        """Whether this process leads, stopping or not."""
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


class LeaderTask(Named, Wrapper, Generic[T], twin=leader_task.LeaderTask):
    """See `raftkv.recipes.LeaderTask`. `work` is synchronous, and must check its leadership itself.

    When the task is stopped, the leadership appears lost to `work`: see `stop`. The end of a `with` block stops the
    task, and so does SIGTERM if the application does not handle it.

    After lost leadership or a failed campaign, it pauses for `pause_s` seconds. None backs off like the asyncio task.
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
        self._election = client.election(name, ttl)
        self._work = work
        self._value = value  # what observers of the election see while this process leads
        self._pause_s = pause_s
        self._keys = JobKeys(name, "leader") if record else None
        self._retention = None if self._keys is None else Retention(client.async_client, self._keys, keep)
        self._expendable = self._keys  # the records that make room if a quota refuses a campaign
        self._leadership: _TaskLeadership | None = None
        self._times_led = 0
        self._client = client
        self._candidate: BlockingLeadership | None = None  # the newest candidacy; used only in the loop thread
        self._lease_at_stop = 0
        self._was_stop_seen = False
        self._was_aborted = False  # whether `check` has raised in the work, only because the task was stopped
        self._is_stopping = False  # a signal handler cannot safely set an event, so the loop thread sets `_stopped`
        self._stopped = ctrl_c.Event()
        self._thread: threading.Thread | None = None  # runs the task during a `with` block

    def __enter__(self) -> Self:
        """Run the task in a thread until the block ends. The end of the block calls `stop`, and waits for `work`."""
        if self._thread is not None:
            raise ConfigError("task", f"{self._name!r} has already been started")
        self._thread = threading.Thread(
            target=self._run, args=(self._campaign_despite_errors,), name="raftkv-leader-task", daemon=True
        )
        sigterm.install(self)
        self._thread.start()
        return self

    def __exit__(self, kind: object = None, *_: object) -> None:
        is_unasked = kind is None and not self._is_stopping
        self._stop_and_wait()
        if is_unasked and self._was_aborted:
            text = (
                f"raftkv leader task {self._name!r}: the end of the `with` block has aborted the work at its `check()`."
                " To wait for the work, call `run()` instead. To stop it on purpose, call `stop()` in the block"
            )
            warnings.warn(text, RuntimeWarning, stacklevel=2)

    def _stop_and_wait(self) -> None:
        assert self._thread is not None
        try:
            self.stop()
            ctrl_c.join(self._thread)
        finally:
            sigterm.uninstall(self)

    def _campaign_despite_errors(self) -> None:
        while True:
            try:
                self._campaign_until_done()
            except SystemExit:  # a thread would end without a word
                LOG.exception("raftkv leader task %r: the work has called sys.exit, which ends the task", self._name)
            except Exception as error:  # noqa: BLE001 - it is logged
                if isinstance(error, Closed) and self._is_client_closed():
                    return
                leader_task.log_failure(error, leader_task.WORK_FAILED_LOG_FORMAT, self._name)
                if not self._stopped.wait(leader_task.BACKOFF.max_s):
                    continue
            return

    def _is_client_closed(self) -> bool:
        try:
            return self._client.loop_thread.run(leader_task.is_closed(self._client.async_client, self._name))
        except Closed:
            return True

    @property
    def leading(self) -> bool:
        """See `raftkv.recipes.LeaderTask.leading`."""
        leadership = self._leadership
        return leadership is not None and leadership.is_really_held

    @property
    def times_led(self) -> int:
        """See `raftkv.recipes.LeaderTask.times_led`."""
        return self._times_led

    @property
    def stopped(self) -> bool:
        """Whether `stop` was called. `work` can poll this to return early."""
        self._was_stop_seen = self._is_stopping
        return self._was_stop_seen

    def stop(self) -> None:
        """Stop campaigning, and ask `work` to end. Does not wait. Callable from any thread, and from a signal handler.

        To `work`, the leadership appears lost: `held` is False, `check` raises, and `lost` is set. But this process
        leads until `work` has ended, so its guard stays valid, and `run` still returns its result. If `work` is not
        running, or raises LockLost, `run` returns None.
        """
        self._is_stopping = True
        self._client.loop_thread.schedule_release(self._withdraw)

    def _withdraw(self) -> None:
        self._stopped.set()
        if (leadership := self._leadership) is not None:
            leadership.end()
        elif self._candidate is not None and not self._candidate.held:
            self._lease_at_stop = leader_task.lease_of(self._candidate._leadership) or self._lease_at_stop
            self._candidate._wrapped.abandon()  # leaves the election in the background

    def _register_candidate(self, candidate: BlockingLeadership) -> None:
        """Record `candidate` just before it campaigns, or raise NotLeading if the task was stopped.

        `stop` cannot miss a new candidate, because `_withdraw` and this method both run in the loop thread.
        """
        if self._is_stopping:
            raise NotLeading("this task was stopped", code="LOCK_LOST")
        self._candidate = candidate

    def run(self) -> T | None:
        """See `raftkv.recipes.LeaderTask.run`. Return None if `stop` was called before this process became leader."""
        return self._run(self._campaign_until_done)

    def _run(self, campaign: Callable[[], R]) -> R:
        client = self._client
        with sigterm.stopping_with(self.stop):
            try:
                return campaign()
            finally:
                with contextlib.suppress(Closed):  # by the exit of the process, or for a forked child
                    if sigterm.received():
                        client.loop_thread.run(leader_task.leave_before_death(client.async_client, self._lease_at_stop))
                    if self._retention is not None and self._retention.fence:
                        client.loop_thread.run(self._retention.task_has_ended())

    def _campaign_until_done(self) -> T | None:
        policy = leader_task.CampaignPolicy(self._name, time.monotonic, self._pause_s)
        while True:
            results: list[T] = []  # empty until `work` has returned; a list, because the result may be None
            candidate = self._election.campaign(leader_task.candidate_value(self._value))
            # This hook runs in the loop thread, just before the campaign starts.
            candidate._before_acquire = partial(self._register_candidate, candidate)
            try:
                with candidate:
                    self._leadership = leadership = _TaskLeadership(candidate, lambda: self._is_stopping)
                    if self._is_stopping:
                        return None
                    candidate.when_lost(leadership.end)
                    policy.elected()
                    self._times_led += 1
                    self._lead(leadership, results)
            except LockLost as loss:
                policy.lost(loss, is_ending=bool(results) or self._is_stopping)
            except RaftkvError as error:
                has_room = policy.needs_room(error) and self._make_room()
                if not (results or has_room or policy.tolerates(error)):
                    raise
            finally:
                self._was_aborted = self._leadership is not None and self._leadership.has_aborted
                self._leadership = None
            if results:
                return results[0]  # a failure to resign is ignored, because the lease will expire anyway
            if self._is_stopping or self._stopped.wait(policy.next_campaign()):
                return None

    def _make_room(self) -> bool:
        if self._expendable is None:
            return False
        return self._client.loop_thread.run(make_room(self._client.async_client, self._expendable))

    def _lead(self, leadership: _TaskLeadership, results: list[T]) -> None:
        if self._keys is None or self._retention is None:
            results.append(call_synchronous(self._work, leadership))
            return
        in_loop, runner = self._client.loop_thread.run, leader_task.candidate_value(self._value)
        self._retention.fence = leadership.guard().token
        recorder = Recorder(self._client.async_client, self._keys, leadership.guard(), runner)
        error: BaseException | None = None
        try:
            in_loop(recorder.start())
            leadership.guard()  # raises if leadership was lost meanwhile
            results.append(call_synchronous(self._work, leadership))
        except BaseException as raised:
            error = raised
            raise
        finally:
            # Work that polls `stopped` returns early too.
            was_told, held = leadership.was_told or self._was_stop_seen, leadership.is_really_held
            if not self._client.loop_thread.is_inherited:  # a child that the work has forked records nothing
                in_loop(leader_task.record_end_of_leadership(recorder, self._name, error, was_told=was_told, held=held))


class ScheduledTask(Named, Wrapper, twin=scheduled_task.ScheduledTask):
    """See `raftkv.recipes.ScheduledTask`. `work` is synchronous, and cannot be cancelled.

    It learns from `run.held`, `run.check()` or `run.lost` that leadership is lost, that `max_runtime` is over, or that
    the task is stopping. The end of a `with` block stops the task, and so does SIGTERM if the application does not
    handle it.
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
        self._schedule = scheduled_task.Schedule(
            name,
            every,
            offset,
            cron,
            timezone,
            at_least_once=at_least_once,
            max_lateness=max_lateness,
            max_runtime=max_runtime,
            skip_after_change=skip_after_change,
        )
        self._name = name
        check_synchronous("work", work)
        self._client = client
        self._work = work
        self._owner = owner
        election = self._schedule.keys.election
        self._leader_task = LeaderTask(client, election, self._run_as_leader, value=owner, ttl=ttl, record=False)
        self._leader_task._expendable = self._schedule.keys

    def __enter__(self) -> Self:
        """Run the task in a thread until the block ends. The end of the block calls `stop`, and waits for `work`."""
        self._leader_task.__enter__()
        return self

    def __exit__(self, *_: object) -> None:
        self._leader_task._stop_and_wait()

    def run(self) -> None:
        """Works like `raftkv.recipes.ScheduledTask.run`, until `stop` is called."""
        self._leader_task.run()

    def stop(self) -> None:
        """Ask running `work` to end, and make `run` return once it has. Callable from any thread.

        The run counts as interrupted if `work` has seen the request.
        """
        self._leader_task.stop()

    def _run_as_leader(self, leadership: BlockingLeadership) -> None:
        assert isinstance(leadership, _TaskLeadership)
        in_loop = self._client.loop_thread.run
        shift = scheduled_task.Shift(self._client.async_client, self._schedule, leadership, self._owner)
        try:
            in_loop(as_coroutine(lambda: leadership.when_over(shift.wake)))
            in_loop(shift.begin())
            while True:
                run = in_loop(shift.next_run(leadership.lost))
                if self._leader_task._is_stopping and leadership.is_really_held:
                    return  # `close` gives the run back
                in_loop(as_coroutine(partial(shift.begin_run, run, leadership.end)))
                try:
                    call_synchronous(self._work, run)
                except BaseException as error:
                    if self._client.loop_thread.is_inherited:  # a child that the work has forked records nothing
                        raise
                    was_told = leadership.was_told
                    is_complete = in_loop(shift.end_run(run, error, was_told=was_told, held=leadership.is_really_held))
                    if not is_complete and not (was_told and isinstance(error, Exception)):
                        raise
                else:
                    in_loop(shift.end_run(run, None, was_told=leadership.was_told, held=leadership.is_really_held))
        finally:
            if not self._client.loop_thread.is_inherited:
                in_loop(shift.close())
