"""Programs for python-etcd3 in several processes: failover, and a rolling switch from that library.

All clusters have three real nodes. `etcd.sdk` is the raftkv client inside the adapter's client. It discovers the other
members in the background, which the tests await with `len(etcd.sdk.endpoints) == 3`.
"""

import contextlib
import json
import subprocess
import sys

import pytest

from raftkv.integrations import etcd3
from tests.support import ROOT
from tests.support.clusters import running_cluster
from tests.support.kinds import ALL_KINDS
from tests.support.ports import own_port
from tests.support.waiting import until

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.timeout(300)]

CONNECT = """
import fcntl, json, sys, time
from raftkv.integrations import etcd3
from tests.support.waiting import until

etcd3._callbacks.HOLD_S = 60  # a failover may take long on a busy machine
etcd = etcd3.client(*sys.argv[1].split(":"), timeout=60)
etcd.get("count")
until(lambda: len(etcd.sdk.endpoints) == 3)
witness = open(sys.argv[2], "w")  # the kernel's lock on it fails if two processes hold the cluster's
"""
# The holder keeps the lock "job" until it is killed.
HOLDER = """
with etcd.lock("job", ttl=10) as lock:
    fcntl.flock(witness, fcntl.LOCK_EX | fcntl.LOCK_NB)
    print("ready", flush=True)
    while lock.refresh()[0].TTL:
        time.sleep(0.5)
"""
TURNS = 15
# A worker increments "count" `TURNS` times under that lock. It prints the values that its iterator and its callback
# have seen.
WORKER = f"""
called = []
etcd.add_watch_callback("count", lambda response: called.extend(int(event.value) for event in response.events))
revisions = []
for key in ("count", "/locks/job", "quiet"):
    etcd.add_watch_callback(key, lambda response: revisions.extend(event.mod_revision for event in response.events))
events, cancel = etcd.watch("count")
print("ready", flush=True)
for _ in range({TURNS}):
    with etcd.lock("job", ttl=20):
        fcntl.flock(witness, fcntl.LOCK_EX | fcntl.LOCK_NB)
        old = etcd.get("count")[0]
        while True:
            try:
                etcd.replace("count", old, str(int(old) + 1))
                break
            except etcd3.exceptions.ConnectionFailedError:
                assert sys.argv[3] != "raftkv", "only etcd leaves the outcome of a write unknown"
        time.sleep(0.05)
        fcntl.flock(witness, fcntl.LOCK_UN)
iterated = []
for event in events:
    iterated.append(int(event.value))
    if iterated[-1] == 3 * {TURNS}:
        cancel()
until(lambda: len(called) >= len(iterated))
assert sys.argv[3] == "etcd" or (so_far := revisions[:]) == sorted(so_far), "callbacks are out of order"
print(json.dumps([iterated, called]))
"""


@contextlib.contextmanager
def program(code, *arguments):
    """Run Python code in a process during the block, which begins once the process has printed "ready"."""
    command = [sys.executable, "-c", code, *map(str, arguments)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=ROOT) as process:
        try:
            assert process.stdout.readline() == "ready\n"
            yield process
        finally:
            process.kill()


@pytest.mark.parametrize("kind", ALL_KINDS)
def test_the_holder_and_the_leader_are_killed(kind, tmp_path):
    """Three workers wait for a lock whose holder dies together with the leader. Each sees every increment once.

    Each program is given only the first leader's address. A second leader dies while the workers take turns.
    """
    with (
        running_cluster(kind, tmp_path / "cluster") as cluster,
        etcd3.client(cluster.endpoints, timeout=60) as etcd,
        contextlib.ExitStack() as stack,
    ):
        etcd.put("count", "0")
        arguments = (cluster.leader(), tmp_path / "witness", kind)
        holder = stack.enter_context(program(CONNECT + HOLDER, *arguments))
        workers = [stack.enter_context(program(CONNECT + WORKER, *arguments)) for _ in range(3)]
        lease = etcd.get("/locks/job")[1].lease_id
        # The holder's refreshes keep the lock for longer than its TTL of 10 s.
        with pytest.raises(etcd3.exceptions.WatchTimedOut):
            etcd.watch_once("/locks/job", timeout=12)
        assert etcd.get("count")[0] == b"0"
        assert etcd.get("/locks/job")[1].lease_id == lease

        cluster.kill(leader := cluster.leader())
        holder.kill()
        until(lambda: int(etcd.get("count")[0]) >= 3)
        cluster.restart(leader)
        cluster.kill(cluster.leader())

        for worker in workers:
            assert json.loads(worker.communicate(timeout=120)[0]) == [list(range(1, 3 * TURNS + 1))] * 2
        assert etcd.get("/locks/job") == (None, None)


# etcd-sdk-python is python-etcd3's code for today's protobuf. Its messages clash with ours, so it has its own process.
OLD_PROGRAM = """
import sys, pyetcd
lock = pyetcd.client(*sys.argv[1].split(":")).lock("job", ttl=600)
print("ready", flush=True)
for line in sys.stdin:
    print(lock.acquire(0) if line == "acquire\\n" else lock.release(), flush=True)
"""


def test_old_and_new_programs_exclude_each_other(raftkv_cluster):
    def old(step):
        print(step, file=process.stdin, flush=True)
        return process.stdout.readline().strip()

    with etcd3.client(raftkv_cluster.endpoints) as etcd, program(OLD_PROGRAM, raftkv_cluster.endpoints[0]) as process:
        lock = etcd.lock("job", ttl=600)
        assert old("acquire") == "True"
        assert lock.acquire(0) is False
        assert lock.release() is False
        assert old("release") == "True"

        assert lock.acquire(0) is True
        assert old("acquire") == "False"
        assert old("release") == "False"
        assert lock.release() is True


def test_members_come_and_go(tmp_path):
    with running_cluster("raftkv", tmp_path) as cluster, etcd3.client(cluster.endpoints) as etcd:
        first, second = ([f"http://127.0.0.1:{own_port()}"] for _ in range(2))
        member = etcd.add_member(first)
        assert member.peer_urls == first
        member.update(second)
        assert [each.peer_urls for each in etcd.members if each.id == member.id] == [second]
        member.remove()
        assert member.id not in [each.id for each in etcd.members]


def test_calls_about_one_node_do_not_fail_over_to_a_discovered_one(raftkv_cluster):
    with etcd3.client(raftkv_cluster.endpoint("n1")) as etcd:
        etcd.status()
        until(lambda: len(etcd.sdk.endpoints) == 3)
        raftkv_cluster.kill("n1")
        assert etcd.get("none") == (None, None)
        for call in (etcd.status, etcd.hash, etcd.defragment):
            with pytest.raises(etcd3.exceptions.ConnectionFailedError, match=raftkv_cluster.endpoint("n1")):
                call()


@pytest.mark.parametrize("hosts", [["n1"], ["n1", "n2"], ["n2", "n1"]], ids=" ".join)
def test_status_does_not_wait_for_a_frozen_member(raftkv_cluster, hosts):
    with etcd3.client([raftkv_cluster.endpoint(name) for name in hosts], timeout=60) as etcd:
        etcd.get("none")
        until(lambda: len(etcd.sdk.endpoints) == 3)
        raftkv_cluster.pause("n2")
        failures = etcd.sdk.stats().failures
        assert all(etcd.status().raft_term for _ in range(3))
        # A call that had waited until the frozen member's connection was given up would count as a failure.
        assert etcd.sdk.stats().failures == failures
