"""`Queue.work` in threads and in processes that get signals, on a real cluster."""

import json
import signal
import subprocess
import sys
import threading
import uuid

import pytest

import raftkv
from raftkv.recipes.blocking import Queue, current_claim
from tests.support.waiting import TIMEOUT_S, until

pytestmark = pytest.mark.integration

# The worker prints each item, and finishes it when it has read a line. Its claims and its place would outlast the test.
WORKER = """
import asyncio, sys

import raftkv
from raftkv import recipes
from raftkv.host_process import sigterm
from raftkv.recipes import blocking

kind, endpoints, name = sys.argv[1:]


def process(value):
    sigterm.GRACE_S = 0
    print(value.decode(), flush=True)
    sys.stdin.readline()
    sigterm.GRACE_S = 60
    print("buffered")


async def main():
    async with raftkv.AsyncClient(endpoints, timeout=60) as client:
        await recipes.Queue(client, name).work(lambda value: asyncio.to_thread(process, value), ttl=600)


if kind == "asyncio":
    asyncio.run(main())
else:
    with raftkv.Client(endpoints, timeout=60) as client:
        blocking.Queue(client, name).work(process, ttl=600)
"""


@pytest.fixture
def name():
    return f"queue-{uuid.uuid4()}"


@pytest.fixture
def client(raftkv_cluster):
    with raftkv.Client(raftkv_cluster.endpoints, timeout=TIMEOUT_S) as client:
        yield client


@pytest.fixture
def start(raftkv_cluster, name):
    """Return a function that starts `WORKER` in its asyncio or its blocking form."""
    processes = []

    def start(kind):
        command = [sys.executable, "-c", WORKER, kind, ",".join(raftkv_cluster.endpoints), name]
        pipe = subprocess.PIPE
        processes.append(subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True))
        return processes[-1]

    yield start
    for process in processes:
        with process:
            process.kill()


@pytest.mark.parametrize("kind", ["blocking", "asyncio"])
def test_after_sigterm_a_worker_finishes_its_item_however_long_that_takes(client, name, start, kind):
    queue = Queue(client, name)
    queue.put("first")
    queue.put("second")
    worker = start(kind)
    assert worker.stdout.readline() == "first\n"

    worker.terminate()
    with pytest.raises(subprocess.TimeoutExpired):
        worker.wait(0.3)

    assert worker.communicate("\n", timeout=TIMEOUT_S) == ("buffered\n", "")
    assert worker.returncode == 0
    assert [(each.item.text, each.state, each.deliveries) for each in queue.items()] == [("second", "waiting", 0)]


@pytest.mark.parametrize("kind", ["blocking", "asyncio"])
def test_after_sigterm_idle_workers_leave_their_places_in_line(client, name, start, kind):
    workers = []
    for count in (1, 2):
        workers.append(start(kind))
        until(lambda count=count: len(client.range(name, prefix=True)) == count)

    for count in (1, 0):
        workers[count].terminate()
        assert workers[count].wait(TIMEOUT_S) == 0
        assert len(client.range(name, prefix=True)) == count


@pytest.mark.parametrize("sequel", ["time.sleep(600)", "while True: Queue(client, 'again').work(print)"])
def test_a_program_that_goes_on_after_sigterm_is_still_ended(raftkv_cluster, client, name, sequel):
    Queue(client, name).put("")
    program = f"""if True:
        import signal, time, raftkv
        from raftkv.host_process import sigterm
        from raftkv.recipes.blocking import Queue

        sigterm.GRACE_S = 0.5
        client = raftkv.Client({",".join(raftkv_cluster.endpoints)!r}, timeout=60)
        Queue(client, {name!r}).work(lambda _: signal.raise_signal(signal.SIGTERM))
        {sequel}
        """

    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, timeout=TIMEOUT_S, check=False)

    assert ended.returncode == -signal.SIGTERM
    assert b"so it is ended" in ended.stderr or b"so the process exits" in ended.stderr
    assert Queue(client, name).size() == 0


def test_ctrl_c_frees_the_item_at_once(client, name, start):
    queue = Queue(client, name)
    queue.put("first")
    worker = start("blocking")
    assert worker.stdout.readline() == "first\n"

    worker.send_signal(signal.SIGINT)

    assert worker.wait(TIMEOUT_S) == -signal.SIGINT
    assert queue.counts().waiting == 1


def test_the_function_and_the_codec_run_in_the_callers_thread(client, name):
    threads = []

    class Codec:
        def dumps(self, value):
            threads.append(threading.current_thread())
            return json.dumps(value)

        def loads(self, data):
            threads.append(threading.current_thread())
            return json.loads(data)

    def process(value):
        threads.append(threading.current_thread())
        current_claim().done(raftkv.Put(f"{name}-result", value["to"]), queue.put_op("next"))
        queue.stop()

    queue = Queue(client, name, codec=Codec())
    queue.retry(queue.put({"to": "nobody"}), value={"to": "ada"})
    queue.work(process)

    assert client.get(f"{name}-result").text == "ada"
    assert queue.get().value == "next"
    assert set(threads) == {threading.current_thread()}


def test_a_function_whose_item_is_taken_away_cannot_write_and_the_worker_goes_on(client, name):
    queue = Queue(client, name)
    id = queue.put("stuck")
    seen = []

    def process(value):
        if value == b"stuck":
            with raftkv.Client(client.endpoints, timeout=TIMEOUT_S) as operator:
                Queue(operator, name).retry(id, value="corrected", force=True)
        try:
            client.put(f"{name}-result", value)
        except raftkv.LockLost:
            seen.append((value, current_claim().lost.wait(TIMEOUT_S)))
        else:
            queue.stop()

    queue.work(process)

    assert seen == [(b"stuck", True)]
    assert client.get(f"{name}-result").version == 1


@pytest.mark.parametrize("ending", ["stop", "close"])
def test_another_thread_ends_an_idle_worker(client, name, ending):
    queue = Queue(client, name)

    def end():
        until(lambda: client.range(name, prefix=True))
        queue.stop() if ending == "stop" else client.close()

    thread = threading.Thread(target=end)
    thread.start()
    assert queue.work(print) is None
    thread.join()


def test_an_async_function_is_refused_before_an_item_is_taken(client, name):
    async def process(value):
        pass

    with pytest.raises(raftkv.ConfigError, match="must be a synchronous function"):
        Queue(client, name).work(process)
