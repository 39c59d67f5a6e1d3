"""What the rolling hash, by which replicas are compared, adds to the nodes' processor time for a put.

The hash cannot be switched off, and its cost is below the noise of a cluster. So a cluster gives the time of a put and
the size of an entry, and the hash of such an entry is timed alone. The comparison itself is three messages in 20 s.
"""

from __future__ import annotations

import asyncio
import sys
import timeit
from unittest import mock

from common import Report, cpu_s, make_cluster, make_parser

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


def hash_s(put_count: int, value_bytes: int) -> float:
    """Return the time that one node needs to hash an entry of `put_count` puts."""
    machine, chain = StateMachine(MemoryStore()), hashing.chain
    puts = [PutRequest(key=b"load/%02d/%06d" % (each, each), value=bytes(value_bytes)) for each in range(put_count)]
    commands = tuple(Command(seq, CommandKind.PUT, put.SerializeToString()) for seq, put in enumerate(puts))
    hash_input: list[bytes] = []
    with mock.patch.object(hashing, "chain", lambda *arguments: hash_input.extend(arguments[-1]) or 0):
        machine.apply_many([(1, 1, [Group(1, 1, commands)])])
    return timeit.timeit(lambda: machine.hashes.add((1, chain(0, 1, 1, hash_input))), number=REPEATS) / REPEATS


async def progress(cluster: AsyncLocalCluster) -> tuple[float, int]:
    """Return the mean processor time that a node has used so far, and the commit index."""
    rows = await cluster.status(timeout_s=10)
    return sum(cpu_s(row.pid) for row in rows if row.pid) / len(rows), max(row.commit or 0 for row in rows)


async def main() -> int:
    """Run the benchmark; returns the exit code."""
    parser = make_parser(__doc__.partition("\n")[0])
    parser.add_argument("--callers", type=int, default=100, help="number of concurrent callers")
    parser.add_argument("--value-bytes", type=int, default=256, help="size of a value")
    parser.add_argument("--seconds", type=float, default=10.0, help="how long to measure")
    options = parser.parse_args()
    report = Report("comparison", options)
    async with make_cluster("raftkv", options) as cluster, AsyncClient(cluster.endpoints, timeout=30) as client:
        cpu_before_s, first_index = await progress(cluster)
        async with Load(client, writers=options.callers, readers=0, pause_s=0, value_bytes=options.value_bytes) as load:
            await asyncio.sleep(options.seconds)
        cpu_after_s, last_index = await progress(cluster)
        report.add("lost", len((await load.verify(client)).lost))
    puts_per_entry = max(1, round(len(load.writes) / (last_index - first_index)))
    put_us = (cpu_after_s - cpu_before_s) / len(load.writes) * 1e6
    hash_us = hash_s(puts_per_entry, options.value_bytes) / puts_per_entry * 1e6
    report.add("raftkv", {"puts_per_entry": puts_per_entry, "put_us": put_us, "hash_us": hash_us})
    report.line(
        f"{puts_per_entry} puts in an entry; a node needs {put_us:.0f} µs for a put, {hash_us:.2f} µs to hash it"
    )
    report.goal(f"the hash costs at most 1 % of a put: {hash_us / put_us:.2%}", hash_us <= SHARE_GOAL * put_us)
    return report.finish()


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
