"""`LeaderTask`: runs a function in only one process at a time, the leader of an election.

All processes run the same code, and one process leads. If the leader loses its leadership, its work is cancelled and it
becomes a candidate again. `LeaderTask` uses the ordinary election `client.election(name)`. `etcdctl elect NAME` can
therefore compete in it, and `election.observe()` shows the leader.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import sys
from collections.abc import Awaitable, Callable
from contextvars import Context
from dataclasses import dataclass
from functools import partial
from typing import Final, Generic, Self, TypeVar

from raftkv.client import (
    AsyncClient,
    Closed,
    ConfigError,
    Duration,
    Leadership,
    Lock,
    LockLost,
    LockState,
    QuotaExceeded,
    RaftkvError,
    Text,
)
from raftkv.client.for_recipes import guard_work_by, is_closing, is_known_lost, notice_shutdown, to_bytes
from raftkv.common.backoff import Backoff
from raftkv.common.cancelling import being_cancelled, cancellation_count
from raftkv.common.context_variables import copy_user_context
from raftkv.host_process import sigterm
from raftkv.recipes.coordination.job_recorder import Recorder, make_room
from raftkv.recipes.coordination.job_records import JobFailed, JobKeys, error_text
from raftkv.recipes.coordination.job_retention import KEEP_DEFAULT_S, Retention
from raftkv.recipes.support.background import BackgroundTasks, call_in_own_task
from raftkv.recipes.support.failures import TroubleLog
from raftkv.recipes.support.names import Named
from raftkv.recipes.support.sync_async_checks import check_client, check_runs_when_called
from raftkv.recipes.support.trouble import Trouble, classify, ends_work
from raftkv.recipes.support.worker import TryAgain, Worker

T = TypeVar("T")
R = TypeVar("R")
# The pauses between campaigns.
BACKOFF: Final = Backoff(0.1, 5.0, jitter=0.5)
# Holding the leadership for longer than this resets the backoff.
BACKOFF_RESET_S: Final = 10.0
LEAVE_TIMEOUT_S: Final = 2.0
LOG: Final = logging.getLogger("raftkv")
WORK_INTERRUPTED_LOG_FORMAT: Final = (
    "raftkv leader task %r: the work was interrupted, and this process campaigns again: %r"
)
WORK_FAILED_LOG_FORMAT: Final = "raftkv leader task %r: the work has failed, and this process campaigns again"
RETURNED_AFTER_LOSS_LOG_FORMAT: Final = (
    "raftkv leader task %r: the work has returned without the leadership, and this process campaigns again"
)


@dataclass(frozen=True, slots=True)
class Returned(Generic[T]):
    """A call of the user's function that has returned."""

    result: T
    is_after_loss: bool
    """Whether the leadership was known to be lost by then. Closing the client does not count as a loss."""

    @classmethod
    def now(cls, result: T, client: AsyncClient, leadership: Lock, *, was_notified: bool = False) -> Returned[T]:
        """Describe a call that has just returned `result` under `leadership`.

        `was_notified` says that a blocking function has seen its leadership end.
        """
        is_lost = is_known_lost(leadership) or (was_notified and leadership.state is LockState.LOST)
        return cls(result, is_lost and not is_closing(client))


class CampaignPolicy:
    """Decides whether a task campaigns again after a failure, and after what pause. It does not wait itself.

    It also logs the errors that keep the task from leading or standing by.

    Args:
        pause_s: a fixed pause in place of `BACKOFF`.
    """

    def __init__(self, name: Text, clock: Callable[[], float], pause_s: float | None = None) -> None:
        self._name = name
        self._clock = clock
        pauses = BACKOFF if pause_s is None else Backoff(pause_s, pause_s)
        self.worker: Final = Worker(self._log, has_caller=True, pauses=pauses)
        # The time at which this process was elected, or None while it is a candidate.
        self._leading_since: float | None = None
        self.trouble: Final = TroubleLog(f"raftkv leader task {name!r}")

    def elected(self) -> None:
        """Note that the campaign has succeeded."""
        self._leading_since = self._clock()

    def lost(self, loss: LockLost, *, is_ending: bool) -> None:
        """Log the loss of the leadership, and any error of the work that `loss` has replaced.

        If `is_ending` is set, the task is ending anyway, so the loss itself is not logged.
        """
        if isinstance(loss.__cause__, Exception) and not isinstance(loss.__cause__, RaftkvError):
            # `loss` has replaced the work's own error, which no caller will receive.
            log_failure(loss.__cause__, WORK_FAILED_LOG_FORMAT, self._name)
        if self._leading_since is not None and not is_ending:
            text = "raftkv leader task %r: leadership has ended, and this process campaigns again: %s"
            LOG.warning(text, self._name, loss)

    def needs_room(self, error: RaftkvError) -> bool:
        """Return whether a quota has rejected the campaign. The task tries again if it can free space in the quota."""
        return self._leading_since is None and isinstance(error, QuotaExceeded)

    def _log(self, error: Exception) -> None:
        if self._leading_since is not None:
            LOG.warning(WORK_INTERRUPTED_LOG_FORMAT, self._name, error)
        # One interruption of the work by an outage is usually a failover, but repeated interruptions keep it idle.
        is_failover = self._has_led_long() or (self._leading_since is not None and not self.worker.failures)
        if not (is_failover and classify(error) is Trouble.OUTAGE):
            self.trouble.add(error)

    def _has_led_long(self) -> bool:
        return self._leading_since is not None and self._clock() - self._leading_since > BACKOFF_RESET_S

    def ends_after(self, returned: Returned[T], *, is_stopping: bool) -> bool:
        """Return whether the task ends now that its work has returned. After a known loss, it campaigns again."""
        if is_stopping or not returned.is_after_loss:
            return True
        LOG.warning(RETURNED_AFTER_LOSS_LOG_FORMAT, self._name)
        return False

    def end_campaign(self) -> None:
        """Note that this process pauses before it campaigns again. A long leadership makes that pause short."""
        if self._has_led_long():
            self.worker.note_progress()
            self.trouble.note_progress()
        self._leading_since = None


def candidate_value(value: Text) -> bytes:
    """Return the value for a candidate's key in the election: `value`, or `HOST:PID` if `value` is empty."""
    return to_bytes(value, "value") or f"{socket.gethostname()}:{os.getpid()}".encode()


def log_failure(error: BaseException, text: str, *arguments: object) -> None:
    """Log an error of the user's code that no caller receives."""
    if isinstance(error, JobFailed):
        # Pass a `JobFailed` as an argument, because `raftkv cron` recognizes these log records by that class.
        LOG.error("%s: %s", text % arguments, JobFailed(error_text(error)))
    else:
        LOG.error(text, *arguments, exc_info=error)


async def record_end(
    recorder: Recorder, name: Text, error: BaseException | None, *, was_notified: bool, leadership: Lock
) -> None:
    """Record how a call of the user's function has ended.

    Args:
        error: the exception that the function raised, or None if it returned.
        was_notified: whether the function was notified that it should stop.
    """
    if error is None:
        recorder.end("interrupted" if was_notified else "succeeded")
    elif was_notified and (isinstance(error, LockLost) or not isinstance(error, Exception)):
        recorder.end("interrupted", error_text(error.__cause__) if isinstance(error.__cause__, JobFailed) else "")
    else:
        is_failure = isinstance(error, Exception) and not isinstance(error, LockLost)
        recorder.end("failed" if is_failure else "interrupted", error_text(error))
    try:
        is_saved = leadership.held and await recorder.save()
    except asyncio.CancelledError:
        # A stop that comes just after the function's end must not leave the run recorded as interrupted.
        if leadership.held and not was_notified:
            await recorder.save()
        raise
    if is_saved and isinstance(error, LockLost) and not was_notified:
        # The guarded write of the run record has succeeded, so this process still leads. The LockLost therefore
        # concerns another lock that the work held, and counts as a failure.
        log_failure(error, WORK_FAILED_LOG_FORMAT, name)
        recorder.end("failed", error_text(error))
        await recorder.save()


async def record_end_of_leadership(
    recorder: Recorder, name: Text, error: BaseException | None, *, was_notified: bool, leadership: Lock
) -> None:
    """Record how a `LeaderTask`'s work has ended, and close `recorder`.

    Unlike `record_end`, this records the error of an outage or a full cluster as `interrupted`, and not as `failed`.
    """
    try:
        if error is not None and not ends_work(error, has_caller=True):
            recorder.end("interrupted", error_text(error))
            if leadership.held:
                await recorder.save()
        else:
            await record_end(recorder, name, error, was_notified=was_notified, leadership=leadership)
    except asyncio.CancelledError:
        # The cancellation replaces `error`, which no caller will receive, so log `error` here.
        if isinstance(error, Exception) and not isinstance(error, LockLost) and ends_work(error, has_caller=True):
            log_failure(error, WORK_FAILED_LOG_FORMAT, name)
        raise
    finally:
        await recorder.close()


async def is_closed(client: AsyncClient, name: Text) -> bool:
    """Return whether `client` is closed. A `Closed` error from the work may have come from another client."""
    # A closing client refuses new leases, but still answers reads.
    if is_closing(client):
        return True
    try:
        await client.get(name, timeout=LEAVE_TIMEOUT_S)
    except RaftkvError as error:
        return isinstance(error, Closed)
    return False


def lease_in(key: bytes) -> int:
    """Return the lease id with which an election candidate's key ends."""
    return int(key.rpartition(b"/")[2], 16)


def lease_of(candidate: Lock | None) -> int:
    """Return the id of a candidate's lease, or 0 if there is no candidate or it has no key."""
    try:
        return 0 if candidate is None else lease_in(candidate.key)
    except LockLost:
        return 0


async def leave_before_death(client: AsyncClient, lease: int) -> None:
    """If the process has received SIGTERM, revoke a candidate's lease and wait for the response.

    A candidate normally leaves the election in the background, which might not finish before the process dies.
    """
    if lease and sigterm.received():
        try:
            await client.revoke_lease(lease, timeout=LEAVE_TIMEOUT_S)
        except RaftkvError as error:
            # Report the failure here, because the process will die without closing its client.
            if classify(error) is Trouble.OUTAGE:
                LOG.error(
                    "raftkv: the release of lease %x was not confirmed, so it stays until its TTL: %s", lease, error
                )


class LeaderTask(Named, Generic[T]):
    """Runs the function `work` in one process at a time, the leader of an election.

    When `work` returns, this process resigns, and the next candidate runs its own `work`. If this process loses the
    leadership, `work` is cancelled, and the process becomes a candidate again, even if `work` then returns. SIGTERM
    also cancels `work`, provided that the main thread has started the task and the application does not handle the
    signal. The process then exits once it has resigned, or after 20 s.

    Await `run`, or use `async with LeaderTask(...):` to run the task in the background until the block ends, for
    example in a web framework's lifespan. In the background, an error of `work` is logged, and the task starts again.

    This class is for asyncio. Its blocking twin is `raftkv.recipes.blocking.LeaderTask`.

    ```python
    import asyncio

    async def send_heartbeats(leadership: raftkv.Leadership) -> None:
        while True:
            await client.put("scheduler/heartbeat", "alive")
            await asyncio.sleep(1)

    async with LeaderTask(client, "scheduler", send_heartbeats):
        await asyncio.sleep(0.5)  # a service stays here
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
    """

    def __init__(
        self,
        client: AsyncClient,
        name: Text,
        work: Callable[[Leadership], Awaitable[T]],
        *,
        value: Text = b"",
        ttl: Duration = 10.0,
        record: bool = True,
        keep: Duration | None = KEEP_DEFAULT_S,
    ) -> None:
        check_client(client, AsyncClient)
        check_runs_when_called("work", work)
        self._name = name
        self._election = client.election(name, ttl)
        self._client = client
        self._keys = JobKeys(name, "leader") if record else None
        self._retention = None if self._keys is None else Retention(client, self._keys, keep)
        # The keys of the job whose records may be deleted to free space if a quota rejects a campaign.
        self._expendable = self._keys
        self._work = work
        self._candidate: Leadership | None = None
        self._value = value
        self._leadership: Leadership | None = None
        self._times_led = 0
        self._background: BackgroundTasks | None = None
        # The context variables with which the user started the task.
        self._user_context = Context()
        # The lease of the latest leadership, or 0.
        self._lease = 0
        # The blocking twin sets the attributes below. It stops a leader without a cancellation, and only it knows
        # whether its function has noticed a stop or a loss.
        self._pause_s: float | None = None
        self._is_stopping = False
        self._has_noticed: Callable[[], bool] | None = None

    async def __aenter__(self) -> Self:
        if self._background is not None:
            raise ConfigError("task", f"{self._name!r} is already running")
        self._user_context = copy_user_context()
        self._background = BackgroundTasks(f"raftkv leader task {self._name!r}")
        self._background.start(self._run(self._campaign_despite_errors))
        return self

    async def __aexit__(self, *_: object) -> None:
        background, self._background = self._background, None
        assert background is not None
        await background.stop(spare_cleanup=notice_shutdown(self._client))

    async def _campaign_despite_errors(self) -> None:
        trouble = TroubleLog(f"raftkv leader task {self._name!r}")

        async def attempt() -> None:
            try:
                await self._campaign_until_done()
            except Exception as error:
                if isinstance(error, Closed) and await is_closed(self._client, self._name):
                    return
                if classify(error) in (Trouble.QUOTA, Trouble.DENIED):
                    trouble.add(error)
                else:
                    log_failure(error, WORK_FAILED_LOG_FORMAT, self._name)
                if not (being_cancelled() or self._is_stopping):
                    raise TryAgain from error

        await Worker(None, has_caller=False, pauses=Backoff(BACKOFF.max_s, BACKOFF.max_s)).persist(attempt)

    @property
    def leading(self) -> bool:
        """Whether this process is guaranteed to be the leader now. Checks the local clock only."""
        return self._leadership is not None and self._leadership.held

    @property
    def times_led(self) -> int:
        """How many times this process has become leader."""
        return self._times_led

    async def run(self) -> T:
        """Call `work` whenever this process is the leader, until one call of `work` returns as the leader.

        This process then resigns, and `run` returns the result of `work`.

        This process campaigns again if `work` returns after a known loss of the leadership, if `work` raises LockLost
        or NotLeading, if `work` or a campaign finds the cluster unreachable or full, or if something that `work` awaits
        is cancelled. Cancelling `run` cancels `work` and resigns.

        Before it campaigns again, this process pauses for up to 0.1 s. The pause doubles each time, up to 5 s, and is
        reset once a leadership has lasted 10 s.

        Raises:
            Exception: any other error raised by `work`. This process resigns first.
            Closed: the client was closed.
        """
        self._user_context = copy_user_context()
        return await self._run(self._campaign_until_done)

    async def _run(self, campaign: Callable[[], Awaitable[R]]) -> R:
        loop = asyncio.get_running_loop()
        task = asyncio.current_task()
        lease = 0

        def cancel() -> None:
            nonlocal lease
            lease = lease_of(self._candidate) or self._lease
            if task is not None:
                task.cancel()

        with sigterm.stopping_with(lambda: loop.call_soon_threadsafe(cancel)):
            try:
                return await campaign()
            finally:
                # GeneratorExit means that the event loop is gone, so nothing can be awaited.
                if not isinstance(sys.exception(), GeneratorExit):
                    await leave_before_death(self._client, lease)
                    if self._retention is not None:
                        await self._retention.task_has_ended()

    async def _campaign_until_done(self) -> T:
        policy = CampaignPolicy(self._name, asyncio.get_running_loop().time, self._pause_s)
        # Count only new cancellation requests. The caller's task may still carry one from a cancellation or a failed
        # TaskGroup that it has handled, and that is no request to stop.
        earlier_cancellations = cancellation_count()

        def is_cancelled() -> bool:
            return self._is_stopping or cancellation_count() > earlier_cancellations

        attempt = partial(self._campaign_once, policy, is_cancelled)
        outcome = await policy.worker.persist(attempt, before_pause=policy.end_campaign)
        if isinstance(outcome, RaftkvError):
            raise outcome
        return outcome.result

    async def _campaign_once(
        self, policy: CampaignPolicy, is_cancelled: Callable[[], bool]
    ) -> Returned[T] | RaftkvError:
        """Campaign, and call `work` as the leader. Return the result or the error with which the task must end."""
        # `_lead` adds to this list when `work` returns, because recording the run or resigning may still fail.
        results: list[Returned[T]] = []
        waiting = contextlib.ExitStack()
        try:
            self._candidate = self._election.campaign(candidate_value(self._value))
            waiting.enter_context(policy.trouble.reporting_outages(self._client, self._name))
            async with self._candidate as leadership:
                waiting.close()
                policy.elected()
                self._leadership = leadership
                self._times_led += 1
                self._lease = lease_of(leadership)
                try:
                    await self._lead(leadership, results, is_cancelled)
                finally:
                    # Leave the release to `leave_before_death`, which gives up in time to report an outage.
                    if sigterm.received() and being_cancelled():
                        leadership.abandon()
        except LockLost as loss:
            policy.lost(loss, is_ending=bool(results) or is_cancelled())
            # If the leadership was lost while a cancelled `work` was cleaning up, LockLost may have replaced the
            # CancelledError.
            if is_cancelled() and not results:
                raise asyncio.CancelledError from loss
        except RaftkvError as error:
            has_room = policy.needs_room(error) and await self._make_room()
            # If a cancelled `work` raised this error while cleaning up, the error has replaced the CancelledError, and
            # the task must still end.
            if is_cancelled() and not results:
                return error
            if not (results or has_room):
                raise
        except asyncio.CancelledError as error:
            if is_cancelled():
                raise
            LOG.warning(WORK_INTERRUPTED_LOG_FORMAT, self._name, error)
        finally:
            waiting.close()
            self._leadership = None
        if results and policy.ends_after(results[0], is_stopping=is_cancelled()):
            # A failure to resign is ignored, because the lease will expire anyway.
            return results[0]
        raise TryAgain

    async def _make_room(self) -> bool:
        return self._expendable is not None and await make_room(self._client, self._expendable)

    async def _lead(self, leadership: Leadership, results: list[Returned[T]], is_cancelled: Callable[[], bool]) -> None:
        async def work() -> None:
            guard_work_by(leadership)
            result = await self._work(leadership)
            was_notified = self._has_noticed is not None and self._has_noticed()
            results.append(Returned.now(result, self._client, leadership, was_notified=was_notified))

        if self._keys is None or self._retention is None:
            await call_in_own_task(work, self._user_context)
            return
        self._retention.fence = leadership.guard().token
        recorder = Recorder(self._client, self._keys, leadership.guard(), candidate_value(self._value))
        error: BaseException | None = None
        try:
            await recorder.start()
            await call_in_own_task(work, self._user_context)
        except BaseException as raised:
            error = raised
            raise
        finally:
            # GeneratorExit means that the event loop is gone, so nothing can be awaited.
            if not isinstance(error, GeneratorExit):
                was_notified = (self._has_noticed or is_cancelled)()
                await record_end_of_leadership(
                    recorder, self._name, error, was_notified=was_notified, leadership=leadership
                )
