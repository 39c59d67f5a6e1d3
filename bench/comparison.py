"""What the comparison of replicas, and the rolling hash that it reads, add to a node's processor time for a put.

Neither can be switched off, and their cost is below the noise of a cluster. So a cluster gives the time of a put and
the size of an entry, and the work for such an entry is timed alone. The hash is part of the state's format, and also
answers etcd's Hash call. The comparison remembers the hash of each entry, and sends three messages in 20 s.
"""

from __future__ import annotations

import asyncio
import timeit
from unittest import mock

from bench.kit.clusters import cpu_s, make_cluster
from bench.kit.load import CALLERS
from bench.kit.options import Option, Options
from bench.kit.report import Report, quotient
from raftkv import AsyncClient
from raftkv._pb.kv_pb2 import PutRequest
from raftkv.local import AsyncLocalCluster
from raftkv.local.load import Load
from raftkv.state import hashing
from raftkv.state.commands import Command, CommandKind, Group
from raftkv.state.machine import StateMachine
from raftkv.state.store import MemoryStore

SHARE_GOAL = 0.01
REPEATS = 2000
OPTIONS = [
    CALLERS,
    Option("--value-bytes", 256, "size of a value"),
    Option("--seconds", 10.0, "how long to measure", quick=0.2),
]


def entry_costs_s(put_count: int, value_bytes: int) -> dict[str, float]:
    """Return the time that a node needs to hash an entry of `put_count` puts, and to remember that hash."""
    machine = StateMachine(MemoryStore())
    puts = [PutRequest(key=b"load/%02d/%06d" % (each, each), value=bytes(value_bytes)) for each in range(put_count)]
    commands = tuple(Command(seq, CommandKind.PUT, put.SerializeToString()) for seq, put in enumerate(puts))
    hash_input: list[bytes] = []
    with mock.patch.object(hashing.EntryHash, "take", lambda _, changes: hash_input.extend(changes) or 0):
        machine.apply_many([(1, 1, [Group(1, 1, commands)])])
    parts = {
        "hash": lambda: hashing.EntryHash(0, 1, 1).take(hash_input.copy()),
        "comparison": lambda: machine.hashes.add((1, 1)),
    }
    return {name: timeit.timeit(part, number=REPEATS) / REPEATS for name, part in parts.items()}


async def progress(cluster: AsyncLocalCluster) -> tuple[float, int]:
    """Return the mean processor time that a node has used so far, and the commit index."""
    return cpu_s(cluster) / len(cluster.names), max(row.commit or 0 for row in await cluster.status(timeout_s=10))


async def run(options: Options, report: Report) -> None:
    async with make_cluster("raftkv", options) as cluster, AsyncClient(cluster.endpoints, timeout=30) as client:
        cpu_before_s, first_index = await progress(cluster)
        async with Load(client, writers=options.callers, readers=0, pause_s=0, value_bytes=options.value_bytes) as load:
            await asyncio.sleep(options.seconds)
            await load.wait_writes(1, timeout_s=30)
        cpu_after_s, last_index = await progress(cluster)
        report.add("lost", len((await load.verify(client)).lost))
    puts_per_entry = max(1, round(len(load.writes) / max(1, last_index - first_index)))
    put_s = (cpu_after_s - cpu_before_s) / len(load.writes)
    costs_s = entry_costs_s(puts_per_entry, options.value_bytes)
    shares = {name: quotient(cost_s / puts_per_entry, put_s) for name, cost_s in costs_s.items()}
    report.add("raftkv", {"puts_per_entry": puts_per_entry, "put_s": put_s, "shares": shares})
    report.line(f"{puts_per_entry} puts in an entry; a node needs {put_s * 1e6:.0f} µs for a put")
    for name, share in shares.items():
        report.goal(f"the {name} costs at most 1 % of a put: {share:.3%}", share <= SHARE_GOAL)
