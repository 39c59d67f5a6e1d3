"""`once`, sagas, event logs and IDs in worker processes, while the leader, a follower and workers are killed.

Every worker, `worker.py`, sends the requests 0, 1, 2 and so on through one `once` function. That function takes a new
ID as its answer, writes it to `answers/<n>`, and waits for the saga n. The saga appends "do n" to the log. For an odd
n, it then fails, and appends "undo n". After each request, the worker prints n, the answer and another new ID. The
cluster has three real nodes of raftkv or etcd.
"""

from __future__ import annotations

import asyncio
import json
import signal
import sys
from pathlib import Path

import pytest

from raftkv import AsyncClient
from raftkv.local import LocalCluster
from raftkv.recipes import EventLog, LogEvent, Saga
from tests.integration.recipes.faults import running
from tests.support.etcd_user import url
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.full,
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.failover,
]


async def test_everything_happens_once(raftkv_or_etcd: LocalCluster, client: AsyncClient) -> None:
    lines: list[list[int]] = []
    followed: list[LogEvent] = []
    log = EventLog(client, "log")

    async def read(worker: asyncio.subprocess.Process) -> None:
        async for line in worker.stdout:
            lines.append(json.loads(line))  # noqa: PERF401 - others read the list meanwhile

    async def subscribe() -> None:
        async for event in log.subscribe():
            followed.append(event)  # noqa: PERF401

    async def progress() -> int:
        """Wait until five more requests are answered, and return the number of the last of them."""
        goal = max(lines, default=[0])[0] + 5
        await eventually(lambda: max(lines, default=[0])[0] >= goal, timeout_s=200)
        return goal

    command = sys.executable, Path(__file__).with_name("worker.py"), url(raftkv_or_etcd), client.namespace
    workers = [await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE) for _ in range(3)]
    readers = asyncio.gather(*map(read, workers))
    try:
        # `running` runs the subscriber as a task during the block.
        async with asyncio.timeout(240), running(subscribe()):
            # Wait until all three workers have answered request 3.
            await eventually(lambda: sum(line[0] == 3 for line in lines) == len(workers), timeout_s=200)
            workers[0].kill()
            workers[1].send_signal(signal.SIGSTOP)
            (node,) = await asyncio.to_thread(raftkv_or_etcd.kill, "leader")
            await progress()
            await asyncio.to_thread(raftkv_or_etcd.restart, node)
            workers[2].kill()
            workers[1].send_signal(signal.SIGCONT)
            leader = await asyncio.to_thread(raftkv_or_etcd.wait_leader)
            await asyncio.to_thread(raftkv_or_etcd.kill, min(set(raftkv_or_etcd.names) - {leader}))
            count = await progress()
            events = [event async for event in log.read()]
            await eventually(lambda: len(followed) >= len(events), timeout_s=200)
    finally:
        for worker in workers:
            if worker.returncode is None:
                worker.kill()
            await worker.wait()
        await readers

    answers = {
        int(item.key.removeprefix(b"answers/")): (int(item.text), item.version)
        async for item in client.scan("answers/")
    }
    # All workers got the same answer to a request, and that answer was written once.
    assert all(answers[number] == (answer, 1) for number, answer, _ in lines)
    ids = [line[2] for line in lines] + [answer for answer, _ in answers.values()]
    assert len(set(ids)) == len(ids)
    statuses = {state.data: state.status async for state in Saga(client, "saga").states()}
    assert all(statuses[n] == ("compensated" if n % 2 else "completed") for n in range(count))
    expected = [f"{verb} {n}" for n in range(count) for verb in ("do", "undo")[: 1 + n % 2]]
    assert [event.data for event in events][: len(expected)] == expected
    assert followed[: len(events)] == events
