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
import time
from collections import Counter
from collections.abc import Iterator

from bench.kit.clusters import (
    highest_term,
    make_cluster,
)
from bench.kit.load import (
    CALLERS,
    turns_until,
)
from bench.kit.options import Option, Options
from bench.kit.report import Report
from raftkv import AsyncClient, RaftkvError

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

    def __init__(self, client: AsyncClient, deadline: float) -> None:
        self._client = client
        self._deadline = deadline
        self.puts = 0
        self.errors: Counter[str] = Counter()
        self.acknowledged: dict[str, int] = {}  # key -> the last number that was acknowledged for it

    async def write(self, caller: int) -> None:
        """Put rising numbers until the deadline."""
        for number, _ in enumerate(turns_until(self._deadline), 1):
            key = f"endurance/{caller}/{number % KEYS_PER_CALLER}"
            try:
                await self._client.put(key, b"%0256d" % number)
            except RaftkvError as error:
                self.errors[type(error).__name__] += 1
            else:
                self.puts += 1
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
        writers = Writers(client, time.monotonic() + options.minutes * 60)
        with busy_cores():
            async with asyncio.TaskGroup() as tasks:
                for caller in range(options.callers):
                    tasks.create_task(writers.write(caller))
                for minute in range(1, math.ceil(options.minutes) + 1):
                    await asyncio.sleep(60 * min(1, options.minutes - minute + 1))
                    term = await highest_term(cluster)
                    report.line(
                        f"minute {minute}: term {term}, {writers.puts} puts, errors {dict(writers.errors)}, "
                        f"load average {os.getloadavg()[0]:.1f}"
                    )
        report.add("raftkv", {"puts": writers.puts, "errors": dict(writers.errors), "lost": await writers.count_lost()})
    report.goal(f"no election: {term - first_term}", term == first_term)
