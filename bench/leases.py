"""What 100,000 leases cost the leader while they are kept alive, and how they delay puts when all expire together.

Keeping alive: the SDK grants the leases, and one gRPC stream to each node renews its share of them. The renewals are
spread evenly over the TTL, as if they came from independent clients.

Expiry: the leases are granted and never renewed, so all expire at nearly the same time, while one caller keeps putting.
Each lease has a key, which shows when the lease has ended: no lease may end too early, and all must end.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import Any

import grpc
import grpc.aio

from bench.kit.clusters import cpu_s, kinds, make_cluster, rss_mb
from bench.kit.options import Option, Options
from bench.kit.report import Report, summary
from raftkv import AsyncClient, LeaseNotFound
from raftkv._pb import lease_pb2
from raftkv.bench.callers import share_out
from raftkv.local import AsyncLocalCluster

KEEP_ALIVE = "/etcdserverpb.Lease/LeaseKeepAlive"
CORE_SHARE_GOAL = 0.5
"""The leader may use this share of a core for the keepalives of 100,000 leases with a TTL of 10 minutes."""
PUT_GOAL_MS = 1_000.0
OPTIONS = [
    Option("--leases", 100_000, "number of leases", quick=50),
    Option("--ttl-s", 600.0, "TTL of the leases that are kept alive", quick=60.0),
    Option("--end-ttl-s", 120.0, "TTL of the leases that expire", quick=2.0),
    Option("--seconds", 20.0, "how long the leases are kept alive", quick=0.5),
]


class Leases:
    """The leases of one run. Lease 1 has index 0 in `renewed`, and so on."""

    def __init__(self, cluster: AsyncLocalCluster, count: int, ttl_s: float) -> None:
        self.cluster, self.count, self.ttl_s = cluster, count, ttl_s
        self.renewed = [0.0] * self.count  # when the grant or the last successful renewal was sent
        self.responses = 0
        self.not_found = 0  # number of renewals of leases that had already ended

    async def grant(self) -> float:
        """Grant all leases and attach a key to each. Returns the number of leases granted per second."""
        began = time.monotonic()

        async def grant_one(number: int) -> None:
            self.renewed[number] = time.monotonic()
            await client.grant_lease(self.ttl_s, id=number + 1)
            with contextlib.suppress(LeaseNotFound):  # after a stall; the missing key shows if it has ended too early
                await client.put(b"leases/%08d" % number, b"", lease=number + 1)

        async with AsyncClient(self.cluster.endpoints, timeout=60.0) as client:
            await share_out(grant_one, range(self.count), 100)
        return self.count / (time.monotonic() - began)

    async def keep_alive(self, seconds: float, interval_s: float) -> None:
        """Renew each lease every `interval_s`, spread evenly over the nodes and the time."""
        names = self.cluster.names
        until = time.monotonic() + seconds
        async with contextlib.AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
            for first, name in enumerate(names):
                channel = await stack.enter_async_context(grpc.aio.insecure_channel(self.cluster.endpoint(name)))
                indexes = range(first, self.count, len(names))
                tasks.create_task(self._keep_alive_at(channel, indexes, until, interval_s))

    async def _keep_alive_at(self, channel: grpc.aio.Channel, indexes: range, until: float, interval_s: float) -> None:
        """Renew the leases with these indexes over one stream."""
        call = channel.stream_stream(
            KEEP_ALIVE,
            request_serializer=lease_pb2.LeaseKeepAliveRequest.SerializeToString,
            response_deserializer=lease_pb2.LeaseKeepAliveResponse.FromString,
        )()
        sent_at: dict[int, float] = {}  # by lease id
        began = time.monotonic()
        sent = 0

        async def read_responses() -> None:
            while isinstance(response := await call.read(), lease_pb2.LeaseKeepAliveResponse):
                self.responses += 1
                if response.TTL > 0:
                    self.renewed[response.ID - 1] = sent_at[response.ID]
                else:
                    self.not_found += 1

        reading = asyncio.create_task(read_responses())
        while (now := time.monotonic()) < until:
            due = int((now - began) / interval_s * len(indexes))
            for number in range(sent, due):
                lease_id = indexes[number % len(indexes)] + 1
                sent_at[lease_id] = time.monotonic()
                await call.write(lease_pb2.LeaseKeepAliveRequest(ID=lease_id))
            sent = max(sent, due)
            await asyncio.sleep(0.02)
        await call.done_writing()
        await asyncio.wait_for(reading, 30)


async def measure_keepalive(cluster: AsyncLocalCluster, options: Options) -> dict[str, Any]:
    """Measure the CPU of the nodes, first without renewals and then with them."""
    leases = Leases(cluster, options.leases, options.ttl_s)
    rate = await leases.grant()
    leader = await cluster.wait_leader()

    async def core_shares(seconds: float, keep_alive: bool) -> dict[str, float]:
        before = {name: cpu_s(cluster, name) for name in cluster.names}
        began = time.monotonic()
        await (leases.keep_alive(seconds, options.ttl_s / 3) if keep_alive else asyncio.sleep(seconds))
        passed = time.monotonic() - began
        shares = {name: (cpu_s(cluster, name) - before[name]) / passed for name in cluster.names}
        others = [share for name, share in shares.items() if name != leader]
        return {"leader": round(shares[leader], 3), "others": round(sum(others) / max(1, len(others)), 3)}

    idle = await core_shares(options.seconds / 2, keep_alive=False)
    kept = await core_shares(options.seconds, keep_alive=True)
    return {
        "granted_per_s": round(rate),
        "keepalives_per_s": round(leases.responses / options.seconds),
        "core_share_idle": idle,
        "core_share_kept": kept,
        "us_per_keepalive_on_leader": round(
            (kept["leader"] - idle["leader"]) * options.seconds * 1e6 / max(1, leases.responses)
        ),
        "rss_mb": rss_mb(cluster),
        "lost": leases.not_found,
    }


async def measure_expiry(cluster: AsyncLocalCluster, options: Options) -> dict[str, Any]:
    """Measure puts while all leases expire."""
    leases = Leases(cluster, options.leases, options.end_ttl_s)
    left: list[tuple[float, int]] = []  # seconds since the last lease was due, and how many keys were left
    before_ms: list[float] = []  # duration of each put before leases expired
    during_ms: list[float] = []  # and while they expired
    async with AsyncClient(cluster.endpoints, timeout=60.0) as client:

        async def put(durations_ms: list[float]) -> None:
            began = time.monotonic()
            await client.put(b"other", b"v" * 128)
            durations_ms.append((time.monotonic() - began) * 1000)
            await asyncio.sleep(0.01)

        for _ in range(options.scaled(200)):
            await put(before_ms)
        await leases.grant()
        ended_early = 0
        all_ended = 0.0
        first_due, last_due = min(leases.renewed) + options.end_ttl_s, max(leases.renewed) + options.end_ttl_s
        limit = last_due + options.leases / 200 + 60
        next_count = first_due - 1
        while time.monotonic() < limit:
            now = time.monotonic()
            if now > next_count:
                next_count = now + 1.0
                keys = (await client.range("leases/", prefix=True, count_only=True)).count
                left.append((round(time.monotonic() - last_due, 1), keys))
                not_due = sum(granted + options.end_ttl_s > time.monotonic() for granted in leases.renewed)
                ended_early = max(ended_early, not_due - keys)
                if not keys:
                    all_ended = time.monotonic()
                    break
            await put(during_ms if left and left[-1][1] < leases.count else before_ms)
    return {
        "ended_s_after_the_last_was_due": round(all_ended - last_due, 1) if all_ended else None,
        "put_ms_before": summary(before_ms),
        "put_ms_during": summary(during_ms),
        "left": left[:: max(1, len(left) // 8)],
        "lost": ended_early + (0 if all_ended else left[-1][1]),
    }


async def run(options: Options, report: Report) -> None:
    results: dict[str, dict[str, Any]] = {}
    for kind in kinds(options):
        results[kind] = {}
        for name, measure in (("alive", measure_keepalive), ("ending", measure_expiry)):
            async with make_cluster(kind, options) as cluster:
                results[kind][name] = await measure(cluster, options)
        report.add(kind, results[kind])
    ours = results["raftkv"]
    share = ours["alive"]["core_share_kept"]["leader"]
    report.goal(f"at most {CORE_SHARE_GOAL:g} of a core on the leader: {share}", share <= CORE_SHARE_GOAL)
    longest = ours["ending"]["put_ms_during"]["max"]
    report.goal(f"no put takes longer than {PUT_GOAL_MS:g} ms while all leases end: {longest}", longest <= PUT_GOAL_MS)
