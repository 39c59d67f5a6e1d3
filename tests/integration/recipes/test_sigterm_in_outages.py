"""A blocking worker that gets SIGTERM while its cluster is frozen stores its finished work, or says what it leaves.

Each worker is a process. Its function prints "working", and returns once its standard input is closed. The cluster has
one node. The TTL of 600 s and the timeout of 100 s both outlast the time that SIGTERM allows.
"""

import contextlib
import signal
import subprocess
import sys

import pytest

from raftkv import Client
from raftkv.recipes.blocking import Saga

pytestmark = pytest.mark.integration

PRELUDE = """
import sys, time, raftkv
from raftkv.host_process import sigterm
from raftkv.recipes.blocking import *
client = raftkv.Client(sys.argv[1], timeout=100)

def work(argument):
    print("working", getattr(argument, "time", ""), flush=True)
    sys.stdin.read()
    print("returning", flush=True)
    return "result"

def wait(argument):
    print("working", flush=True)
    argument.lost.wait()

def saga(name):
    created = Saga(client, name, [Step(work), Step(print)], ttl=600)
    created.start("id")
    return created
"""


@pytest.fixture
def cluster(raftkv_cluster_factory):
    return raftkv_cluster_factory(1)


@pytest.fixture
def start(cluster):
    """Yield a function that starts a program after `PRELUDE`."""
    with contextlib.ExitStack() as stack:

        def start(program):
            command = [sys.executable, "-c", PRELUDE + program, cluster.endpoints[0]]
            pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
            process = stack.enter_context(subprocess.Popen(command, text=True, **pipes))
            stack.callback(process.kill)
            return process

        yield start


@pytest.mark.parametrize("count", [1, pytest.param(6, marks=pytest.mark.full)])
def test_each_worker_reports_what_it_could_not_release(cluster, start, count):
    """The gate runs only the first program."""
    programs_and_errors = {
        "LeaderTask(client, 'a', wait, ttl=600).run()": "was not confirmed, so it stays until its TTL",
        # The end of this block stops the task a second time.
        "with LeaderTask(client, 'b', wait, ttl=600) as task:\n"
        "    while task.leading or not task.stopped: time.sleep(0.01)": "was not confirmed, so it stays until its TTL",
        "ScheduledTask(client, 'c', wait, every=0.1, ttl=600).run()": "was not confirmed, so it stays until its TTL",
        "saga('d').work()": "was not confirmed, so they stay owned until their TTL",
        "saga('e').run('id')": "was not confirmed, so they stay owned until their TTL",
        # `once` tries to store its result for as long as SIGTERM allows.
        "sigterm.GRACE_S = 1\nonce(client, key='argument', name='f', ttl=600)(work)(1)": "locks stay until their TTL",
    }
    workers = {program: start(program) for program in list(programs_and_errors)[:count]}
    for worker in workers.values():
        assert worker.stdout.readline().startswith("working")

    cluster.pause("all")
    for worker in workers.values():
        worker.terminate()
        worker.stdin.close()

    for program, worker in workers.items():
        assert programs_and_errors[program] in worker.stderr.read(), program
        assert worker.wait(60) in (-signal.SIGTERM, 128 + signal.SIGTERM)
    cluster.resume("all")


@pytest.mark.full
def test_work_that_has_returned_before_the_signal_is_stored(cluster, start):
    programs = [
        "saga('worked').work()",
        "saga('run').run('id')",
        "ScheduledTask(client, 'report', work, every=0.1, at_least_once=True, ttl=600).run()",
    ]
    # A busy machine must not use up the time that the workers allow for the write.
    patience = (
        "from raftkv.recipes.coordination import scheduled_task\n"
        "from raftkv.recipes.workflows.saga import execution\n"
        "sigterm.GRACE_S = execution.LATE_SAVE_S = scheduled_task.LATE_CLAIM_S = 60\n"
    )
    workers = [start(patience + program) for program in programs]
    *_, run_time = [worker.stdout.readline().removeprefix("working").strip() for worker in workers]

    cluster.pause("all")
    for worker in workers:
        worker.stdin.close()
        assert worker.stdout.readline() == "returning\n"
    for worker in workers:
        worker.terminate()
    # The workers wait for their writes, even for longer than they would wait for a release.
    with pytest.raises(subprocess.TimeoutExpired):
        workers[0].wait(3)
    cluster.resume("all")

    assert [worker.wait(60) for worker in workers] == [-signal.SIGTERM] * 3
    with Client(cluster.endpoints, timeout=30) as client:
        assert Saga(client, "worked").state("id").results == {"work": "result"}
        assert Saga(client, "run").state("id").results == {"work": "result"}
        assert client.get("report/.schedule/done").text == run_time.replace(" ", "T")
