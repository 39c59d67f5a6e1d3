"""The SDK in a process that forks, exits beside waiting threads, or has a broken asyncio."""

import subprocess
import sys

import pytest

from tests.support.commands import environment

pytestmark = [pytest.mark.integration, pytest.mark.real_starts]


@pytest.fixture
def run(raftkv_cluster, raftkv_namespace):
    """A function that runs a program against real nodes, asserts that it ends silently, and returns its stdout.

    The program gets `sys`, and a `URL` with a key prefix for this test.
    """

    def run(program, *arguments):
        url = f"raftkv://{','.join(raftkv_cluster.endpoints)}/{raftkv_namespace}?timeout=30"
        command = [sys.executable, "-c", f"import sys\nURL = {url!r}\n{program}", *arguments]
        done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=100, check=False)
        assert done.returncode == 0, done.stderr
        assert done.stderr == "", done.stderr
        return done.stdout

    return run


# This program holds a lock, a permit, a rate limit and a barrier. Six daemon threads wait for these and for an empty
# queue, and print the class of their error. Its argument makes it call `close` first ("close"), or leave the errors
# uncaught ("uncaught").
#
# The program ends once seven keys have a lease. Three are the held lock, permit and barrier. The other four belong to
# the waiter for the lock, the waiter for the permit, and the two waiters for the queue. The waiters for the rate limit
# and the barrier add no key, and the rate limit's own key is not counted.
WAITERS = """
import atexit, os, threading
threads = []
atexit.register(lambda: [thread.join() for thread in threads])  # runs after raftkv's, and lets each thread finish
import raftkv
from raftkv.recipes import blocking

client = raftkv.Client(URL)
limit, barrier = blocking.RateLimit(client, "limit", 1, per=3600), blocking.Barrier(client, "barrier")
semaphore, queue = blocking.Semaphore(client, "permits", 1), blocking.Queue(client, "queue")
lease = client.lease(60).grant()
held = client.lock("lock").acquire(), semaphore.permit().acquire(), limit.acquire(), barrier.close(lease=lease)

def wait(call):
    try:
        call()
        os.write(1, b"returned ")
    except raftkv.RaftkvError as error:
        if sys.argv[1] == "uncaught":
            raise
        os.write(1, type(error).__name__.encode() + b" ")

for call in (limit.acquire, barrier.wait, queue.get, queue.take().acquire, client.lock("lock").acquire,
             semaphore.permit().acquire):
    threads.append(threading.Thread(target=wait, args=(call,), daemon=True))
    threads[-1].start()
while sum(bool(item.lease) for item in client.range("", prefix=True) if b"limit" not in item.key) < 7:
    pass
if sys.argv[1] == "close":
    client.close()
"""


def test_waiting_daemon_threads_end_silently_at_the_exit(run):
    assert run(WAITERS, "uncaught") == ""


@pytest.mark.parametrize("ending", ["close", "exit"])
def test_a_waiting_thread_can_catch_the_error(run, ending):
    errors = run(WAITERS, ending).split()
    assert len(errors) == 6
    # A waiter that has a lease loses that first, and so gets `LockLost`.
    assert set(errors) == {"Closed", "LockLost"}


# `late` is registered before raftkv is imported, so it runs after raftkv's own exit function has shut the client down.
OLDER_EXIT_FUNCTION = """
import atexit

@atexit.register
def late():
    print(state.current.name, held.held)
    clone.put("other", "")
    print(state.current.name, clone.state.current.name, client.stats().calls)
    with watch, lock:
        client.put("key", "watched", guards=[lock])
        print(watch.get(timeout=60).item.text)

import raftkv
client = raftkv.Client(URL)
clone = client.with_options(timeout=60)
state = client.state
watch = client.watch("key")
lock = client.lock("lock")
held = client.lock("held").acquire()
"""


def test_an_older_exit_function_can_use_the_objects_that_a_client_has_returned(run):
    """The exit has ended the connection and the held lock. A call reconnects, and unused objects still work.

    The client shares its state and its statistics with its clone. The one call that they count is the clone's put.
    """
    assert run(OLDER_EXIT_FUNCTION).splitlines() == ["LOST False", "CONNECTED CONNECTED 1", "watched"]


# The generator stays suspended inside its lock until `asyncio.run` closes it.
GENERATOR = """
import asyncio, raftkv

async def rows(client):
    async with client.lock("lock", ttl=600) as lock:
        try:
            yield
        finally:
            await client.put("farewell", "", guards=[lock])

async def ends_slowly():  # so that the client's tasks run again when the generators are closed
    try:
        await asyncio.Event().wait()
    finally:
        await asyncio.sleep(0.3)

async def main():
    global kept
    kept = rows(raftkv.AsyncClient(URL, transport=sys.argv[1])), asyncio.create_task(ends_slowly())
    await anext(kept[0])

asyncio.run(main())
"""


@pytest.mark.parametrize("transport", ["auto", "grpcio"])
def test_a_suspended_generator_releases_its_lock_at_the_end_of_the_loop(run, raftkv_client, transport):
    run(GENERATOR, transport)
    # The guarded write has succeeded, and the lock's key is gone.
    assert [item.key for item in raftkv_client.range("", prefix=True)] == [b"farewell"]


# This program prints each module that a thread other than the main one imports.
IMPORTS = """
import contextlib, threading, raftkv
from raftkv.recipes import blocking

def note(event, arguments):
    if event == "import" and threading.current_thread() is not threading.main_thread():
        print(arguments[0])

sys.addaudithook(note)
with raftkv.Client(URL.replace("127.0.0.1", "localhost")) as client, client.lock("lock"), client.watch("key"):
    client.put("key", "value", ttl=60)
    blocking.EventLog(client, "log", codec=raftkv.Json()).append(1)
with raftkv.Client(URL, tls=raftkv.TLS(), timeout=0.3) as client, contextlib.suppress(raftkv.Unavailable):
    client.get("key")
"""


def test_the_clients_thread_imports_nothing_that_a_fork_could_interrupt(run):
    """A child that is forked during another thread's import would inherit that import's lock, and could hang."""
    assert run(IMPORTS) == ""


FORKS = """
import os, warnings, raftkv
warnings.simplefilter("ignore", DeprecationWarning)  # about a fork beside threads
os.environ.pop("GRPC_ENABLE_FORK_SUPPORT", None)
client = raftkv.Client(URL, transport="grpcio")
import grpc

def create(*arguments, original=grpc.aio.insecure_channel, **options):
    seen.append(os.environ.get("GRPC_ENABLE_FORK_SUPPORT"))
    return original(*arguments, **options)

seen, codes, grpc.aio.insecure_channel = [], set(), create
for _ in range(30):
    client.put("key", "value")
    codes.add(os.waitpid(os.fork() or os._exit(0), 0)[1])
print(seen[0], os.environ.get("GRPC_ENABLE_FORK_SUPPORT"), codes)
"""


def test_grpcio_creates_its_first_channel_without_fork_handlers(run):
    """gRPC's fork handlers can crash a forked child of a program that uses grpc.aio, so raftkv turns them off.

    GRPC_ENABLE_FORK_SUPPORT is "0" when the first channel is created, and unset afterwards. 30 forked children exit
    with 0.
    """
    assert run(FORKS) == "0 None {0}\n"


REIMPORT = """
import asyncio
for name in [name for name in sys.modules if name.partition(".")[0] in ("asyncio", "_asyncio")]:
    del sys.modules[name]
import raftkv
from raftkv.local import LocalCluster
with raftkv.Client(URL) if sys.argv[1] == "client" else LocalCluster(1) as started:
    print(started.get("key") if sys.argv[1] == "client" else None)
"""


@pytest.mark.parametrize("what", ["client", "cluster"])
def test_an_asyncio_that_was_imported_twice_works(run, what):
    """The program unloads asyncio, as ddtrace does. It prints None after it has read a missing key or started nodes."""
    assert run(REIMPORT, what) == "None\n"
