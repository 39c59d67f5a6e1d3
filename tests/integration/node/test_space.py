"""The quota and the disk of real nodes: what fills them, what makes room again, and what the statuses report.

Each test starts its own cluster, most with a quota of a few MiB. Unless --auto-compaction-retention is 0, the leader
compacts old history when the database nears its quota.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import raftkv
from raftkv.client.results import Status
from raftkv.local import LocalCluster
from raftkv.local.supervisor import NODE_COMMAND
from tests.support import ROOT
from tests.support.clusters import etcdctl_environment
from tests.support.waiting import until

pytestmark = pytest.mark.integration
Clusters = Callable[..., LocalCluster]

MIB = 1 << 20


def statuses(client: raftkv.Client) -> list[Status]:
    found = [each.status for each in client.cluster.status()]
    return [each for each in found if each is not None]


def fill(client: raftkv.Client) -> None:
    """Write one key, 3 MB in all."""
    for _ in range(30):
        client.put("busy", b"x" * 100_000)


@pytest.mark.full
def test_one_busy_key_never_fills_the_quota(raftkv_cluster_factory: Clusters) -> None:
    """Old history is compacted before a write is refused. The latest revisions and other keys stay."""
    cluster = raftkv_cluster_factory(nodes=3, arguments=("--quota-backend-bytes", str(4 * MIB)))
    with raftkv.Client(cluster.endpoints, timeout=30) as client:
        first = client.put("other", "stays").revision
        value = b"x" * 100_000
        # These 20 MB are about five times the quota.
        for _ in range(200):
            last = client.put("busy", value).revision
        assert client.maintenance.alarms() == ()
        assert client.get("busy", revision=last - 1) is not None
        assert client.get("other").value == b"stays"
        with pytest.raises(raftkv.Compacted):
            client.get("busy", revision=first)
        until(lambda: all(each.db_size_in_use < 4 * MIB for each in statuses(client)), "every node has room")


@pytest.mark.full
def test_the_disk_gets_back_what_history_took(raftkv_cluster_factory: Clusters) -> None:
    """After 100 MiB of writes to one key, the files shrink below half of that without a requested defragmentation."""
    cluster = raftkv_cluster_factory(nodes=1, arguments=("--quota-backend-bytes", str(4 * MIB)))
    with raftkv.Client(cluster.endpoints, timeout=30) as client:
        for _ in range(100):
            client.put("busy", b"x" * MIB)
        until(lambda: statuses(client)[0].db_size < 50 * MIB, "most of it was given back")


def test_the_quota_takes_what_fits_and_no_more(raftkv_cluster_factory: Clusters) -> None:
    """80 concurrent puts offer 20 MB to a quota of 8 MiB. Deleting, compacting, defragmenting and disarming helps."""
    cluster = raftkv_cluster_factory(nodes=3, arguments=("--quota-backend-bytes", str(8 * MIB)))
    size = 250_000
    refusals: set[str] = set()
    with raftkv.Client([cluster.endpoint("n1")], timeout=30) as client:

        def put(number: int) -> bool:
            try:
                client.put(f"key{number:03}", b"x" * size)
            except raftkv.RaftkvError as fault:
                refusals.add(str(fault).partition(" (")[0])
                return False
            return True

        with ThreadPoolExecutor(16) as threads:
            done = sum(threads.map(put, range(80)))
        # The overhead of the keys may cost the room of one value.
        assert (8 * MIB) // size - 1 <= done <= (8 * MIB) // size
        assert refusals == {"etcdserver: mvcc: database space exceeded"}
        # Every node reports the alarm at once, although only n1 was called.
        for name in cluster.names:
            with raftkv.Client([cluster.endpoint(name)], timeout=30) as own:
                assert [alarm.name for alarm in own.maintenance.alarms()] == ["NOSPACE"]
        for number in range(0, 80, 2):
            client.delete(f"key{number:03}")
        # This delete finds nothing, and only supplies the current revision.
        client.compact(client.delete("key002").revision)
        client.maintenance.defragment()
        client.maintenance.disarm()
        assert put(100)
        (own,) = statuses(client)
        # About half of the 8 MiB was deleted.
        assert own.db_size_in_use < 6 * MIB
        assert own.db_size < 8 * MIB


@pytest.mark.system
def test_the_manuals_recipe_for_a_full_database(raftkv_cluster_factory: Clusters) -> None:
    """The script of docs/operate/disk-space.md, with history that raftkv was told to keep."""
    arguments = ("--quota-backend-bytes", str(2 * MIB), "--auto-compaction-retention", "0")
    cluster = raftkv_cluster_factory(nodes=3, arguments=arguments)
    page = (ROOT / "docs" / "operate" / "disk-space.md").read_text()
    (recipe,) = [part.partition("```")[0] for part in page.split("```sh\n")[1:]]

    def run(script: str) -> subprocess.CompletedProcess[str]:
        environment = etcdctl_environment(cluster.endpoints)
        environment["PATH"] = os.pathsep.join((str(Path(sys.executable).parent), environment["PATH"]))
        return subprocess.run(
            ["bash", "-e", "-c", script], env=environment, capture_output=True, text=True, timeout=90, check=False
        )

    with raftkv.Client(cluster.endpoints, timeout=30) as client:
        # The recipe works each time.
        for _ in range(3):
            with pytest.raises(raftkv.RaftkvError, match="database space exceeded"):
                fill(client)
            assert "alarm:NOSPACE" in run("etcdctl alarm list").stdout
            done = run(recipe)
            assert done.returncode == 0, done.stderr
            assert client.put("busy", "1")
    for endpoint in cluster.endpoints:
        with raftkv.Client([endpoint], timeout=30) as client:
            # After this linearizable read, the node has applied the last write.
            client.get("busy")
    hashes = run("etcdctl endpoint hashkv").stdout.splitlines()
    assert len({line.rpartition(", ")[2] for line in hashes}) == 1


def test_history_is_kept_for_the_time_asked_for(raftkv_cluster_factory: Clusters) -> None:
    cluster = raftkv_cluster_factory(nodes=3, arguments=("--auto-compaction-retention", "2s"))
    with raftkv.Client(cluster.endpoints, timeout=30) as client:
        first = client.put("key", "1").revision
        second = client.put("key", "2").revision
        assert client.get("key", revision=first).value == b"1"

        def is_compacted(revision: int) -> bool:
            try:
                client.get("key", revision=revision)
            except raftkv.Compacted:
                return True
            return False

        until(lambda: is_compacted(first), "the first revision is compacted")
        assert client.get("key", revision=second).value == b"2"
        cluster.kill(cluster.wait_leader())
        third = client.put("key", "3").revision
        until(lambda: is_compacted(second), "the next leader goes on with it")
        assert client.get("key", revision=third).value == b"3"


def test_hashes_are_the_same_after_restarts_compactions_and_defragmentation(raftkv_cluster_factory: Clusters) -> None:
    cluster = raftkv_cluster_factory(nodes=3)
    with raftkv.Client(cluster.endpoints, timeout=30) as client:
        for number in range(50):
            revision = client.put(f"key{number % 7}", str(number)).revision
        client.compact(revision - 10)

    def hashes() -> set[int]:
        found = set()
        for endpoint in cluster.endpoints:
            with raftkv.Client([endpoint], timeout=30) as client:
                # After this linearizable read, the node has applied the writes and the compaction.
                client.get("key0")
                found.update(each.hash for each in client.maintenance.hash_kv(revision))
        return found

    before = hashes()
    assert len(before) == 1
    with raftkv.Client(cluster.endpoints, timeout=30) as client:
        client.maintenance.defragment(endpoint=cluster.endpoint("n1"))
    for name in cluster.names:
        cluster.restart(name)
        cluster.wait_healthy()
    assert hashes() == before


# This script mounts a tmpfs of 400 MiB at the --data-dir of the command that it is given, and then runs that command.
ON_A_SMALL_DISK = """
for word; do
    [ "$before" = --data-dir ] && mkdir -p "$word" && mount -t tmpfs -o size=400m tmpfs "$word"
    before=$word
done
exec "$@"
"""


@pytest.mark.system
def test_a_disk_that_fills_up_stops_writes_and_not_the_node(tmp_path: Path) -> None:
    """The disk is full far below the quota. The node refuses puts but serves reads, and can reuse freed space."""
    command = ("unshare", "--map-root-user", "--mount", "sh", "-c", ON_A_SMALL_DISK, "sh", *NODE_COMMAND)
    with LocalCluster(1, directory=tmp_path / "cluster", command=command) as cluster:
        with raftkv.Client(cluster.endpoints, timeout=30) as client:

            def fill_disk() -> None:
                for number in range(1000):
                    client.put(f"key{number:04}", b"x" * 1_000_000)

            with pytest.raises(raftkv.RaftkvError, match="database space exceeded"):
                fill_disk()
            assert client.get("key0000") is not None
            client.delete("key", prefix=True)
            client.compact(statuses(client)[0].revision)
            client.maintenance.defragment()
            client.maintenance.disarm()
            until(lambda: can_put(client), "there is room again")
        (row,) = cluster.status()
        assert row.process == "running"


def can_put(client: raftkv.Client) -> bool:
    """Try a put. If it fails, disarm the alarm, which the node may have raised again before the space was free."""
    try:
        client.put("small", "1")
    except raftkv.RaftkvError:
        client.maintenance.disarm()
        return False
    return True
