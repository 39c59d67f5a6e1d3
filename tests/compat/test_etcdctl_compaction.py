"""Tests `etcdctl compaction --physical` on raftkv and on etcd, with a real node whose size no other test changes.

`etcdctl(...)` returns the output of a command that must succeed, and `etcdctl.json(...)` parses it.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

import raftkv
from tests.support.clusters import Etcdctl, running_cluster
from tests.support.kinds import ALL_KINDS

pytestmark = [pytest.mark.system, pytest.mark.integration, pytest.mark.full]


def bytes_in_use(etcdctl: Etcdctl) -> int:
    (endpoint,) = etcdctl.json("endpoint", "status")
    found: int = endpoint["Status"]["dbSizeInUse"]
    return found


@pytest.mark.parametrize("kind", ALL_KINDS)
def test_a_physical_compaction_returns_only_when_the_history_is_removed(kind: str, tmp_path: Path) -> None:
    """The history is so long that a node which did not wait would still be removing it during the next command."""
    rounds = 400
    values = {f"key/{number}": os.urandom(200) for number in range(100)}
    history_bytes = rounds * sum(map(len, values.values()))
    with running_cluster(kind, tmp_path, size=1) as cluster:
        etcdctl = Etcdctl(cluster.endpoints)
        with raftkv.Client(cluster.endpoints, timeout=60) as client:
            for _ in range(rounds):
                client.txn().then(*(raftkv.Put(key, value) for key, value in values.items())).commit()
        last = etcdctl.json("put", "last", "kept")["header"]["revision"]
        # The database holds about the whole history before the compaction, and little of it right afterwards.
        assert bytes_in_use(etcdctl) > 0.9 * history_bytes
        assert etcdctl("compaction", str(last), "--physical") == f"compacted revision {last}\n"
        assert bytes_in_use(etcdctl) < 0.2 * history_bytes
        assert etcdctl("get", "last", "--print-value-only") == "kept\n"
