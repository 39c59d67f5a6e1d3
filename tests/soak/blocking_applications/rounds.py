"""Plays one crew after another: its start, its rounds of faults and recovery, and its end."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import signal
import time
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from enum import StrEnum
from pathlib import Path
from random import Random

from raftkv import Unavailable
from raftkv.local.supervisor import NODE_COMMAND
from tests.soak.blocking_applications import judge, routes
from tests.soak.blocking_applications.crew import Crew, assign, duration
from tests.soak.blocking_applications.journal import Kind
from tests.soak.blocking_applications.observer import Observer
from tests.soak.blocking_applications.programs import PROGRAMS, TTL_S, Settings
from tests.soak.cluster.site import RealDeployment, insist
from tests.soak.cluster.workload import PREFIX
from tests.soak.finding import Finding, Undecided, evidence
from tests.soak.scratch import scratch_folder
from tests.soak.year.judge import STARVED_SHARE

BOUND_S = 60.0
"""The time in which a crew must recover, report an outage, or exit."""
QUIET_S = 3 * TTL_S
"""A crew has recovered only if no error was raised or logged, and no lease has run out, for this long."""
FAULTS_S = 5 * TTL_S
LOOK_EVERY_S = 0.5
PROGRAMS_PER_CREW = 9
NODE_FAULTS = {
    "node kills": RealDeployment.kill,
    "node pauses": RealDeployment.pause,
    "partitions": RealDeployment.partition,
}


class Rule(StrEnum):
    RECOVERY = "Recovery"
    SAFETY = "Safety"
    LOGS = "Truthful logs"
    LEFTOVERS = "No leftovers"


class Broken(AssertionError):
    def __init__(self, rule: Rule, problems: Sequence[str]) -> None:
        super().__init__("\n".join([f"{rule}: {problems[0]}", *problems[1:8]]))


class Shift:
    """The time from the start of one crew to its end."""

    def __init__(self, site: RealDeployment, crew: Crew, prefix: str, rng: Random, covered: Counter[str]) -> None:
        self.site = site
        self.crew = crew
        self.prefix = prefix
        self.rng = rng
        self.covered = covered
        self.observer = Observer(site.root, prefix)
        self._calm_since = time.monotonic()
        """The time from which no error may be logged."""

    @property
    def workers(self) -> judge.Workers:
        return {post.pid: post.programs for post in self.crew.posts}

    async def begin(self) -> None:
        """Require the new crew to work without any error."""
        began = time.monotonic()
        await self._wait(Rule.RECOVERY, lambda: judge.idle(self.crew.journal.read(), self.workers, began))
        await self._stay_calm()

    async def faults(self) -> None:
        """Play a round in which faults hit the nodes, the connections and the workers at the same time."""
        until = time.monotonic() + FAULTS_S
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.crew.bring_bad_luck(Random(self.rng.random()), until))
            self.site.rng = Random(self.rng.random())
            while time.monotonic() < until:
                kind = self.site.rng.choice(list(NODE_FAULTS))
                self.site.notes = []
                await NODE_FAULTS[kind](self.site)
                self.crew.note(f"end of {kind}: {' '.join(self.site.notes)}")
                self.covered[kind] += 1
                await self.site.wait_whole()
                await asyncio.sleep(self.site.rng.uniform(0, TTL_S))
        await self._recover()

    async def outage(self) -> None:
        """Play a round in which the cluster has no quorum until every program has reported that.

        Meanwhile, one of several workers is replaced. It must exit without the cluster.
        """
        cluster = self.site.cluster
        crew = self.crew
        victims = ",".join(self.rng.sample(self.site.members, self.rng.choice((2, 3))))
        begin, end = self.rng.choice([(cluster.kill, cluster.restart), (cluster.pause, cluster.resume)])
        began = time.monotonic()
        crew.note(f"outage: {begin.__name__} {victims}")
        await begin(victims)
        try:
            await asyncio.sleep(duration(self.rng, 0.02))
            if len(crew.posts) > 1:
                post = self.rng.choice(crew.posts)
                crew.stop(post)
                crew.start(post)
            await self._wait(Rule.LOGS, lambda: judge.silent(crew.journal.read(), self.workers, self.prefix, began))
            await self._wait(Rule.LEFTOVERS, lambda: [f"worker {pid} does not exit" for pid in crew.lingering()])
        finally:
            await end(victims)
        self.covered["long outages"] += 1
        await self.site.wait_whole()
        await self._recover()

    async def end(self) -> None:
        """Stop all workers on the healthy cluster. They must exit without an error, and leave no lease to run out."""
        began = time.monotonic()
        for post in self.crew.posts:
            self.crew.stop(post)
        while True:
            lingering = self.crew.lingering()
            leases = await insist("the leases", self.observer.look_at_leases)
            self._check_always()
            self._require(Rule.LEFTOVERS, [text for at, text in self.observer.losses if at > began], began)
            if not lingering and not leases:
                break
            if time.monotonic() > began + BOUND_S:
                self._require(Rule.LEFTOVERS, [f"the workers {lingering} and the leases {leases} remain"], began)
            await asyncio.sleep(LOOK_EVERY_S)
        self._check_no_errors()
        self.covered["checked changes"] += len(self.observer.changes)
        self.covered.update(f"turns of {each.program}" for each in self.crew.journal.read() if each.kind is Kind.WORKED)

    async def _recover(self) -> None:
        """Wait until the crew has recovered from the faults that have just ended. Then require the calm to last."""
        self.crew.note("the faults have ended")
        ended = time.monotonic()
        while True:
            await asyncio.sleep(LOOK_EVERY_S)
            try:
                await self.observer.look_at_leases()
            except Unavailable as error:
                self.observer.losses.append((time.monotonic(), f"the leases could not be read: {error}"))
            self._check_always()
            now = time.monotonic()
            rule, problems = self._obstacles(ended, quiet_from=now - QUIET_S)
            if not problems:
                break
            if now > ended + BOUND_S:
                self._require(rule, problems, ended)
        self.crew.note("recovered")
        print(f"applications-blocking: {self.prefix} has recovered, as seen after {now - ended:.0f} s", flush=True)
        self.covered["rounds"] += 1
        self._calm_since = now
        await self._stay_calm()

    def _obstacles(self, faults_ended: float, quiet_from: float) -> tuple[Rule, list[str]]:
        """Return why the crew has not recovered yet, and the rule that is broken if it stays that way."""
        observer = self.observer
        events = self.crew.journal.read()
        troubles = [(faults_ended, Rule.RECOVERY, "the last fault")]
        troubles += [(at, Rule.RECOVERY, text) for at, text in observer.losses]
        troubles += [(each.at, Rule.RECOVERY, judge.describe(each)) for each in events if each.kind is Kind.RAISED]
        troubles += [(each.at, Rule.LOGS, judge.describe(each)) for each in events if each.kind is Kind.ERROR]
        troubled_at, rule, trouble = max(troubles)
        if troubled_at > quiet_from:
            return rule, [f"the trouble does not end: {trouble}"]
        if lingering := self.crew.lingering():
            return Rule.LEFTOVERS, [f"the workers {lingering} do not exit"]
        # Work soon after the last trouble does not count, because it needs no renewal.
        return Rule.RECOVERY, [
            *judge.idle(events, self.workers, max(troubled_at + 2 * TTL_S, quiet_from)),
            *judge.absent_candidates(observer.changes, self.workers, self.prefix, quiet_from),
            *judge.undone(observer.changes, observer.owed, self.prefix, faults_ended),
        ]

    async def _stay_calm(self) -> None:
        await asyncio.sleep(TTL_S)
        self._check_always()
        self._check_no_errors()

    async def _wait(self, rule: Rule, find_problems: Callable[[], list[str]]) -> None:
        began = time.monotonic()
        while problems := find_problems():
            self._check_always()
            if time.monotonic() > began + BOUND_S:
                self._require(rule, problems, began)
            await asyncio.sleep(LOOK_EVERY_S)

    def _check_no_errors(self) -> None:
        events = self.crew.journal.read()
        if errors := [each for each in events if each.kind in (Kind.ERROR, Kind.RAISED) and each.at > self._calm_since]:
            self._require(Rule.LOGS, [f"without a fault, {judge.describe(each)}" for each in errors], errors[0].at)

    def _check_always(self) -> None:
        """Check what neither a fault nor a busy machine excuses."""
        events = self.crew.journal.read()
        if problems := judge.unsafe_writes(self.observer.changes, self.prefix) + judge.unsafe_events(events):
            raise Broken(Rule.SAFETY, problems)
        leftovers = [judge.describe(event) for event in events if event.kind is Kind.LEFTOVER]
        if problems := leftovers + self.crew.unexpected_exits():
            raise Broken(Rule.LEFTOVERS, problems)

    def _require(self, rule: Rule, problems: Sequence[str], since: float) -> None:
        """Fail if there are problems, unless a lack of CPU time after the time `since` may have caused them."""
        if not problems:
            return
        if (share := self.observer.starvation(since)) >= STARVED_SHARE:
            raise Undecided(f"a thread has waited {share:.0%} of the time for a core; {Broken(rule, problems)}")
        raise Broken(rule, problems)


Round = Callable[[Shift], Awaitable[None]]


class Soak:
    def __init__(self, seed: int, directory: Path, mutant: str) -> None:
        self.site = RealDeployment(directory / "nodes", NODE_COMMAND, machines=3)
        self.balancer: str | None = None
        self.covered: Counter[str] = Counter()
        self.doubts: list[str] = []
        self._seed = seed
        self._directory = directory
        self._mutant = mutant

    async def run_for(self, seconds: float) -> None:
        rng = Random(self._seed)
        end = time.monotonic() + seconds
        waiting: list[str] = []
        while time.monotonic() < end:
            waiting = waiting or rng.sample(list(PROGRAMS), len(PROGRAMS))
            rounds = rng.sample([Shift.faults, Shift.faults, Shift.faults, Shift.outage], 4)
            await self.play(assign(waiting[:PROGRAMS_PER_CREW], rng), rounds, end)
            del waiting[:PROGRAMS_PER_CREW]

    async def play(self, workers: Sequence[Sequence[str]], rounds: Sequence[Round], end: float = float("inf")) -> None:
        """Play one crew, whose workers have the given programs. Begin no further round after the time `end`."""
        site = self.site
        self.covered["crews"] += 1
        name = f"crew{self.covered['crews']}"
        prefix = f"{PREFIX}{name}/"
        folder = self._directory / name
        folder.mkdir()
        print(f"applications-blocking: {prefix} runs {workers}", flush=True)
        crew = Crew(site, folder, prefix, self._mutant, self.covered)
        shift = Shift(site, crew, prefix, Random(f"{self._seed} {name}"), self.covered)
        first = await insist("a write", lambda: site.root.put_json(f"{prefix}config", Settings()))

        def pids() -> list[int]:
            return [os.getpid(), *crew.alive(), *(site.cluster.process(name).pid or 0 for name in site.members)]

        try:
            async with crew.running(workers, self.balancer, shift.rng), asyncio.TaskGroup() as tasks:
                background = [
                    tasks.create_task(shift.observer.record_changes(first.revision)),
                    tasks.create_task(shift.observer.feed({program for each in workers for program in each})),
                    tasks.create_task(shift.observer.sample_waits(pids)),
                ]
                try:
                    await shift.begin()
                    for play_round in rounds:
                        await play_round(shift)
                        if time.monotonic() > end:
                            break
                    await shift.end()
                except Broken:
                    crew.dump_stacks()
                    await asyncio.sleep(LOOK_EVERY_S)
                    raise
                for task in background:
                    task.cancel()
        except* Undecided as doubts:
            self.doubts.append(str(doubts.exceptions[0]))
            await site.wait_whole()
        site.check_files()
        await insist("a deletion", lambda: site.root.delete(prefix, prefix=True))


def play(seed: int, plan: Callable[[Soak], Awaitable[None]], replay: str = "", mutant: str = "") -> Counter[str]:
    """Start a cluster and run `plan`, with `mutant` in every worker. Leave only evidence behind."""

    async def main() -> None:
        task = asyncio.current_task()
        assert task is not None
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
        async with soak.site.running(), routes.balancer(soak.site, directory) as soak.balancer:
            await plan(soak)

    with scratch_folder("applications") as name, contextlib.ExitStack() as stack:
        stack.callback(signal.signal, signal.SIGTERM, signal.getsignal(signal.SIGTERM))
        directory = Path(name)
        soak = Soak(seed, directory, mutant)
        try:
            asyncio.run(main())
        except asyncio.CancelledError:
            raise KeyboardInterrupt from None
        except Exception as error:
            folder = evidence("applications-blocking")
            (folder / "error.txt").write_text("".join(traceback.format_exception(error)))
            shutil.copytree(directory, folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("*.sock"))
            cause: BaseException = error
            while isinstance(cause, BaseExceptionGroup):
                cause = cause.exceptions[0]
            raise Finding(f"{type(cause).__name__}: {cause}\nevidence: {folder}", replay) from error
    if soak.doubts:
        raise Undecided("\n".join([*soak.doubts, f"It has covered {dict(soak.covered)}"]), replay)
    return soak.covered
