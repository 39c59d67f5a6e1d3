"""Plays rounds of work with one fault each, and checks every round before the next begins."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import json
import os
import shutil
import signal
import time
import traceback
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from random import Random

from raftkv import Compacted, Delete, FutureRevision, Key, KeyValue, LockLost, PermissionDenied, Put
from raftkv.testing.checkers import check
from tests.soak.cluster.levels import SAMPLES_MIN, Levels
from tests.soak.cluster.site import MEMBERS_MAX, MEMBERS_MIN, PATIENCE_S, RealDeployment, insist
from tests.soak.cluster.workload import PREFIX, Caller, Round
from tests.soak.finding import Finding, evidence
from tests.soak.scratch import scratch_folder
from tests.support import backups, released
from tests.support.waiting import eventually

UPGRADE, RESTORE = "rolling upgrades", "restores"
FAULTS: dict[str, tuple[int, Callable[[RealDeployment], Awaitable[None]]]] = {  # with their weights
    UPGRADE: (0, RealDeployment.upgrade),
    "kills": (4, RealDeployment.kill),
    "pauses": (3, RealDeployment.pause),
    "power cuts": (4, RealDeployment.cut_power),
    "power cuts of all nodes": (2, RealDeployment.cut_all_power),
    "partitions": (6, RealDeployment.partition),
    "leader transfers": (2, RealDeployment.transfer_leadership),
    "member removals": (3, RealDeployment.remove_member),
    "member additions": (1, RealDeployment.add_member),
    "disk replacements": (2, RealDeployment.replace_disk),
}
WEIGHTS = {kind: weight for kind, (weight, _) in FAULTS.items()} | {RESTORE: 1}
STRETCH = (0.2, 0.8)  # the part of a run in which two nodes are spared
LONG_RUN_S = 3000  # such a run fails unless it has covered everything
ROUND_LIMIT_S = 5 * PATIENCE_S
# Each round rewrites most of the archive, so that the nodes' buffers fill and space is reclaimed many times in a run.
ARCHIVE, ARCHIVE_KEYS, ARCHIVE_WRITES, ARCHIVE_VALUE_BYTES = "archive/", 32, 20, 64 << 10


class Soak:
    def __init__(self, seed: int, site: RealDeployment, directory: Path) -> None:
        self.seed, self.site = seed, site
        self.covered: Counter[str] = Counter()
        self.levels = Levels()
        self.round = Round(0)
        self.journal: list[str] = []
        self._backup = directory / "backup"
        self._archive: dict[bytes, bytes] = {}  # data that outlives its round
        self._revision = 0  # the highest that an earlier round has seen

    async def run_for(self, seconds: float) -> None:
        rng, site, began = Random(self.seed), self.site, time.monotonic()
        spared_rounds = 0
        await self.play(UPGRADE)
        while (progress := (time.monotonic() - began) / seconds) < 1:
            missing = [kind for kind in WEIGHTS if not self.covered[kind]]
            if not spared_rounds and not missing and progress > STRETCH[0]:
                site.spared = rng.sample(sorted(site.members), 2)
            elif progress > STRETCH[1] and spared_rounds >= SAMPLES_MIN:
                site.spared = []
            spared_rounds += bool(site.spared)
            possible = [kind for kind in WEIGHTS if self._is_possible(kind)]
            kinds = [kind for kind in possible if kind in missing] or possible
            await self.play(*rng.choices(kinds, [WEIGHTS[kind] for kind in kinds]))
        self.covered["levels judged"] = self.levels.judge()
        assert seconds < LONG_RUN_S or spared_rounds >= SAMPLES_MIN, f"only {spared_rounds} rounds to judge levels by"

    def _is_possible(self, kind: str) -> bool:
        site = self.site
        return {
            UPGRADE: False,
            RESTORE: not site.spared,
            "power cuts of all nodes": not site.spared,
            "member removals": len(site.members) > MEMBERS_MIN,
            "member additions": len(site.members) < MEMBERS_MAX,
        }.get(kind, True)

    async def play(self, kind: str) -> None:
        site, began, number = self.site, time.monotonic(), len(self.journal) + 1
        site.rng, site.notes = Random(f"{self.seed} {number}"), []
        self.journal.append(f"round {number} at {time.strftime('%H:%M:%S', time.gmtime())}: {kind}")
        try:
            async with asyncio.timeout(ROUND_LIMIT_S):
                await self._rewrite_archive()
                await (self._restore() if kind == RESTORE else self._work_through(lambda: FAULTS[kind][1](site)))
                await self._tidy_up()
        finally:
            self.journal[-1] = " ".join([self.journal[-1], *site.notes])
        self.covered.update([kind, "rounds"])
        print(
            f"cluster: {self.journal[-1]}; {len(site.members)} members, {self.round.turns.total()} turns, "
            f"{time.monotonic() - began:.1f} s; MiB/files/disk: {self._sample()}",
            flush=True,
        )

    async def _work_through(self, fault: Callable[[], Awaitable[None]]) -> None:
        """Keep all callers busy before, during and after a fault. Then check what they have seen."""
        site = self.site
        round = self.round = Round(self.round.number + 1)
        # This read is linearizable, so the watches get exactly the round's changes.
        first_revision = (await insist("a read", lambda: site.root.range("none"))).revision + 1
        assert first_revision > self._revision, f"the revision went back from {self._revision} to {first_revision - 1}"
        callers = [Caller(f"c{n}", client, round, site.rng.getrandbits(32)) for n, client in enumerate(site.clients)]
        async with asyncio.TaskGroup() as tasks:
            watches = [tasks.create_task(caller.watch(first_revision)) for caller in callers]
            working = [tasks.create_task(caller.work(round.stop)) for caller in callers]
            await self._wait_for_successes("before the fault")
            await fault()
            await site.wait_whole()
            await self._wait_for_successes("after the fault")
            round.stop.set()
            await _wait_for_end(working, "callers")
            await insist("the last reads", callers[0].read_all_then_write)
            await _wait_for_end(watches, "watches")

        verdict = check(round.history)
        assert verdict.ok, f"{verdict.headline}\n{verdict}"
        old = [str(op) for op in round.history if op.kind == "hold" and op.fence < first_revision]
        assert not old, f"fencing tokens from before revision {first_revision}: {old}"

        async def read_events() -> list[str]:
            return [event.data async for event in callers[0].log.read()]

        stored = await insist("a read", lambda: site.root.range(round.prefix, prefix=True))
        by_key = {item.key.decode().removeprefix(round.prefix): item for item in stored}
        round.ledger.audit(by_key, await insist("reading the log", read_events))
        self._revision = stored.revision
        await site.check_replicas(stored.revision)
        await self._check_archive_and_rights()
        self.covered.update(round.turns)
        self.covered["checked operations"] += len(round.history.operations)

    async def _wait_for_successes(self, when: str) -> None:
        """Wait until every activity has begun a turn and succeeded."""
        now, since = time.monotonic(), self.round.succeeded_since
        try:
            await eventually(lambda: since and min(since.values()) > now, timeout_s=PATIENCE_S)
        except AssertionError:
            raise AssertionError(f"no success {when}: {[name for name in since if since[name] <= now]}") from None

    async def _restore(self) -> None:
        """Back up under load, go on writing, and restore. Exactly the state at the backup's revision must return."""
        site, root, client = self.site, self.site.root, self.site.clients[0]
        endpoint = site.cluster.endpoint(site.rng.choice(sorted(site.members)))
        acknowledged = 0

        async def save() -> None:
            nonlocal acknowledged
            acknowledged = max(each.revision for each in site.clients)
            # A backup has what its node has applied, so wait until that node has caught up.
            await root.maintenance.hash_kv(acknowledged, endpoint=endpoint)
            self._backup.unlink(missing_ok=True)
            await root.maintenance.save_snapshot(self._backup, endpoint=endpoint)

        async def content(revision: int) -> Sequence[KeyValue]:
            return (await insist("a read", lambda: root.range("", prefix=True, revision=revision))).items

        await self._work_through(lambda: insist("a backup", save, FutureRevision))
        revision = json.loads(backups.offline("snapshot", "status", self._backup, "-o", "json"))["revision"]
        assert acknowledged <= revision < self._revision, f"the backup has revision {revision}, after {acknowledged}"
        expected = await content(revision)
        lock = await insist("a lock", lambda: client.lock(f"{PREFIX}late", ttl=30, timeout=60).acquire(), LockLost)
        guard, self._revision = lock.guard(), lock.fence

        await site.restore(self._backup)
        await site.wait_whole()
        [raised_to] = {each.compact_revision for each in await insist("the hashes", root.maintenance.hash_kv)}
        assert raised_to > self._revision, f"the revision was raised to {raised_to}, after {self._revision}"
        assert await content(raised_to) == expected, f"the restored keys are not those of {revision}"
        await _expect(Compacted, "a read of a lost revision", lambda: root.range("none", revision=self._revision))
        await _expect(LockLost, "a write under a lost lock", lambda: client.put(f"{PREFIX}x", "", guards=[guard]))
        lock.abandon()
        await self._work_through(lambda: asyncio.sleep(0))

    async def _rewrite_archive(self) -> None:
        rng, root = self.site.rng, self.site.root
        numbers = rng.sample(range(ARCHIVE_KEYS), ARCHIVE_WRITES)
        values = {f"{ARCHIVE}{number}".encode(): rng.randbytes(ARCHIVE_VALUE_BYTES) for number in numbers}
        puts = [Put(key, value) for key, value in values.items()]
        is_first_try = Key("rounds").version == len(self.journal) - 1
        await insist("a write", lambda: root.txn().when(is_first_try).then(Put("rounds", ""), *puts).commit())
        self._archive |= values

    async def _check_archive_and_rights(self) -> None:
        stored = await insist("a read", lambda: self.site.root.range(ARCHIVE, prefix=True))
        is_intact = {item.key: item.value for item in stored} == self._archive
        assert is_intact, "the archive has changed"
        for client in self.site.clients:
            await _expect(PermissionDenied, "a write without permission", partial(client.put, "forbidden", ""))

    async def _tidy_up(self) -> None:
        root = self.site.root
        is_this_round = Key("rounds").version == len(self.journal)  # a late attempt must not reach the next round
        deletion = Delete(PREFIX, prefix=True)
        deleted = await insist("a deletion", lambda: root.txn().when(is_this_round).then(deletion).commit())
        with contextlib.suppress(Compacted):  # by an attempt whose answer was lost
            await insist("a compaction", lambda: root.compact(deleted.revision))
        self.site.check_files()

    def _sample(self) -> str:
        gc.collect()
        cluster = self.site.cluster
        samples = [self.levels.sample("clients", os.getpid())]
        for name in self.site.spared:
            process = cluster.process(name)
            process.check_alive()
            samples.append(self.levels.sample(name, process.pid or 0, cluster.layout.data(name)))
        if self.site.spared:
            self.covered["rounds with spared nodes"] += 1
        return ", ".join(samples)


async def _wait_for_end(tasks: Sequence[asyncio.Task[None]], what: str) -> None:
    _, pending = await asyncio.wait(tasks, timeout=PATIENCE_S)
    assert not pending, f"{len(pending)} {what} did not finish within {PATIENCE_S:g} s"


async def _expect(error: type[Exception], what: str, call: Callable[[], Awaitable[object]]) -> None:
    with contextlib.suppress(error):
        await insist(what, call)
        raise AssertionError(f"{what} succeeded")


def play(
    seed: int, plan: Callable[[Soak], Awaitable[None]], replay: str = "", command: Sequence[str] = ()
) -> Counter[str]:
    """Start a cluster with `command`, or else on the released version, and run `plan`. Leave only evidence behind."""
    with scratch_folder("soak") as name:  # power cuts are simulated
        directory = Path(name)
        site = RealDeployment(
            directory / "nodes", command or released.unpack(released.LAST, directory / "release").command
        )
        soak = Soak(seed, site, directory)

        async def main() -> None:
            task = asyncio.current_task()
            assert task is not None
            for number in handlers:
                asyncio.get_running_loop().add_signal_handler(number, task.cancel)
            try:
                async with site.running():
                    await plan(soak)
                    soak.journal.append("the last comparison")
                    soak.covered["compared records"] = await site.compare_stored_data()
            except asyncio.CancelledError as error:
                if task.cancelling():
                    raise
                raise AssertionError("a call has raised CancelledError, although nobody cancelled it") from error

        handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
        try:
            asyncio.run(main())
        except asyncio.CancelledError:
            raise KeyboardInterrupt from None
        except Exception as error:
            folder = _keep_evidence(soak, directory, error)
            cause: BaseException = error
            while isinstance(cause, BaseExceptionGroup):
                cause = cause.exceptions[0]
            where = soak.journal[-1] if soak.journal else "start"
            raise Finding(f"{where}: {type(cause).__name__}: {cause}\nevidence: {folder}", replay) from error
        finally:
            for number, handler in handlers.items():
                signal.signal(number, handler)
    return soak.covered


def _keep_evidence(soak: Soak, directory: Path, error: Exception) -> Path:
    folder = evidence("cluster")
    (folder / "error.txt").write_text("".join(traceback.format_exception(error)))
    (folder / "faults.txt").write_text("\n".join(soak.journal) + "\n")
    (folder / "ledger.txt").write_text(f"{soak.round.ledger}\n")
    (folder / "levels.txt").write_text("".join(f"{name}: {series}\n" for name, series in soak.levels.series.items()))
    soak.round.history.save(folder / "history.jsonl")
    with contextlib.suppress(OSError):  # a cluster that fails to start removes its files
        shutil.copytree(directory / "nodes", folder / "nodes")
    return folder
