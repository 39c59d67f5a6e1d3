"""The blocking client under the monkey patching of gevent and eventlet, as in gunicorn's and Celery's green workers.

Each test runs a program in a process of its own against real nodes, with one of `PATCHES` as its first line.
"""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.integration

PATCHES = {
    "gevent": "from gevent import monkey, spawn; monkey.patch_all()",
    # eventlet's resolver imports httpx2 if that is installed, and the patching then complains.
    "eventlet": "import os; os.environ['EVENTLET_NO_GREENDNS'] = 'yes'\n"
    "from eventlet import monkey_patch, spawn; monkey_patch()",
}
# Each greenlet waits inside a call for the other one. A call that blocks the whole process would time out.
PROGRAM = """
import sys, threading
import raftkv

done = threading.Event()

def hold():
    with client.lock(name, timeout=30) as lock:
        client.put(name + "-held", "yes")
        with client.watch(name + "-go", start_revision=start) as watch:
            print(watch.get(timeout=30).value.decode())
        client.put(name + "-result", "guarded", guards=[lock.guard()])
    done.set()

name = sys.argv[2]
with raftkv.Client(sys.argv[1], timeout=30) as client:
    start = client.put(name + "-start", "").revision
    with client.watch(name + "-held", start_revision=start) as watch:
        spawn(hold)
        print(watch.get(timeout=30).value.decode())
    spawn(client.put, name + "-go", "release")
    with client.lock(name, timeout=30):
        print(client.get(name + "-result").text)
    assert done.wait(30)
"""


@pytest.mark.parametrize("library", PATCHES)
def test_a_call_that_waits_lets_other_greenlets_run(raftkv_cluster, library):
    program = PATCHES[library] + PROGRAM
    command = [sys.executable, "-c", program, ",".join(raftkv_cluster.endpoints), library]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stdout.split() == ["yes", "release", "guarded"], done.stderr
    assert "Traceback" not in done.stderr


ASYNC_THEN_BLOCKING = """
import asyncio, sys
import raftkv
from raftkv.recipes import Queue

async def main():
    async with raftkv.AsyncClient(sys.argv[1], timeout=30) as client:
        await Queue(client, sys.argv[2] + "-queue").put("item")
        async with Queue(client, sys.argv[2] + "-queue").take() as claim:
            print(claim.value.decode())

asyncio.run(main())
with raftkv.Client(sys.argv[1], timeout=30) as client:
    print(client.get("missing"))
"""


@pytest.mark.parametrize("library", PATCHES)
def test_a_claim_in_asyncio_starts_no_second_loop_in_its_thread(raftkv_cluster, library):
    """Under the patches, the loop of a blocking client is a greenlet in the thread that `asyncio.run` also uses.

    So an async claim must not start that loop, and a blocking client must still work afterwards.
    """
    program = PATCHES[library] + ASYNC_THEN_BLOCKING
    command = [sys.executable, "-c", program, ",".join(raftkv_cluster.endpoints), library]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stdout.split() == ["item", "None"], done.stderr
    assert "Traceback" not in done.stderr


FORKING_DURING_A_CALL = """
import os, sys, gevent, raftkv

def wait():
    try:
        with client.lock("forked-during-a-call"):
            return "held"
    except raftkv.Closed:
        return "closed"

with raftkv.Client(sys.argv[1], timeout=30) as client:
    with client.lock("forked-during-a-call"):
        waiter = spawn(wait)
        while client.range("forked-during-a-call/", prefix=True).count < 2:
            pass
        if not (child := os.fork()):
            print(waiter.get(timeout=30), flush=True)
            gevent.sleep(1)  # the parent's loop would wake up meanwhile
            os._exit(0)
        while not os.waitpid(child, os.WNOHANG)[0]:
            client.get("traffic")
    print(waiter.get(timeout=30))
"""


def test_a_forked_child_leaves_the_parents_calls_alone(raftkv_cluster):
    """A fork copies a greenlet that waits for a lock. The child's copy gets `Closed`, and the parent's the lock."""
    command = [sys.executable, "-c", PATCHES["gevent"] + FORKING_DURING_A_CALL, ",".join(raftkv_cluster.endpoints)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stdout.split() == ["closed", "held"], done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.parametrize("library", PATCHES)
def test_grpcio_is_refused_instead_of_hanging(raftkv_cluster, library):
    program = PATCHES[library] + "\nimport sys, raftkv; raftkv.Client(sys.argv[1], transport='grpcio').get('key')"
    command = [sys.executable, "-c", program, ",".join(raftkv_cluster.endpoints)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert "ConfigError: transport: grpcio does not work under gevent or eventlet; use the default" in done.stderr


CODEC_IN_GREENLETS_AND_THREADS = """
import json, sys, time, gevent, raftkv
from raftkv.recipes.blocking import EventLog

class Codec:
    loads = staticmethod(json.loads)

    def dumps(self, value):
        time.sleep(0.01)
        return json.dumps(value)

with raftkv.Client(sys.argv[1], timeout=30) as client:
    log = EventLog(client, "green-codec", codec=Codec())
    first = log.version()
    for _ in range(8):
        starts = [gevent.get_hub().threadpool.spawn] * 6 + [gevent.spawn] * 6
        for job in [start(log.append, "event") for start in starts]:
            job.get()
    print(log.version() - first)
"""


def test_a_codec_serves_greenlets_and_the_threads_of_gevents_pool(raftkv_cluster):
    """In each of 8 rounds, 6 real threads and 6 greenlets append through one slow codec, which makes 96 events."""
    program = PATCHES["gevent"] + CODEC_IN_GREENLETS_AND_THREADS
    command = [sys.executable, "-c", program, ",".join(raftkv_cluster.endpoints)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stdout == "96\n", done.stderr
