"""The blocking `LeaderTask` and `ScheduledTask`, which run the user's function in a thread."""

from __future__ import annotations

import logging
import threading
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
    NotLeading,
    RaftkvError,
    Text,
)
from raftkv.client.blocking.coordination import as_coroutine
from raftkv.client.blocking.twins import Wrapper
from raftkv.recipes.coordination import (
    leader_task,
    scheduled_task,
)
from raftkv.recipes.coordination.timetables import timetable
from raftkv.recipes.support.names import Named
from raftkv.recipes.support.sync_async_checks import call_synchronous, check_client, check_synchronous

T = TypeVar("T")
LOG: Final = logging.getLogger("raftkv")


class LeaderTask(Named, Wrapper, Generic[T], twin=leader_task.LeaderTask):
    """See `raftkv.recipes.LeaderTask`. `work` is synchronous, and must check for lost leadership itself.

    After lost leadership or a failed campaign, this process waits `pause_s` seconds before campaigning again.
    """

    def __init__(
        self,
        client: Client,
        name: Text,
        work: Callable[[BlockingLeadership], T],
        *,
        value: Text = b"",
        ttl: Duration = 10.0,
        pause_s: float = 0.5,
    ) -> None:
        check_client(client, Client)
        check_synchronous("work", work)
        self._name = name
        self._election = client.election(name, ttl)
        self._work = work
        self._value = value  # what observers of the election see while this process leads
        self._pause_s = pause_s
        self._leadership: BlockingLeadership | None = None
        self._times_led = 0
        self._client = client
        self._candidate: BlockingLeadership | None = None  # the newest candidacy; used only in the loop thread
        self._stopped = threading.Event()
        self._thread: threading.Thread | None = None  # runs the task during a `with` block

    def __enter__(self) -> Self:
        """Run the task in a thread until the block ends. The end of the block waits for `work` to return."""
        if self._thread is not None:
            raise ConfigError("task", f"{self._name!r} has already been started")
        self._thread = threading.Thread(target=self._run_until_done, name="raftkv-leader-task", daemon=True)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        assert self._thread is not None
        self.stop()
        self._thread.join()

    def _run_until_done(self) -> None:
        while True:
            try:
                self.run()
            except Closed:
                return
            except Exception:
                LOG.exception(leader_task.WORK_FAILED_LOG_FORMAT, self._name)
                if not self._stopped.wait(leader_task.BACKOFF.max_s):
                    continue
            return

    @property
    def leading(self) -> bool:
        """See `raftkv.recipes.LeaderTask.leading`."""
        leadership = self._leadership
        return leadership is not None and leadership.held

    @property
    def times_led(self) -> int:
        """See `raftkv.recipes.LeaderTask.times_led`."""
        return self._times_led

    @property
    def stopped(self) -> bool:
        """Whether `stop` was called. `work` can poll this to return early."""
        return self._stopped.is_set()

    def stop(self) -> None:
        """Stop campaigning. Callable from any thread.

        If `work` is running, `run` still returns its result. Otherwise `run` returns None.
        """

        def withdraw() -> None:
            self._stopped.set()
            if self._candidate is not None and not self._candidate.held:
                self._candidate._wrapped.abandon()  # leaves the election in the background

        self._client.loop_thread.run(as_coroutine(withdraw))

    def _register_candidate(self, candidate: BlockingLeadership) -> None:
        """Record `candidate` just before it campaigns, or raise NotLeading if the task was stopped.

        `stop` cannot miss a new candidate, because `stop` and this method both access `_candidate` in the loop thread.
        """
        if self._stopped.is_set():
            raise NotLeading("this task was stopped", code="LOCK_LOST")
        self._candidate = candidate

    def run(self) -> T | None:
        """See `raftkv.recipes.LeaderTask.run`. Return None if `stop` was called before this process became leader."""
        while True:
            was_elected = False
            results: list[T] = []  # empty until `work` has returned; a list, because the result may be None
            candidate = self._election.campaign(self._value)
            # This hook runs in the loop thread, just before the campaign starts.
            candidate._before_acquire = partial(self._register_candidate, candidate)
            try:
                with candidate as leadership:
                    if self._stopped.is_set():
                        return None
                    was_elected = True
                    self._leadership = leadership
                    self._times_led += 1
                    results.append(call_synchronous(self._work, leadership))
            except LockLost:
                pass
            except RaftkvError as error:
                if not (results or leader_task.is_outage(error)):
                    raise
                if was_elected and not results:
                    LOG.warning(leader_task.WORK_INTERRUPTED_LOG_FORMAT, self._name, error)
            finally:
                self._leadership = None
            if results:
                return results[0]  # a failure to resign is ignored, because the lease will expire anyway
            if self._stopped.wait(self._pause_s):
                return None


class ScheduledTask(Named, Wrapper, twin=scheduled_task.ScheduledTask):
    """See `raftkv.recipes.ScheduledTask`. `work` is synchronous, and is not cancelled if leadership is lost."""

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
        owner: Text = b"",
        ttl: Duration = 10.0,
    ) -> None:
        check_client(client, Client)
        self._schedule = scheduled_task.Schedule(client.async_client, name, timetable(every, offset, cron, timezone))
        self._name = name
        check_synchronous("work", work)
        self._loop_thread = client.loop_thread
        self._work = work
        self._at_least_once = at_least_once
        self._stopped = threading.Event()
        self._leader_task = LeaderTask(client, self._schedule.election_name, self._run_as_leader, value=owner, ttl=ttl)

    def __enter__(self) -> Self:
        """Run the task in a thread until the block ends. The end of the block waits for `work` to return."""
        self._leader_task.__enter__()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._leader_task.__exit__()

    def run(self) -> None:
        """Works like `raftkv.recipes.ScheduledTask.run`, until `stop` is called."""
        self._leader_task.run()

    def stop(self) -> None:
        """Make `run` return, once any running `work` has finished. Callable from any thread."""
        self._stopped.set()
        self._leader_task.stop()

    def _run_as_leader(self, leadership: BlockingLeadership) -> None:
        schedule, guard = self._schedule, leadership.guard()
        last_done_time = self._loop_thread.run(schedule.read_last_done_time(guard))
        while not self._stopped.is_set():
            leadership.check()  # raises LockLost unless this process is certainly the leader
            scheduled_time = schedule.time_to_run(last_done_time)  # None if no run is due
            if scheduled_time is None:
                self._stopped.wait(schedule.seconds_until_next_check())
                continue
            if not self._at_least_once:
                self._loop_thread.run(schedule.mark_done(scheduled_time, guard))
            try:
                call_synchronous(self._work, scheduled_task.ScheduledRun(scheduled_time, guard))
            except LockLost:
                raise
            except Exception:
                LOG.exception(scheduled_task.WORK_FAILED_LOG_FORMAT, scheduled_time)
            if self._at_least_once:
                self._loop_thread.run(schedule.mark_done(scheduled_time, guard))
            last_done_time = scheduled_time
