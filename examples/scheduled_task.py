"""Three processes have the same schedule, and each time is done by one of them. The process that leads is stopped.

Needs a cluster: RAFTKV_ENDPOINTS says where, else 127.0.0.1:2379 (`raftkv cluster up`).
"""

from __future__ import annotations

import asyncio

from raftkv import AsyncClient
from raftkv.recipes import ScheduledRun, ScheduledTask

NAMES = ("ann", "bob", "cyd")
TIMES = 6


async def process(name: str, done: asyncio.Queue[tuple[str, ScheduledRun]]) -> None:
    async with AsyncClient() as client:  # its own client, like a real process

        async def report(run: ScheduledRun) -> None:
            await client.put("examples/report", run.time.isoformat())
            done.put_nowait((name, run))

        await ScheduledTask(client, "examples/reporter", report, every=0.5).run()


async def main() -> None:
    async with asyncio.timeout(60):
        done: asyncio.Queue[tuple[str, ScheduledRun]] = asyncio.Queue()
        processes = {name: asyncio.create_task(process(name, done)) for name in NAMES}
        times = []
        for number in range(TIMES):
            name, run = await done.get()
            times.append(run.time)
            print(f"{run.time:%H:%M:%S.%f} by {name}")
            if number == TIMES // 2:
                processes[name].cancel()
        assert times == sorted(set(times))
        print(f"{len(times)} times, each once")
        for task in processes.values():
            task.cancel()
        await asyncio.wait(processes.values())


asyncio.run(main())
