"""`etcdctl make-mirror` copies keys between clusters, for each pair of raftkv, etcd 3.4 and etcd 3.5.

The source is a shared cluster of three real nodes, in which each test has a key `prefix` of its own. `etcdctl(...)`
runs a command on the source and returns its output, and `target(...)` does the same on the destination. `running` runs
etcdctl in the background during a block.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.compat.running import running
from tests.support.clusters import Cluster, Etcdctl, put_surely, running_cluster
from tests.support.kinds import ALL_KINDS
from tests.support.waiting import until

pytestmark = [pytest.mark.system, pytest.mark.integration]


@pytest.fixture(scope="module", params=ALL_KINDS)
def target(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Etcdctl]:
    """An etcdctl for the destination, which is one real node."""
    with running_cluster(request.param, tmp_path_factory.mktemp(f"{request.param}-target"), 1) as cluster:
        yield Etcdctl(cluster.endpoints)


def contents(etcdctl: Etcdctl, prefix: str) -> dict[str, str]:
    """Return the keys under a prefix with their values. The prefix is removed from each key."""
    lines = etcdctl("get", prefix, "--prefix").splitlines()
    return {key.removeprefix(prefix): value for key, value in zip(lines[::2], lines[1::2], strict=True)}


def put_many(etcdctl: Etcdctl, prefix: str, numbers: range) -> None:
    """Write keys with these numbers in five digits, in transactions of at most 128 operations."""
    for start in range(numbers.start, numbers.stop, 128):
        batch = range(start, min(start + 128, numbers.stop))
        puts = "".join(f"put {prefix}{number:05d} {number}\n" for number in batch)
        etcdctl("txn", stdin=f"\n{puts}\n\n")


def test_what_is_there_and_what_comes(raftkv_or_etcd: Cluster, etcdctl: Etcdctl, target: Etcdctl, prefix: str) -> None:
    """The mirror copies the existing keys of its prefix, and then each later put, delete and transaction."""
    etcdctl("put", f"{prefix}old", "1")
    etcdctl("put", f"other/{prefix}", "not mirrored")
    with running(raftkv_or_etcd, "make-mirror", f"--prefix={prefix}", *target.endpoints):
        until(lambda: contents(target, prefix) == {"old": "1"})
        etcdctl("put", f"{prefix}new", "2")
        etcdctl("put", f"{prefix}old", "3")
        etcdctl("put", f"{prefix}gone", "4")
        until(lambda: contents(target, prefix) == {"old": "3", "new": "2", "gone": "4"})
        etcdctl("del", f"{prefix}gone")
        etcdctl("txn", stdin=f'ver("{prefix}old") > "0"\n\nput {prefix}both 5\nput {prefix}too 5\n\n\n')
        until(lambda: contents(target, prefix) == {"old": "3", "new": "2", "both": "5", "too": "5"})
        pairs = {pair["key"]: pair for pair in target.json("get", prefix, "--prefix")["kvs"]}
        # The four keys have three revisions, because "both" and "too" stay in one transaction.
        assert len({pair["mod_revision"] for pair in pairs.values()}) == 3
    assert target("get", f"other/{prefix}") == ""


def test_under_another_prefix(raftkv_or_etcd: Cluster, etcdctl: Etcdctl, target: Etcdctl, prefix: str) -> None:
    etcdctl("put", f"{prefix}a", "1")
    with running(
        raftkv_or_etcd, "make-mirror", f"--prefix={prefix}", f"--dest-prefix=copy/{prefix}", *target.endpoints
    ):
        until(lambda: contents(target, f"copy/{prefix}") == {"a": "1"})
        etcdctl("put", f"{prefix}b", "2")
        etcdctl("del", f"{prefix}a")
        until(lambda: contents(target, f"copy/{prefix}") == {"b": "2"})
    assert contents(target, prefix) == {}
    # Without any destination prefix, the copy of the key is simply "b".
    with running(raftkv_or_etcd, "make-mirror", f"--prefix={prefix}", "--no-dest-prefix", *target.endpoints):
        until(lambda: contents(target, "b") == {"": "2"})
    target("del", "b")


def test_more_keys_than_one_page(raftkv_or_etcd: Cluster, etcdctl: Etcdctl, target: Etcdctl, prefix: str) -> None:
    """The first pass reads a thousand keys at a time, all at the revision of the first page."""
    put_many(etcdctl, prefix, range(1200))
    with running(raftkv_or_etcd, "make-mirror", f"--prefix={prefix}", *target.endpoints):
        until(lambda: len(contents(target, prefix)) == 1200)
        # This deletes the range from 00100 to 00199.
        etcdctl("del", f"{prefix}00100", f"{prefix}00200")
        until(lambda: len(contents(target, prefix)) == 1100)
    assert "00099" in contents(target, prefix)


@pytest.mark.failover
def test_nothing_is_lost_when_leaders_die(
    killable_cluster: Cluster, etcdctl: Etcdctl, target: Etcdctl, prefix: str
) -> None:
    """One mirror process keeps up with the writes while the source's leader is killed and restarted twice.

    `put_surely` repeats a put until it succeeds.
    """
    written: dict[str, str] = {}

    def write(count: int) -> None:
        for _ in range(count):
            put_surely(etcdctl, f"{prefix}{len(written)}", str(len(written)))
            written[str(len(written))] = str(len(written))

    with running(killable_cluster, "make-mirror", f"--prefix={prefix}", *target.endpoints) as mirror:
        write(5)
        until(lambda: contents(target, prefix) == written)
        for _ in range(2):
            leader = killable_cluster.leader()
            killable_cluster.kill(leader)
            write(5)
            until(lambda: contents(target, prefix) == written)
            write(5)
            killable_cluster.restart(leader)
            until(lambda: contents(target, prefix) == written)
        etcdctl("del", f"{prefix}0")
        del written["0"]
        until(lambda: contents(target, prefix) == written)
        assert mirror.process.poll() is None
