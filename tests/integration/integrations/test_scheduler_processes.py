"""Celery beat and APScheduler in several processes, which are killed and frozen, as is their real cluster.

The processes run `scheduled_work.py`, whose job "tick" fires a few times a second, with a lease of `TTL` seconds, by
default 3. Each firing appends a line to the file `notes`, which identifies it by its scheduled time in APScheduler and
by its run count in Celery. A process stops itself with SIGSTOP just before or after it claims a firing if it finds the
file `freeze-<step>-<pid>`. As a job's function, `note` appends a line to a file, and `wait_for` waits until a file
exists. `host` is the scheduler library under test.
"""

import json
import re
import signal
import subprocess
import sys
import urllib.request

import psutil
import pytest

from raftkv import Client
from raftkv.recipes.blocking import Jobs
from tests.compat.servers import running_server
from tests.integration.integrations import scheduled_work
from tests.integration.integrations.scheduled_work import notes
from tests.support import ROOT
from tests.support.clusters import running_cluster
from tests.support.commands import environment
from tests.support.kinds import ETCD_3_5
from tests.support.ports import is_listening, own_port
from tests.support.users import PASSWORD, QUICK_HASHES
from tests.support.waiting import until

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.timeout(400)]
CELERY = (sys.executable, "-m", "celery", "-A", scheduled_work.__name__)
WORKER = ("worker", "--pool=solo", "--without-mingle", "--without-gossip", "--without-heartbeat")


class SchedulerProcesses:
    """The processes of one application, which share a folder and a log.

    For APScheduler, the processes take turns in using each class of scheduler.
    """

    def __init__(self, host, folder, client, **variables):
        self.host, self.folder, self.jobs = host, folder, Jobs(client)
        self.name = "celery/shop/tick" if host == "celery" else "apscheduler/tick"
        self.variables = {"RAFTKV_ENDPOINTS": ",".join(client.endpoints), "AS_CELERY_APP": "1", **variables}
        self.processes = {}
        self._kinds = iter(["background", "asyncio", "blocking"] * 2)
        (folder / "queue").mkdir()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in self.processes.values():
            for child in psutil.Process(process.pid).children() if process.poll() is None else ():
                child.kill()
            process.kill()
            process.wait()
        print(self.log())

    def log(self):
        return (self.folder / "log").read_text()

    def run(self, *words):
        with (self.folder / "log").open("a") as log:
            variables = environment(PYTHONPATH=str(ROOT), **self.variables)
            process = subprocess.Popen(words, cwd=self.folder, env=variables, stdout=log, stderr=log)
        self.processes[process.pid] = process
        return process

    def start(self):
        """Start a scheduler, and wait until it has joined the election."""
        if self.host == "celery":
            process = self.run(*CELERY, "beat", "-S", "raftkv", "-l", "info")
        else:
            process = self.run(sys.executable, "-m", scheduled_work.__name__, next(self._kinds))
        until(lambda: process.pid in self.candidates(), "a candidate")
        return process

    def candidates(self):
        """Return the pids of the schedulers in the election, the leader first."""
        job = self.jobs.get(self.name)
        return [int(name.rpartition(":")[2]) for name in (job.runner, *job.standby) if name] if job else []

    def active(self):
        return self.processes[until(self.candidates)[0]]

    def firings(self):
        """Return the scheduler's pid and the identity of each firing so far."""
        found = notes(self.folder / "notes")
        return [tuple(json.loads(text)) for _, text in found] if self.host == "celery" else found

    def goes_on(self, *, without=None):
        """Wait for three more firings, not counting those of the process `without`."""

        def count():
            return sum(without is None or pid != without.pid for pid, _ in self.firings())

        before = count()
        until(lambda: count() >= before + 3, "more firings")

    def freeze_active(self, step):
        """Make the leader stop itself "before" or "after" its next claim, and return that process."""

        def frozen():
            # The request is renewed at each poll, because the leader may have changed.
            (self.folder / f"freeze-{step}-{self.active().pid}").touch()
            alive = (process for process in self.processes.values() if process.poll() is None)
            return next((each for each in alive if psutil.Process(each.pid).status() == psutil.STATUS_STOPPED), None)

        process = until(frozen)
        for request in self.folder.glob("freeze-*"):
            request.unlink()
        return process


@pytest.mark.parametrize("kind", ["raftkv", ETCD_3_5])
@pytest.mark.parametrize("host", ["celery", "apscheduler"])
@pytest.mark.failover
def test_nothing_fires_twice_whatever_fails(host, kind, tmp_path):
    with (
        running_cluster(kind, tmp_path / "cluster") as cluster,
        Client(cluster.endpoints, timeout=60) as client,
        SchedulerProcesses(host, tmp_path, client) as app,
    ):
        if host == "celery":
            app.run(*CELERY, *WORKER)
        schedulers = [app.start() for _ in range(3)]
        app.goes_on()

        # The leading scheduler and the leading node are killed together.
        killed, node = app.active(), cluster.leader()
        killed.kill()
        cluster.kill(node)
        killed.wait()
        app.goes_on(without=killed)
        cluster.restart(node)
        schedulers[schedulers.index(killed)] = app.start()

        # The leading scheduler freezes around a claim, and wakes after another one has taken over.
        for step in ("before", "after"):
            frozen = app.freeze_active(step)
            until(lambda frozen=frozen: frozen.pid not in app.candidates(), "the end of its lease")
            app.goes_on(without=frozen)
            frozen.send_signal(signal.SIGCONT)
            until(lambda frozen=frozen: frozen.pid in app.candidates(), "its return as a standby")

        # The leading node freezes.
        node = cluster.local.wait_leader(timeout_s=60)
        cluster.local.pause(node)
        app.goes_on()
        app.goes_on()
        cluster.local.resume(node)

        # The whole cluster is down for 7 s.
        for node in cluster.endpoints:
            cluster.kill(node)
        with Client(cluster.endpoints, timeout=7) as probe, pytest.raises(TimeoutError):
            probe.get("an outage longer than the lease and than a call's timeout")
        cluster.heal()
        app.goes_on()

        until(lambda: len(app.candidates()) == 3 and not app.jobs.get(app.name).attention)
        # Each scheduler still works, which shows when it becomes the leader.
        while schedulers:
            app.goes_on()
            schedulers.remove(active := app.active())
            active.terminate()
            assert active.wait(60) == 0
            until(lambda active=active: active.pid not in app.candidates())

        firings = [firing for _, firing in app.firings()]
        assert len(firings) == len(set(firings))
        job = app.jobs.get(app.name)
        assert "no process is left" in job.attention
        assert "succeeded" in {run.outcome for run in job.history}
        assert "Traceback" not in app.log()


@pytest.mark.parametrize("host", ["celery", "apscheduler"])
def test_the_variables_give_tls_and_a_login(host, tmp_path):
    with (
        running_cluster("raftkv", tmp_path / "cluster", 1, tls=True, arguments=QUICK_HASHES) as cluster,
        Client(cluster.local.endpoints, tls=cluster.local.tls, timeout=60) as root,
    ):
        for name in ("root", "app"):
            root.auth.add_user(name, PASSWORD)
        root.auth.add_role("app")
        root.auth.grant_permission("app", "readwrite", f"{host}/", prefix=True)
        for name in ("root", "app"):
            root.auth.grant_role(name, name)
        root.auth.enable()
        variables = {"RAFTKV_ENDPOINTS": f"https://{root.endpoints[0].rpartition('/')[2]}"}
        for name, part in {"CACERT": "ca", "CERT": "cert", "KEY": "key"}.items():
            pem = getattr(cluster.local.tls, part)
            (tmp_path / part).write_bytes(pem if isinstance(pem, bytes) else pem.read_bytes())
            variables[f"RAFTKV_{name}"] = str(tmp_path / part)
        with SchedulerProcesses(host, tmp_path, root, RAFTKV_USER="app", RAFTKV_PASSWORD=PASSWORD, **variables) as app:
            app.start()
            until(lambda: any(run.outcome == "succeeded" for run in app.jobs.get(app.name).history))
            assert PASSWORD not in app.log()


@pytest.mark.parametrize("host", ["celery", "apscheduler"])
def test_sigterm_after_a_claim_loses_nothing_and_hands_over(host, raftkv_fresh_cluster, tmp_path):
    """The TTL is 600 s, so the second scheduler can take over only because the first one resigns."""
    with (
        Client(raftkv_fresh_cluster.endpoints, timeout=60) as client,
        SchedulerProcesses(host, tmp_path, client, TTL="600") as app,
    ):
        if host == "celery":
            app.run(*CELERY, *WORKER)
        app.start()
        app.start()
        app.goes_on()
        frozen = app.freeze_active("after")
        frozen.terminate()
        frozen.send_signal(signal.SIGCONT)
        assert frozen.wait(60) == 0
        app.goes_on(without=frozen)
        if host == "celery":
            # The run counts begin at 0 and have no gap.
            until(lambda: len(sent := app.firings()) == 1 + max(count for _, count in sent))
        assert "interrupted" not in {run.outcome for run in app.jobs.get(app.name).history}
        assert "loses its run" not in app.log()


def example(page):
    """Return the first Python example on a page of the manual."""
    return re.search(r"```python\n(.*?)```", (ROOT / "docs/build" / page).read_text(), re.DOTALL)[1]


@pytest.mark.system
def test_the_manuals_celery_application_with_beat_inside_a_worker(raftkv_cluster, tmp_path):
    port, program = own_port(), example("celery.md")
    assert ":6379" in program
    (tmp_path / "shop.py").write_text(program.replace(":6379", f":{port}"))
    with (
        running_server("valkey-server", tmp_path, "--bind", "127.0.0.1", "--port", str(port)),
        Client(raftkv_cluster.endpoints, timeout=60) as client,
        SchedulerProcesses("celery", tmp_path, client) as app,
    ):
        until(lambda: is_listening(port))
        worker = app.run(sys.executable, "-m", "celery", "-A", "shop", *WORKER, "-B", "--scheduler=raftkv")
        until(lambda: "the report is done" in app.log())
        until(lambda: app.jobs.get("shop/beat/report").history)
        worker.terminate()
        assert worker.wait(60) == 0
        until(lambda: app.jobs.get("shop/beat/report").runner is None)
        assert "Traceback" not in app.log()


FORKING = """
import os, sys
from apscheduler.schedulers.background import BackgroundScheduler

scheduler = BackgroundScheduler(jobstores={"default": {"type": "raftkv", "name": "forking"}})
scheduler.start()
scheduler.get_jobs()
if os.fork() == 0:
    scheduler.add_job(sys.argv[1] + ":note", args=["notes"], misfire_grace_time=None)
    os._exit(0)
scheduler._thread.join()
"""


def test_a_forked_child_adds_a_job_for_its_parent(raftkv_cluster, tmp_path):
    with Client(raftkv_cluster.endpoints) as client, SchedulerProcesses("apscheduler", tmp_path, client) as app:
        parent = app.run(sys.executable, "-c", FORKING, scheduled_work.__name__)
        assert until(app.firings) == [(parent.pid, "")]


EXITING = """
import atexit, sys
from apscheduler.schedulers.background import BackgroundScheduler
from tests.integration.integrations.scheduled_work import wait_for

scheduler = BackgroundScheduler(jobstores={"default": {"type": "raftkv", "ttl": 600}})
scheduler.start()
scheduler.add_job(wait_for, "cron", second="*", args=["finish"], id="tick", misfire_grace_time=None)
if sys.argv[1] == "atexit":
    atexit.register(scheduler.shutdown)
wait_for("leave")
"""


@pytest.mark.parametrize("shutdown", ["atexit", "never"])
def test_an_exiting_process_leaves_the_due_jobs_to_another(raftkv_fresh_cluster, tmp_path, shutdown):
    """A process whose main thread has ended resigns at once, and still finishes and records its running job."""
    with (
        Client(raftkv_fresh_cluster.endpoints, timeout=60) as client,
        SchedulerProcesses("apscheduler", tmp_path, client, AS_CELERY_APP="") as app,
    ):
        old = app.run(sys.executable, "-c", EXITING, shutdown)
        until(lambda: (job := app.jobs.get(app.name)) and job.running)
        (tmp_path / "leave").touch()
        until(lambda: app.jobs.get(app.name).runner is None)
        assert app.jobs.get(app.name).running
        (tmp_path / "finish").touch()
        assert old.wait(60) == 0
        assert app.jobs.get(app.name).history[-1].outcome == "succeeded"


EXITING_AFTER_A_CLAIM = """
import threading, weakref
from apscheduler.schedulers.background import BackgroundScheduler
from raftkv.recipes.blocking import JobGroup

claim, claimed, exiting = JobGroup.claim, threading.Event(), threading.Event()

def claim_and_wait(*arguments, **options):
    result = claim(*arguments, **options)
    claimed.set()
    exiting.wait()
    return result

JobGroup.claim = claim_and_wait
scheduler = BackgroundScheduler(jobstores={"default": {"type": "raftkv", "ttl": 600}})
scheduler.start(paused=True)
weakref.finalize(claim, exiting.set)  # at the exit, it is called after the finalizers of later watches
scheduler.resume()
scheduler.add_job(int, id="once")
claimed.wait()
"""


def test_a_firing_that_was_claimed_as_the_process_exits_is_given_back(raftkv_fresh_cluster, tmp_path):
    with (
        Client(raftkv_fresh_cluster.endpoints, timeout=60) as client,
        SchedulerProcesses("apscheduler", tmp_path, client, AS_CELERY_APP="") as app,
    ):
        assert app.run(sys.executable, "-c", EXITING_AFTER_A_CLAIM).wait(60) == 0
        state = json.loads(client.get("apscheduler/.group/state/once").value)
        # The state shows that the job was claimed, and that it has its pickle and its next run time again.
        assert {"job", "next", "claim"} <= state.keys()


PRELOADED = """
import os
if os.environ["PATCH"] == "early":
    from gevent import monkey
    monkey.patch_all()
from apscheduler.schedulers.background import BackgroundScheduler

NOTE = "tests.integration.integrations.scheduled_work:note"
scheduler = BackgroundScheduler(jobstores={"default": {"type": "raftkv"}}, job_defaults={"misfire_grace_time": None})
scheduler.add_job(NOTE, "interval", seconds=0.3, args=["notes", "tick"], id="tick", replace_existing=True)
scheduler.start()

def app(environ, start_response):
    if environ["PATH_INFO"] == "/stop-ticking":
        scheduler.remove_job("tick")
    else:
        scheduler.add_job(NOTE, args=["notes", "request"])
    start_response("204 No Content", [])
    return []
"""


@pytest.mark.parametrize("patch", ["early", "in the worker"])
def test_gunicorn_with_preload_and_gevent(raftkv_fresh_cluster, tmp_path, patch):
    """The scheduler starts in gunicorn's master. Its job and the workers' jobs run across two reloads."""
    (tmp_path / "shop.py").write_text(PRELOADED)
    address = f"127.0.0.1:{own_port()}"
    with (
        Client(raftkv_fresh_cluster.endpoints, timeout=60) as client,
        SchedulerProcesses("apscheduler", tmp_path, client, PATCH=patch, AS_CELERY_APP="", HOME=str(tmp_path)) as app,
    ):
        server = app.run(sys.executable, "-m", "gunicorn", "--preload", "-kgevent", "-w2", "-b", address, "shop:app")
        until(lambda: app.log().count("Booting worker") == 2)
        for number in (1, 2):
            app.goes_on()
            urllib.request.urlopen(f"http://{address}", timeout=60).close()
            until(lambda number=number: [text for _, text in app.firings()].count("request") == number)
            server.send_signal(signal.SIGHUP)
            until(lambda number=number: app.log().count("Worker exiting") == 2 * number)
        app.goes_on()
        # APScheduler would log a traceback for a job that is submitted just after Python has closed its thread pools.
        urllib.request.urlopen(f"http://{address}/stop-ticking", timeout=60).close()
        server.terminate()
        assert server.wait(60) == 0
        # After an early patch, gevent itself prints tracebacks for the greenlets that a fork has copied.
        assert patch == "early" or "Traceback" not in app.log()
        assert "asyncio/" not in app.log(), "the master's event loop has run in a worker"


FORKING_AS_A_JOB_STARTS = """
import os, threading
from apscheduler.executors.debug import DebugExecutor
from apscheduler.schedulers.background import BackgroundScheduler

def wait():
    has_begun.set()
    has_forked.wait()

has_begun, has_forked = threading.Event(), threading.Event()
# This executor runs the job while the scheduler's thread holds its lock.
scheduler = BackgroundScheduler(jobstores={"default": {"type": "raftkv"}}, executors={"default": DebugExecutor()})
scheduler.add_job("__main__:wait", misfire_grace_time=None)
scheduler.start()
has_begun.wait()
if not (child := os.fork()):
    scheduler.add_job(int, "date", run_date="2100-01-01", id="of the child")
    os._exit(0)
has_forked.set()
os.waitpid(child, 0)
assert scheduler.get_job("of the child")
"""


def test_a_worker_that_was_forked_as_a_job_started_can_add_jobs(raftkv_fresh_cluster, tmp_path):
    with (
        Client(raftkv_fresh_cluster.endpoints, timeout=60) as client,
        SchedulerProcesses("apscheduler", tmp_path, client, AS_CELERY_APP="") as app,
    ):
        assert app.run(sys.executable, "-c", FORKING_AS_A_JOB_STARTS).wait(60) == 0


@pytest.mark.parametrize("host", ["celery", "apscheduler"])
def test_a_missing_host_names_the_extra(host):
    program = f"import sys; sys.modules[{host!r}] = None; import raftkv.integrations.{host}"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert f"the extra `{host}`" in done.stderr.splitlines()[-1]
