"""`QueueWorker`: the loop of `Queue.work`.

    WAITING --sends a claim--> BUSY --the claim fails, or the item is finished--> WAITING

A stop interrupts only a waiting worker. A claim that has been sent may count as a delivery, so the worker processes its
item, which could otherwise become a dead letter without ever having been tried.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import logging
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from raftkv.client import Closed, ConfigError, Duration, LockLost, RaftkvError, Text
from raftkv.client.for_recipes import is_closing, wait_for_releases
from raftkv.common.cancelling import cancellation_count
from raftkv.common.context_variables import own_variable
from raftkv.common.functions import deferred_kind
from raftkv.host_process import sigterm
from raftkv.recipes.coordination.queue_bid import Bid
from raftkv.recipes.coordination.queue_claim import Claim, ClaimAcquisition
from raftkv.recipes.coordination.queue_items import is_refusal
from raftkv.recipes.coordination.queue_line import RELEASE_TIMEOUT_S
from raftkv.recipes.coordination.recipe_lock import RecipeAcquisition
from raftkv.recipes.support.failures import FailureLog
from raftkv.recipes.support.names import quoted
from raftkv.recipes.support.timed_wait import TimedWait
from raftkv.recipes.support.worker import Worker

if TYPE_CHECKING:
    from raftkv.recipes.coordination.queue import Queue

# The delay of a failed item if the queue has neither a `retry_delay` nor `max_deliveries`. Without a delay, one bad
# item would keep a worker from all others forever.
RETRY_DELAY_S: Final = 5.0

# The claim of the item that the running function processes. It is a `BlockingClaim` for a blocking function.
claim_in_work: Final[ContextVar[Any]] = own_variable("raftkv claim", None)
# The workers are kept here and not in their queues, so that a queue can be pickled while it works.
_running: Final[set[QueueWorker]] = set()


def current_claim() -> Claim:
    """Return the claim on the item that the running function of `Queue.work` processes.

    Use it to read `deliveries`, or to store a result exactly once with `await current_claim().done(...)`. Raises
    ConfigError outside such a function.
    """
    if (claim := claim_in_work.get()) is None:
        raise ConfigError("current_claim", "no function of `Queue.work` is running here")
    found: Claim = claim
    return found


def check_has_run(result: object) -> None:
    """Raise TypeError if a worker's function has only returned work that has yet to run, such as a generator."""
    if kind := deferred_kind(result):
        raise TypeError(f"the function has returned {kind}, whose body has not run")


def stop_workers(queue: Queue) -> None:
    """Stop the workers of `queue` and of its dead letters. Callable from any thread, and from a signal handler."""
    for worker in tuple(_running):
        if worker.queue._original is queue:
            worker.stop()


class _State(enum.Enum):
    WAITING = enum.auto()
    BUSY = enum.auto()


class QueueWorker:
    """Takes the items of `queue` one at a time, and awaits `process` with the claim of each."""

    def __init__(self, queue: Queue, process: Callable[[Claim], Awaitable[object]], ttl: Duration, owner: Text) -> None:
        self.queue = queue
        self._client = queue._client
        self._process = process
        self._ttl = ttl
        self._owner = owner
        self._loop = asyncio.get_running_loop()
        self._worker = Worker(queue._trouble.add, has_caller=True)
        self._failures = FailureLog(repeat_level=logging.ERROR)
        self._state = _State.BUSY
        self._is_stopping = False
        # The scope of the current wait for an item. A stop makes it expire.
        self._wait: asyncio.Timeout | None = None
        is_endless = queue._max_deliveries is None
        self.retry_delay_s = RETRY_DELAY_S if is_endless and queue._retry_delay_s is None else queue._retry_delay_s
        # With `retry_delay=0`, a bad item comes back at once and for ever, so the worker pauses after each failure.
        self._comes_back_at_once = is_endless and not self.retry_delay_s
        self._retries = Worker(None, has_caller=False)

    async def run(self) -> None:
        """Process items until the worker is stopped or the client is closed."""
        earlier_cancellations = cancellation_count()
        _running.add(self)
        try:
            with sigterm.stopping_with(self.stop, is_finite=True):
                has_failed = False
                while not (self._is_stopping or self.queue._original._is_stopped):
                    block = contextlib.AsyncExitStack()
                    if (claim := await self._wait_for_claim(block, has_failed)) is None:
                        break
                    has_failed = not await self._finish(claim, block)
                    # The function may have caught the cancellation of this task.
                    if cancellation_count() > earlier_cancellations:
                        raise asyncio.CancelledError
                # The process may end next, and a place in line that stayed would hold up the other workers.
                await wait_for_releases(self._client, RELEASE_TIMEOUT_S)
        finally:
            _running.discard(self)

    def stop(self) -> None:
        """Make `run` return after the current item. Callable from any thread, and from a signal handler."""
        self._is_stopping = True
        # The event loop may have been closed without ending the worker.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._interrupt_if_due)

    def begin_waiting(self) -> None:
        """Note that the worker has no claim, and has sent none."""
        self._state = _State.WAITING
        self._interrupt_if_due()

    def begin_claiming(self) -> bool:
        """Note that the worker is about to send a claim. Return False instead if it is stopping."""
        if self._is_stopping:
            return False
        self._state = _State.BUSY
        return True

    def _interrupt_if_due(self) -> None:
        if self._is_stopping and self._state is _State.WAITING and self._wait and not self._wait.expired():
            self._wait.reschedule(self._loop.time())

    async def _wait_for_claim(self, block: contextlib.AsyncExitStack, has_failed: bool) -> Claim | None:
        """Claim the next item and enter its block in `block`. Return None if the worker must end instead."""

        def take() -> Awaitable[Claim]:
            return block.enter_async_context(_WorkerClaim(self, self._ttl, self._owner))

        try:
            async with asyncio.timeout(None) as wait:
                self._wait = wait
                self.begin_waiting()
                if has_failed and self._comes_back_at_once:
                    await self._retries.pause()
                claim = await self._worker.persist(take, before_pause=self.begin_waiting)
        except TimeoutError:
            if not wait.expired():
                raise
            return None
        except Closed, LockLost:
            if not is_closing(self._client):
                raise
            return None
        finally:
            self._wait = None
        self.queue._trouble.note_progress()
        return claim

    async def _finish(self, claim: Claim, block: contextlib.AsyncExitStack) -> bool:
        """Process the item of `claim`, and end the claim's `block`. Return whether the item is done."""
        id, deliveries = quoted(claim.item.id), claim.deliveries
        failure: Exception | None = None

        def log(error: Exception) -> None:
            self._failures.add(
                error, "raftkv queue %r: delivery %d of item %s has failed", self.queue._name, deliveries, id
            )

        try:
            async with block:
                try:
                    await self._call(claim)
                except Exception as error:
                    failure = error
                    if not is_refusal(error):
                        log(error)
                    raise
        except Exception as error:
            # A refusal has been logged if its item could be given up.
            if failure is not None and is_refusal(failure) and not claim._has_given_up:
                log(failure)
            if error is not failure:
                if not isinstance(error, RaftkvError):
                    raise
                # Trouble that lasts also meets the next claim, where `Worker` decides whether it ends the work.
                self.queue._trouble.add(error, problem=f"may deliver item {id} again")
            return False
        self._retries.note_progress()
        return True

    async def _call(self, claim: Claim) -> None:
        earlier_cancellations = cancellation_count()
        try:
            await self._process(claim)
        except asyncio.CancelledError as error:
            if cancellation_count() > earlier_cancellations:
                raise
            raise RuntimeError("the function has awaited something that was cancelled") from error


class _WorkerClaim(Claim):
    """A claim that tells its worker when it may be interrupted."""

    def __init__(self, worker: QueueWorker, ttl: Duration, owner: Text) -> None:
        super().__init__(worker.queue._client, worker.queue, worker.queue._name, ttl, owner, None)
        self._worker = worker
        self._retry_delay_s = worker.retry_delay_s

    async def _grant_new_lease(self, acquisition: RecipeAcquisition, wait: TimedWait) -> None:
        # The lease may have ended right after a successful claim.
        self._worker.begin_waiting()
        await super()._grant_new_lease(acquisition, wait)

    async def _claim(self, acquisition: ClaimAcquisition, bid: Bid) -> bool:
        is_claimed = False
        try:
            is_claimed = self._worker.begin_claiming() and await super()._claim(acquisition, bid)
        finally:
            if not is_claimed:
                self._worker.begin_waiting()
        return is_claimed
