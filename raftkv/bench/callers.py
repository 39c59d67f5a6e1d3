"""Concurrent callers that repeat an operation and time it, in a closed loop or at a fixed rate.

In a closed loop, a caller that waits for a response sends nothing. A stall of a second therefore shows as one slow
request per caller, although it would have delayed thousands from independent users. This is *coordinated omission*.

At a fixed rate, request n is due n / rate seconds after the start, whatever the server does, and its latency is
measured from that time. Every request that became due is in the histogram, even if it failed or was never sent. The
backlog of overdue requests is represented by counters, so it takes no memory.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from time import perf_counter, process_time
from typing import Any, Final, NamedTuple, TypeAlias, TypeVar

from raftkv.bench.histogram import Histogram

T = TypeVar("T")
Operation: TypeAlias = Callable[[int], Awaitable[object]]
"""A function that makes one request. Its argument is the index of the concurrent caller that makes the request."""

# Callers wake up this long before a request is due. asyncio rounds timers up to a whole millisecond, and that delay
# would otherwise be added to every latency.
TIMER_SLACK_S: Final = 0.001
# At a fixed rate, callers keep sending overdue requests for this long after the last request was due.
CATCH_UP_S: Final = 1.0


class EndedAt(NamedTuple):
    """An operation returns this to report that the measured interval ended at `time`, before the operation returned."""

    time: float  # a `perf_counter` value


class Measurement:
    """The results of one or more rounds of an operation, which are readable during a round and after a cancellation.

    Attributes:
        latency: the latencies of all requests, whether they count as `succeeded`, `failed` or `unfinished`.
        unfinished: the number of requests that were unanswered or not yet sent when a round ended. Their latency is the
            time for which they had waited until then.
        queued: the number of requests that found no free caller when they were due.
        errors: the number of failures, by the name of the exception class.
        first_errors: the first error message for each exception class.
        elapsed_s, cpu_s: the wall time and this process's CPU time in finished rounds.
    """

    def __init__(self, *failures: type[Exception], times_failures: bool = True) -> None:
        """
        Args:
            failures: the exception classes that count as failed requests. Any other exception ends the round.
            times_failures: whether `latency` includes failed requests.
        """
        self.latency = Histogram()
        self.succeeded = self.unfinished = self.queued = 0
        self.errors: Counter[str] = Counter()
        self.first_errors: dict[str, str] = {}
        self.elapsed_s = self.cpu_s = 0.0
        self._failures = failures
        self._times_failures = times_failures

    @property
    def failed(self) -> int:
        """The number of requests that raised one of the exception classes that count as failures."""
        return self.errors.total()

    @property
    def per_second(self) -> float:
        """Successful requests per second. The elapsed time includes the wait for the last responses."""
        return self.succeeded / self.elapsed_s if self.elapsed_s else 0.0

    async def closed_loop(self, operation: Operation, callers: int, seconds: float) -> float:
        """Run a round in which each caller sends its next request as soon as it has a response.

        Each caller sends at least one request. Return the number of successful requests per second.
        """
        start = perf_counter()
        end = start + seconds

        async def caller(index: int) -> None:
            while await self._time(operation, index, perf_counter()) < end:
                pass

        return await self._round(map(caller, range(callers)), start)

    async def fixed_rate(self, operation: Operation, callers: int, seconds: float, rate: float) -> float:
        """Send `rate` requests per second, at most `callers` at a time. Return the successful requests per second."""
        start = perf_counter()
        total = math.ceil(seconds * rate - 1e-6)
        give_up_at = start + seconds + CATCH_UP_S
        elapsed_before_s = self.elapsed_s
        # `taken` counts the requests that callers have taken from the schedule, and `sent` counts those already sent.
        taken = sent = 0

        async def caller(index: int) -> None:
            nonlocal taken, sent
            free_since = start
            while taken < total and free_since < give_up_at:
                due = start + taken / rate
                taken += 1
                if (pause_s := due - perf_counter() - TIMER_SLACK_S) > 0:
                    await asyncio.sleep(pause_s)
                sent += 1
                self.queued += free_since > due
                await self._time(operation, index, min(due, perf_counter()))
                free_since = perf_counter()

        try:
            return await self._round(map(caller, range(callers)), start, at_least_s=seconds)
        finally:
            elapsed_s = self.elapsed_s - elapsed_before_s
            due_count = min(total, math.floor(elapsed_s * rate) + 1)
            backlog = max(0, due_count - sent)
            self.latency.add_series(elapsed_s - (due_count - 1) / rate, 1 / rate, backlog)
            self.unfinished += backlog
            self.queued += max(0, due_count - taken)

    async def _round(
        self, callers: Iterable[Coroutine[Any, Any, None]], start: float, at_least_s: float = 0.0
    ) -> float:
        cpu_before_s = process_time()
        succeeded_before = self.succeeded
        try:
            await run_all(callers)
            await asyncio.sleep(max(0.0, start + at_least_s - perf_counter()))
        finally:
            elapsed_s = perf_counter() - start
            self.elapsed_s += elapsed_s
            self.cpu_s += process_time() - cpu_before_s
        return (self.succeeded - succeeded_before) / elapsed_s

    async def _time(self, operation: Operation, index: int, since: float) -> float:
        """Make one request, record its outcome and its latency from `since`, and return the time at which it ended."""
        try:
            result = await operation(index)
        except self._failures as error:
            ended_at = perf_counter()
            kind = type(error).__name__
            if self._times_failures:
                self.latency.add(ended_at - since)
            self.errors[kind] += 1
            self.first_errors.setdefault(kind, str(error))
            # Yield, so that an operation that fails without waiting does not starve the event loop.
            await asyncio.sleep(0)
            return ended_at
        except asyncio.CancelledError:
            self.latency.add(perf_counter() - since)
            self.unfinished += 1
            raise
        ended_at = result.time if type(result) is EndedAt else perf_counter()
        self.latency.add(ended_at - since)
        self.succeeded += 1
        return ended_at


async def share_out(call: Callable[[T], Awaitable[object]], items: Iterable[T], callers: int) -> None:
    """Await `call(item)` once for each item, with at most `callers` calls running concurrently."""
    shared = iter(items)

    async def caller() -> None:
        for item in shared:
            await call(item)

    await run_all(caller() for _ in range(callers))


async def run_all(coroutines: Iterable[Coroutine[Any, Any, None]]) -> None:
    """Run the coroutines concurrently. If one fails, cancel the rest and raise its error, not an `ExceptionGroup`."""
    try:
        async with asyncio.TaskGroup() as tasks:
            for coroutine in coroutines:
                tasks.create_task(coroutine)
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
