"""Players that carry out the steps of a history with `ScheduledTask` or with Celery beat.

The schedulers, their clients and the node are real, and run in virtual time. The wall clock is faked: it jumps between
the steps, and each process reads it with its own delay. Beat's broker is replaced by a list.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import threading
from datetime import datetime, timedelta
from types import SimpleNamespace

from celery import Celery
from celery.schedules import crontab

from raftkv.client.blocking.loop_thread import LoopThread
from raftkv.integrations import celery as adapter
from raftkv.recipes import Jobs, ScheduledTask
from tests.support.virtual.loop import Loop
from tests.unit.recipes.schedules.histories import STARTS

NAME = "app/job"
# The TTL is long because renewals would only make the test slower.
TTL_S = 3600


class HistoryPlayer:
    """Plays a history. A subclass has `start`, `stop`, and `LEAD_S`, the time that it needs to notice a clock jump."""

    def __init__(self, cluster, patch, options):
        self.cluster, self.options = cluster, options
        # Long Raft timings save ticks.
        [self.member] = cluster.run(cluster.start(tick_ms=1000, heartbeat_ms=1000, election_ms=5000))
        self.client = cluster.client()
        self.jobs = Jobs(self.client)
        self.loops, self._leases = {}, {}  # by process
        self.step = None
        # This is the process whose blocking code is running.
        self.current = None
        self._origin, self._ran = STARTS[0], []
        player = self

        class Clock(datetime):
            @classmethod
            def now(cls, tz=None):
                return player.now().astimezone(tz)

        for name, module in list(sys.modules.items()):
            # `job_records` reads no clock, and needs the real type.
            is_wanted = name.startswith(("raftkv.recipes.", "raftkv.integrations.")) and "job_records" not in name
            if is_wanted and vars(module).get("datetime") is datetime:
                patch.setattr(module, "datetime", Clock)

    def now(self):
        """Return the time on the clock of the process that asks."""
        running = asyncio._get_running_loop()
        process = next((each for each, loop in self.loops.items() if loop is running), self.current)
        return self._origin + timedelta(seconds=self.cluster.scheduler.now) - (process.slow if process else timedelta())

    def sleep(self, seconds):
        self.cluster.run(asyncio.sleep(seconds))

    def play(self, step):
        """Return the runs that the step has caused, and what `Jobs` says afterwards."""
        self.step, self._ran = step, []
        lead = timedelta(seconds=self.LEAD_S if step.kind == "due" else 0)
        assert self.now() < step.at
        self._origin += max(timedelta(), step.at - lead - self.now())
        self.sleep((step.at - self.now()).total_seconds())
        controls = {"pause": "pause", "resume": "resume", "request": "run_now", "remove": "remove"}
        if step.kind == "start":
            self.loops[step.process] = Loop(self.cluster.scheduler, step.process.name, self.cluster.network)
            self.start(step.process)
        elif step.kind == "stop":
            self.stop(step.process)
        elif step.kind == "crash":
            self.loops[step.process].is_dead = True
            # The revocation stands for the expiry of the crashed process's lease.
            self.cluster.run(self.client.revoke_lease(self._leases[step.process]))
        elif step.kind != "due":
            self.cluster.run(getattr(self.jobs, controls[step.kind])(NAME))
        self.let_run(2)
        if step.kind == "start":
            keys = self.cluster.run(self.client.range("app/", prefix=True)).items
            candidates = [item for item in keys if b"/leader/" in item.key]
            self._leases[step.process] = max(candidates, key=lambda item: item.create_revision).lease
        return self._ran, self.cluster.run(self.jobs.get(NAME))

    def let_run(self, seconds):
        self.sleep(seconds)

    def close(self):
        for process, loop in self.loops.items():
            # A crashed process is revived so that it can clean up.
            loop.is_dead = False
            self.cluster.scheduler.at(self.cluster.scheduler.now, loop._iterate)
            self.stop(process)
        self.sleep(1)
        self.cluster.run(self.client.close())


class TaskPlayer(HistoryPlayer):
    """Runs each process of a history as a `ScheduledTask` on an event loop of its own."""

    LEAD_S = 10.5

    def __init__(self, *arguments):
        super().__init__(*arguments)
        self._tasks = {}

    def start(self, process):
        table = process.timetable
        when = {"cron": table.cron, "timezone": table.zone}
        if table.every_h:
            when = {"every": table.every_h * 3600, "offset": table.hours[0] * 3600 + table.minute * 60}

        async def work(run):
            self._ran.append(run.time)
            if self.step.hangs:
                await asyncio.Event().wait()

        async def main():
            async with self.cluster.client() as client:
                await ScheduledTask(client, NAME, work, owner=process.name, ttl=TTL_S, **when, **self.options).run()

        self._tasks[process] = self.loops[process].spawn(main())

    def stop(self, process):
        self.loops[process].post(self._tasks[process].cancel)


class BeatPlayer(HistoryPlayer):
    """Runs each process of a history as a Celery beat scheduler.

    A blocking call runs the cluster until the call has its result. A message does not contain its scheduled time, so
    each run is reported as None.
    """

    LEAD_S = 0

    def __init__(self, cluster, patch, options):
        super().__init__(cluster, patch, options)
        self.schedulers = {}
        start_thread = threading.Thread.start

        def call(_, coroutine, undo=None):
            try:
                return cluster.scheduler.run(self.loops[self.current].create_task(coroutine), 60)
            finally:
                asyncio._set_running_loop(None)

        def start_and_finish(thread):
            start_thread(thread)
            # A thread that is started outside an event loop is beat's sender.
            if asyncio._get_running_loop() is None:
                thread.join()

        patch.setenv("RAFTKV_ENDPOINTS", self.member.config.listen_client)
        patch.setattr(LoopThread, "run", call)
        patch.setattr(threading.Thread, "start", start_and_finish)
        patch.setattr(adapter, "time", SimpleNamespace(monotonic=lambda: cluster.scheduler.now, sleep=self.sleep))

    @contextlib.contextmanager
    def inside(self, process):
        """Run the enclosed blocking code as `process`, and yield its scheduler."""
        self.current = process
        try:
            yield self.schedulers.get(process)
        finally:
            self.current = None

    def application(self, table):
        app = Celery("app", broker="memory://", set_as_current=False)
        app.conf.update({f"raftkv_{name}": value for name, value in self.options.items()})
        app.conf.update(raftkv_name="app", raftkv_ttl=TTL_S, result_expires=None)
        if table:
            app.conf.timezone = table.zone
            app.conf.beat_schedule = {"job": {"task": "work", "schedule": crontab(*table.cron.split(), app=app)}}
        app.now = lambda: self.now().astimezone(app.timezone)
        app.send_task = lambda *_, **__: self._ran.append(None)
        return app

    def start(self, process):
        with self.inside(process):
            scheduler = self.schedulers[process] = adapter.Scheduler(self.application(process.timetable))
            # The scheduler tries its broker in the first tick, and campaigns in the second.
            for _ in range(2):
                scheduler.tick()

    def stop(self, process):
        with self.inside(process) as scheduler:
            scheduler.close()

    def let_run(self, seconds):
        """Tick only the leader. The others campaign in the background."""
        end = self.cluster.scheduler.now + seconds
        if (leader := self.step.leader) not in self.schedulers:
            self.sleep(seconds)
            return
        with self.inside(leader) as scheduler:
            while self.cluster.scheduler.now < end:
                scheduler.tick()
                self.sleep(0.02)
