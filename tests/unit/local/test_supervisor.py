"""The supervisor of a local cluster: what it does with processes, files and ports.

The supervisor is real. Most nodes are `STANDIN`, a fake process that only answers status requests. Its leader is the
first node that is alive, in term 7, and node number N lags by N entries. With STANDIN_FAIL=TEXT, it prints TEXT and
exits with 1. With STANDIN_DEAF, it ignores SIGTERM. A node that only sleeps never becomes healthy.

Operations such as `kill` return the names of the nodes that they have affected.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import signal
import socket
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from raftkv import cli
from raftkv.local import (
    AsyncLocalCluster,
    ClusterRunning,
    LocalClusterError,
    NodeExited,
    NotReady,
    PortInUse,
    TopologyMismatch,
    UnknownNode,
    process,
)
from raftkv.local.errors import ClusterUnreachable
from raftkv.local.layout import LOCK_FILE, UPGRADE_LOCK_FILE, Layout, nodes_from_port
from raftkv.local.status import NodeRow
from raftkv.local.supervisor import remove_cluster, take_lock
from tests.support.commands import runs, wait_gone
from tests.support.ports import free_row
from tests.support.waiting import eventually, until

STANDIN = (sys.executable, str(Path(__file__).with_name("standin.py")))


def gone(pid: int) -> bool:
    return not runs(pid)


def pids_of(rows: list[NodeRow]) -> list[int]:
    return [row.pid for row in rows if row.pid is not None]


async def test_a_cluster_comes_up_shows_its_table_and_leaves_nothing() -> None:
    async with AsyncLocalCluster(3, command=STANDIN) as cluster:
        rows = await cluster.status(timeout_s=20)
        directory = cluster.directory
        pids = pids_of(rows)
        assert [row.name for row in rows] == ["n1", "n2", "n3"]
        assert [row.role for row in rows] == ["leader", "follower", "follower"]
        assert [row.lag for row in rows] == [1, 2, 3]
        assert {row.term for row in rows} == {7}
        assert all((row.rss_bytes or 0) > 1 << 20 for row in rows)
        assert len(pids) == 3
        assert cluster.log("n2").exists()
        assert len(set(cluster.endpoints)) == 3
    assert all(gone(pid) for pid in pids)
    assert not directory.exists()


@pytest.mark.slow
async def test_kill_pause_resume_restart_by_name_list_and_role() -> None:
    async with AsyncLocalCluster(3, command=STANDIN) as cluster:
        assert await cluster.kill("leader") == ["n1"]
        assert await cluster.wait_leader(other_than="n1") == "n2"
        row = (await cluster.status())[0]
        assert row.process == "exited"
        assert row.exit_code == -signal.SIGKILL
        assert row.pid is None
        # Killing a node that is dead already is no error.
        assert await cluster.kill("n1") == []
        assert await cluster.pause("n3") == ["n3"]
        row = (await cluster.status())[2]
        assert row.process == "paused"
        assert row.role == "silent"
        assert await cluster.resume("n3") == ["n3"]
        assert await cluster.restart("n1,n2") == ["n1", "n2"]
        assert [row.process for row in await cluster.status()] == ["running"] * 3
        assert [row.starts for row in await cluster.status()] == [2, 2, 1]
        assert await cluster._resolve("followers") == ["n2", "n3"]
        assert await cluster._resolve("all") == ["n1", "n2", "n3"]
        assert await cluster.stop("n3") == ["n3"]
        with pytest.raises(UnknownNode, match="'n9': no such node; the nodes are n1, n2, n3"):
            await cluster.kill("n1,n9")
        await cluster.kill("all")
        with pytest.raises(UnknownNode, match="there is currently no leader"):
            await cluster.pause("leader")


@pytest.mark.slow
async def test_only_the_nodes_that_are_down_are_started() -> None:
    async with AsyncLocalCluster(5, command=STANDIN) as cluster:
        assert await cluster.start_nodes() == []
        await cluster.kill("n1,n2,n3")
        await cluster.pause("n4")
        with pytest.raises(UnknownNode, match="'n9': no such node"):
            await cluster.start_nodes("n1,n9")
        assert await cluster.start_nodes("n2,n4,n5") == ["n2"]
        # n2 is listening when the call returns, although there is no quorum.
        socket.create_connection(("127.0.0.1", cluster.layout.nodes[1].client_port)).close()
        assert await cluster.start_nodes("followers") == ["n1", "n3"]
        rows = await cluster.status()
        assert [row.starts for row in rows] == [2, 2, 2, 1, 1]
        assert rows[3].process == "paused"


@pytest.mark.slow
async def test_resolve_waits_for_a_leader_while_a_majority_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    """During an election, or if nodes answer late, one status call finds no leader.

    `looks` has the result of each call. With a majority running, the supervisor asks again. Without one, it asks once.
    """
    async with AsyncLocalCluster(3, command=STANDIN) as cluster:
        looks: list[str | None] = [None, None, "n2"]

        async def leader() -> str | None:
            return looks.pop(0)

        monkeypatch.setattr(cluster, "leader", leader)
        assert await cluster._resolve("leader") == ["n2"]
        await cluster.kill("n1,n3")
        looks.append(None)
        with pytest.raises(UnknownNode, match="there is currently no leader"):
            await cluster.kill("leader")
        assert looks == []


async def test_a_paused_node_is_ended_too() -> None:
    async with AsyncLocalCluster(2, command=STANDIN) as cluster:
        pids = pids_of(await cluster.status())
        await cluster.pause("n2")
        await cluster.close(grace_s=3)
        assert all(gone(pid) for pid in pids)


async def test_a_node_that_ignores_sigterm_is_killed_after_the_grace() -> None:
    async with AsyncLocalCluster(1, command=STANDIN, environment={"STANDIN_DEAF": "1"}) as cluster:
        assert await cluster.stop("n1", grace_s=0.2) == ["n1"]
        assert cluster.process("n1").exit_code == -signal.SIGKILL


@pytest.mark.parametrize("output", [(), ("Error: the cause",)])
def test_node_exited_does_not_repeat_the_word_error(output: tuple[str, ...]) -> None:
    error = NodeExited("n1", 1, "Error: the cause", Path("node.log"), output=output)
    assert str(error).startswith("node n1 exited with code 1: the cause")
    assert error.last_line == "Error: the cause"


async def test_a_node_that_ends_at_start_is_reported_with_its_last_log_line(tmp_path: Path) -> None:
    cluster = AsyncLocalCluster(
        2, directory=tmp_path / "c", command=STANDIN, environment={"STANDIN_FAIL": "data directory is damaged"}
    )
    with pytest.raises(NodeExited, match=r"node n[12] exited with code 1: data directory is damaged"):
        await cluster.start()
    assert not (tmp_path / "c").exists()


@pytest.mark.slow
async def test_a_cluster_that_does_not_become_healthy_is_stopped() -> None:
    cluster = AsyncLocalCluster(1, command=(sys.executable, "-c", "import time; time.sleep(60)"))
    starting = asyncio.create_task(cluster.start(timeout_s=0.5))
    await asyncio.sleep(0)
    pid = cluster.process("n1").pid
    assert pid is not None
    with pytest.raises(NotReady, match=r"not healthy .* after 0.5 s; last seen: n1 silent"):
        await starting
    assert gone(pid)


async def test_a_cancelled_start_leaves_nothing(tmp_path: Path) -> None:
    cluster = AsyncLocalCluster(
        2, directory=tmp_path / "c", command=(sys.executable, "-c", "import time; time.sleep(60)")
    )
    task = asyncio.create_task(cluster.start())
    await eventually(lambda: sum(node.pid is not None for node in cluster._processes.values()) == 2)
    pids = [cluster.process(name).pid for name in cluster.names]
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert all(pid is not None and gone(pid) for pid in pids)
    assert not (tmp_path / "c").exists()


@pytest.mark.parametrize("arguments", [[], ["--remove"]])
async def test_a_cluster_that_is_starting_keeps_its_data_and_says_so(
    arguments: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    cluster = AsyncLocalCluster(
        1, directory=tmp_path / "c", command=(sys.executable, "-c", "import time; time.sleep(60)")
    )
    starting = asyncio.create_task(cluster.start())
    await asyncio.sleep(0)
    command = ["cluster", "down", "--dir", str(tmp_path / "c"), *arguments]
    assert await asyncio.to_thread(cli.run, command) == 1
    assert f"process {os.getpid()} is just starting or stopping the cluster" in capsys.readouterr().err
    assert cluster.log("n1").exists()
    starting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await starting


def test_data_is_removed_only_while_no_supervisor_has_the_directory(tmp_path: Path) -> None:
    """A supervisor holds the directory's lock, or the upgrade lock while it takes over. Either forbids the removal."""
    layout = Layout(tmp_path / "c", "127.0.0.1", nodes_from_port(2379, 1))
    for file in (LOCK_FILE, UPGRADE_LOCK_FILE):
        lock = take_lock(layout.directory, file)
        layout.save(None)
        with pytest.raises(ClusterUnreachable):
            remove_cluster(layout)
        assert (layout.directory / "cluster.json").exists()
        os.close(lock)
    remove_cluster(layout)
    assert not layout.directory.exists()


def test_a_lock_on_a_file_that_was_removed_meanwhile_is_taken_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cluster is removed between the opening of the lock file and `flock`. The lock must still exclude others."""
    layout = Layout(tmp_path / "c", "127.0.0.1", nodes_from_port(2379, 1))
    layout.directory.mkdir()
    lock_file = fcntl.flock

    def remove_first(descriptor: int, operation: int) -> None:
        monkeypatch.setattr(fcntl, "flock", lock_file)
        remove_cluster(layout)
        lock_file(descriptor, operation)

    monkeypatch.setattr(fcntl, "flock", remove_first)
    lock = take_lock(layout.directory)
    with pytest.raises(ClusterRunning):
        take_lock(layout.directory)
    os.close(lock)


@pytest.mark.slow
async def test_a_kept_directory_is_taken_up_again_with_the_same_ports(tmp_path: Path) -> None:
    async with AsyncLocalCluster(2, directory=tmp_path / "c", command=STANDIN) as cluster:
        endpoints = cluster.endpoints
        with pytest.raises(ClusterRunning, match=rf"already running in .*c \(pid {os.getpid()}\)"):
            await AsyncLocalCluster(directory=tmp_path / "c", command=STANDIN).start()
    async with AsyncLocalCluster(directory=tmp_path / "c", command=STANDIN) as again:
        assert again.endpoints == endpoints
    with pytest.raises(TopologyMismatch, match="with 2 nodes, not 3"):
        await AsyncLocalCluster(3, directory=tmp_path / "c", command=STANDIN).start()
    assert (tmp_path / "c" / "n1" / "node.log").exists()


async def test_a_fixed_port_that_is_taken_is_named_and_nothing_starts(tmp_path: Path) -> None:
    # Of two consecutive free ports, n1 would use the first for clients and the second for peers.
    port = free_row(2) + 1
    with socket.create_server(("127.0.0.1", port)):
        cluster = AsyncLocalCluster(2, directory=tmp_path / "c", base_port=port - 1, command=STANDIN)
        with pytest.raises(PortInUse, match=rf"port {port} .*\(n1, peers\)"):
            await cluster.start()
    assert not list((tmp_path / "c").glob("n*"))


@pytest.mark.parametrize(
    ("nodes", "port", "text"), [(0, 0, "nodes: 0"), (100, 0, "nodes: 100"), (5, 65530, "base_port: 65530")]
)
def test_senseless_arguments_are_named(nodes: int, port: int, text: str) -> None:
    with pytest.raises(LocalClusterError, match=text):
        AsyncLocalCluster(nodes, base_port=port)


LAUNCHER = """
import asyncio, sys
from raftkv.local import AsyncLocalCluster

async def main():
    async with AsyncLocalCluster(3, command={command!r}) as cluster:
        await cluster.pause("n3")
        print(*(row.pid for row in await cluster.status()), flush=True)
        await asyncio.sleep(60)

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGINT, signal.SIGTERM])
def test_no_node_outlives_its_launcher_not_even_a_paused_one(number: signal.Signals) -> None:
    code = textwrap.dedent(LAUNCHER.format(command=STANDIN))
    with subprocess.Popen(
        [sys.executable, "-c", code], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, start_new_session=True
    ) as launcher:
        assert launcher.stdout is not None
        pids = [int(word) for word in launcher.stdout.readline().split()]
        assert len(pids) == 3
        assert not any(gone(pid) for pid in pids)
        launcher.send_signal(number)
        launcher.wait(30)
    # Only Linux can end a paused process with its parent.
    if sys.platform != "linux" and number != signal.SIGINT:
        os.kill(pids[2], signal.SIGCONT)
    wait_gone(pids)


FORK = """
import fcntl, os, sys
from raftkv.local import LocalCluster, LocalClusterError

with LocalCluster(1, command={command!r}) as cluster:
    ready, done = os.pipe(), os.pipe()
    child = os.fork()
    if child == 0:
        try:
            cluster.kill("n1")
        except LocalClusterError as error:
            print("child:", error, flush=True)
        os.write(ready[1], b".")
        os.close(done[1])
        os.read(done[0], 1)
        sys.exit()  # leaves the `with` block and runs the exit handlers
    os.read(ready[0], 1)
    lock = os.open(cluster.directory / "cluster.lock", os.O_RDWR)
    os.close(cluster._cluster._lock_fd)
    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)  # the child does not hold it
    cluster._cluster._lock_fd = lock
    os.close(done[1])
    print("child ended with", os.waitpid(child, 0)[1])
    print("parent:", cluster.directory.exists(), cluster.status()[0].process)
"""


@pytest.mark.slow
def test_a_forked_child_leaves_the_cluster_to_its_parent() -> None:
    """In `FORK`, a child may not kill a node, does not keep the directory's lock, and stops nothing when it exits.

    The parent tests the lock by closing its own descriptor and locking the file anew, while the child is still alive.
    """
    ended = subprocess.run(
        [sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORK.format(command=STANDIN)],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert ended.returncode == 0, ended.stderr
    refused, ended_with, parent = ended.stdout.splitlines()
    assert refused.startswith("child: this cluster belongs to process")
    assert ended_with == "child ended with 0"
    assert parent == "parent: True running"


async def test_a_start_is_cancelled_just_as_a_node_refuses_its_connection(tmp_path, monkeypatch) -> None:
    """The cancellation coincides with a refused connection. It must not be lost when that error is retried."""

    async def refuse(*_: object) -> None:
        asyncio.get_running_loop().call_soon(starting.cancel)
        monkeypatch.undo()
        raise ConnectionRefusedError

    monkeypatch.setattr(asyncio, "open_connection", refuse)
    cluster = AsyncLocalCluster(1, directory=tmp_path / "c", command=("sh", "-c", "exec sleep 600"))
    starting = asyncio.create_task(cluster.start())
    with pytest.raises(asyncio.CancelledError):
        await starting


def test_memory_is_measured_without_a_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The supervisor must not run `ps`, which the empty PATH makes impossible.

    A command would stall the event loop, and the demo would report that as the time of a failover.
    """
    node = process.NodeProcess("n1", ["sleep", "600"], tmp_path / "log")
    node.start()
    try:
        monkeypatch.setenv("PATH", "")
        assert node.rss_bytes() is not None
    finally:
        node.kill_now()


@pytest.mark.parametrize("is_temporary", [True, False])
async def test_a_failed_first_start_shows_the_error_and_names_no_removed_log(tmp_path, is_temporary):
    """The log is removed with the failed cluster, so the error itself has the node's output, except for JSON lines."""
    text = '{"event": "starting"}\nthe cause\n' + "long " * 100 + "end"
    command = (sys.executable, "-c", f"raise SystemExit({text!r})")
    with pytest.raises(NodeExited, match=r"code 1: (long ){100}end \(earlier output: the cause\)$") as failure:
        await AsyncLocalCluster(1, directory=None if is_temporary else tmp_path, command=command).start()
    assert "node.log" not in str(failure.value)


async def test_a_node_that_exits_before_the_first_check_is_reported_with_its_error(monkeypatch):
    start = process.NodeProcess.start

    def start_and_let_exit(node):
        start(node)
        until(lambda: not node.alive)

    monkeypatch.setattr(process.NodeProcess, "start", start_and_let_exit)

    with pytest.raises(NodeExited, match="code 1: the cause"):
        await AsyncLocalCluster(1, command=(sys.executable, "-c", "raise SystemExit('the cause')")).start()


async def test_a_start_waits_through_the_wait_healthy_of_a_subclass():
    """The node never listens, so the start succeeds only if it uses the subclass's method. `bench work` needs that."""

    class UnwatchedCluster(AsyncLocalCluster):
        async def wait_healthy(self, *, timeout_s=30.0):
            timeouts.append(timeout_s)

    timeouts = []
    cluster = UnwatchedCluster(1, command=(sys.executable, "-c", "import time; time.sleep(60)"))
    try:
        await cluster.start(timeout_s=0.1)
    finally:
        await cluster.close()
    assert timeouts == [0.1]


async def test_a_later_start_that_fails_names_the_log(tmp_path):
    async with AsyncLocalCluster(1, directory=tmp_path, command=STANDIN):
        pass
    with pytest.raises(NodeExited, match=r"damaged \(log: .*node\.log\)") as failure:
        await AsyncLocalCluster(directory=tmp_path, command=STANDIN, environment={"STANDIN_FAIL": "damaged"}).start()
    assert failure.value.log.exists()
