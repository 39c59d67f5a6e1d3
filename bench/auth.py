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

import asyncio
import contextlib
import itertools
import statistics
import time
from collections.abc import Iterator

from bench.kit.clusters import make_cluster
from bench.kit.load import CALLERS, NUMBERS, alternating, put_rate
from bench.kit.options import Option, Options, node_arguments
from bench.kit.report import Report, paired_cost
from raftkv import AsyncClient
from raftkv._pb.auth_pb2 import AuthenticateRequest
from raftkv.rpc.connection import Connection, dial
from raftkv.server.auth.passwords import REPEATED_FAILURE_BATCH_S

COMPARISONS = ("auth", "guesses", "repeats", "quota")
GUESSES_PER_S = 50
OPTIONS = [
    node_arguments(quick=["--bcrypt-cost=4"]),
    CALLERS,
    Option("--rounds", 300, "pairs of rounds in each comparison", quick=2),
    Option("--compare", list(COMPARISONS), "what to measure", choices=COMPARISONS),
    Option("--seconds", 0.1, "length of a round", quick=0.02),
]


async def guess(connection: Connection, passwords: Iterator[object]) -> None:
    """Send wrong passwords at a fixed rate, and ignore the retry delay."""
    began = time.monotonic()
    for count in itertools.count():
        await asyncio.sleep(began + (count + 0.5) / GUESSES_PER_S - time.monotonic())
        request = AuthenticateRequest(name="app", password=str(next(passwords)))
        connection.open("/etcdserverpb.Auth/Authenticate", ()).send_last(request.SerializeToString())


async def compare(name: str, root: AsyncClient, leader: str, options: Options) -> dict[bool, list[float]]:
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
                rate = await put_rate(client, prefix, 128, options.callers, seconds)
                assert guessing is None or guessing.cancel(), guessing.exception()
                if is_active and name == "repeats":
                    await asyncio.sleep(REPEATED_FAILURE_BATCH_S)  # keeps the last batch out of the baseline
                return rate

        await run_round(True, options.scaled(1.0))  # warms up, and spends the guesses that bcrypt checks at once
        for number in range(max(2, options.rounds // stretch)):
            for is_active in alternating((True, False), number):
                rates[is_active].append(await run_round(is_active, options.seconds * stretch))
    async with AsyncClient([leader], user="app", password="app", timeout=30 if options.quick else 2) as newcomer:
        await newcomer.put("app/newcomer", "fails if the guesser has locked the user out")
    guesser.abort("the comparison is over")
    return rates


async def run(options: Options, report: Report) -> None:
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
            cost, error = paired_cost(rates[True], rates[False])
            report.add(name, {"cost": cost, "error": error, "without": rates[False], "with": rates[True]})
            result = f"{cost:.1%} of {statistics.mean(rates[False]):.0f} puts/s, give or take {error:.1%}"
            if name == "auth":
                report.goal(f"authentication costs at most 5 %: {result}", cost <= 0.05)
            elif name == "quota":
                report.line(f"a quota costs {result}")
            else:
                report.goal(f"{name} cost at most two standard errors: {result}", cost <= 2 * error)
