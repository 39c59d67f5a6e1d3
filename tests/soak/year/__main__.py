"""Plays one run, and leaves `result.json` in its folder. `tests.soak.year.play` starts it."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import signal
import sys
import traceback
from dataclasses import replace
from pathlib import Path
from random import Random
from time import monotonic

from raftkv import AsyncClient
from tests.soak.year.calendar import QUOTA_BYTES, Calendar
from tests.soak.year.judge import Judge
from tests.soak.year.site import UnattendedMachines, machines
from tests.soak.year.workload import Workload
from tests.support.nodes import Nodes

REPORT_DAYS = 28


async def live(nodes: Nodes, calendar: Calendar, judge: Judge, seed: int) -> None:
    async with AsyncClient(nodes.endpoints, timeout=20, routing="any") as client:
        await client.put("settings", "unchanged", timeout=120)
        calendar = replace(calendar, began=monotonic())
        workload = Workload(client, calendar, judge, Random(seed))
        site = UnattendedMachines(nodes, client, calendar, judge, Random(seed))
        routines = (site.restart_weekly(), site.fill_disks(), site.back_up(), site.compare_weekly())
        async with asyncio.TaskGroup() as group:
            routines += (site.monitor(lambda: workload.turns), site.measure_starvation(), *workload.activities())
            tasks = list(map(group.create_task, routines))
            for day in (*range(REPORT_DAYS, calendar.days, REPORT_DAYS), calendar.days):
                await calendar.until(day)
                live_share = judge.live_bytes / QUOTA_BYTES
                print(f"year: day {day}, {workload.turns} turns, {live_share:.0%} of the quota", flush=True)
            for task in tasks:
                task.cancel()
        judge.counts["days"] = calendar.days
        judge.judge_levels(calendar.today)
        await site.compare_at_the_end()


def main(folder: Path, seed: int, calendar: Calendar, module: str, samples_min: int) -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    logging.basicConfig(filename=folder / "client.log", format="%(asctime)s %(name)s %(message)s")
    judge, began = Judge(calendar.full_day, samples_min, calendar.day_s), monotonic()
    try:
        with machines(folder, calendar, module) as nodes:
            asyncio.run(live(nodes, calendar, judge, seed))
    except* Exception as errors:  # noqa: BLE001
        judge.find("early end", calendar.today, ", ".join(map(repr, errors.exceptions)))
        traceback.print_exc()
    finally:
        samples = {" ".join(key): [round(value, 2) for value in series] for key, series in judge.series.items()}
        result = {"findings": list(judge.findings.values()), "counts": judge.counts, "samples": samples}
        result["undecided"] = list(judge.undecided.values())
        (folder / "result.json").write_text(json.dumps(result))
    print(f"year: {sum(os.times()[:4]) / (monotonic() - began):.0%} of a core", flush=True)


if __name__ == "__main__":
    folder, seed, days, day_s, module, samples_min = sys.argv[1:]
    main(Path(folder), int(seed), Calendar(int(days), float(day_s)), module, int(samples_min))
