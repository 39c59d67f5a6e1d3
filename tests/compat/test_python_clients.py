"""Python's other etcd clients, which know nothing of us, do what their READMEs show; also while members are killed."""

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
def test_stories(cluster: Cluster, client: str, story: str, prefix: str) -> None:
    tell(client, story, prefix, cluster.endpoints)


def test_leases(cluster: Cluster, prefix: str) -> None:
    """All clients at once, because they mostly wait for their leases to end."""
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda client: tell(client, "lease", f"{prefix}{client}/", cluster.endpoints), CLIENTS))


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.failover
def test_the_leaders_death(mortal: Cluster, client: str, prefix: str) -> None:
    """The client knows the followers only: not all of these clients find another member when theirs is gone."""
    tell_while_leaders_die(client, prefix, mortal, mortal.followers(), 1)


def test_a_client_that_knows_all_members(mortal: Cluster, prefix: str) -> None:
    tell_while_leaders_die("etcd3aio", prefix, mortal, list(mortal.endpoints), 2)
