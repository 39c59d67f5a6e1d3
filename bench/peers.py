"""raftkv beside etcd, ZooKeeper, PySyncObj and one Valkey: puts, reads, locks, shared recipes and a killed leader.

All systems run all the time, and their rounds alternate. Each figure is the median of its rounds, after a warm-up. A
put writes 256 bytes to a new key, a read repeats one key, and nobody else wants the lock. Concurrent callers lock
a new name each time, in threads if the client has no asyncio lock. Clients connect to the leader.
The table gives rates as multiples of raftkv's. Settings are the defaults, except for those below.

    system      clients                  a write is acknowledged when it is
    raftkv      the SDK                  synced on a majority
    etcd        pyetcd and aetcd         synced on a majority
    ZooKeeper   kazoo                    synced on a majority
    PySyncObj   the leader's process     in the journal (`journalFile`) of a majority, which it never syncs
    Valkey      valkey-py                synced on its only node (`appendonly yes`, `appendfsync always`)

By default, PySyncObj sends entries on a timer. "Unbatched" has `appendEntriesUseBatch=False`, its setting for latency.

In the rows of shared recipes, all callers use one name. They are threads on one blocking client, or processes with a
client each. The queue holds 200 items. A cell is empty if the client lacks the recipe. The rate ends when the first
caller stops. No addition may be lost, no item finished twice, and no lock or semaphore may have too many holders. The
exit code is 1 otherwise. In an untimed round, each holder stays for 20 ms, so that too many holders would meet.

The gap is the longest time without an acknowledgement when the leader gets SIGKILL. One caller writes through a
follower, or wherever its client goes from there, and gives up on a write after 300 ms. At the end, the key of every
acknowledged put must be there.

`.ci/install --full` installs the servers. A system that is not installed is left out.
"""

from __future__ import annotations

import contextlib
import statistics
from collections import defaultdict
from typing import Any

from bench.kit.driver import call_all
from bench.kit.load import CALLERS, alternating
from bench.kit.options import Option, Options, nodes
from bench.kit.peer_clients import PeerDriver
from bench.kit.peer_recipes import WORKLOADS, Turns, per_second
from bench.kit.peer_systems import SYSTEMS, System
from bench.kit.report import Report

RATES = {
    "puts": "puts, {callers} callers",
    "locks": "locks and unlocks, {callers} callers",
    "put": "puts, one blocking caller",
    "read": "reads, one blocking caller",
    "lock": "locks and unlocks, one blocking caller",
}
SHARED = {
    f"{recipe}-{callers}": f"{workload.title}, {{contenders}} {callers}"
    for callers in ("threads", "processes")
    for recipe, workload in WORKLOADS.items()
}
TITLES = RATES | SHARED | {"gap": "ms without a write when the leader is killed"}
OPTIONS = [
    nodes(3, quick=3),
    CALLERS,
    Option("--only", None, "measure only raftkv and this system; repeatable", action="append", choices=list(SYSTEMS)),
    Option("--rows", list(TITLES), "the rows to measure", choices=list(TITLES), metavar="ROW"),
    Option("--contenders", 16, "number of threads or processes that share a recipe", quick=5),
    Option("--rounds", 5, "rounds of each row on each system", quick=1),
    Option("--seconds", 0.7, "length of a round", quick=0.05),
]
CHECK_HOLD_S = 0.02
Rounds = dict[str, list[dict[str, Any]]]  # by system


def summary(rounds: list[float]) -> dict[str, Any]:
    each = [round(figure, 1) for figure in rounds]
    return {"median": statistics.median(each), "rounds": each}


async def rates(work: str, systems: dict[str, System], options: Options) -> Rounds:
    rounds, is_async = defaultdict(list), work in ("puts", "locks")
    callers = {name: system.caller(await system.nodes(), is_async) for name, system in systems.items()}
    for number in range(-1, options.rounds):  # the first round warms up, and only its keys count
        for name, caller in alternating(callers.items(), number):
            seconds = options.scaled(systems[name].warm_up_s) if number < 0 else options.seconds
            rounds[name].append(caller.call("rate", work, options.callers if is_async else 1, seconds))
    return rounds


async def shared_rates(
    row: str, systems: dict[str, System], processes: list[PeerDriver], options: Options
) -> dict[str, dict[str, Any]]:
    """Measure a row of `SHARED`. All systems use the same `processes`, so each round connects them anew."""
    recipe, _, callers = row.partition("-")
    path, threads = f"/{row}", options.contenders if callers == "threads" else 1
    rounds, traces, able = defaultdict(list), defaultdict(list), {}
    for name, system in systems.items():
        caller = system.caller(await system.nodes())
        if caller.call("has_recipe", recipe) and (callers == "threads" or system.serves_other_processes):
            able[name] = [caller] if callers == "threads" else processes
            if recipe == "queue":
                caller.call("fill_queue", path)

    def contend(name: str, seconds: float) -> float:
        turns = [Turns(*each) for result in call_all(able[name], "contend", seconds) for each in result]
        traces[name] += [trace for each in turns for trace in each.traces]
        return per_second(turns)

    for number in range(-1, options.rounds):
        for name, drivers in alternating(able.items(), number):
            if drivers is processes:
                systems[name].connect(drivers, await systems[name].nodes())
            if number < 0:
                call_all(drivers, "prepare", recipe, path, threads, CHECK_HOLD_S)
                contend(name, 0)
            call_all(drivers, "prepare", recipe, path, threads, 0)
            # The first step of a new client or object costs extra requests, so it is not timed.
            contend(name, options.scaled(systems[name].warm_up_s) if number < 0 else 0)
            if number >= 0:
                rounds[name].append(contend(name, options.seconds))
    count_wrong = WORKLOADS[recipe].count_wrong
    return {
        name: summary(rounds[name]) | {"checked": len(traces[name]), "wrong": count_wrong(traces[name])}
        for name in able
    }


async def gaps(systems: dict[str, System], options: Options) -> Rounds:
    rounds = defaultdict(list)
    replicated = {name: system for name, system in systems.items() if len(system.endpoints) >= 3}
    for number in range(options.rounds):
        for system in replicated.values():
            if system.killed is not None:
                await system.restart(system.killed)
                system.killed = None
        for system in replicated.values():  # no node may still be starting during another system's round
            await system.nodes()
        for name, system in alternating(replicated.items(), number):
            leader, *followers = await system.nodes()
            rounds[name].append(system.caller([*followers, leader], True).call("gap", system.processes[leader].pid))
            system.killed = leader
    return rounds


def cell(row: str, figures: dict[str, Any], name: str) -> str:
    if name not in figures:
        return ""
    median = figures[name]["median"]
    return f"{median:,.0f}" if row == "gap" else f"{median / figures['raftkv']['median']:,.2f}"


async def run(options: Options, report: Report) -> None:
    chosen = {"raftkv", *(options.only or SYSTEMS)} - ({"etcd"} if options.no_etcd else set())
    missing = {name: kind.missing() for name, kind in SYSTEMS.items() if name in chosen}
    report.add("left_out", {name: f"needs {', '.join(needs)}" for name, needs in missing.items() if needs})
    async with contextlib.AsyncExitStack() as stack:
        systems = {name: SYSTEMS[name](options, stack) for name, needs in missing.items() if not needs}
        for system in systems.values():
            await system.start()
        acknowledged: dict[str, set[str]] = {name: set() for name in systems}
        # The gap must stay last, because it leaves a node dead.
        rows = [row for row in TITLES if row in options.rows]
        process_count = options.contenders if any(row.endswith("-processes") for row in rows) else 0
        processes = [stack.enter_context(PeerDriver()) for _ in range(process_count)]
        for row in rows:
            if row in SHARED:
                report.add(row, await shared_rates(row, systems, processes, options))
                continue
            figures = {}
            rounds = await (rates(row, systems, options) if row in RATES else gaps(systems, options))
            for name, results in rounds.items():
                acknowledged[name].update(key for result in results for key in result["keys"])
                each = [result["figure"] for result in results[-options.rounds :]]
                errors = sum(result["errors"] for result in results)
                figures[name] = summary(each) | {"errors": errors}
            report.add(row, figures)
        read_back = {}
        for name, system in systems.items():
            lost = acknowledged[name].difference(system.caller(await system.nodes()).call("keys"))
            read_back[name] = {"acknowledged": len(acknowledged[name]), "lost": len(lost)}
        report.add("read_back", read_back)
    report.line(f"\n| work | {' | '.join(systems)} |\n|---{'|---' * len(systems)}|")
    for row in rows:
        cells = [TITLES[row].format_map(vars(options)), *(cell(row, report.content[row], name) for name in systems)]
        report.line(f"| {' | '.join(cells)} |")
