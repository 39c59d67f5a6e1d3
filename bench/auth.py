"""What authentication, a quota, and fifty wrong passwords a second cost 100 callers of the SDK.

All ways use one cluster. The rounds alternate and change their order, so other work on the machine affects them alike.
"""

from __future__ import annotations

import asyncio
import itertools
import statistics
import sys
import time

from common import Report, cpu_s, make_cluster, make_parser

from raftkv import AsyncClient
from raftkv._pb.auth_pb2 import AuthenticateRequest
from raftkv.local import AsyncLocalCluster
from raftkv.rpc.connection import dial

WAYS = ("off", "on", "wrong passwords", "quota")
GUESSES_PER_S = 50
NUMBERS = itertools.count()


async def guess(endpoint: str) -> None:
    """Try ever new passwords for a user that exists, and ignore the time after which to try again."""
    connection = await dial(endpoint, 10.0)
    began = time.monotonic()
    try:
        for count in itertools.count(1):
            request = AuthenticateRequest(name="target", password=str(next(NUMBERS)))
            connection.open("/etcdserverpb.Auth/Authenticate", ()).send_last(request.SerializeToString())
            await asyncio.sleep(began + count / GUESSES_PER_S - time.monotonic())
    finally:
        connection.abort("the round is over")


async def measure(cluster: AsyncLocalCluster, way: str, callers: int, seconds: float) -> tuple[float, float]:
    """Puts a second, and the processor time of all nodes for each put, in microseconds."""
    async with AsyncClient(cluster.endpoints, user="root", password="root", timeout=30) as root:
        await (root.auth.disable() if way in ("off", "quota") else root.auth.enable())
        prefix = b"app/%09d/" % next(NUMBERS)
        if way == "quota":
            await root.quotas.set(prefix, max_keys=1 << 40)
        leader = cluster.endpoint(await cluster.wait_leader())
        pids = [row.pid for row in await cluster.status() if row.pid]
        async with AsyncClient([leader], user="app", password="app", timeout=30) as client:
            await client.put(prefix, b"warm")
            guessing = [asyncio.create_task(guess(leader))] if way == "wrong passwords" else []
            used, began = sum(map(cpu_s, pids)), time.monotonic()

            async def call() -> int:
                count = 0
                while time.monotonic() < began + seconds:
                    await client.put(b"%s%09d" % (prefix, next(NUMBERS)), bytes(128))
                    count += 1
                return count

            puts = sum(await asyncio.gather(*(call() for _ in range(callers))))
            figures = puts / (time.monotonic() - began), (sum(map(cpu_s, pids)) - used) * 1e6 / puts
            for task in guessing:
                assert task.cancel(), task.exception()
        await root.quotas.delete(prefix)
    return figures


async def main() -> int:
    """Run the benchmark; returns the exit code."""
    parser = make_parser(__doc__.partition("\n")[0])
    parser.add_argument("--callers", type=int, default=100, help="number of concurrent callers")
    parser.add_argument("--rounds", type=int, default=10, help="rounds of each way")
    parser.add_argument("--seconds", type=float, default=1.0, help="length of a round")
    options = parser.parse_args()
    report = Report("auth", options)
    rounds: dict[str, list[tuple[float, float]]] = {way: [] for way in WAYS}
    async with make_cluster("raftkv", options) as cluster:
        async with AsyncClient(cluster.endpoints, timeout=30) as client:
            for name in ("root", "app", "target"):
                await client.auth.add_user(name, name)
                await client.auth.add_role(name)
                await client.auth.grant_role(name, name)
            await client.auth.grant_permission("app", "readwrite", "app/", prefix=True)
        await measure(cluster, "wrong passwords", options.callers, 3.0)  # warms up, and spends the first ten guesses
        for number in range(options.rounds):
            for way in WAYS[:: -1 if number % 2 else 1]:
                rounds[way].append(await measure(cluster, way, options.callers, options.seconds))
    rates = {way: [rate for rate, _ in each] for way, each in rounds.items()}
    medians = {way: statistics.median(each) for way, each in rates.items()}
    for way in WAYS:
        figures = {
            "puts_per_s": round(medians[way]),
            "nodes_cpu_us": round(statistics.median(cpu for _, cpu in rounds[way]), 1),
            "rounds": [round(rate) for rate in rates[way]],
        }
        report.add(way, figures)
        report.line(f"{way}: {figures}")
    cost = 1 - medians["on"] / medians["off"]
    report.goal(f"authentication costs at most 5 % of the puts: {cost:.1%}", cost <= 0.05)
    cost, noise = 1 - medians["wrong passwords"] / medians["on"], statistics.pstdev(rates["on"]) / medians["on"]
    report.goal(f"wrong passwords cost less than rounds differ ({noise:.1%}): {cost:.1%}", cost <= noise)
    return report.finish()


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
