"""One run of a workload, from connecting to cleaning up."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from time import perf_counter
from typing import Final, Literal, TypeAlias

from raftkv.bench.callers import Measurement, Operation, run_all, share_out
from raftkv.bench.keyspace import Keyspace
from raftkv.bench.workloads import Workload
from raftkv.client import AsyncClient, AuthError, RaftkvError, RequestTooLarge, Unavailable

# The cleanup uses at least this timeout, because the run's own timeout may be too short for a large delete.
CLEANUP_TIMEOUT_MIN_S: Final = 5.0
Phase: TypeAlias = Literal["connecting", "preparing", "warming up", "measuring", "cleaning up"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The load that a benchmark run generates. Its callers and watchers are spread over `clients` clients."""

    callers: int
    clients: int
    rate: int | None
    """Requests per second, or None if each caller sends its next request as soon as it has a response."""
    duration_s: float
    warmup_s: float
    timeout_s: float


class Run:
    """One run of a benchmark, whose attributes show its progress.

    Call `measure`, and then call `clean_up` even if `measure` has failed or was cancelled.
    """

    def __init__(self, workload: Workload, plan: Plan, keys: Keyspace, new_client: Callable[[], AsyncClient]) -> None:
        self.workload = workload
        self.plan = plan
        self.keys = keys
        self.phase: Phase = "connecting"
        self.phase_began_at = perf_counter()
        self.warmup = Measurement(RaftkvError)
        self.result = Measurement(RaftkvError)
        # The time that this process spent waiting for a free CPU core during the measurement.
        self.starved_s = 0.0
        self.may_have_keys = False
        self._new_client = new_client

    async def measure(self) -> None:
        """Prepare, warm up and measure. `result` is valid even if this is cancelled.

        Raises:
            RaftkvError: the preparation failed. Later errors are only counted.
        """
        clients = [self._new_client() for _ in range(self.plan.clients)]
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(lambda: run_all(client.close() for client in clients))
            await share_out(AsyncClient.connect, clients, 8)
            self._begin("preparing")
            await self._probe(clients[0])
            operation = await stack.enter_async_context(self.workload.start(clients, self.keys, self.plan.timeout_s))
            if self.plan.warmup_s:
                self._begin("warming up")
                await self._load(self.warmup, operation, self.plan.warmup_s)
            self._begin("measuring")
            starved_before_s = _starved_s()
            try:
                await self._load(self.result, operation, self.plan.duration_s)
            finally:
                self.starved_s = _starved_s() - starved_before_s

    async def clean_up(self) -> None:
        """Remove the run's keys and leases, using a new client.

        The clients that generated the load are closed by now, so they cannot retry a write after the removal.
        """
        if self.may_have_keys:
            self._begin("cleaning up")
            async with self._new_client() as client:
                await self.keys.remove(client.with_options(timeout=max(self.plan.timeout_s, CLEANUP_TIMEOUT_MIN_S)))
            self.may_have_keys = False

    async def _probe(self, client: AsyncClient) -> None:
        """Read and write once before the load starts.

        A missing permission or an oversized value then ends the run with one error, instead of causing thousands.
        """
        await client.get(self.keys.prefix)
        self.may_have_keys = True
        try:
            await client.put(self.keys.prefix + "first-write", self.keys.next_value())
        except AuthError, RequestTooLarge, Unavailable:
            self.may_have_keys = False
            raise

    async def _load(self, measurement: Measurement, operation: Operation, seconds: float) -> None:
        if self.plan.rate is None:
            await measurement.closed_loop(operation, self.plan.callers, seconds)
        else:
            await measurement.fixed_rate(operation, self.plan.callers, seconds, self.plan.rate)

    def _begin(self, phase: Phase) -> None:
        self.phase = phase
        self.phase_began_at = perf_counter()


def _starved_s() -> float:
    """Return how long the main thread has been ready to run without getting a core. Only Linux reports this."""
    try:
        return int(Path("/proc/self/schedstat").read_text().split()[1]) / 1e9
    except OSError:
        return 0.0
