"""A blocking worker carries on, or logs why not: after a loss, after its main thread's end, and at a thread limit.

`blocking_client` is a client of three real raftkv nodes, in a fresh, empty namespace.
"""

import contextlib
import contextvars
import dataclasses
import subprocess
import sys
import textwrap
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from unittest import mock

import pytest

from raftkv import Client, ConfigError, LockLost
from raftkv.recipes.blocking import Cache, LeaderTask, LiveSettings, Saga, ScheduledTask, Step
from tests.support.waiting import until

pytestmark = pytest.mark.integration


def errors(caplog):
    return [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]


@pytest.fixture
def take_away(endpoints, monkeypatch):
    """Yield a function that deletes the key of a lock's guard, as an operator would.

    The holder notices that at once, because the fixture removes the delay of up to 2 s before it watches its key.
    """
    monkeypatch.setattr("raftkv.client.coordination.acquisition.WATCH_DELAY_MAX_S", 0)
    with Client(endpoints, timeout=30) as operator:
        yield lambda guard: operator.delete(guard.key)


@pytest.mark.parametrize("kind", [LeaderTask, partial(ScheduledTask, every=3600)], ids=["leader", "scheduled"])
def test_a_task_refuses_to_run_twice_at_once(blocking_client, kind):
    task = kind(blocking_client, "job", lambda hold: hold.lost.wait(60))
    with task, pytest.raises(ConfigError, match="already running; use either its `with` block or `run"):
        task.run()


def test_a_task_in_a_daemon_thread_prints_nothing_if_the_process_exits_during_its_pause(endpoints, raftkv_namespace):
    """The end of the client's block ends the leadership, so the task pauses for 60 s. The program then exits."""
    program = """if True:
        import sys, threading, time, raftkv
        from raftkv.recipes.blocking import LeaderTask
        leads = threading.Event()
        def work(leadership):
            leads.set()
            leadership.lost.wait()
            leadership.check()
        with raftkv.Client(sys.argv[1], namespace=sys.argv[2], timeout=30) as client:
            thread = threading.Thread(target=LeaderTask(client, "job", work, pause_s=60).run, daemon=True)
            thread.start()
            leads.wait()
        time.sleep(0.5)
    """
    # This exit handler runs after the SDK's, and gives the thread the time to print.
    wait_at_exit = "import atexit; atexit.register(lambda: thread.join(5))\n"
    command = [sys.executable, "-c", wait_at_exit + program, endpoints[0], raftkv_namespace]
    assert subprocess.run(command, check=True, capture_output=True, text=True).stderr == ""


def thread_limit():
    """Return a context manager in which no thread can be started."""
    return mock.patch.object(threading.Thread, "start", side_effect=RuntimeError("can't start new thread"))


@contextlib.contextmanager
def working(saga):
    """Run the saga's worker in a thread during the block."""
    # The first call starts the client's own thread, which a later thread limit would prevent.
    saga.state("warm-up")
    worker = threading.Thread(target=saga.work)
    worker.start()
    try:
        yield
    finally:
        saga.stop()
        worker.join()


@pytest.fixture
def start(endpoints, raftkv_namespace):
    """Yield a function that starts a program, which has a `client` in the same namespace and the blocking recipes."""
    prelude = f"""
        import threading, time, raftkv
        from raftkv.recipes.blocking import *
        client = raftkv.Client({list(endpoints)}, namespace={raftkv_namespace!r}, timeout=30)
        """
    processes = []

    def start(program):
        command = [sys.executable, "-u", "-c", textwrap.dedent(prelude) + textwrap.dedent(program)]
        processes.append(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True))
        return processes[-1]

    yield start
    for process in processes:
        with process:
            process.kill()


def test_a_background_task_campaigns_again_if_its_work_returns_after_a_loss(blocking_client, take_away, caplog):
    def lose_once(leadership):
        if task.times_led == 1:
            take_away(leadership.guard())
        leadership.lost.wait()

    task = LeaderTask(blocking_client, "reports", lose_once, pause_s=0)
    with task:
        until(lambda: task.times_led == 2)

    assert errors(caplog) == []


def test_run_campaigns_again_if_its_work_returns_after_a_loss(blocking_client, take_away, caplog):
    def lose_once(leadership):
        if task.times_led == 1:
            take_away(leadership.guard())
            leadership.lost.wait()
        return task.times_led

    task = LeaderTask(blocking_client, "reports", lose_once, pause_s=0)

    assert task.run() == 2
    assert errors(caplog) == []


def test_run_logs_no_error_if_the_task_was_also_stopped(blocking_client, take_away, caplog):
    def lose_and_stop(leadership):
        take_away(leadership.guard())
        leadership.lost.wait()
        task.stop()

    task = LeaderTask(blocking_client, "reports", lose_and_stop)
    task.run()

    assert errors(caplog) == []


@pytest.mark.parametrize("kind", ["leader", "scheduled"])
def test_work_that_ignores_a_loss_is_logged(blocking_client, take_away, caplog, kind):
    def ignore_loss(argument):
        take_away(argument.guard() if kind == "leader" else argument.guard)
        until(lambda: errors(caplog))
        task.stop()

    if kind == "leader":
        task = LeaderTask(blocking_client, "reports", ignore_loss, ttl=2)
    else:
        task = ScheduledTask(blocking_client, "reports", ignore_loss, every=0.1, ttl=2)
    task.run()

    [error] = errors(caplog)
    assert "'reports': the work" in error
    assert "goes on without its lock, which is lost" in error
    assert "let the work test `held`, `check()` or `lost`" in error


def test_check_names_the_time_limit_after_max_runtime(blocking_client):
    messages = []

    def overrun(run):
        run.lost.wait()
        try:
            run.check()
        except LockLost as error:
            messages.append(str(error))
        task.stop()

    task = ScheduledTask(blocking_client, "reports", overrun, every=0.1, max_runtime=0.1)
    task.run()

    assert messages == ["this run has exceeded its time limit of 0.1 s"]


def test_another_thread_cannot_acquire_a_lock_object_until_its_lost_block_has_ended(blocking_client, take_away):
    lock = blocking_client.lock("report")
    with ThreadPoolExecutor(1) as other_thread:
        with pytest.raises(LockLost), lock:  # noqa: PT012
            take_away(lock.guard())
            lock.lost.wait()

            with pytest.raises(ConfigError, match="'report' is already held or being acquired by this object"):
                other_thread.submit(lock.acquire).result()

        other_thread.submit(lock.acquire).result()

    assert lock.held
    lock.release()


def test_another_request_in_the_same_thread_cannot_acquire_the_object_of_a_lost_block(blocking_client, take_away):
    """FastAPI enters a dependency's block in a pooled thread, which then serves other requests in other contexts."""
    lock = blocking_client.lock("report")
    with pytest.raises(LockLost), contextlib.ExitStack() as first_request:  # noqa: PT012
        contextvars.copy_context().run(first_request.enter_context, lock)
        take_away(lock.guard())
        lock.lost.wait()

        with pytest.raises(ConfigError, match="'report' is already held or being acquired by this object"):
            contextvars.copy_context().run(lock.acquire)


def test_a_lost_block_excludes_others_although_the_thread_that_entered_it_has_ended(blocking_client, take_away):
    """FastAPI's pool ends an idle thread after 10 s, even if that thread has entered a dependency's block."""
    lock = blocking_client.lock("report")
    with pytest.raises(LockLost), contextlib.ExitStack() as request:  # noqa: PT012
        with ThreadPoolExecutor(1) as pool:
            pool.submit(request.enter_context, lock).result()
        take_away(lock.guard())
        lock.lost.wait()

        with pytest.raises(ConfigError, match="'report' is already held or being acquired by this object"):
            lock.acquire()


def test_the_outermost_of_many_blocks_can_acquire_its_own_object_again(blocking_client, take_away):
    with contextlib.ExitStack() as stack:
        locks = [stack.enter_context(blocking_client.lock(f"rows/{number}", ttl=60)) for number in range(40)]
        take_away(locks[0].guard())
        locks[0].lost.wait()

        locks[0].acquire()

        assert locks[0].held


def test_a_lost_block_can_acquire_its_own_object_again(blocking_client, take_away):
    with blocking_client.lock("report") as lock:
        take_away(lock.guard())
        lock.lost.wait()

        lock.acquire()

        assert lock.held


@pytest.mark.parametrize("has_worked", [False, True])
def test_a_saga_worker_works_on_in_a_thread_that_outlives_the_main_thread(start, blocking_client, has_worked):
    """Python closes its thread pools when the main thread ends, but the worker must still run new sagas.

    `has_worked` matters because Python refuses jobs with another message once a pool has started a thread.
    """
    worker = start(f"""
        def report():
            threading.main_thread().join()
            print("the main thread has ended")

        orders = Saga(client, "orders", [Step(lambda step: "paid", name="charge")])
        client.put("warm", "up")
        threading.Thread(target=orders.work).start()
        threading.Thread(target=report).start()
        if {has_worked}:
            orders.start("order-16")
            orders.wait("order-16")
        """)
    assert worker.stdout.readline() == "the main thread has ended\n"
    orders = Saga(blocking_client, "orders", [Step(print, name="charge")])

    orders.start("order-17")

    assert orders.wait("order-17", timeout=60).results == {"charge": "paid"}


def test_a_cache_that_was_in_use_stores_its_writes_in_an_atexit_function(start):
    printed, complaints = start("""
        import atexit

        users = Cache(client, "users", str, store=lambda key, value: print("stored", value), write_behind=600)
        atexit.register(users.close)
        users.get("ada")
        users.put("ada", "Lovelace")
        """).communicate(timeout=100)

    assert printed == "stored Lovelace\n"
    assert complaints == ""


def test_a_saga_worker_in_a_daemon_thread_finishes_its_step_and_lets_the_process_exit(start):
    worker = start("""
        from concurrent.futures import ThreadPoolExecutor

        is_running = threading.Event()

        def has_exit_begun():
            # Python closes all executors first, and only then waits for their threads.
            try:
                with ThreadPoolExecutor(1) as executor:
                    executor.submit(int)
            except RuntimeError:
                return True
            return False

        def reserve(step):
            is_running.set()
            while not has_exit_begun():
                time.sleep(0.01)
            print("reserved")

        orders = Saga(client, "orders", [Step(reserve), Step(lambda step: print("charged"), name="charge")])
        orders.start("order-17")
        threading.Thread(target=orders.work, daemon=True).start()
        is_running.wait()
        """)

    printed, complaints = worker.communicate(timeout=100)

    assert printed == "reserved\n"
    assert complaints == ""
    assert worker.returncode == 0


def test_a_saga_worker_waits_for_a_thread_and_runs_its_step_once(blocking_client, caplog):
    calls = []
    orders = Saga(blocking_client, "orders", [Step(lambda step: calls.append(step.saga_id), name="charge")])
    with working(orders):
        with thread_limit():
            orders.start("order-17")
            until(lambda: errors(caplog))

        assert orders.wait("order-17", timeout=60).status == "completed"

    assert calls == ["order-17"]
    assert "'orders': a step has to wait for a thread" in errors(caplog)[0]


def test_a_saga_worker_without_threads_leaves_its_saga_to_others_and_later_works_at_full_concurrency(
    blocking_client, caplog, monkeypatch
):
    """The worker's TTL is 600 s, so the other worker gets the saga only if the first one gives it up."""
    monkeypatch.setattr("raftkv.recipes.blocking.step_threads.RETRY_DELAY_S", 0.01)
    all_four_run = threading.Barrier(4, timeout=60)
    orders = Saga(blocking_client, "orders", [Step(lambda step: all_four_run.wait(), name="charge")], ttl=600)
    other_worker = Saga(blocking_client, "orders", [Step(lambda step: "by the other", name="charge")])
    with working(orders):
        with thread_limit():
            orders.start("first")
            until(lambda: errors(caplog))

            assert other_worker.run("first").results == {"charge": "by the other"}

        # These sagas complete only if all four steps run at the same time.
        for number in range(4):
            orders.start(number)
        assert [orders.wait(number, timeout=60).status for number in range(4)] == ["completed"] * 4

    assert len(errors(caplog)) == 1


def test_a_saga_worker_at_the_thread_limit_runs_all_sagas_in_the_thread_that_it_has(blocking_client):
    threads = set()

    def charge(step):
        threads.add(threading.current_thread())
        # The other sagas must find the thread busy, so that they try to start their own.
        time.sleep(0.01)

    orders = Saga(blocking_client, "orders", [Step(charge)])
    with working(orders):
        orders.start("warm-up")
        orders.wait("warm-up", timeout=60)
        with thread_limit():
            for number in range(20):
                orders.start(number)

            assert [orders.wait(number, timeout=60).status for number in range(20)] == ["completed"] * 20

    assert len(threads) == 1


def test_settings_that_change_at_the_thread_limit_arrive_afterwards(blocking_client):
    @dataclasses.dataclass
    class Limits:
        workers: int = 500

    settings = LiveSettings(blocking_client, "limits", Limits)
    assert settings.get().workers == 500

    with thread_limit():
        blocking_client.put_json("limits", {"workers": 20})
        until(lambda: settings.error)
        assert "can't start new thread" in str(settings.error)

    until(lambda: settings.get().workers == 20)
    until(lambda: settings.error is None)


def test_a_loader_that_has_got_no_thread_does_not_run_later(blocking_client):
    loaded = []
    # The first call starts the client's own thread.
    blocking_client.put("warm", "up")
    with Cache(blocking_client, "users", lambda key: loaded.append(key) or key) as users:
        with thread_limit(), pytest.raises(RuntimeError, match="can't start new thread"):
            users.get("ada")

        assert users.get("bob") == "bob"

    assert loaded == ["bob"]
