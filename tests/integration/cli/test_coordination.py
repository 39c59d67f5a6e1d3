"""`raftkv lease`, `watch`, `lock` and `elect` as they are used: real processes on a cluster whose nodes are killed.

The tests share three real nodes, which are healed before each test. `terminal.run` and `terminal.call` run a command,
assert its exit code, 0 by default, and return stdout, or stderr for a failure. `terminal.start` leaves it running.

`lock -- COMMAND` exits with its command's code, with 124 if --wait has passed, and with 125 if the lock was lost. An
exit code of 128 + N stands for the signal N. Without a command, `lock` prints its key and value, and keeps the lock.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import threading
from base64 import b64decode
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from raftkv.client import Client
from raftkv.local import LocalCluster
from tests.support.commands import Terminal, runs, wait_gone
from tests.support.waiting import until

# Up to fifteen commands in a test, each a process: on a busy machine the start of one takes seconds.
pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]


def lines(process: subprocess.Popen[str], count: int) -> list[str]:
    """The next lines of the output. If a line does not come in time, the process is killed and the line is empty."""
    assert process.stdout is not None
    end = threading.Timer(100, process.kill)
    end.start()
    try:
        return [process.stdout.readline().rstrip("\n") for _ in range(count)]
    finally:
        end.cancel()


# The result of `ended` after Ctrl-C. The line end is for the terminal, which shows ^C.
BY_CTRL_C = (130, "", "\n")


def ended(process: subprocess.Popen[str]) -> tuple[int, str, str]:
    """Wait for the process, and return its exit code and the rest of its stdout and stderr."""
    out, error = process.communicate(timeout=100)
    return process.returncode, out, error


@pytest.fixture
def terminal(raftkv_cluster: LocalCluster, tmp_path: Path) -> Iterator[Terminal]:
    with Terminal(tmp_path, cwd=tmp_path, RAFTKV_ENDPOINTS=",".join(raftkv_cluster.endpoints)) as terminal:
        yield terminal


def wait_for(terminal: Terminal, name: str) -> str:
    """Wait until a command has written this file, and return its content."""
    until((terminal.directory / name).exists, name)
    return (terminal.directory / name).read_text()


def _text(base64: str) -> str:
    return b64decode(base64).decode()


@pytest.fixture
def client(raftkv_cluster: LocalCluster) -> Iterator[Client]:
    with Client(raftkv_cluster.endpoints, timeout=20) as client:
        yield client


def leases(client: Client) -> set[int]:
    return set(client.leases())


def left_behind(client: Client, before: set[int]) -> set[int]:
    """The leases that exist now and did not exist `before`."""
    return leases(client) - before


# --- leases -----------------------------------------------------------------------------------------------------------


def test_a_lease_from_grant_to_revoke(terminal: Terminal, client: Client) -> None:
    # Nothing renews this lease during the test.
    granted = terminal.call("lease", "grant", "3600")
    id_ = granted.split()[1]
    assert granted == f"lease {id_} granted with TTL(3600s)\n"
    assert terminal.call("put", "lease/k", "v", "--lease", id_) == "OK\n"
    assert f"{id_}\n" in terminal.call("lease", "list")
    assert "attached keys([lease/k])" in terminal.call("lease", "ttl", id_, "--keys")
    shown = json.loads(terminal.call("lease", "timetolive", id_, "-o", "json"))
    assert shown["id"] == int(id_, 16)
    assert shown["granted-ttl"] == 3600
    assert shown["keys"] is None
    assert terminal.call("lease", "keep-alive", id_, "--once") == f"lease {id_} keepalived with TTL(3600)\n"
    assert "| " in terminal.call("lease", "ttl", id_, "-o", "table")
    assert terminal.call("lease", "revoke", id_) == f"lease {id_} revoked\n"
    assert terminal.call("get", "lease/k") == ""
    assert "requested lease not found" in terminal.call("lease", "revoke", id_, code=1)
    assert "requested lease not found" in terminal.call("lease", "keep-alive", id_, "--once", code=1)
    assert terminal.call("lease", "timetolive", id_) == f"lease {id_} already expired\n"


def test_a_shared_lease_is_revoked_or_renewed_only_with_force(terminal: Terminal, client: Client) -> None:
    client.put("shared/1", "token", ttl=3600)
    client.put("shared/2", "token", ttl=3600)
    id_ = f"{client.get('shared/1').lease:x}"
    assert "Delete the key instead, or use --force" in terminal.call("lease", "revoke", id_, code=1)
    assert "Put the key again" in terminal.call("lease", "keep-alive", id_, "--once", code=1)
    assert client.range("shared/", prefix=True).count == 2
    assert "keepalived" in terminal.call("lease", "keep-alive", id_, "--once", "--force")
    assert terminal.call("lease", "revoke", id_, "--force") == f"lease {id_} revoked\n"
    assert client.range("shared/", prefix=True).count == 0


@pytest.mark.failover
def test_keep_alive_outlives_the_leader_and_ends_with_the_lease(
    terminal: Terminal, client: Client, raftkv_cluster: LocalCluster
) -> None:
    lease = client.grant_lease(10)
    renewed = f"lease {lease.id:016x} keepalived with TTL(10)"
    keeping = terminal.start("lease", "keep-alive", f"{lease.id:x}")
    assert lines(keeping, 1) == [renewed]
    raftkv_cluster.kill("leader")
    # Four renewals take longer than the lease's time to live.
    assert lines(keeping, 4) == [renewed] * 4
    assert lease.id in leases(client)
    client.revoke_lease(lease.id)
    code, out, error = ended(keeping)
    assert code == 1
    assert error == ""
    assert out.endswith(f"lease {lease.id:016x} expired or revoked.\n")


def test_keep_alive_ends_clean_on_ctrl_c_and_leaves_the_lease(terminal: Terminal, client: Client) -> None:
    lease = client.grant_lease(100)
    keeping = terminal.start("lease", "keep-alive", f"{lease.id:x}", "-o", "json")
    assert json.loads(lines(keeping, 1)[0])["TTL"] == 100
    keeping.send_signal(signal.SIGINT)
    assert ended(keeping) == BY_CTRL_C
    assert lease.id in leases(client)
    client.revoke_lease(lease.id)


# --- watch ------------------------------------------------------------------------------------------------------------


@pytest.mark.failover
def test_a_watch_loses_nothing_while_leaders_die(
    terminal: Terminal, client: Client, raftkv_cluster: LocalCluster
) -> None:
    first = client.put("w/start", "").revision
    watching = terminal.start("watch", "w/", "--prefix", "--rev", str(first + 1), "-o", "json")
    written = []
    for number in range(60):
        if number in (20, 40):
            gone = raftkv_cluster.kill("leader")[0]
        written.append((client.put(f"w/{number % 3}", str(number)).revision, str(number)))
        if number in (30, 50):
            raftkv_cluster.restart(gone)
    seen: list[tuple[int, str]] = []
    while len(seen) < len(written):
        (line,) = lines(watching, 1)
        assert line, f"seen {len(seen)} of {len(written)}, not: {sorted(set(written) - set(seen))}, {watching.poll()}"
        answer: dict[str, Any] = json.loads(line)
        seen += [(each["kv"]["mod_revision"], _text(each["kv"]["value"])) for each in answer["Events"]]
        assert answer["Header"]["revision"] >= seen[-1][0]
    assert seen == written
    watching.send_signal(signal.SIGINT)
    assert ended(watching) == BY_CTRL_C


def test_a_watch_shows_what_it_is_asked_for(terminal: Terminal, client: Client) -> None:
    begin = client.put("f/a", "1").revision
    client.put("f/a", "2")
    client.delete("f/a")
    client.put("f/b", "\n")
    expected = {
        # Each event has a line for its type, its key and its value. --prev-kv adds the previous key and value.
        ("--filter", "nodelete"): ["PUT", "f/a", "1", "PUT", "f/a", "2", "PUT", "f/b", "", ""],
        ("--filter", "noput", "--prev-kv"): ["DELETE", "f/a", "2", "f/a", ""],
        ("--hex", "--filter", "noput"): ["DELETE", r"\x66\x2f\x61", ""],
    }
    for options, shown in expected.items():
        watching = terminal.start("watch", "f/", "--prefix", "--rev", str(begin), *options)
        assert lines(watching, len(shown)) == shown
        watching.terminate()
    watching = terminal.start("watch", "f/a", "f/c", "--rev", str(begin), "-o", "table")
    # The table has three lines of frame and heading, four events, and a closing line.
    table = lines(watching, 8)
    assert [line.split()[1] for line in table if line.startswith("| ")] == ["EVENT", "PUT", "PUT", "DELETE", "PUT"]


def test_a_watch_tells_an_expired_key_in_its_table(terminal: Terminal, client: Client) -> None:
    # The TTL is long enough to attach a key to the lease, even on a busy machine.
    lease = client.grant_lease(6)
    begin = client.put("expiring", "1", lease=lease.id).revision
    watching = terminal.start("watch", "expiring", "--rev", str(begin), "--filter", "noput", "-o", "table")
    assert "EXPIRE" in lines(watching, 4)[3]


def test_a_watch_of_history_that_is_gone_says_from_where_on(terminal: Terminal, client: Client) -> None:
    begin = client.put("c", "1").revision
    now = client.put("c", "2").revision
    client.compact(now)
    # After a linearizable read, the node has applied the compaction.
    for endpoint in client.endpoints:
        with Client(endpoint) as one:
            one.get("c")
    error = terminal.run("watch", "c", "--rev", str(begin), code=1)
    assert f"history before revision {now} is gone: watch from --rev {now} on" in error
    watching = terminal.start("watch", "c", "--rev", str(begin), "-o", "json")
    code, out, _ = ended(watching)
    answer = json.loads(out)
    assert code == 1
    assert answer["Canceled"] is True
    assert answer["CompactRevision"] == now


def test_a_watch_ends_when_its_reader_has_closed_the_pipe(terminal: Terminal, client: Client) -> None:
    begin = client.put("pipe", "0").revision
    watching = terminal.start("watch", "pipe", "--rev", str(begin))
    assert lines(watching, 3) == ["PUT", "pipe", "0"]
    assert watching.stdout is not None
    watching.stdout.close()
    client.put("pipe", "1")
    assert watching.wait(100) == 1
    assert watching.stderr is not None
    assert watching.stderr.read() == ""


@pytest.mark.failover
def test_a_watch_runs_a_command_for_each_change_while_leaders_die(
    terminal: Terminal, client: Client, raftkv_cluster: LocalCluster
) -> None:
    begin = client.put("c/0", "0").revision
    watching = terminal.start(
        *("watch", "c/", "--prefix", "--rev", str(begin), "--", "sh", "-c", 'echo "$ETCD_WATCH_KEY" >> ran')
    )
    wait_for(terminal, "ran")
    for number in range(1, 12):
        if number == 5:
            gone = raftkv_cluster.kill("leader")[0]
        client.put(f"c/{number}", "x")
    expected = [f'"c/{number}"' for number in range(12)]
    until(lambda: wait_for(terminal, "ran").splitlines() == expected, "all commands, in order")
    raftkv_cluster.restart(gone)
    watching.send_signal(signal.SIGINT)
    code, out, error = ended(watching)
    assert code == 130
    assert error == ""
    assert out.splitlines() == [word for n in range(12) for word in ("PUT", f"c/{n}", "x" if n else "0")]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_ends_a_watch_with_its_command(terminal: Terminal, client: Client, number: signal.Signals) -> None:
    begin = client.put("s", "1").revision
    script = 'trap "echo asked; exit 3" INT TERM; echo $$ > inner; touch started; while :; do sleep 0.1; done'
    watching = terminal.start("watch", "s", "--rev", str(begin), "--", "sh", "-c", script)
    wait_for(terminal, "started")
    watching.send_signal(number)
    # The shell may report on stderr how its `sleep` ended, so stderr is not checked.
    code, out, _ = ended(watching)
    assert code == 128 + number
    assert out == "PUT\ns\n1\nasked\n"
    assert not runs(int(wait_for(terminal, "inner")))


def test_a_value_that_no_environment_can_hold_ends_the_watch(terminal: Terminal, client: Client) -> None:
    """The command gets the value in a variable, and Linux allows only 128 KiB for one."""
    begin = client.put("large", "x" * 300_000).revision
    error = terminal.run("watch", "large", "--rev", str(begin), "--", "true", code=1)
    assert error.startswith(f'Error: true cannot be run for PUT of "large" in revision {begin}, with 300')
    assert error.count("\n") == 1


# --- lock -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_a_lock_is_given_back_at_a_signal(terminal: Terminal, client: Client, number: signal.Signals) -> None:
    before = leases(client)
    name = f"l/{number.name}"
    holder = terminal.start("lock", name)
    key, value = lines(holder, 2)
    assert key.startswith(name + "/")
    assert value == ""
    assert client.get(key) is not None
    waiter = terminal.start("lock", name)
    until(lambda: client.range(name, prefix=True).count == 2, "the waiter's key")
    holder.send_signal(number)
    assert ended(holder) == (0, "", "")
    assert client.get(key) is None
    second, _ = lines(waiter, 2)
    assert second.startswith(name + "/")
    waiter.terminate()
    assert ended(waiter)[0] == 0
    assert not left_behind(client, before)


def test_an_interrupted_waiter_leaves_the_queue(terminal: Terminal, client: Client) -> None:
    """A waiter that is signalled or gives up removes its key and its lease, and never runs its command."""
    # The TTL is so long that a lease that is not revoked still exists at the end.
    lock = ("lock", "busy", "--ttl", "600")
    with client.lock("busy", ttl=30):
        before = leases(client)

        def has_left() -> bool:
            return client.range("busy/", prefix=True).count == 1 and not left_behind(client, before)

        for number in (signal.SIGINT, signal.SIGTERM):
            waiter = terminal.start(*lock, "--", "touch", "ran")
            until(lambda: client.range("busy/", prefix=True).count == 2, "the waiter's key")
            waiter.send_signal(number)
            assert ended(waiter) == (128 + number, "", "")
            until(has_left, "what the waiter gave back")
        error = terminal.run(*lock, "--wait", "300ms", "--", "touch", "ran", code=124)
        holder = f"it is held by '{socket.gethostname()}:{os.getpid()}'"
        assert error == f"Error: busy was not free within 0.3 s: {holder}\n"
        # Without a command, giving up is an ordinary failure.
        assert terminal.run(*lock, "--wait", "300ms", code=1) == error
        error = terminal.run(*lock, "--wait", "0", "--", "touch", "ran", code=124)
        assert error == f"Error: busy is not free: {holder}\n"
        until(has_left, "what the others gave back")
    assert not (terminal.directory / "ran").exists()


def test_a_command_gets_its_locks_variables_and_its_exit_code_is_returned(terminal: Terminal, client: Client) -> None:
    before = leases(client)
    shown = terminal.run("lock", "env", "--ttl", "5", "--", "env")
    variables = dict(line.split("=", 1) for line in shown.splitlines() if "=" in line)
    assert variables["RAFTKV_LOCK_KEY"].startswith("env/")
    assert variables["ETCD_LOCK_KEY"] == variables["RAFTKV_LOCK_KEY"]
    assert variables["ETCD_LOCK_REV"] == variables["RAFTKV_FENCE"]
    assert variables["RAFTKV_GUARD"] == f"{variables['RAFTKV_LOCK_KEY']}:{variables['RAFTKV_FENCE']}"
    later = terminal.run("lock", "env", "--", "sh", "-c", "echo $RAFTKV_FENCE")
    assert int(later) > int(variables["RAFTKV_FENCE"])
    assert terminal.run("lock", "env", "--", "sh", "-c", "echo out; echo err >&2; exit 7", code=7) == "err\n"
    terminal.run("lock", "env", "--", "sh", "-c", "kill -9 $$", code=137)
    assert terminal.run("lock", "env", "--", "nosuch", code=127) == "Error: nosuch: command not found\n"
    plain = terminal.directory / "plain"
    plain.write_text("")
    assert "cannot be executed" in terminal.run("lock", "env", "--", str(plain), code=126)
    plain.chmod(0o755)
    plain.write_text("#!/nonexistent/interpreter\n")
    assert "No such file" in terminal.run("lock", "env", "--", str(plain), code=127)
    assert not left_behind(client, before)


def test_a_guarded_deletion_of_a_range_spares_its_own_lock(terminal: Terminal, client: Client) -> None:
    with client.lock("catalog") as lock:
        guard = f"{lock.key.decode()}:{lock.fence}"
        advice = "Rename the lock or the data"

        assert advice in terminal.call("del", "catalog/", "--prefix", "--guard", guard, code=1)
        assert advice in terminal.call("txn", "--guard", guard, stdin="\ndel catalog/ --prefix\n\n\n", code=1)
        assert client.get(lock.key)


def test_guarded_writes_end_with_the_lock(terminal: Terminal, client: Client) -> None:
    """Writes with a lock's guard succeed while the lock is held, and are refused after its release."""
    raftkv = f"{sys.executable} -m raftkv"
    script = f"""
        {raftkv} put g/k under --guard "$RAFTKV_GUARD" && echo "$RAFTKV_GUARD" &&
        {raftkv} del g/other --guard "$RAFTKV_GUARD"
    """
    ok, guard, deleted = terminal.run("lock", "g/lock", "--", "sh", "-c", script).splitlines()
    assert ok == "OK"
    assert deleted == "0"
    for words in (["put", "g/k", "late"], ["del", "g/k"]):
        assert "lock lost: g/lock/" in terminal.call(*words, "--guard", guard, code=1)
    put = 'version("g/k") > "0"\n\nput g/k late\n\n'
    assert "lock lost: g/lock/" in terminal.call("txn", "--guard", guard, stdin=put, code=1)
    with client.lock("g/lock") as lock:
        held = f"{lock.key.decode()}:{lock.fence}"
        assert terminal.call("txn", "--guard", held, stdin=put) == "SUCCESS\n\nOK\n"
        # With several guards, all must hold.
        assert "lock lost" in terminal.call("put", "g/k", "x", "--guard", held, "--guard", guard, code=1)
    item = client.get("g/k")
    assert item is not None
    assert item.value == b"late"


# Scripts that run until they are signalled. At SIGTERM, `LOOP` exits, and `DEAF` only creates the file `asked`.
LOOP = 'trap "echo terminated; exit 5" TERM; touch started; while :; do sleep 0.1; done'
DEAF = 'trap ": > asked" TERM; touch started; while :; do sleep 0.1; done'


def test_a_command_whose_lock_is_lost_gets_sigterm(terminal: Terminal, client: Client) -> None:
    holder = terminal.start("lock", "lost", "--ttl", "6", "--", "sh", "-c", LOOP)
    wait_for(terminal, "started")
    (item,) = client.range("lost/", prefix=True).items
    client.revoke_lease(item.lease)
    code, out, error = ended(holder)
    assert code == 125
    assert out == "terminated\n"
    assert "the lock was lost; sending SIGTERM to the command" in error
    assert f"Error: {item.key.decode()} is not held: " in error


def test_a_command_that_ignores_sigterm_is_killed_with_its_children(terminal: Terminal, client: Client) -> None:
    """Both the shell and its child survive SIGTERM, so only SIGKILL after the grace period can end them."""
    # The child inherits the ignored signal, and the shell then sets its own trap. The child's output is closed, so that
    # a surviving child cannot keep `ended` waiting.
    script = f"trap '' TERM; sleep 1000 >&- 2>&- & echo $! > inner; {DEAF}"
    holder = terminal.start("lock", "deaf", "--ttl", "6", "--grace", "4s", "--", "sh", "-c", script)
    wait_for(terminal, "started")
    inner = int(wait_for(terminal, "inner"))
    (item,) = client.range("deaf/", prefix=True).items
    # The lock is lost, although its lease still exists.
    client.delete(item.key)
    assert ended(holder)[0] == 125
    assert (terminal.directory / "asked").exists()
    wait_gone([inner])
    assert item.lease not in leases(client)


def test_signals_go_to_the_command(terminal: Terminal, client: Client) -> None:
    before = leases(client)
    holder = terminal.start("lock", "passed", "--", "sh", "-c", LOOP)
    wait_for(terminal, "started")
    holder.send_signal(signal.SIGTERM)
    assert ended(holder)[:2] == (5, "terminated\n")
    # Without a shell, which can lose a SIGINT that arrives between two of its commands.
    holder = terminal.start("lock", "passed", "--", "sleep", "1000")
    until(lambda: [each.name() for each in psutil.Process(holder.pid).children()] == ["sleep"], "the command's start")
    holder.send_signal(signal.SIGINT)
    assert ended(holder) == (130, "", "")
    assert not left_behind(client, before)


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's PR_SET_PDEATHSIG")
def test_a_command_does_not_outlive_the_process_that_keeps_its_lock(terminal: Terminal, client: Client) -> None:
    holder = terminal.start("lock", "orphan", "--ttl", "600", "--", "sh", "-c", f"echo $$ > inner; {LOOP}")
    wait_for(terminal, "started")
    holder.kill()
    inner = int((terminal.directory / "inner").read_text())
    wait_gone([inner])
    # Other tests count leases.
    client.revoke_lease(client.range("orphan/", prefix=True).items[0].lease)


@pytest.mark.failover
def test_a_lock_excludes_others_while_leaders_die(
    terminal: Terminal, client: Client, raftkv_cluster: LocalCluster
) -> None:
    """Ten commands each add one to a number in a file, not atomically, while the leader is killed twice."""
    (terminal.directory / "sum").write_text("0")
    # The second and the fourth command hold the lock until the leader has been killed.
    script = "n=$(cat sum); sleep 0.2; while [ -e hold$n ]; do sleep 0.05; done; echo $((n + 1)) > sum"
    for done in (1, 3):
        (terminal.directory / f"hold{done}").touch()
    holders = [terminal.start("lock", "sum", "--ttl", "30", "--", "sh", "-c", script) for _ in range(10)]
    for done in (1, 3):
        until(lambda done=done: int(wait_for(terminal, "sum") or 0) >= done, "the commands are under way")
        gone = raftkv_cluster.kill("leader")[0]
        raftkv_cluster.wait_leader(other_than=gone, timeout_s=30)
        (terminal.directory / f"hold{done}").unlink()
        raftkv_cluster.restart(gone)
    for holder in holders:
        assert ended(holder) == (0, "", "")
    assert int((terminal.directory / "sum").read_text()) == 10
    assert client.range("sum/", prefix=True).count == 0


def test_a_stopped_holder_does_not_go_on(terminal: Terminal, client: Client) -> None:
    """The holder is stopped for longer than the ttl. When it continues, another client has the lock."""
    holder = terminal.start("lock", "stopped", "--ttl", "6", "--", "sh", "-c", LOOP)
    wait_for(terminal, "started")
    holder.send_signal(signal.SIGSTOP)
    with client.lock("stopped", ttl=30, timeout=60) as lock:
        assert lock.held
        holder.send_signal(signal.SIGCONT)
        code, out, error = ended(holder)
        assert code == 125
        assert out == "terminated\n"
        assert "the lock was lost" in error
        assert lock.held


# --- elect ------------------------------------------------------------------------------------------------------------


def test_an_election_with_an_observer(terminal: Terminal, client: Client, raftkv_cluster: LocalCluster) -> None:
    """The observer prints each leader.

    The second candidate takes over although a node dies, and then loses its lease.
    """
    before = leases(client)
    looking = terminal.start("elect", "e", "--listen")
    first = terminal.start("elect", "e", "one")
    key, value = lines(first, 2)
    assert key[:2] == "e/"
    assert value == "one"
    assert lines(looking, 2) == [key, "one"]
    second = terminal.start("elect", "e", "two", "-o", "json")
    until(lambda: client.range("e/", prefix=True).count == 2, "the second candidate")
    raftkv_cluster.kill("leader")
    first.send_signal(signal.SIGINT)
    assert ended(first) == (0, "", "")
    shown = json.loads(lines(second, 1)[0])["kvs"][0]
    assert _text(shown["value"]) == "two"
    assert lines(looking, 2) == [_text(shown["key"]), "two"]
    client.revoke_lease(shown["lease"])
    code, out, error = ended(second)
    assert code == 1
    assert out == ""
    assert error.startswith(f"Error: {_text(shown['key'])} is not held: ")
    looking.send_signal(signal.SIGINT)
    assert ended(looking) == BY_CTRL_C
    assert not left_behind(client, before)
