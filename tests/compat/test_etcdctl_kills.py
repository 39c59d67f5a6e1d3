"""Debian's etcdctl goes on watching, locking, electing and keeping leases alive while members are killed.

The tests run on three real raftkv nodes, and again on etcd 3.4 and 3.5. They share that cluster, and each test keeps
its keys under its own `prefix`. `killable_cluster` is that cluster, and its `kill_leaders(n)` kills the leader, waits
for a successor and restarts the old leader, n times.

`etcdctl(...)` returns the output of a command that must succeed, and `put_surely` repeats a put until it succeeds.
`running` runs etcdctl in the background during a block. Its `lines` are the output so far, and its `wait` waits until
they meet a condition. `etcdctl lock` prints its key once it has the lock, and `etcdctl elect` prints its key and value
once it leads. `wait_queued` waits until a lock or an election has two contenders, and `grant` returns the ID of a new
lease with that TTL.
"""

from __future__ import annotations

import json
from typing import Any

import pytest

from tests.compat.running import Running, grant, running, wait_queued
from tests.support.clusters import Cluster, Etcdctl, put_surely
from tests.support.waiting import until

pytestmark = [pytest.mark.system, pytest.mark.integration, pytest.mark.failover]


def events(watch: Running) -> list[dict[str, Any]]:
    """Return the events that a watch with `-w json` has printed. A deletion has the type 1."""
    return [event for line in list(watch.lines) for event in json.loads(line).get("Events") or []]


def test_a_watch_loses_and_repeats_nothing(killable_cluster: Cluster, etcdctl: Etcdctl, prefix: str) -> None:
    """A key is written twelve times and deleted, while the leader is killed and restarted three times."""
    first = etcdctl.json("put", f"{prefix}k", "before")["header"]["revision"]
    with running(killable_cluster, "watch", prefix, "--prefix", f"--rev={first}", "--prev-kv", "-w", "json") as watch:
        watch.wait(lambda _: len(events(watch)) == 1)
        for number in range(12):
            if number % 4 == 1:
                victim = killable_cluster.leader()
                killable_cluster.kill(victim)
            put_surely(etcdctl, f"{prefix}k", str(number))
            if number % 4 == 3:
                killable_cluster.restart(victim)
        etcdctl("del", f"{prefix}k")
        watch.wait(lambda _: any(event.get("type") == 1 for event in events(watch)))
        seen = events(watch)
    revisions = [event["kv"]["mod_revision"] for event in seen]
    assert revisions == sorted(set(revisions))
    # Consecutive versions show that each put has exactly one event. The last event is the deletion.
    versions = [event["kv"].get("version") for event in seen[:-1]]
    assert versions == list(range(1, len(versions) + 1)), "each write of the key, once"
    # Each event's previous pair is that of the event before it.
    before = [event["prev_kv"]["mod_revision"] for event in seen[1:]]
    assert before == revisions[:-1]


def test_watches_of_one_stream_go_on(killable_cluster: Cluster, etcdctl: Etcdctl, prefix: str) -> None:
    """An interactive etcdctl has two watches on one stream. Both outlast two leaders, and a third can be added.

    `say` types a command, and `settled` waits until the commands so far have been carried out.
    """
    with running(killable_cluster, "watch", "-i") as watch:
        watch.say(f"watch {prefix}a")
        watch.say(f"watch {prefix}b --prefix --prev-kv")
        watch.settled()
        etcdctl("put", f"{prefix}b", "b-first")
        watch.wait(lambda lines: "b-first" in lines)
        killable_cluster.kill_leaders(2)
        put_surely(etcdctl, f"{prefix}a", "a-last")
        put_surely(etcdctl, f"{prefix}b", "b-last")
        lines = watch.wait(lambda lines: "a-last" in lines and lines.count("b-last") >= 1)
        watch.say(f"watch {prefix}c")
        watch.settled()
        etcdctl("put", f"{prefix}c", "c-last")
        lines = watch.wait(lambda lines: "c-last" in lines)
    # It is printed as the value of its own event, and as the previous value in the next event.
    assert lines.count("b-first") == 2


def test_a_lease_is_kept_alive_and_then_runs_out(killable_cluster: Cluster, etcdctl: Etcdctl, prefix: str) -> None:
    """`lease keep-alive` prints a line for each renewal, and renews twice after each of two kills of the leader.

    The key stays while that command runs, and goes afterwards.
    """
    lease = grant(etcdctl, 9)
    etcdctl("put", f"{prefix}k", "v", f"--lease={lease}")
    with running(killable_cluster, "lease", "keep-alive", lease) as keeper:
        keeper.wait(lambda lines: lines)
        for _ in range(2):
            killable_cluster.kill_leaders(1)
            keeper.lines.clear()
            keeper.wait(lambda lines: len(lines) >= 2)
        assert etcdctl("get", f"{prefix}k", "--print-value-only") == "v\n"
        assert set(keeper.lines) == {f"lease {lease} keepalived with TTL(9)"}
    until(lambda: etcdctl("get", f"{prefix}k") == "")


def test_leases_outlive_leaders_and_all_members_tell_the_same(
    killable_cluster: Cluster, etcdctl: Etcdctl, prefix: str
) -> None:
    """After two changes of the leader, every member knows a long lease, and a short lease still expires."""
    lasting = grant(etcdctl, 500)
    etcdctl("put", f"{prefix}lasting", "v", f"--lease={lasting}")
    brief = grant(etcdctl, 6)
    etcdctl("put", f"{prefix}brief", "v", f"--lease={brief}")
    killable_cluster.kill_leaders(2)
    for endpoint in killable_cluster.endpoints:
        one = Etcdctl((endpoint,))
        assert f"{lasting}\n" in one("lease", "list")
        look = one.json("lease", "timetolive", lasting, "--keys")
        assert look["granted-ttl"] == 500
        assert len(look["keys"]) == 1
        assert 400 < look["ttl"] <= 500
    until(lambda: etcdctl("get", f"{prefix}brief") == "")
    assert etcdctl("lease", "timetolive", brief) == f"lease {brief} already expired\n"
    assert etcdctl("get", f"{prefix}lasting", "--print-value-only") == "v\n"


def test_a_lock_stays_held(killable_cluster: Cluster, etcdctl: Etcdctl, prefix: str) -> None:
    """The waiter gets the lock only when the holder exits, and not through two changes of the leader."""
    with running(killable_cluster, "lock", f"{prefix}l") as holder:
        holder.wait(lambda lines: lines)
        with running(killable_cluster, "lock", f"{prefix}l") as waiter:
            wait_queued(etcdctl, f"{prefix}l")
            killable_cluster.kill_leaders(2)
            assert waiter.lines == []
            assert holder.process.poll() is None
            holder.close()
            waiter.wait(lambda lines: lines)
            assert waiter.lines[0].startswith(f"{prefix}l/")


def test_the_lock_of_a_dead_holder_passes_on(killable_cluster: Cluster, etcdctl: Etcdctl, prefix: str) -> None:
    with running(killable_cluster, "lock", "--ttl=3", f"{prefix}l") as holder:
        holder.wait(lambda lines: lines)
        with running(killable_cluster, "lock", "--ttl=10", f"{prefix}l") as waiter:
            wait_queued(etcdctl, f"{prefix}l")
            # After SIGKILL, the holder cannot revoke its lease, so the new leader must expire it.
            holder.process.kill()
            killable_cluster.kill_leaders(1)
            waiter.wait(lambda lines: lines)
            assert etcdctl("get", f"{prefix}l/", "--prefix", "--keys-only").split() == [waiter.lines[0]]


def test_a_lock_around_a_command(raftkv_or_etcd: Cluster, etcdctl: Etcdctl, prefix: str) -> None:
    """The command gets the lock's key and revision in its environment. The lock is released although it fails."""
    done = etcdctl.run("lock", f"{prefix}l", "--", "sh", "-c", 'echo "$ETCD_LOCK_KEY $ETCD_LOCK_REV"; exit 7')
    assert done.returncode == 1
    assert done.stderr == "Error: exit status 7\n"
    key, revision = done.stdout.split()
    assert key.startswith(f"{prefix}l/")
    assert int(revision) > 0
    assert etcdctl("get", f"{prefix}l/", "--prefix") == ""


def test_an_election_outlives_leaders(killable_cluster: Cluster, etcdctl: Etcdctl, prefix: str) -> None:
    """The second candidate wins only when the first exits, and the observer (`elect -l`) sees both winners."""
    name = f"{prefix}e"
    with (
        running(killable_cluster, "elect", name, "first") as first,
        running(killable_cluster, "elect", "-l", name) as observer,
    ):
        first.wait(lambda lines: "first" in lines)
        observer.wait(lambda lines: "first" in lines)
        with running(killable_cluster, "elect", name, "second") as second:
            wait_queued(etcdctl, name)
            killable_cluster.kill_leaders(2)
            assert "second" not in second.lines
            first.close()
            second.wait(lambda lines: "second" in lines)
            observer.wait(lambda lines: "second" in lines)


def test_a_dead_candidate_is_followed_by_the_next(killable_cluster: Cluster, etcdctl: Etcdctl, prefix: str) -> None:
    """Either candidate wins, and is killed. When its lease ends after a change of the Raft leader, the other wins.

    etcdctl's candidates have a lease of 60 s. The test revokes that lease instead of waiting for its expiry.
    """
    name = f"{prefix}e"
    with (
        running(killable_cluster, "elect", name, "first") as first,
        running(killable_cluster, "elect", name, "second") as second,
    ):
        wait_queued(etcdctl, name)
        until(lambda: "first" in first.lines or "second" in second.lines)
        leader, follower = (first, second) if "first" in first.lines else (second, first)
        leader.process.kill()
        oldest = etcdctl.json("get", f"{name}/", "--prefix", "--sort-by=CREATE", "--limit=1")["kvs"][0]
        killable_cluster.kill_leaders(1)
        etcdctl("lease", "revoke", f"{oldest['lease']:x}")
        follower.wait(lambda lines: "first" in lines or "second" in lines)
