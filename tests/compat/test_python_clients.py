"""Three third-party etcd clients for Python do what their READMEs show, also while members are killed.

Each test runs on three real raftkv nodes, and again on etcd 3.4 and 3.5. `tell(client, story, prefix, endpoints)` runs
a *story*, which is a function with assertions in clients/with_CLIENT.py, in another process. It fails if the story
fails. The story keeps its keys under `prefix`.

readme     The first examples of the client's README work.
kv         Puts, reads and deletes of keys and ranges give the right results.
txn        A transaction takes the branch that its comparisons select.
lock       A lock excludes a second contender, and passes on after a release and after its TTL.
election   The second candidate wins when the first resigns, and an observer sees each leader.
watch      A watch gets the puts and deletes of its prefix in order.
lease      A renewed lease keeps its key, and a revoked one deletes it. etcd-client-py only tries an unknown lease.
kills      The client writes numbered keys under a lock while leaders die, and afterwards finds all of them.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.compat.stories import tell, tell_while_leaders_die
from tests.support.clusters import Cluster

pytestmark = [pytest.mark.full, pytest.mark.integration]

STORIES = [
    *(("etcd3aio", story) for story in ("readme", "kv", "txn", "lock", "election", "watch")),
    *(("etcd_client_py", story) for story in ("readme", "kv", "txn", "lock", "watch")),
    *(("pyetcd", story) for story in ("readme", "kv", "lock", "watch")),
]
CLIENTS = list(dict.fromkeys(client for client, _ in STORIES))


@pytest.mark.parametrize(("client", "story"), STORIES)
def test_stories(raftkv_or_etcd: Cluster, client: str, story: str, prefix: str) -> None:
    tell(client, story, prefix, raftkv_or_etcd.endpoints)


def test_leases(raftkv_or_etcd: Cluster, prefix: str) -> None:
    """The clients run at the same time, because they mostly wait for their leases."""
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda client: tell(client, "lease", f"{prefix}{client}/", raftkv_or_etcd.endpoints), CLIENTS))


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.failover
def test_the_leaders_death(killable_cluster: Cluster, client: str, prefix: str) -> None:
    """The story `kills` passes while the leader is killed and restarted once.

    The client knows only the followers, because not all of these clients find another member when theirs is gone.
    """
    tell_while_leaders_die(client, prefix, killable_cluster, killable_cluster.followers(), times=1)


def test_a_client_that_knows_all_members(killable_cluster: Cluster, prefix: str) -> None:
    """etcd3aio does find another member, so its story `kills` passes with all endpoints and two kills of the leader."""
    tell_while_leaders_die("etcd3aio", prefix, killable_cluster, list(killable_cluster.endpoints), times=2)
