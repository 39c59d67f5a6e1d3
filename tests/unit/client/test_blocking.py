"""The blocking client: threads, forks, callbacks, and the end of the process.

`cluster_in_thread` has the endpoints of a fake etcd with the members n1 to n3, on real sockets. It begins at revision
1, and never responds to a call about the key "hold". All blocking clients of a process run their calls on one event
loop, that of `LoopThread`.
"""

from __future__ import annotations

import subprocess
import sys
import textwrap
import threading
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftkv.client import (
    Client,
    Closed,
    Get,
    Key,
    OutcomeUnknown,
    Put,
    RaftkvError,
)
from raftkv.client.blocking.loop_thread import LoopThread


@pytest.fixture
def client(cluster_in_thread):
    with Client(cluster_in_thread) as client:
        yield client


def test_it_does_what_its_twin_does(client):
    """The blocking client has the calls of the asyncio client."""
    assert client.put("k", "1").revision == 2
    assert client.get("k").text == "1"
    assert client.get("none") is None
    assert client.range("k", prefix=True).count == 1
    result = client.txn().when(Key("k").version == 1).then(Put("k", "2"), Get("k")).otherwise(Get("k")).commit()
    assert result.succeeded
    assert client.update("k", lambda item: item.text + "3").text == "23"
    assert [item.key for item in client.scan("", page_size=1)] == [b"k"]
    assert client.delete("k").deleted == 1
    assert [member.name for member in client.cluster.members()] == ["n1", "n2", "n3"]
    assert client.with_options(namespace="ns/").put("k", "v").revision > 0
    assert client.get("ns/k").text == "v"
    assert client.stats().failures == 0


def test_many_threads_use_one_client(client):
    def work(number: int) -> None:
        for _ in range(10):
            client.update("n", lambda item: str(int(item.text) + 1 if item else 1), max_retries=10_000)
            client.put(f"k{number}", "v")

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(work, range(8)))
    assert client.get("n").text == "80"
    assert client.range("k", prefix=True).count == 8


def test_a_scan_that_is_left_early_ends(client):
    """Closing the iterator between two pages must neither hang nor raise."""
    for number in range(10):
        client.put(f"k{number}", "v")
    scan = client.scan("k", page_size=2)
    assert next(scan).key == b"k0"
    scan.close()


def test_all_clients_share_one_thread(cluster_in_thread):
    with Client(cluster_in_thread) as one, Client(cluster_in_thread) as two:
        one.put("k", "v")
        assert two.get("k").text == "v"
        assert len([thread for thread in threading.enumerate() if thread.name == "raftkv-client"]) == 1


def test_a_closed_client_says_so(cluster_in_thread):
    client = Client(cluster_in_thread)
    client.put("k", "v")
    client.close()
    client.close()
    with pytest.raises(Closed):
        client.get("k")


def test_a_callback_that_would_wait_for_itself_is_told(cluster_in_thread):
    """A listener runs in the loop's thread, so a blocking call there would never return. It raises an error instead."""
    raised = []
    client = Client(cluster_in_thread)

    def listener(state):
        try:
            client.get("k")
        except RaftkvError as error:
            raised.append(error)

    client.state.on_change(listener)
    client.put("k", "v")
    client.close()
    assert "callback" in str(raised[0])


def run(program: str, *arguments: str) -> str:
    """Run a program in another process and return its output; it must succeed in time."""
    done = subprocess.run(
        [sys.executable, "-W", "ignore::DeprecationWarning", "-c", textwrap.dedent(program), *arguments],
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert not done.stderr, done.stderr
    return done.stdout


def test_a_forked_child_is_told_clearly(cluster_in_thread):
    printed = run(
        """
        import os, sys
        from raftkv import AsyncClient, Client, Closed
        client = Client(sys.argv[1])
        client.put("k", "v")
        child = os.fork()
        if child == 0:
            try:
                client.get("k")
            except Closed as error:
                print("child:", error, flush=True)
            client.close()
            with Client(sys.argv[1]) as own:
                print("child:", own.get("k").text, flush=True)
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
        print("parent:", client.get("k").text)
        """,
        cluster_in_thread,
    )
    lines = printed.splitlines()
    assert lines[0].startswith("child: this client belongs to process")
    assert lines[1] == "child: v"
    assert lines[2] == "parent: v"


def test_an_unfinished_iteration_holds_up_neither_a_forked_child_nor_the_end_of_the_process():
    printed = run(
        """
        import os
        from raftkv.client.blocking.loop_thread import LoopThread

        async def numbers():
            yield 1
            yield 2

        iteration = LoopThread().iterate(numbers())
        print(next(iteration), flush=True)
        child = os.fork()
        if child == 0:
            del iteration
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
        """
    )
    assert printed == "1\n"


def test_a_child_forked_before_the_first_call_works(cluster_in_thread):
    printed = run(
        """
        import os, sys
        from raftkv import Client
        child = os.fork()
        with Client(sys.argv[1]) as client:
            client.put("child" if child == 0 else "parent", "v")
        if child == 0:
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
        print("done")
        """,
        cluster_in_thread,
    )
    assert printed == "done\n"


def test_a_client_that_was_made_before_a_fork_works_in_both_processes(cluster_in_thread):
    """So do the workers of a web server that loads the application before it forks."""
    printed = run(
        """
        import os, sys
        from raftkv import Client
        client, unused = Client(sys.argv[1]), Client(sys.argv[1])
        with Client(sys.argv[1]) as check:
            check.get("ready")
        child = os.fork()
        client.put("child" if child == 0 else "parent", "v")
        unused.close()
        client.close()
        if child == 0:
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
        with Client(sys.argv[1]) as client:
            print(client.range("", prefix=True, count_only=True).count)
        """,
        cluster_in_thread,
    )
    assert printed == "2\n"


@pytest.mark.slow
@pytest.mark.parametrize("has_threads", [True, False])
@pytest.mark.parametrize("options", ["{}", "{'channel_options': [('grpc.enable_retries', 0)]}"], ids=["own", "grpc"])
def test_an_atexit_function_can_use_a_younger_client(cluster_in_thread, options, has_threads):
    """`late` is registered before raftkv is imported, so it runs after raftkv's own exit handler.

    It deletes the key with an open client, reads it with a new one, and gets Closed from a closed one. A call from a
    finalizer, later still, must not hang or print a traceback.
    """
    printed = run(
        f"""
        import atexit, sys, threading

        def refuse(thread):
            raise RuntimeError("can't create new thread at interpreter shutdown")

        @atexit.register
        def late():
            if not {has_threads}:
                # An interpreter that is finalizing refuses new threads in this way.
                threading.Thread.start = refuse
            print(client.with_options(timeout=60).delete("k").deleted, Client(sys.argv[1]).get("k"))
            try:
                closed.get("k")
            except Closed as error:
                print(error)

        class Last:
            def __del__(self):
                try:
                    self.client.get("k")
                except self.error as error:
                    print(error)

        from raftkv import Client, Closed
        with Client(sys.argv[1]) as closed:
            closed.put("k", "v")
        client = Client(sys.argv[1], **{options})
        client.get("k")
        sys.last = Last()
        sys.last.client, sys.last.error = client, Closed
        """,
        cluster_in_thread,
    )
    assert printed.splitlines()[:2] == ["1 None", "this client is closed"]


def test_a_process_ends_quietly_with_a_client_left_open(cluster_in_thread):
    program = """
        import sys
        from raftkv import Client
        client = Client(sys.argv[1])
        client.put("k", "v")
        print("done")
        """
    assert run(program, cluster_in_thread) == "done\n"


@pytest.mark.slow
@pytest.mark.parametrize("call", ["client.get('hold', timeout=20)", "next(client.scan('hold', timeout=20))"])
def test_ctrl_c_interrupts_a_waiting_call(cluster_in_thread, call):
    printed = run(
        f"""
        import os, signal, sys, threading
        from raftkv import Client
        client = Client(sys.argv[1])
        client.connect()
        try:
            threading.Timer(0.3, os.kill, (os.getpid(), signal.SIGINT)).start()
            {call}
        except KeyboardInterrupt:
            print("interrupted")
        """,
        cluster_in_thread,
    )
    assert printed == "interrupted\n"


@pytest.mark.slow
@pytest.mark.parametrize("order", ["import aetcd, raftkv.client", "import raftkv.client, aetcd"])
def test_another_etcd_client_lives_in_the_same_process(cluster_in_thread, order):
    printed = run(
        f"""
        import sys
        {order}
        from raftkv import Client
        with Client(sys.argv[1]) as client:
            client.put("k", "v")
            print(client.get("k").text, aetcd.Client.__name__)
        """,
        cluster_in_thread,
    )
    assert printed == "v Client\n"


@pytest.mark.slow
def test_an_unknown_outcome_reaches_the_thread_that_asked(client):
    with pytest.raises(OutcomeUnknown):
        client.put("hold", "v", timeout=2)


def test_an_unfinished_iteration_may_be_collected_in_the_loops_own_thread() -> None:
    """The garbage collector can close an iterator in the loop's thread, where it must not wait for the loop."""
    ended = threading.Event()

    async def numbers() -> AsyncIterator[int]:
        try:
            yield 1
            yield 2
        finally:
            ended.set()

    iteration = LoopThread().iterate(numbers())
    assert next(iteration) == 1
    closed = threading.Event()

    def collect() -> None:
        iteration.close()  # type: ignore[attr-defined]
        closed.set()

    LoopThread().loop.call_soon_threadsafe(collect)
    assert closed.wait(10)
    assert ended.wait(10)
