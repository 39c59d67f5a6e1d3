"""The application that test_deployments.py runs in gunicorn, Celery beat and uvicorn.

Each piece of work appends a line to a *ledger*, a file in the working directory. A process reads its version from the
file `version` when it starts. Version 2 has an executor and two Celery entries that version 1 lacks.
"""

import atexit
import os
import time
from datetime import UTC, datetime
from pathlib import Path

VERSION = int(Path("version").read_text())
TICK_S = 0.5


def book(ledger, text):
    with Path(f"{ledger}.ledger").open("a") as file:
        file.write(f"{text}\n")


def mail(order):
    time.sleep(0.2)
    book("mail", order)


def export():
    book("export", "begins")
    time.sleep(2)
    book("export", "ends")


def wsgi():
    """Return a WSGI application with APScheduler. Each request adds a job that sends a mail."""
    from apscheduler.events import EVENT_JOB_EXECUTED
    from apscheduler.schedulers.background import BackgroundScheduler

    def on_executed(event):
        if event.job_id == "tick":
            book("tick", event.scheduled_run_time.timestamp())

    scheduler = BackgroundScheduler(
        jobstores={"default": {"type": "raftkv", "ttl": 60}},
        executors={"reports": {"type": "threadpool"}} if VERSION == 2 else {},
        job_defaults={"misfire_grace_time": None},
    )
    scheduler.add_listener(on_executed, EVENT_JOB_EXECUTED)
    every = {"trigger": "interval", "start_date": datetime(2020, 1, 1, tzinfo=UTC), "replace_existing": True}
    scheduler.add_job(int, id="tick", seconds=TICK_S, coalesce=False, max_instances=100, **every)
    scheduler.add_job(export, id="export", seconds=3, **every)
    scheduler.start()
    atexit.register(scheduler.shutdown)

    def app(environ, start_response):
        scheduler.add_job(mail, args=[environ["PATH_INFO"][1:]], executor="reports" if VERSION == 2 else "default")
        start_response("201 Created", [])
        return []

    book("workers", os.getpid())
    return app


def asgi():
    """Return an ASGI application whose idempotent handler books a payment and returns a random receipt."""
    from starlette.applications import Starlette
    from starlette.responses import PlainTextResponse
    from starlette.routing import Route

    from raftkv.integrations.asgi import IdempotencyMiddleware

    def pay(request):
        time.sleep(0.1)
        book("payment", request.path_params["order"])
        return PlainTextResponse(os.urandom(8).hex(), 201)

    return IdempotencyMiddleware(Starlette(routes=[Route("/{order}", pay, methods=["POST"])]))


def celery():
    """Return a Celery application. The argument of each message is the number of its entry's earlier runs."""
    from celery import Celery
    from celery.beat import BeatLazyFunc
    from celery.signals import beat_init

    app, entries = Celery("shop", broker=os.environ["BROKER"]), {}
    beat_init.connect(lambda sender, **_: entries.update(sender.scheduler.schedule), weak=False)
    names = ["report", "new", "paused"] if VERSION == 2 else ["report"]
    app.conf.raftkv_ttl = 60
    app.conf.beat_schedule = {
        name: {"task": name, "schedule": TICK_S, "args": [BeatLazyFunc(lambda n: entries[n].total_run_count, name)]}
        for name in names
    }
    return app


if os.environ.get("BROKER"):
    app = celery()
