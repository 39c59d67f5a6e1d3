"""A holder that was stopped beyond its TTL neither believes that it holds the lock nor writes under it.

Each holder is a process of `fencing_worker.py`, which increments the counter `stock` under a lock on real nodes. It
reports these events:

    acquired                  it has the lock, with the fencing token `fence`
    check                     `lock.check()` has passed; `began` is the time just before that call
    checked                   with the argument "once": it has read the counter, and waits for a line of input
    check says held / lost    the result of another check after that line; the program writes in either case
    written, refused          the result of the write
    lost, ended               the acquisition or release has raised `LockLost`; the program is done

The same program without guards does corrupt the counter. So it is the guards that protect the data, and these tests
would notice if they did not. `history(client, prefix)` returns all changes under a prefix.
"""

from __future__ import annotations

import asyncio
import json
import random
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from raftkv.client import AsyncClient, Event, KeyValue
from raftkv.local import AsyncLocalCluster
from tests.support.load import history
from tests.support.waiting import eventually

pytestmark = pytest.mark.integration

WORKER = Path(__file__).with_name("fencing_worker.py")
# This is the shortest TTL that nodes grant.
TTL_S = 2.0
# With this TTL, only a stop makes a holder lose its lock.
LASTING_TTL_S = 6.0


class Worker:
    """One process of the program. `told` has the events that it has reported."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self.process = process
        self.told: list[dict[str, Any]] = []

    @classmethod
    @asynccontextmanager
    async def running(cls, cluster: AsyncLocalCluster, *arguments: str) -> AsyncIterator[Worker]:
        process = await asyncio.create_subprocess_exec(
            sys.executable, str(WORKER), ",".join(cluster.endpoints), *arguments,
            stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE,
        )  # fmt: skip
        worker = cls(process)
        listening = asyncio.create_task(worker._listen())
        try:
            yield worker
        finally:
            if process.returncode is None:
                process.kill()
            await process.wait()
            await listening

    async def _listen(self) -> None:
        assert self.process.stdout is not None
        async for line in self.process.stdout:
            self.told.append(json.loads(line))

    async def tells(self, *events: str) -> str:
        """Wait until the process has reported one of these events, and return the first such event."""
        return (await eventually(lambda: [each["event"] for each in self.told if each["event"] in events]))[0]

    def stop(self) -> None:
        self.process.send_signal(signal.SIGSTOP)

    def go_on(self) -> None:
        self.process.send_signal(signal.SIGCONT)

    def say(self, line: bytes) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(line)

    async def finish(self) -> None:
        """Close the process's input, and wait until it has exited with code 0."""
        assert self.process.stdin is not None
        self.process.stdin.close()
        async with asyncio.timeout(60):
            assert await self.process.wait() == 0


def violations(written: list[Event], told: list[dict[str, Any]]) -> list[str]:
    """Return what is wrong with the writes of `stock` and with what the holders believed.

    Args:
        written: all changes of the key, in order.
        told: the events of all processes.
    """
    found = []
    count = fence = 0
    for event in written:
        value = json.loads(event.value)
        if value["count"] != count + 1:
            found.append(f"revision {event.revision}: {value['count']} was written over {count}")
        # Each holder writes once, so the fences must rise.
        if value["fence"] <= fence:
            found.append(f"revision {event.revision}: holder {value['fence']} wrote after {fence}")
        count, fence = value["count"], value["fence"]
    acknowledged = [each["revision"] for each in told if each["event"] == "written"]
    if sorted(acknowledged) != [event.revision for event in written]:
        found.append("what was acknowledged is not what was written")
    acquired = {each["fence"]: each["at"] for each in told if each["event"] == "acquired"}
    for check in (each for each in told if each["event"] == "check"):
        # A check must not pass if a later holder had the lock before the check began.
        found += [
            f"holder {check['fence']} believed to hold it at {check['began']}, {later} had it since {since}"
            for later, since in acquired.items()
            if later > check["fence"] and since < check["began"]
        ]
    if sorted(acquired, key=acquired.__getitem__) != sorted(acquired):
        found.append("fences do not rise in the order of acquisition")
    return found


async def stop_one_between_looking_and_writing(cluster: AsyncLocalCluster, mode: str) -> tuple[Worker, list[str]]:
    """Stop a holder after its check, let a new holder write, and continue the old one.

    Return the old holder and the violations.
    """
    async with (
        AsyncClient(cluster.endpoints, timeout=30) as client,
        Worker.running(cluster, mode, str(LASTING_TTL_S), "once") as old,
    ):
        await old.tells("checked")
        old.stop()
        async with Worker.running(cluster, mode, str(LASTING_TTL_S), "once") as new:
            new.say(b"write\n")
            assert await new.tells("written", "refused") == "written"
            await new.finish()
        old.say(b"write\n")
        old.go_on()
        await old.finish()
        return old, violations(await history(client, "stock"), old.told + new.told)


async def test_who_was_stopped_beyond_its_time_neither_believes_nor_writes() -> None:
    async with AsyncLocalCluster(1) as cluster:
        old, wrong = await stop_one_between_looking_and_writing(cluster, "guarded")
    assert wrong == []
    told = [each["event"] for each in old.told]
    assert told == ["acquired", "check", "checked", "check says lost", "refused", "lost", "ended"]


async def test_without_guards_the_same_program_does_corrupt() -> None:
    """The check says that the lock is lost, but an unguarded write still overwrites the new holder's."""
    async with AsyncLocalCluster(1) as cluster:
        old, wrong = await stop_one_between_looking_and_writing(cluster, "unguarded")
    assert "check says lost" in [each["event"] for each in old.told]
    assert any("was written over" in each for each in wrong), wrong
    assert any("wrote after" in each for each in wrong), wrong
    assert not any("believed" in each for each in wrong), wrong


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.full
@pytest.mark.failover
async def test_holders_stopped_at_random_while_leaders_die() -> None:
    """Three holders take turns. Six times one is stopped for longer than the TTL, and twice the leader dies too."""
    rng = random.Random(7)
    async with AsyncLocalCluster(3) as cluster, AsyncClient(cluster.endpoints, timeout=30) as client:
        async with (
            Worker.running(cluster, "guarded", str(TTL_S)) as one,
            Worker.running(cluster, "guarded", str(TTL_S)) as two,
            Worker.running(cluster, "guarded", str(TTL_S)) as three,
        ):
            workers = [one, two, three]
            for worker in workers:
                await worker.tells("written")
            for number in range(6):
                await asyncio.sleep(rng.random())
                worker = rng.choice(workers)
                worker.stop()
                if number % 3 == 1:
                    (killed,) = await cluster.kill("leader")
                    await cluster.wait_leader(other_than=killed)
                    await asyncio.sleep(rng.uniform(2.5, 4.0))
                    await cluster.restart(killed)
                else:
                    await asyncio.sleep(rng.uniform(2.5, 4.0))
                worker.go_on()
            await eventually(lambda: sum(each["event"] == "written" for one in workers for each in one.told) > 30)
            for worker in workers:
                await worker.finish()
        told = [each for worker in workers for each in worker.told]
        assert violations(await history(client, "stock"), told) == []
        assert sum(each["event"] == "lost" for each in told) >= 1, "nobody was stopped while holding the lock"


def test_the_checker_finds_what_it_is_for() -> None:
    def change(revision: int, count: int, fence: int) -> Event:
        value = json.dumps({"count": count, "fence": fence}).encode()
        return Event("put", KeyValue(b"stock", value, 2, revision, 1))

    good = [
        {"event": "acquired", "fence": 2, "at": 1.0},
        {"event": "check", "fence": 2, "began": 2.0},
        {"event": "written", "fence": 2, "revision": 3},
        {"event": "acquired", "fence": 4, "at": 3.0},
        {"event": "written", "fence": 4, "revision": 5},
    ]
    writes = [change(3, 1, 2), change(5, 2, 4)]
    assert violations(writes, good) == []
    # The second holder writes the same count again.
    assert len(violations([change(3, 1, 2), change(5, 1, 4)], good)) == 1
    # The holder with the lower fence writes last.
    assert len(violations([change(3, 1, 4), change(5, 2, 2)], good)) == 1
    # An acknowledged write is missing.
    assert len(violations(writes[:1], good)) == 1
    # Holder 2 passes a check after holder 4 has acquired the lock.
    assert len(violations(writes, [*good, {"event": "check", "fence": 2, "began": 3.1}])) == 1
    # A later holder gets a lower fence.
    assert len(violations(writes, [*good, {"event": "acquired", "fence": 1, "at": 9.0}])) >= 1
