"""The applications that the tests of the schedulers' adapters run. Each run of a job appends a line to a file.

As a module, this is a Celery application whose broker is a folder. As a program, it runs the APScheduler class that its
argument names. The schedulers and the adapters are real. `JobGroup.claim` is wrapped so that a test can freeze the
process just before or after it claims a run.
"""

import asyncio
import json
import os
import signal
import sys
import time
from datetime import UTC, datetime
from pathlib import Path

TTL = os.environ.get("TTL", "3")


def note(path, text=""):
    """Append this process's pid and `text` to a file."""
    with Path(path).open("a") as file:
        file.write(f"{os.getpid()} {text}\n")


def notes(path):
    """Return the pid and text of each line."""
    lines = Path(path).read_text().splitlines() if Path(path).exists() else []
    return [(int(pid), text) for pid, _, text in (line.partition(" ") for line in lines)]


def fail():
    raise OSError("disk full")


def wait_for(path):
    while not Path(path).exists():
        time.sleep(0.01)


def freeze_once(step):
    """Stop this process with SIGSTOP if the test has created the file `freeze-<step>-<pid>`."""
    try:
        Path(f"freeze-{step}-{os.getpid()}").unlink()
    except FileNotFoundError:
        return
    signal.raise_signal(signal.SIGSTOP)


def freeze_around_claims():
    from raftkv.recipes.blocking import JobGroup

    claim = JobGroup.claim

    def claim_and_freeze(*arguments, **options):
        freeze_once("before")
        if is_claimed := claim(*arguments, **options):
            freeze_once("after")
        return is_claimed

    JobGroup.claim = claim_and_freeze


def celery_app():
    from celery import Celery
    from celery.beat import BeatLazyFunc
    from celery.signals import after_task_publish, beat_init

    app = Celery("shop", broker="filesystem://")
    (outbox := Path(f"outbox-{os.getpid()}")).mkdir(exist_ok=True)
    folders = {"data_folder_in": "queue", "data_folder_out": str(outbox), "control_folder": "control"}
    app.conf.update(broker_transport_options=folders, raftkv_ttl=int(TTL), worker_enable_remote_control=False)
    app.task(name="note")(note)
    beat = {}

    @after_task_publish.connect(weak=False)
    def deliver(**_):
        """Move finished messages into the queue. kombu writes in place, and a worker exits on a half-written file."""
        for message in outbox.iterdir():
            message.rename(Path("queue", message.name))

    @beat_init.connect(weak=False)
    def remember(sender, **_):
        beat["entries"] = sender.scheduler.schedule
        freeze_around_claims()

    def identity():
        """Return the sender's pid and the entry's run count. Two messages with one count are a duplicate."""
        return json.dumps([os.getpid(), beat["entries"]["tick"].total_run_count])

    app.conf.beat_schedule = {"tick": {"task": "note", "schedule": 0.3, "args": ("notes", BeatLazyFunc(identity))}}
    return app


def run_apscheduler(kind):
    from apscheduler.events import EVENT_JOB_EXECUTED
    from apscheduler.schedulers.asyncio import AsyncIOScheduler
    from apscheduler.schedulers.background import BackgroundScheduler
    from apscheduler.schedulers.blocking import BlockingScheduler

    freeze_around_claims()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    make = {"asyncio": AsyncIOScheduler, "background": BackgroundScheduler, "blocking": BlockingScheduler}[kind]
    scheduler = make(jobstores={"default": {"type": "raftkv", "ttl": TTL}})
    scheduler.add_listener(lambda event: note("notes", event.scheduled_run_time.timestamp()), EVENT_JOB_EXECUTED)
    times = {"seconds": 0.25, "start_date": datetime(2020, 1, 1, tzinfo=UTC), "misfire_grace_time": None}
    scheduler.add_job("os:getpid", "interval", id="tick", replace_existing=True, max_instances=100, **times)

    async def in_loop():
        scheduler.start()
        while True:  # noqa: ASYNC110 - the same as below
            await asyncio.sleep(0.1)

    try:
        asyncio.run(in_loop()) if kind == "asyncio" else scheduler.start()
        # The sleeps are short because a signal that another thread receives does not end them.
        while True:
            time.sleep(0.01)
    finally:
        if kind != "asyncio":
            scheduler.shutdown()


if __name__ == "__main__":
    run_apscheduler(sys.argv[1])
elif os.environ.get("AS_CELERY_APP"):
    app = celery_app()
