"""`LeaderTask`: runs a function in only one process at a time, the leader of an election.

    async def schedule(leadership: Leadership) -> None:
        while True:
            await client.put("tick", now(), guards=[leadership.guard()])
            await asyncio.sleep(1)

    await LeaderTask(client, "scheduler", schedule, value="host-1").run()

All processes run the same code, and one process leads. If the leader loses its leadership, its work is cancelled and it
becomes a candidate again. `LeaderTask` uses the ordinary election `client.election(name)`. `etcdctl elect NAME` can
therefore compete in it, and `election.observe()` shows the leader.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Final, Generic, Self, TypeVar

from raftkv.backoff import Backoff
from raftkv.client import (
    AsyncClient,
    Closed,
    ConfigError,
    Duration,
    Leadership,
    LockLost,
    OutcomeUnknown,
    RaftkvError,
    Text,
    Unavailable,
)
from raftkv.client.cancelling import being_cancelled
from raftkv.recipes.support.background import BackgroundTasks
from raftkv.recipes.support.names import Named
from raftkv.recipes.support.sync_async_checks import check_client, check_runs_when_called

T = TypeVar("T")
# The pauses between campaigns.
BACKOFF: Final = Backoff(0.1, 5.0, jitter=0.5)
BACKOFF_RESET_S: Final = 10.0  # holding leadership for longer than this resets the backoff
WAIT_CODES: Final = ("LOCK_TIMEOUT", "QUEUE_EMPTY", "BARRIER_CLOSED", "CONTENDED", "RATE_LIMITED")
"""The codes of timeouts in which the cluster did answer."""
LOG: Final = logging.getLogger("raftkv")
WORK_INTERRUPTED_LOG_FORMAT: Final = (
    "raftkv leader task %r: the work was interrupted, and this process campaigns again: %r"
)
WORK_FAILED_LOG_FORMAT: Final = "raftkv leader task %r: the work has failed, and this process campaigns again"


def is_outage(error: RaftkvError) -> bool:
    """Return whether `error` says that the cluster did not answer, which may be over at the next attempt."""
    return isinstance(error, (Unavailable, OutcomeUnknown)) and error.code not in WAIT_CODES


class LeaderTask(Named, Generic[T]):
    """Campaigns in an election, and runs `work` while this process is the leader.

    Await `run`, or use `async with LeaderTask(...):` to run the task in the background until the block ends, for
    example in a web framework's lifespan. In the background, an error of `work` is logged, and the task starts again.

    Args:
        client: a client of a raftkv or etcd cluster.
        name: the name of the election.
        work: called with the `Leadership` each time this process becomes leader, and cancelled when the leadership
            is lost. A process that was paused may write before it notices the loss. `work` should therefore pass
            `leadership.guard()` with each write. This condition makes the cluster reject a former leader's writes.
        value: what `election.observe()` shows while this process is the leader.
        ttl: the time to live of this process's lease, in seconds. An unresponsive leader loses its leadership when
            the lease expires.
    """

    def __init__(
        self,
        client: AsyncClient,
        name: Text,
        work: Callable[[Leadership], Awaitable[T]],
        *,
        value: Text = b"",
        ttl: Duration = 10.0,
    ) -> None:
        check_client(client, AsyncClient)
        check_runs_when_called("work", work)
        self._name = name
        self._election = client.election(name, ttl)
        self._work = work
        self._value = value
        self._leadership: Leadership | None = None
        self._times_led = 0
        self._background: BackgroundTasks | None = None

    async def __aenter__(self) -> Self:
        if self._background is not None:
            raise ConfigError("task", f"{self._name!r} is already running")
        self._background = BackgroundTasks(f"raftkv leader task {self._name!r}")
        self._background.start(self._run_until_done())
        return self

    async def __aexit__(self, *_: object) -> None:
        background, self._background = self._background, None
        assert background is not None
        await background.stop()

    async def _run_until_done(self) -> None:
        while True:
            try:
                await self.run()
            except Closed:
                return
            except Exception:
                LOG.exception(WORK_FAILED_LOG_FORMAT, self._name)
                if not being_cancelled():
                    await asyncio.sleep(BACKOFF.max_s)
                    continue
            return

    @property
    def leading(self) -> bool:
        """Whether this process is guaranteed to be the leader now. Checks the local clock only."""
        return self._leadership is not None and self._leadership.held

    @property
    def times_led(self) -> int:
        """How many times this process has become leader."""
        return self._times_led

    async def run(self) -> T:
        """Call `work` whenever this process is the leader, until one call of `work` returns.

        This process then resigns, and `run` returns the result of `work`.

        This process campaigns again if `work` raises LockLost or NotLeading, if `work` or a campaign cannot reach the
        cluster, or if something that `work` awaits is cancelled. Cancelling `run` cancels `work` and resigns.

        Raises:
            Exception: any other error raised by `work`. This process resigns first.
            Closed: the client was closed.
        """
        clock = asyncio.get_running_loop().time
        failures = 0  # failed campaigns and lost leaderships since the backoff was last reset
        while True:
            leading_since: float | None = None  # a `clock()` time; None while this process is a candidate
            results: list[T] = []  # empty until `work` has returned; a list, because the result may be None
            try:
                async with self._election.campaign(self._value) as leadership:
                    leading_since = clock()
                    self._leadership = leadership
                    self._times_led += 1
                    results.append(await self._work(leadership))
            except LockLost:
                if not results and leading_since is not None and clock() - leading_since > BACKOFF_RESET_S:
                    failures = 0
            except RaftkvError as error:
                # An error in the cleanup of `work` may have replaced a cancellation.
                if not results and (being_cancelled() or not is_outage(error)):
                    raise
                if leading_since is not None and not results:
                    LOG.warning(WORK_INTERRUPTED_LOG_FORMAT, self._name, error)
            except asyncio.CancelledError as error:
                if being_cancelled():
                    raise
                LOG.warning(WORK_INTERRUPTED_LOG_FORMAT, self._name, error)
            finally:
                self._leadership = None
            if results:
                return results[0]  # a failure to resign is ignored, because the lease will expire anyway
            await asyncio.sleep(BACKOFF.pause_s(failures))
            failures += 1
