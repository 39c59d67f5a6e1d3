"""How many puts per second 100 concurrent callers get from the SDK, compared with aetcd on etcd.

The SDK can put in several ways, and each is measured:

    exactly-once    what `AsyncClient.put` does: a numbered call of a session, over a stream to any node
    direct          the same, over a stream to the leader
    stream          the same stream without sessions, so a repeated put may be executed twice
    unary           one gRPC call for each put, which is never repeated (`retry=None`)

Both clusters run all the time. The rounds alternate and change their order, so other work on the machine affects all
ways alike.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from functools import partial

import aetcd

from bench.kit.clusters import (
    aetcd_client,
    side_by_side,
)
from bench.kit.load import (
    CALLERS,
    PutCall,
    PutRounds,
    alternating,
)
from bench.kit.options import Option, Options
from bench.kit.report import Report, median_ratio
from raftkv import AsyncClient, RaftkvError
from raftkv.client.calls.pipeline import Pipeline
from raftkv.client.calls.session import ClientSessions, ServerSession
from raftkv.local import AsyncLocalCluster

WAYS = {"exactly-once": {}, "direct": {"routing": "leader"}, "stream": {}, "unary": {"retry": None}, "aetcd-etcd": {}}
"""The settings of the client for each way."""
FAILURES = (RaftkvError, aetcd.ClientError)
RATIO_GOAL = 3.0
"""Exactly-once puts must reach this many times the rate of aetcd on etcd."""
COST_GOAL = 0.10
"""Sessions may lower the rate by this share."""
OPTIONS = [
    CALLERS,
    Option("--rounds", 3, "rounds of each way", quick=1),
    Option("--seconds", 5.0, "length of a round", quick=0.1),
    Option("--value-bytes", 128, "length of a value"),
    Option("--way", None, "measure only this way; can be repeated", action="append", choices=list(WAYS)),
]


class _NoSession(ServerSession):
    """Stands for no session: its calls have no numbers, so the server executes every attempt."""

    def __init__(self) -> None:
        super().__init__(0)
        self.first_incomplete = 0

    def has_room(self) -> bool:
        return True

    def assign_seq(self) -> int:
        return 0

    def complete(self, seq: int) -> None:
        pass


class _NoSessions(ClientSessions):
    """Never opens a session in the cluster, and always has room for another call."""

    def __init__(self) -> None:
        super().__init__()
        self._none = _NoSession()

    def first_with_capacity(self) -> ServerSession:
        return self._none


@contextlib.asynccontextmanager
async def connect(way: str, cluster: AsyncLocalCluster, leader: str) -> AsyncIterator[list[PutCall]]:
    # aetcd is connected to the leader, where it is fastest.
    is_aetcd = way == "aetcd-etcd"
    client = aetcd_client(cluster.endpoint(leader)) if is_aetcd else AsyncClient(cluster.endpoints, **WAYS[way])

    async def put(key: bytes, value: bytes) -> int:
        result = await client.put(key, value)
        return result.header.revision if is_aetcd else result.revision

    async with client:
        if way == "stream":
            pool = client._context.pool
            pipeline = pool.shared_objects["pipeline"] = Pipeline(pool)
            pipeline._sessions = _NoSessions()
        await put(b"warm", b"")
        yield [put]


async def run(options: Options, report: Report) -> None:
    async with side_by_side(options) as clusters:
        ways = {
            way: PutRounds(cluster, options, f"session/{way}/", partial(connect, way), *FAILURES)
            for way in options.way or WAYS
            if (cluster := clusters.get("etcd" if way == "aetcd-etcd" else "raftkv"))
        }
        for rounds in ways.values():
            await rounds.round(options.scaled(1.0), count=False)
        for number in range(options.rounds):
            for way, rounds in alternating(ways.items(), number):
                report.line(f"round {number + 1} {way:>12}: {await rounds.round(options.seconds):8.0f} puts/s")
        for way, rounds in ways.items():
            report.add(way, await rounds.figures())
    ours = ways.pop("exactly-once", None)
    for way, rounds in ways.items() if ours else ():
        ratio = median_ratio(ours.rates, rounds.rates)
        report.add(f"ratio to {way}", round(ratio, 3))
        if way == "aetcd-etcd":
            report.goal(f"at least {RATIO_GOAL} times what aetcd gets from etcd: {ratio:.2f}", ratio >= RATIO_GOAL)
        if way == "stream":
            report.goal(f"exactly-once costs at most {COST_GOAL:.0%}: {1 - ratio:.0%}", 1 - ratio <= COST_GOAL)
