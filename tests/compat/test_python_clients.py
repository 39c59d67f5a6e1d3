"""Python's other etcd clients, which know nothing of us, do what their READMEs show; also while members are killed."""

from __future__ import annotations

import pytest

from tests.compat.stories import tell, tell_while_leaders_die
from tests.support.clusters import Cluster

pytestmark = pytest.mark.integration

STORIES = [
    *(("etcd3aio", story) for story in ("readme", "kv", "txn", "lease", "lock", "election", "watch")),
    *(("etcd_client_py", story) for story in ("readme", "kv", "txn", "lease", "lock", "watch")),
    *(("pyetcd", story) for story in ("readme", "kv", "lease", "lock", "watch")),
]


@pytest.mark.parametrize(("client", "story"), STORIES)
def test_stories(cluster: Cluster, client: str, story: str, prefix: str) -> None:
    tell(client, story, prefix, cluster.endpoints)


@pytest.mark.parametrize("client", dict.fromkeys(client for client, _ in STORIES))
def test_the_leaders_death(mortal: Cluster, client: str, prefix: str) -> None:
    """The client knows the followers only: not all of these clients find another member when theirs is gone."""
    tell_while_leaders_die(client, prefix, mortal, mortal.followers(), 1)


def test_a_client_that_knows_all_members(mortal: Cluster, prefix: str) -> None:
    tell_while_leaders_die("etcd3aio", prefix, mortal, list(mortal.endpoints), 2)
