"""The machines: their disks, what happens to them, and what monitoring sees. Nobody acts on it."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import fields
from pathlib import Path
from random import Random

import psutil

from raftkv import AsyncClient, RaftkvError
from raftkv.chaos.replicas import DAMAGE_EVENTS
from raftkv.server.settings.config import NodeConfig
from tests.soak.cluster import stored
from tests.soak.cluster.levels import DISK, FILES, MEMORY
from tests.soak.year.calendar import DAY_VARIABLE, DISK_BYTES, SIZE_DIVISOR, WEEK_DAYS, Calendar
from tests.soak.year.judge import STARVED_SHARE, Judge, Period
from tests.soak.year.workload import TURNS_PER_DAY
from tests.support import ROOT
from tests.support.nodes import Nodes, facts, http
from tests.support.waiting import eventually, until

SCALED_SETTINGS = ("quota_backend_bytes", "snapshot_log_bytes", "snapshot_entries", "snapshot_catchup_entries")
SAMPLE_DAYS = 2 / TURNS_PER_DAY
"""A multiple of the time between turns, so that each sample covers as many."""
FILL_EVERY_DAYS = 10
LOW_BYTES, SHORT_BYTES = 80 << 20, 30 << 20
"""What is left of a disk: first little enough for a warning, and then less than the reserve."""
BACKUP_S = 60.0
PATIENCE_S = 180.0
"""For the start of a node, which has taken a minute on a starved machine."""
FILLER = "something-else"
SPARED = "n1"
"""It is never restarted, since that would hide a leak."""


def settings(calendar: Calendar) -> dict[str, str]:
    """Return the variables of the shipped unit, and the default sizes at the scale of the run."""
    unit = dict(re.findall(r"(?m)^Environment=(RAFTKV_\w+)=(.*)", (ROOT / "cluster/raftkv.service").read_text()))
    sizes = {each.name: each.default for each in fields(NodeConfig) if each.name in SCALED_SETTINGS}
    return {
        **{name: value for name, value in unit.items() if not re.search("LISTEN|DATA_DIR", name)},
        **{f"RAFTKV_{name.upper()}": str(size // SIZE_DIVISOR) for name, size in sizes.items()},
        "RAFTKV_BACKUP_MAX_AGE": f"{2.5 * 3 * calendar.backup_days * calendar.day_s:.0f}s",
        DAY_VARIABLE: str(calendar.day_s),
    }


@contextlib.contextmanager
def machines(folder: Path, calendar: Calendar, module: str) -> Iterator[Nodes]:
    """Start three nodes, each on a disk of its own. The disks end with the process's mount namespace."""
    os.environ.update(settings(calendar))
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # or each restart and each backup would compile raftkv again
    with Nodes(folder, 3, joining=0) as nodes:
        nodes.command = (sys.executable, "-m", module)
        for name in nodes.names:
            (folder / name).mkdir()
            subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", folder / name], check=True)
            nodes.start(name)
        for name, process in nodes.processes.items():
            until(
                lambda name=name, process=process: process.poll() is not None or "node_started" in nodes.log(name),
                f"the start of {name}",
                PATIENCE_S,
            )
            assert process.poll() is None, nodes.log(name)
        yield nodes


def _waited_s(pid: int) -> float:
    return int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]) / 1e9


class UnattendedMachines:
    """Restarts, backs up and monitors three real node processes, fills their disks, and tells the judge about it."""

    def __init__(self, nodes: Nodes, client: AsyncClient, calendar: Calendar, judge: Judge, random: Random) -> None:
        self._nodes, self._client, self._calendar, self._judge, self._random = nodes, client, calendar, judge, random
        self._restarting = ""

    async def restart_weekly(self) -> None:
        nodes, calendar = self._nodes, self._calendar
        while True:  # slow restarts skip a week, or some node would always be down and excuse failures
            await calendar.until((calendar.today // WEEK_DAYS + 1) * WEEK_DAYS)
            for name in [name for name in nodes.names if name != SPARED]:
                self._judge.down.append(period := Period(name, calendar.today))
                self._restarting, process = name, nodes.processes[name]
                self._random.choice((process.terminate, process.terminate, process.kill))()
                await eventually(lambda process=process: process.poll() is not None, f"the end of {name}")
                nodes.start(name)
                self._restarting = ""
                await eventually(
                    lambda name=name: self._metric(name, "has_leader"), f"{name} after its restart", PATIENCE_S
                )
                period.last = calendar.today
                self._judge.counts["restarts"] += 1
                await self._wait_for_catch_up(name)

    async def _wait_for_catch_up(self, name: str) -> None:
        """Until then, the next restart would leave no working majority. A node without room cannot catch up."""
        index = await self._metric(SPARED, "proposals_applied_total")

        async def is_done() -> bool:
            is_short = (self._nodes.directory / name / FILLER).exists()
            return is_short or await self._metric(name, "proposals_applied_total") >= index

        await eventually(is_done, f"{name} to catch up", PATIENCE_S)

    async def _metric(self, name: str, metric: str) -> float:
        await asyncio.sleep(0.2)
        _, page = await asyncio.to_thread(http, self._nodes.client[name], "/metrics")
        return float(found[1]) if (found := re.search(rf"(?m)^\w+_{metric} (\S+)", page)) else 0

    async def fill_disks(self) -> None:
        """Every third time, a majority of the disks fills up."""
        calendar = self._calendar
        for number, day in enumerate(itertools.count(3, FILL_EVERY_DAYS)):
            names = self._random.sample(self._nodes.names, self._random.choice((2, 3)) if number % 3 == 1 else 1)
            await calendar.until(day)
            self._judge.short += (periods := [Period(name, calendar.today) for name in names])
            await self._leave_free(names, LOW_BYTES)
            await calendar.wait(1.5)
            await self._leave_free(names, SHORT_BYTES)
            await calendar.wait(1 if len(names) > 1 else 2)
            for period in periods:
                (self._nodes.directory / period.node / FILLER).unlink()
                period.last = calendar.today
            self._judge.counts["full disks of a majority" if len(names) > 1 else "full disks of one node"] += 1

    async def _leave_free(self, names: list[str], free_bytes: int) -> None:
        for path in (self._nodes.directory / name / FILLER for name in names):
            with path.open("ab") as file:
                size = file.tell() + shutil.disk_usage(path).free - free_bytes
                await asyncio.to_thread(os.posix_fallocate, file.fileno(), 0, max(1, size))

    async def back_up(self) -> None:
        """The machines take turns."""
        calendar, path = self._calendar, self._nodes.directory / "backup"
        for number, name in enumerate(itertools.cycle(self._nodes.names), 1):
            await calendar.until(max(number * calendar.backup_days, calendar.today + calendar.backup_days / 2))
            began = calendar.today
            try:
                async with asyncio.timeout(BACKUP_S):
                    await self._client.maintenance.save_snapshot(path, endpoint=self._nodes.client[name], compact=True)
            except (RaftkvError, TimeoutError) as error:
                self._judge.counts["missed backups"] += 1
                lacking = self._judge.lacking(began, calendar.today)
                if name not in lacking and len(lacking) < 2:
                    self._judge.on_error("failed backup", began, calendar.today, f"that of {name}", error)
            else:
                path.unlink()
                self._judge.counts["backups"] += 1

    async def measure_starvation(self) -> None:
        """Ask the kernel how long the main threads of the client and the serving nodes have waited for a core."""
        calendar, judge = self._calendar, self._judge
        before_s: dict[int, float] = {}
        while True:
            down = {each.node for each in judge.down if each.last > calendar.today}
            pids = {name: process.pid for name, process in self._nodes.processes.items() if name not in down}
            for name, pid in {**pids, "the client": os.getpid()}.items():
                with contextlib.suppress(OSError):  # without a measurement, nothing is excused
                    total_s = _waited_s(pid)
                    judge.waits[name].append((calendar.today, (total_s - before_s.get(pid, total_s)) / calendar.day_s))
                    before_s[pid] = total_s
            await asyncio.sleep(0.5)

    async def monitor(self, turns: Callable[[], int]) -> None:
        calendar, judge = self._calendar, self._judge
        before: tuple[dict[int, float], int] = ({}, 0)
        while True:
            await calendar.until((calendar.today // SAMPLE_DAYS + 1.4) * SAMPLE_DAYS)
            cpu_s = {}
            for name in self._nodes.names:
                status, page = await asyncio.to_thread(http, self._nodes.client[name], "/metrics")
                judge.on_conditions(calendar.today, name, re.findall(r'_condition{condition="(\w+)"} [1-9]', page))
                process = self._nodes.processes[name]
                if process.poll() is not None and name != self._restarting:
                    judge.find("exit of a node", calendar.today, f"{name}, with code {process.returncode}")
                    self._nodes.start(name)  # as systemd would
                elif status == 200 and process.poll() is None:
                    with contextlib.suppress(psutil.Error):
                        cpu_s[process.pid] = self._sample(name, psutil.Process(process.pid))
            self._sample("the client", psutil.Process())
            earlier_cpu_s, earlier_turns = before
            is_whole = len(cpu_s) == len(self._nodes.names) and cpu_s.keys() == earlier_cpu_s.keys()
            # A starved node makes fewer turns, but has as much else to do.
            is_starved = judge.starvation(calendar.today, calendar.today) >= STARVED_SHARE
            judge.counts["samples while starved" if is_starved else "samples with enough CPU"] += 1
            if is_whole and not is_starved and judge.quota_full_since is None and turns() > earlier_turns:
                judge.on_cost(1000 * (sum(cpu_s.values()) - sum(earlier_cpu_s.values())), turns() - earlier_turns)
            before = cpu_s, turns()

    def _sample(self, name: str, process: psutil.Process) -> float:
        """Record the levels of a process, and return its CPU time."""
        levels = {MEMORY: process.memory_info().rss / 2**20, FILES: process.num_fds()}
        filler = self._nodes.directory / name / FILLER
        if name in self._nodes.names and not filler.exists():
            levels[DISK] = shutil.disk_usage(filler.parent).used / 2**20  # with deleted files that are still open
        self._judge.on_levels(name, levels)
        return sum(process.cpu_times()[:2])

    async def compare_weekly(self) -> None:
        calendar = self._calendar
        while True:
            await calendar.wait(WEEK_DAYS - 1)
            while not await self._compare_hashes():
                await calendar.wait(0.5)

    async def _compare_hashes(self) -> bool:
        """Return False if a node is down or lags, or a compaction has come between."""
        try:
            revision = (await self._client.range("settings")).revision
            hashes = await self._client.maintenance.hash_kv(revision, timeout=5)
        except RaftkvError:
            return False
        if len({each.compact_revision for each in hashes}) > 1:
            return False
        if len({each.hash for each in hashes}) > 1:
            self._judge.find("different hashes", self._calendar.today, str(hashes))
        self._judge.counts["comparisons of hashes"] += 1
        return True

    async def compare_at_the_end(self) -> None:
        """Stop the nodes at one index, and compare all that they have stored. A repair may have hidden a difference."""
        nodes, judge, day = self._nodes, self._judge, self._calendar.today
        for name in nodes.names:
            (nodes.directory / name / FILLER).unlink(missing_ok=True)
            if nodes.processes[name].poll() is not None or name == self._restarting:
                nodes.kill(name)
                nodes.start(name)
            for event in [each for each in facts(nodes, name) if each["event"] in DAMAGE_EVENTS]:
                judge.find("damage in a log", day, f"{name} logged {event}")

        async def is_level() -> bool:
            await asyncio.sleep(0.3)
            statuses = [each.status for each in await self._client.cluster.status()]
            return all(statuses) and len({each.raft_applied_index for each in statuses if each}) == 1

        directories = {name: nodes.directory / name for name in nodes.names}
        for _ in range(stored.ATTEMPTS):  # a lease may expire at the last moment
            await eventually(is_level, "one applied index", PATIENCE_S)
            for name in nodes.names:
                nodes.processes[name].kill()
            for name in nodes.names:
                nodes.kill(name)
            if len(set(map(stored.applied_index, directories.values()))) == 1:
                break
            for name in nodes.names:
                nodes.start(name)
        try:
            judge.counts["compared records"] = stored.compare(directories)
        except AssertionError as error:
            judge.find("different stored data", day, str(error))
