"""Whether a cluster keeps its leader for an hour under full load, while other processes keep all cores busy.

Each caller overwrites its own keys without a pause, so the history fills the quota and is compacted during the run.
No fault is injected, so every new term is an election without cause.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator

from bench.kit.clusters import highest_term, make_cluster
from bench.kit.load import CALLERS
from bench.kit.options import Option, Options
from bench.kit.report import Report
from raftkv import AsyncClient, RaftkvError
from raftkv.bench.callers import Measurement

KEYS_PER_CALLER = 100
SPIN_UNTIL_ORPHANED = "import os\nparent = os.getppid()\nwhile os.getppid() == parent: sum(range(100_000))"
OPTIONS = [CALLERS, Option("--minutes", 60.0, "length of the run", quick=0.005)]


@contextlib.contextmanager
def busy_cores() -> Iterator[None]:
    """Run one spinning process for each core."""
    spinners = [subprocess.Popen([sys.executable, "-c", SPIN_UNTIL_ORPHANED]) for _ in range(os.cpu_count() or 1)]
    try:
        yield
    finally:
        for spinner in spinners:
            spinner.kill()
            spinner.wait()


class Writers:
    """Callers that put without a pause, and what they were told."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._numbers: Counter[int] = Counter()  # by caller
        self.acknowledged: dict[str, int] = {}  # key -> the last number that was acknowledged for it

    async def write(self, caller: int) -> None:
        """Put the caller's next number."""
        number = self._numbers[caller] = self._numbers[caller] + 1
        key = f"endurance/{caller}/{number % KEYS_PER_CALLER}"
        await self._client.put(key, b"%0256d" % number)
        self.acknowledged[key] = number

    async def count_lost(self) -> int:
        """Return how many keys lack their last acknowledged write."""
        items = await self._client.range("endurance/", prefix=True, timeout=120)
        stored = {item.key.decode(): int(item.value) for item in items}
        return sum(stored.get(key, 0) < number for key, number in self.acknowledged.items())


async def run(options: Options, report: Report) -> None:
    async with make_cluster("raftkv", options) as cluster, AsyncClient(cluster.endpoints) as client:
        await client.put("endurance/start", "0")
        first_term = term = await highest_term(cluster)
        writers, puts = Writers(client), Measurement(RaftkvError)
        with busy_cores():
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(puts.closed_loop(writers.write, options.callers, options.minutes * 60))
                for minute in range(1, math.ceil(options.minutes) + 1):
                    await asyncio.sleep(60 * min(1, options.minutes - minute + 1))
                    term = await highest_term(cluster)
                    report.line(
                        f"minute {minute}: term {term}, {puts.succeeded} puts, errors {dict(puts.errors)}, "
                        f"load average {os.getloadavg()[0]:.1f}"
                    )
        report.add("raftkv", {"puts": puts.succeeded, "errors": dict(puts.errors), "lost": await writers.count_lost()})
    report.goal(f"no election: {term - first_term}", term == first_term)
