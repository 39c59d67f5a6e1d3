"""Whether a new node gets a large state at the first attempt while clients write, and what this costs.

A cluster is filled, and another node joins with an empty disk while writers put at a fixed rate. Disk and memory of the
new node and of the leader are measured twice a second. Afterwards, the new node has to keep up with the writes.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import random
import shutil
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil

from bench.kit.clusters import NEW_NODE, make_cluster, new_node, votes, wait_member
from bench.kit.load import fill
from bench.kit.options import Option, Options, nodes
from bench.kit.report import Report, summary
from raftkv import AsyncClient, RaftkvError

DISK_GOAL = 2.0
"""The new node may use this many times the size of the state on its disk."""
SAMPLE_S = 0.5
CATCH_UP_S = 1.0  # if writers fall behind their rate, they catch up on at most this much time
BEHIND_MAX = 1000  # entries: less than a second of writes
MB = 1e6
OPTIONS = [
    nodes(3),
    Option("--keys", 250_000, "number of keys before the node joins", quick=200),
    Option("--value-bytes", 4_000, "length of a value"),
    Option("--rate", 5.0, "MB that all writers put per second", quick=0.2),
    Option("--writers", 128, "number of concurrent writers", quick=2),
    Option("--calm-s", 5.0, "how long they write before the node joins", quick=0.1),
    Option("--after-s", 20.0, "how long the new node has to keep up", quick=0.1),
    Option("--limit-s", 900.0, "longest time until the new node votes"),
    Option("--logs", None, "save the nodes' logs in DIR", type=Path, metavar="DIR"),
]


def disk_bytes(directory: Path) -> int:
    """Disk usage of all files in a directory. A file with several hard links counts once."""
    sizes = {}
    for folder, _, names in os.walk(directory):  # unlike `rglob`, it skips a folder that was just deleted
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                status = Path(folder, name).stat()
                sizes[status.st_ino] = status.st_blocks * 512
    return sum(sizes.values())


def anonymous_bytes(pid: int) -> int:
    """Resident memory of a process and its children, without mapped files."""
    total = 0
    with contextlib.suppress(psutil.NoSuchProcess):
        process = psutil.Process(pid)
        for each in (process, *process.children(recursive=True)):
            with contextlib.suppress(FileNotFoundError, ProcessLookupError, StopIteration):
                lines = Path(f"/proc/{each.pid}/status").read_text().splitlines()
                total += int(next(line for line in lines if line.startswith("RssAnon")).split()[1]) * 1024
    return total


class Usage:
    """Samples of the disk usage and memory of a node, in bytes."""

    def __init__(self, directory: Path, pid: int | None) -> None:
        self.directory = directory
        self.pid = pid
        self.disk: list[int] = []
        self.memory: list[int] = []

    def sample(self) -> None:
        """Add a sample."""
        self.disk.append(disk_bytes(self.directory))
        self.memory.append(anonymous_bytes(self.pid) if self.pid else 0)


def events(log: Path, *names: str) -> Iterator[dict[str, object]]:
    """The events with these names in the log of a node."""
    for line in log.read_text().splitlines():
        if line.startswith("{") and (found := json.loads(line))["event"] in names:
            yield found


class Writers:
    """Writers that together put at a fixed rate, to existing keys."""

    def __init__(self, clients: list[AsyncClient], options: Options) -> None:
        self.took_ms: list[float] = []
        self.errors: Counter[str] = Counter()
        self._clients = clients
        self._options = options
        self._random = random.Random(2)
        self._due = time.monotonic()  # when the next put is to be sent

    async def write(self, number: int) -> None:
        """Run one writer until it is cancelled."""
        options, client = self._options, self._clients[number % len(self._clients)]
        while True:
            self._due = max(self._due + options.value_bytes / (options.rate * MB), time.monotonic() - CATCH_UP_S)
            await asyncio.sleep(self._due - time.monotonic())
            began = time.monotonic()
            try:
                key = b"members/%010d" % self._random.randrange(options.keys)
                await client.put(key, self._random.randbytes(options.value_bytes))
                self.took_ms.append((time.monotonic() - began) * 1000)
            except RaftkvError as error:
                self.errors[type(error).__name__] += 1


async def applied_index(endpoint: str) -> int:
    """The last log entry that a node has applied."""
    async with AsyncClient([endpoint]) as client:
        (found,) = await client.cluster.status()
    return found.status.raft_applied_index if found.status is not None else 0


async def sample(*usages: Usage) -> None:
    """Add samples at regular intervals until cancelled."""
    while True:
        await asyncio.to_thread(lambda: [usage.sample() for usage in usages])
        await asyncio.sleep(SAMPLE_S)


async def measure(options: Options, report: Report) -> dict[str, Any]:
    """Fill a cluster, let a node join it, and measure what this takes."""
    async with (
        make_cluster("raftkv", options) as cluster,
        AsyncClient(cluster.endpoints) as client,
        contextlib.AsyncExitStack() as stack,
    ):
        began = time.monotonic()
        await fill(client, options)
        report.line(f"{options.keys} keys of {options.value_bytes} bytes put in {time.monotonic() - began:.1f} s")
        process = await stack.enter_async_context(new_node(cluster))
        leader = await cluster.wait_leader()
        sender = Usage(cluster.layout.data(leader), cluster.process(leader).pid)
        writers = Writers([await stack.enter_async_context(AsyncClient(cluster.endpoints)) for _ in range(4)], options)
        writing = [asyncio.create_task(writers.write(number)) for number in range(options.writers)]
        try:
            await asyncio.sleep(options.calm_s)
            calm_ms, writers.took_ms = writers.took_ms, []
            began = time.monotonic()
            process.start()
            receiver = Usage(process.log.parent, process.pid)
            sampling = asyncio.create_task(sample(sender, receiver))
            await wait_member(client, NEW_NODE, votes, options.limit_s)
            took_s = time.monotonic() - began
            joining_ms, writers.took_ms = writers.took_ms, []
            await asyncio.sleep(options.after_s)
            endpoint = next(flag.partition("=")[2] for flag in process.command if flag.startswith("--listen-client="))
            behind = await applied_index(cluster.endpoint(leader)) - await applied_index(endpoint)
            sampling.cancel()
            await asyncio.to_thread(lambda: [usage.sample() for usage in (sender, receiver)])
        finally:
            for task in writing:
                task.cancel()
            if options.logs:
                options.logs.mkdir(parents=True, exist_ok=True)
                for log in (process.log, *map(cluster.log, cluster.names)):
                    shutil.copy(log, options.logs / f"{log.parent.name}.log")
        (transfer, *repeated) = [
            found for name in cluster.names for found in events(cluster.log(name), "snapshot_sending")
        ]
    return {
        "state_bytes": transfer["bytes"],
        "transfers": 1 + len(repeated),
        "seconds": round(took_s, 1),
        "written_mb_s": round(len(joining_ms) * options.value_bytes / MB / took_s, 2),
        "put_ms": {"calm": summary(calm_ms), "beside": summary(joining_ms)},
        "errors": dict(writers.errors),
        "entries_behind": behind,
        "disk_bytes": {"new": receiver.disk, "sender": sender.disk},
        "memory_bytes": {"new": receiver.memory, "sender": sender.memory},
    }


async def run(options: Options, report: Report) -> None:
    found = await measure(options, report)
    report.add("raftkv", found)
    size = found["state_bytes"]
    for name in ("new", "sender"):
        disk, memory = found["disk_bytes"][name], found["memory_bytes"][name]
        report.line(
            f"{name}: disk at most {max(disk) / MB:.0f} MB, at the end {disk[-1] / MB:.0f} MB; "
            f"memory at most {max(memory) / MB:.0f} MB"
        )
    most = max(found["disk_bytes"]["new"]) / size
    report.goal(f"the first transfer is the only one: {found['transfers']}", found["transfers"] == 1)
    report.goal(f"at most {DISK_GOAL:g} times the state's size on the new node's disk: {most:.2f}", most <= DISK_GOAL)
    report.goal(f"it keeps up: {found['entries_behind']} entries behind", found["entries_behind"] < BEHIND_MAX)
