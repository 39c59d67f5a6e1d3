"""What a program learns of failures in its own code, and what a fork, a signal or its exit does to what it holds.

`blocking_client` is a client of three real raftkv nodes, in a fresh, empty namespace. `client` is an asyncio client in
the same namespace. pytest turns every unexpected warning into a failure. TTLs of 600 s ensure that only a release, and
no expiry, frees a lock.

While a recipe runs the user's work, raftkv handles SIGTERM unless the application does. It asks the work to stop, and
lets the signal end the process when the work has ended, after `sigterm.GRACE_S`, or at a second SIGTERM. Python runs
signal handlers only in the main thread, so a watcher thread also reads the signal wake-up descriptor.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import signal
import subprocess
import sys
import textwrap
import threading
from collections.abc import Callable, Iterator

import pytest

import raftkv
from raftkv import AsyncClient, Client, LockLost, NoLeader, recipes
from raftkv.recipes import CircuitBreaker, SafeMode, Step, StepAttempt, StepRefused, blocking
from tests.support.waiting import eventually, until

pytestmark = pytest.mark.integration

PRELUDE = """
import atexit, logging, os, signal, sys, threading, time
import raftkv
from raftkv.recipes.blocking import *
client = raftkv.Client(sys.argv[1], namespace=sys.argv[2], timeout=30)
"""
Start = Callable[[str], "subprocess.Popen[str]"]


@pytest.fixture
def start(endpoints: tuple[str, ...], raftkv_namespace: str) -> Iterator[Start]:
    """Yield a function that starts a program after `PRELUDE`, with the same namespace as `blocking_client`."""
    with contextlib.ExitStack() as stack:

        def start(program: str) -> subprocess.Popen[str]:
            command = [sys.executable, "-u", "-W", "ignore::DeprecationWarning", "-c"]
            command += [PRELUDE + textwrap.dedent(program), ",".join(endpoints), raftkv_namespace]
            process = stack.enter_context(
                subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
            )
            stack.callback(process.kill)
            return process

        yield start


def errors(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR]


def test_errors_reach_stderr_once_and_warnings_do_not(start: Start) -> None:
    """Without a logging configuration, errors go to stderr. SystemExit in a callback or a loader stops nothing.

    The end of a lease's block revokes the lease, which also calls its `on_lost` callback. `hook` runs and fails when
    the process's exit closes the client. The error "configured" is logged while the program has a handler, and goes
    only there.
    """
    printed, complaints = start("""
        async def hook():
            raise ValueError("at exit")

        logging.getLogger("raftkv").warning("a failover")
        with client.lease(600) as lease:
            lease.on_lost(lambda: sys.exit("in a callback"))
        try:
            Cache(client, "c", sys.exit).get("in a loader")
        except RuntimeError as error:
            print(error.__cause__)
        client.put("k", "the loop is alive")

        handler = logging.StreamHandler(sys.stdout)
        logging.root.addHandler(handler)
        logging.getLogger("raftkv").error("configured")
        logging.root.removeHandler(handler)
        client.async_client.before_close(hook)
        """).communicate(timeout=100)
    assert printed.splitlines() == ["in a loader", "configured"]
    assert complaints.count("SystemExit: in a callback") == complaints.count("ValueError: at exit") == 1
    assert "a failover" not in complaints
    assert "configured" not in complaints


@pytest.mark.parametrize(("error", "count"), [(ValueError("bug"), 1), (NoLeader("outage"), 0), (StepRefused("no"), 0)])
def test_a_failing_step_or_guarded_call_is_an_error_unless_expected(
    blocking_client: Client, caplog: pytest.LogCaptureFixture, error: Exception, count: int
) -> None:
    """A saga's step and a function that a `SafeMode` guards both raise `error`. Each logs it as an error `count` times.

    Only a bug counts as an error. An outage of the cluster and a step's deliberate refusal are expected.
    """

    def fail(_: object) -> None:
        raise error

    step = Step(fail, attempts=3, pause=0.001, external=False)
    assert blocking.Saga(blocking_client, "s", [step]).run(1).status == "compensated"
    # `guarded` calls `fail`. After one of the errors in `on`, it returns the result of the fallback `str` instead.
    guarded = SafeMode("m", on=(ValueError, NoLeader)).fallback(str)(fail)
    for _ in range(2):
        with contextlib.suppress(StepRefused):
            guarded(1)
    # An unexpected error is logged once by the saga and once by the safe mode, although it recurs in both.
    assert [repr(error) in text for text in errors(caplog)] == [True] * 2 * count


async def test_cache_failures_are_errors_if_no_caller_gets_them(
    client: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    """The cache logs a failed load whose caller has left or got a stale value, and a failed write-behind.

    It does not log the failure that the caller of "received" gets.
    """
    loads: list[str] = []
    caller_left = asyncio.Event()

    async def load(key: str) -> str:
        loads.append(key)
        if key == "left":
            await caller_left.wait()
        elif key == "stale" and loads.count(key) == 1:
            return "old"
        raise ValueError(f"bug in {key}")

    async def store(key: str, _: object) -> None:
        if "stored" not in loads:
            loads.append("stored")
            raise ValueError("bug in store")

    async with recipes.Cache(client, "c", load, store=store, ttl=0.001, stale_ttl=600, write_behind=0.001) as cache:
        with pytest.raises(ValueError, match="received"):
            await cache.get("received")
        while not cache.stats().stale_answers:
            assert await cache.get("stale") == "old"
        getting = asyncio.create_task(cache.get("left"))
        await eventually(lambda: "left" in loads)
        getting.cancel()
        await asyncio.wait([getting])
        caller_left.set()
        await cache.put("k", "v")
        await eventually(lambda: len(errors(caplog)) >= 3)
    # Each message ends with the error's repr, such as ValueError('bug in left').
    assert sorted(text.split("bug in ")[1].removesuffix("')") for text in errors(caplog)) == ["left", "stale", "store"]


def test_a_forked_child_holds_nothing_and_releases_nothing(start: Start) -> None:
    """The program forks inside eight blocks. The child prints what it holds and leaves them, and then the parent does.

    The parent's guarded write shows that the child has released nothing in the cluster.
    """
    printed, complaints = start("""
        def beliefs():
            print(lock.held, leadership.held, permit.held, lease.remaining() > 0, instance.registered,
                  not lock.lost.is_set(), not lease.lost.is_set(), not instance.lost)

        try:
            with (
                client.lock("l", ttl=600) as lock,
                client.election("e", ttl=600).campaign() as leadership,
                Semaphore(client, "s", 1, 600).permit() as permit,
                client.lease(600) as lease,
                Registry(client).register("service", "a:1", ttl=600) as instance,
                client.watch("k"),
                Ids(client),
                KeyCache(client, "k"),
            ):
                if child := os.fork():
                    os.waitpid(child, 0)
                    client.put("k", "v", lease=lease, guards=[lock.guard(), leadership.guard(), permit.guard()])
                beliefs()
        except raftkv.LockLost as error:
            print("forked" in str(error))
        """).communicate(timeout=100)
    # The child holds nothing, and its blocks end with LockLost. Afterwards the parent still holds all eight.
    assert printed.splitlines() == [" ".join(["False"] * 8), "True", " ".join(["True"] * 8)]
    assert complaints == ""


@pytest.mark.parametrize("has_threads", [True, False])
def test_an_atexit_function_can_use_an_older_client(start: Start, has_threads: bool) -> None:
    """`last_words` uses the client and a cache while the process exits. Python may start no thread at that time.

    A blocking client normally runs its event loop in a thread, which its first call starts. With `has_threads`,
    `connect` starts that thread before the exit. Without, the first call comes too late to start it, so the loop and
    the cache's loader must run in the caller's thread.
    """
    printed, complaints = start(f"""
        def refuse(thread):
            raise RuntimeError("can't create new thread at interpreter shutdown")

        @atexit.register
        def last_words():
            if not {has_threads}:
                # An interpreter that is finalizing refuses new threads in this way.
                threading.Thread.start = refuse
            client.put("k", "v")
            print(Cache(client, "c", str.upper).get("k"))

        if {has_threads}:
            client.connect()
        """).communicate(timeout=100)
    assert printed == "K\n"
    assert complaints == ""


@pytest.mark.parametrize(
    "create",
    [
        lambda client: client.lock("l", ttl=600),
        lambda client: client.lease(600),
        lambda client: client.watch("k"),
        lambda client: blocking.Registry(client).register("service", "a:1", ttl=600),
        lambda client: blocking.Ids(client, ttl=600),
        lambda client: blocking.KeyCache(client, "k"),
        lambda client: blocking.Cache(client, "c", str, writer_ttl=600).changing("k"),
        lambda client: blocking.share_breaker(client, CircuitBreaker("b")),
    ],
    ids=["lock", "lease", "watch", "registration", "ids", "cache", "changing", "breaker"],
)
def test_a_dropped_block_is_released_with_a_warning(blocking_client: Client, create: Callable) -> None:
    """A block is entered, and then garbage collected without having been left. No key with a lease may remain."""
    # A block that ends properly causes no warning.
    with create(blocking_client):
        pass
    block = create(blocking_client)
    block.__enter__()
    with pytest.warns(RuntimeWarning, match="because it was dropped") as caught:  # noqa: PT031
        del block
        gc.collect()
    assert len(caught) == 1
    until(lambda: not any(item.lease for item in blocking_client.range("", prefix=True)))


@pytest.mark.parametrize("stop", [KeyboardInterrupt, SystemExit])
def test_a_stop_is_neither_a_lost_lock_nor_failed_work(blocking_client: Client, stop: type[BaseException]) -> None:
    """KeyboardInterrupt and SystemExit are not replaced by LockLost, and cost a queue item no retry delay."""
    with pytest.raises(stop), blocking_client.lock("l", ttl=600) as lock:  # noqa: PT012
        lock._loop_thread.loop.call_soon_threadsafe(lock._wrapped._acquisition.mark_lost, "a test")
        assert lock.lost.wait(60)
        raise stop
    queue = blocking.Queue(blocking_client, "q", retry_delay=600, max_deliveries=2)
    queue.put("job")
    with pytest.raises(stop), queue.take(ttl=600):
        raise stop
    with queue.take(timeout=30) as claim:
        assert claim.value == b"job"


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_lets_steps_end_and_hands_their_sagas_over(start: Start, blocking_client: Client, number: int) -> None:
    """The step of "obeys" aborts, and the successor repeats it. The step of "finishes" returns, and its result stays.

    The worker starts no second step, which would call `os._exit`.
    """
    worker = start("""
        def first(step):
            sys.stdout.write("running\\n")
            try:
                while True:
                    step.check()
                    time.sleep(0.01)
            except raftkv.LockLost:
                if step.saga_id == "obeys":
                    raise
            return "worker"

        signal.signal(signal.SIGINT, signal.default_int_handler)
        Saga(client, "s", [Step(first, attempts=1), Step(os._exit, name="second")], ttl=600).work()
        """)
    steps = [Step(lambda _: "successor", name="first"), Step(lambda _: None, name="second")]
    saga = blocking.Saga(blocking_client, "s", steps)
    for id in "obeys", "finishes":
        saga.start(id)
        assert worker.stdout.readline() == "running\n"
    worker.send_signal(number)
    assert worker.wait(100) == -number
    with recipes.deadline(100):
        assert [saga.run(id).results["first"] for id in ("obeys", "finishes")] == ["successor", "worker"]


def test_work_that_fails_after_sigterm_is_not_silent(start: Start) -> None:
    worker = start("""
        def work(leadership):
            print("leading")
            leadership.lost.wait()
            raise ValueError("in the cleanup")

        LeaderTask(client, "t", work, ttl=600).run()
        """)
    assert worker.stdout.readline() == "leading\n"
    worker.terminate()
    assert "ValueError: in the cleanup" in worker.communicate(timeout=100)[1]
    assert worker.returncode == -signal.SIGTERM


@pytest.mark.parametrize("create", ["LeaderTask", "lambda *a, **k: ScheduledTask(*a, every=0.1, **k)"])
def test_the_forked_children_of_work_end_as_usual(start: Start, create: str) -> None:
    """Children that the work forks die of SIGTERM, and exit with their own status, despite raftkv's handler."""
    printed, complaints = start(f"""
        def work(_):
            for _ in range(5):
                if not (child := os.fork()):
                    time.sleep(15)
                    os._exit(0)
                os.kill(child, signal.SIGTERM)  # as `multiprocessing` does, perhaps before the child has run
                print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
            if not (child := os.fork()):
                sys.exit(3)
            print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
            task.stop()

        task = ({create})(client, "t", work, ttl=600)
        task.run()
        """).communicate(timeout=100)
    assert printed.split() == ["-15"] * 5 + ["3"]
    assert "Traceback" not in complaints


def test_a_step_learns_that_its_saga_is_lost(blocking_client: Client) -> None:
    """`check` passes while the step runs, and raises once the worker no longer owns the saga."""
    attempts: list[StepAttempt] = []
    saga = blocking.Saga(blocking_client, "s", [Step(lambda step: attempts.append(step) or step.check(), name="a")])
    assert saga.run(1).status == "completed"
    with pytest.raises(LockLost, match="no longer owns"):
        attempts[0].check()


def test_a_saga_that_was_stopped_before_its_first_call_does_no_work(
    endpoints: tuple[str, ...], blocking_client: Client
) -> None:
    """`stop` comes before any call of the worker's client. `work` returns, and leaves a waiting saga alone."""
    attempts: list[StepAttempt] = []
    steps = [Step(attempts.append, name="a")]
    starter = blocking.Saga(blocking_client, "s", steps)
    starter.start("waiting")
    with Client(endpoints, namespace=blocking_client.namespace) as client:
        saga = blocking.Saga(client, "s", steps)
        saga.stop()
        worker = threading.Thread(target=saga.work)
        worker.start()
        until(lambda: not worker.is_alive())
    assert attempts == []
    assert starter.state("waiting").status == "pending"


@pytest.mark.parametrize(("ending", "result"), [("raise", "successor"), ("return 'worker'", "worker")])
def test_sigterm_ends_a_saga_in_the_calling_thread(
    start: Start, blocking_client: Client, ending: str, result: str
) -> None:
    """The first step sends SIGTERM to its own process, so that `check` raises. The step then aborts or returns.

    The process ends before the second step. A successor repeats an aborted step, but keeps the result of one that has
    returned.
    """
    worker = start(f"""
        def first(step):
            os.kill(os.getpid(), signal.SIGTERM)
            try:
                while True:
                    step.check()
                    time.sleep(0.01)
            except raftkv.LockLost:
                {ending}

        Saga(client, "s", [Step(first, attempts=1), Step(os._exit, name="second")], ttl=600).run("id")
        """)
    assert worker.wait(100) == -signal.SIGTERM
    steps = [Step(lambda _: "successor", name="first"), Step(lambda _: None, name="second")]
    with recipes.deadline(100):
        assert blocking.Saga(blocking_client, "s", steps).run("id").results["first"] == result


@pytest.mark.parametrize(("ending", "result"), [("raise OSError", "successor"), ("return 'worker'", "worker")])
def test_sigterm_lets_a_once_function_end(start: Start, blocking_client: Client, ending: str, result: str) -> None:
    """The function sends SIGTERM to its own process, and then fails or returns. The signal ends the process only then.

    A result must be stored before the process ends, even if `wait_until_stored=False` lets the call return earlier.
    After a failure, the request must be released. With `timeout=0` the successor waits for nobody, so it finds the
    result or runs at once.
    """
    worker = start(f"""
        @once(client, key="id", name="pay", ttl=600, wait_until_stored=False)
        def pay(id):
            os.kill(os.getpid(), signal.SIGTERM)
            {ending}

        pay("a")
        """)
    assert worker.wait(100) == -signal.SIGTERM
    assert blocking.once(blocking_client, key="id", name="pay", timeout=0)(lambda id: "successor")("a") == result


# The watcher thread exits with this status, because only the main thread can let the signal end the process.
EXITED = 128 + signal.SIGTERM


def stuck_worker(start: Start, kind: str, grace_s: float) -> subprocess.Popen[str]:
    """Start a process whose main thread waits in C code that no signal interrupts, like a database driver."""
    worker = start(f"""
        import ctypes
        from raftkv.host_process import sigterm
        sigterm.GRACE_S = {grace_s}

        def query(id):
            os.dup2(os.pipe()[0], 0)  # `cat` ends with this process
            ctypes.CDLL(None).system(b"echo waiting; exec cat")

        if {kind == "once"}:
            once(client, key="id", name="pay")(query)(1)
        elif {kind == "saga"}:
            Saga(client, "s", [Step(query)]).run(1)
        elif {kind == "run"}:
            LeaderTask(client, "t", query).run()
        ran = threading.Event()
        with ScheduledTask(client, "t", lambda _: ran.set(), every=0.1, ttl=600):
            query(ran.wait())
        """)
    assert worker.stdout.readline() == "waiting\n"
    return worker


@pytest.mark.parametrize("kind", ["once", "saga", "run"])
def test_the_deadline_needs_no_main_thread(start: Start, kind: str) -> None:
    """The watcher thread ends the process after the grace period."""
    worker = stuck_worker(start, kind, grace_s=0.5)
    worker.terminate()
    assert worker.wait(100) == EXITED


def test_a_background_task_resigns_while_the_main_thread_waits(start: Start, blocking_client: Client) -> None:
    """The task in the `with` block gives up its leadership, so its job has no `runner`.

    No other work is running, so the watcher thread then ends the process without waiting for the grace period.
    """
    worker = stuck_worker(start, "with", grace_s=600)
    worker.terminate()
    assert worker.wait(100) == EXITED
    assert blocking.Jobs(blocking_client).get("t").runner is None


def test_the_second_signal_needs_no_main_thread(start: Start) -> None:
    """SIGTERM is sent until the process ends. The watcher thread ends it long before the grace period is over."""
    worker = stuck_worker(start, "once", grace_s=600)
    assert until(lambda: worker.terminate() or worker.poll()) == EXITED


@pytest.mark.parametrize(
    "main",
    [
        "uvicorn.run(app, host='127.0.0.1', port=0, log_level='error', loop='asyncio')",
        "uvicorn.run(app, host='127.0.0.1', port=0, log_level='error', loop='uvloop')",
        "faulthandler.register(signal.SIGTERM, chain=True); once(client, key='id', name='pay')(terminate)(1)",
        "previous = signal.signal(signal.SIGTERM, pass_on); terminate(1)",
    ],
    ids=["uvicorn", "uvloop", "faulthandler", "restored"],
)
def test_a_signal_that_is_passed_on_counts_once(start: Start, main: str) -> None:
    """Another handler receives SIGTERM and passes it on. That is no second signal, so the work finishes its cleanup."""
    worker = start(f"""
        import faulthandler, uvicorn

        def terminate(id):
            os.kill(os.getpid(), signal.SIGTERM)

        def pass_on(number, frame):
            signal.signal(number, previous)
            signal.raise_signal(number)

        async def app(scope, receive, send):
            for _ in range(2):
                event = (await receive())["type"]
                await send(dict(type=event + ".complete"))
                if event == "lifespan.startup":
                    terminate(1)

        def work(leadership):
            leading.set()
            leadership.lost.wait()
            time.sleep(0.3)
            print("ended")

        leading = threading.Event()
        with LeaderTask(client, "t", work, ttl=600):
            leading.wait()
            {main}
            time.sleep(600)
        """)
    printed, complaints = worker.communicate(timeout=100)
    assert printed == "ended\n"
    assert worker.returncode == -signal.SIGTERM
    assert ("most recent call first" in complaints) == ("faulthandler" in main)


@pytest.mark.parametrize("then", ["previous(number, frame)", "signal.signal(number, previous)"])
def test_a_later_handler_of_the_application_keeps_its_signal(start: Start, then: str) -> None:
    """The application installs its handler after raftkv's. The task is not stopped, and the process lives on.

    That holds even if this handler calls raftkv's handler, or puts it back. `let_the_thread_look` waits for four polls
    of the watcher thread.
    """
    worker = start(f"""
        from raftkv.host_process import sigterm

        def let_the_thread_look():
            for _ in range(4):
                looked.clear()
                looked.wait()

        def handle(number, frame):
            print("own handler")
            {then}

        looked, read = threading.Event(), sigterm.WakeupPipe.read
        sigterm.WakeupPipe.read = lambda pipe: (read(pipe), looked.set())[0]
        with LeaderTask(client, "t", lambda leadership: leadership.lost.wait(), ttl=600) as task:
            previous = signal.signal(signal.SIGTERM, handle)
            let_the_thread_look()
            signal.raise_signal(signal.SIGTERM)
            let_the_thread_look()
            print(task.stopped)
        """)
    assert worker.communicate(timeout=100) == ("own handler\nFalse\n", "")
    assert worker.returncode == 0


def test_a_handler_that_calls_ours_may_drain_in_silence(start: Start) -> None:
    """The application's handler chains to raftkv's, and the program goes on. Nothing stops the task or warns."""
    worker = start("""
        import warnings

        warnings.simplefilter("error")
        with LeaderTask(client, "t", lambda leadership: leadership.lost.wait(), ttl=600) as task:
            previous = signal.signal(signal.SIGTERM, lambda *args: previous(*args))
            signal.raise_signal(signal.SIGTERM)
            time.sleep(8.5)  # 0.7.0 warned after 8 s
            print(task.stopped)
        """)
    assert worker.communicate(timeout=100) == ("False\n", "")
    assert worker.returncode == 0


def test_the_wakeup_descriptor_is_used_only_while_it_is_free(start: Start) -> None:
    """The program prints who has the wake-up descriptor during and after each of three `once` calls.

    In the first call raftkv takes it, and a forked child has neither it nor the handler. In the second, the application
    takes it over and keeps it. In the third, raftkv leaves the application's descriptor alone, and only
    asyncio unsets it in the forked child.
    """
    worker = start("""
        def descriptor():
            signal.set_wakeup_fd(found := signal.set_wakeup_fd(-1))
            return {-1: "none", own: "own"}.get(found, "raftkv")

        def in_child():
            if not os.fork():
                print(descriptor(), signal.getsignal(signal.SIGTERM) == signal.SIG_DFL)
                os._exit(0)
            os.wait()

        @once(client, key="id", name="pay")
        def pay(id, then):
            print(descriptor())
            then()

        own = os.pipe()[1]
        os.set_blocking(own, False)
        for id, then in enumerate([in_child, lambda: signal.set_wakeup_fd(own), in_child]):
            pay(id, then)
            print(descriptor())
        """)
    printed, complaints = worker.communicate(timeout=100)
    assert printed == "raftkv\nnone True\nnone\n" + "raftkv\nown\n" + "own\nnone True\nown\n"
    assert complaints == ""


def test_a_signal_during_the_look_at_another_descriptor_reaches_it(start: Start) -> None:
    """raftkv can see the application's wake-up descriptor only by replacing it for a moment.

    A signal that arrives in that moment must still be written to the application's descriptor.
    """
    worker = start("""
        def swap(descriptor, swap=signal.set_wakeup_fd, **options):
            previous = swap(descriptor, **options)
            if previous == own:
                signal.raise_signal(signal.SIGUSR1)
            return previous

        reader, own = os.pipe()
        os.set_blocking(own, False)
        signal.set_wakeup_fd(own)
        signal.signal(signal.SIGUSR1, lambda *_: None)
        signal.set_wakeup_fd = swap
        once(client, key="id", name="pay")(lambda id: print(list(os.read(reader, 9))))(1)
        """)
    assert worker.communicate(timeout=100) == (f"[{signal.SIGUSR1:d}]\n", "")


@pytest.mark.system
@pytest.mark.parametrize(
    "wait", ["signal.raise_signal(signal.SIGTERM)", "ctypes.CDLL(None).system(b'while kill $PPID; do sleep 0.1; done')"]
)
def test_the_second_signal_ends_the_first_process_of_a_container(start: Start, wait: str) -> None:
    """The kernel ignores SIGTERM's default action for pid 1, so raftkv must exit by itself."""
    worker = start(f"""
        if os.getpid() != 1:
            os.execvp("unshare", ["unshare", "--map-root-user", "--pid", "--kill-child", *sys.orig_argv])
        import ctypes
        from raftkv.host_process import sigterm
        sigterm.GRACE_S = 600

        @once(client, key="id", name="pay")
        def pay(id):
            signal.raise_signal(signal.SIGTERM)
            print(os.getpid())
            {wait}
            time.sleep(600)

        pay(1)
        """)
    assert worker.stdout.readline() == "1\n"
    assert worker.wait(100) == EXITED


def test_the_thread_ends_quietly_in_a_child_of_gevent() -> None:
    """Under gevent, the watcher thread is a greenlet that a fork copies. The copy must end without an error."""
    program = textwrap.dedent("""
        from gevent import monkey
        monkey.patch_all()
        import os, time
        from raftkv.host_process import sigterm

        with sigterm.stopping_with(print):
            time.sleep(sigterm.POLL_S)
            if not (child := os.fork()):
                time.sleep(sigterm.POLL_S * 3)
                os._exit(0)
            os.waitpid(child, 0)
        """)
    done = subprocess.run([sys.executable, "-W", "ignore", "-c", program], capture_output=True, timeout=100, check=True)
    assert done.stderr == b""


def test_a_handler_that_is_put_back_after_the_work_acts_like_the_default(start: Start) -> None:
    """The application replaces raftkv's handler during the work, and restores it later. SIGTERM is then fatal."""
    worker = start("""
        saved = []
        once(client, key="id", name="pay")(lambda id: saved.append(signal.signal(signal.SIGTERM, print)))(1)
        print(signal.signal(signal.SIGTERM, saved[0]) is print)
        signal.raise_signal(signal.SIGTERM)
        print("alive")
        """)
    assert worker.communicate(timeout=100)[0] == "True\n"
    assert worker.returncode == -signal.SIGTERM


def test_sigterm_has_its_default_action_after_the_work(start: Start) -> None:
    worker = start("""
        once(client, key="id", name="pay")(lambda id: None)(1)
        signal.raise_signal(signal.SIGTERM)
        print("alive")
        """)
    assert worker.communicate(timeout=100)[0] == ""
    assert worker.returncode == -signal.SIGTERM


@pytest.mark.parametrize("ending", ["end of block", "stop", "error"])
def test_work_that_the_end_of_its_block_aborts_is_not_silent(blocking_client: Client, ending: str) -> None:
    """Leaving the block aborts the work with a warning, unless the program has called `stop` or is raising an error."""
    started = threading.Event()

    def work(leadership: raftkv.BlockingLeadership) -> None:
        started.set()
        leadership.lost.wait()
        leadership.check()

    expected = pytest.warns(RuntimeWarning, match="aborted") if ending == "end of block" else contextlib.nullcontext()
    with expected, contextlib.suppress(KeyError), blocking.LeaderTask(blocking_client, "t", work, ttl=600) as task:
        assert started.wait(60)
        if ending == "stop":
            task.stop()
        elif ending == "error":
            raise KeyError


def test_a_blocking_task_leaves_nothing_under_a_quota(blocking_client: Client) -> None:
    """A task's records normally outlast the task. Under a quota they are deleted when it stops, to free their space.

    The five tasks run one after the other. If each left even one key behind, they would exceed the limit of four keys.
    """
    blocking_client.quotas.set("files/", max_keys=4)
    try:
        for number in range(5):
            blocking.LeaderTask(blocking_client, f"files/{number}", lambda _: None).run()
        assert not blocking_client.range("files/", prefix=True).items
    finally:
        blocking_client.quotas.delete("files/")


def test_a_blocking_lock_decorates_whatever_is_callable(blocking_client: Client) -> None:
    """A lock decorates a class, a staticmethod object and a context manager function, and each still works.

    The last causes a warning, because the body of a context manager runs only after the call, when the lock has been
    released.
    """
    lock = blocking_client.lock("l", ttl=600)
    assert lock(dict)(a=1) == {"a": 1}
    assert lock(staticmethod(abs))(-1) == 1
    with pytest.warns(RuntimeWarning, match="context manager"):
        manager = lock(contextlib.contextmanager(lambda: (yield 5)))
    with manager() as value:
        assert value == 5
