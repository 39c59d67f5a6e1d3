"""A process of the job "job" for test_job_processes.py: `job_worker.py ENDPOINTS NAMESPACE STYLE KIND FILE`.

STYLE says how the task is run. The KIND "tick" notes each scheduled time, and also runs with the last release. "leader"
and "scheduled" note "started", work until they are stopped, and note "ended". "deaf" never stops. Each note is a line
in FILE.
"""

import asyncio
import os
import signal
import sys
import time
from pathlib import Path

import raftkv
from raftkv import recipes
from raftkv.recipes import blocking

ENDPOINTS, NAMESPACE, STYLE, KIND, FILE = sys.argv[1:]
OPTIONS = {"ttl": 3 if KIND == "tick" else 600} | ({} if KIND == "leader" else {"every": 0.25})
CLASS = "LeaderTask" if KIND == "leader" else "ScheduledTask"


def note(event):
    with Path(FILE).open("a") as file:
        file.write(f"{os.getpid()} {event}\n")


def work(given):
    if KIND == "tick":
        return note(given.time.isoformat())
    note("started")
    while KIND == "deaf":
        time.sleep(0.05)
    try:
        while not given.lost.wait(0.05):
            pass
    finally:
        # A successor that did not wait for this work would start during this sleep.
        time.sleep(0.3)
        note("ended")
    return None


async def async_work(given):
    if KIND == "tick":
        return note(given.time.isoformat())
    note("started")
    try:
        return await asyncio.Event().wait()
    finally:
        await asyncio.sleep(0.3)
        note("ended")


async def main():
    async with raftkv.AsyncClient(ENDPOINTS.split(","), namespace=NAMESPACE, timeout=30) as client:
        task = getattr(recipes, CLASS)(client, "job", async_work, **OPTIONS)
        if STYLE == "async run":
            await task.run()
        async with task:
            await asyncio.Event().wait()


if STYLE.startswith("async"):
    asyncio.run(main())
with raftkv.Client(ENDPOINTS.split(","), namespace=NAMESPACE, timeout=30) as client:
    task = getattr(blocking, CLASS)(client, "job", work, **OPTIONS)
    if STYLE == "own handler":
        signal.signal(signal.SIGTERM, lambda *_: task.stop())
    if KIND == "deaf":
        from raftkv.host_process import sigterm

        sigterm.GRACE_S = float(os.environ["GRACE_S"])
    if STYLE == "with":
        with task:
            while True:
                time.sleep(0.05)
    task.run()
