"""What authentication, a quota, and fifty wrong passwords a second cost 100 callers of the SDK.

Each comparison alternates many short rounds with and without one feature, on one cluster. Its result is the mean
difference within the pairs of rounds, with its standard error.

    auth       authentication enabled, against disabled
    guesses    fifty different wrong passwords a second, for the callers' own user and from their address
    repeats    the same wrong password fifty times a second, as from clients with an outdated password
    quota      puts under a prefix with a quota

The wrong passwords are sent by the callers' process, so their cost includes the work of sending them.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import statistics
import sys
import time
from collections.abc import Iterator

from common import Report, make_cluster, make_parser

from raftkv import AsyncClient
from raftkv._pb.auth_pb2 import AuthenticateRequest
from raftkv.rpc.connection import Connection, dial
from raftkv.server.auth.passwords import REPEATED_FAILURE_BATCH_S

COMPARISONS = ("auth", "guesses", "repeats", "quota")
GUESSES_PER_S = 50
NUMBERS = itertools.count()


async def guess(connection: Connection, passwords: Iterator[object]) -> None:
    """Send wrong passwords at a fixed rate, and ignore the retry delay."""
    began = time.monotonic()
    for count in itertools.count():
        await asyncio.sleep(began + (count + 0.5) / GUESSES_PER_S - time.monotonic())
        request = AuthenticateRequest(name="app", password=str(next(passwords)))
        connection.open("/etcdserverpb.Auth/Authenticate", ()).send_last(request.SerializeToString())


async def put_rate(client: AsyncClient, prefix: bytes, callers: int, seconds: float) -> float:
    """Run one round, and return its puts per second."""
    began = time.monotonic()

    async def caller() -> int:
        count = 0
        while time.monotonic() < began + seconds:
            await client.put(b"%s%09d" % (prefix, next(NUMBERS)), bytes(128))
            count += 1
        return count

    return sum(await asyncio.gather(*(caller() for _ in range(callers)))) / (time.monotonic() - began)


async def compare(name: str, root: AsyncClient, leader: str, options: argparse.Namespace) -> dict[bool, list[float]]:
    """Return the rate of each round, by whether the feature `name` was active."""
    rates: dict[bool, list[float]] = {False: [], True: []}
    guesser = await dial(leader, 10.0)
    passwords = NUMBERS if name == "guesses" else itertools.repeat("outdated")
    # The node batches repeated wrong passwords. Longer rounds keep most of a batch in the round that has sent it.
    stretch = 5 if name == "repeats" else 1
    async with AsyncClient([leader], user="app", password="app", timeout=30) as client:

        async def run_round(is_active: bool, seconds: float) -> float:
            prefix = b"app/%09d/" % next(NUMBERS)
            await (root.auth.disable() if name == "auth" and not is_active else root.auth.enable())
            async with contextlib.AsyncExitStack() as stack:
                if is_active and name == "quota":
                    await root.quotas.set(prefix, max_keys=1 << 40)
                    stack.push_async_callback(root.quotas.delete, prefix)
                await client.put(prefix, b"logs in again if necessary")
                is_guessing = is_active and name in ("guesses", "repeats")
                guessing = asyncio.create_task(guess(guesser, passwords)) if is_guessing else None
                rate = await put_rate(client, prefix, options.callers, seconds)
                assert guessing is None or guessing.cancel(), guessing.exception()
                if is_active and name == "repeats":
                    await asyncio.sleep(REPEATED_FAILURE_BATCH_S)  # keeps the last batch out of the baseline
                return rate

        await run_round(is_active=True, seconds=1.0)  # warms up, and spends the guesses that bcrypt checks at once
        for number in range(max(2, options.rounds // stretch)):
            for is_active in (False, True) if number % 2 else (True, False):
                rates[is_active].append(await run_round(is_active, options.seconds * stretch))
    async with AsyncClient([leader], user="app", password="app", timeout=2) as newcomer:
        await newcomer.put("app/newcomer", "fails if the guesser has locked the user out")
    guesser.abort("the comparison is over")
    return rates


async def main() -> int:
    """Run the benchmark; returns the exit code."""
    parser = make_parser(__doc__.partition("\n")[0])
    parser.add_argument("--callers", type=int, default=100, help="number of concurrent callers")
    parser.add_argument("--rounds", type=int, default=300, help="pairs of rounds in each comparison")
    parser.add_argument("--compare", nargs="+", choices=COMPARISONS, default=list(COMPARISONS))
    parser.add_argument("--seconds", type=float, default=0.1, help="length of a round")
    options = parser.parse_args()
    report = Report("auth", options)
    async with (
        make_cluster("raftkv", options) as cluster,
        AsyncClient(cluster.endpoints, user="root", password="root", timeout=30) as root,
    ):
        for name in ("root", "app"):
            await root.auth.add_user(name, name)
            await root.auth.add_role(name)
            await root.auth.grant_role(name, name)
        await root.auth.grant_permission("app", "readwrite", "app/", prefix=True)
        for name in options.compare:
            rates = await compare(name, root, cluster.endpoint(await cluster.wait_leader()), options)
            baseline = statistics.mean(rates[False])
            costs = [(without - rate) / baseline for without, rate in zip(rates[False], rates[True], strict=True)]
            cost, error = statistics.mean(costs), statistics.stdev(costs) / len(costs) ** 0.5
            report.add(name, {"cost": cost, "error": error, "without": rates[False], "with": rates[True]})
            result = f"{cost:.1%} of {baseline:.0f} puts/s, give or take {error:.1%}"
            if name == "auth":
                report.goal(f"authentication costs at most 5 %: {result}", cost <= 0.05)
            elif name == "quota":
                report.line(f"a quota costs {result}")
            else:
                report.goal(f"{name} cost at most two standard errors: {result}", cost <= 2 * error)
    return report.finish()


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
