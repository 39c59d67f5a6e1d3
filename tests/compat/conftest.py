"""Every test here runs against real etcd, 3.4 and 3.5, and against raftkv.

So what we expect of raftkv was seen to hold of etcd.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from tests.support.clusters import Cluster, Etcdctl, running_cluster
from tests.support.kinds import ALL_KINDS


@pytest.fixture(scope="package", params=ALL_KINDS)
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """The cluster under test, one for this folder: tests keep to keys of their own."""
    with running_cluster(request.param, tmp_path_factory.mktemp(request.param)) as running:
        yield running


@pytest.fixture
def mortal(cluster: Cluster) -> Iterator[Cluster]:
    """The same cluster, for a test that kills its members: all live again when it ends."""
    yield cluster
    cluster.heal()


@pytest.fixture(scope="module")
def etcdctl(cluster: Cluster) -> Etcdctl:
    """etcdctl, given every endpoint."""
    etcdctl = Etcdctl(cluster.endpoints)
    # A lease that another file's test has left behind would raise the revision whenever it expires.
    for lease in etcdctl("lease", "list").splitlines()[1:]:
        etcdctl.run("lease", "revoke", lease)
    return etcdctl


@pytest.fixture
def prefix(request: pytest.FixtureRequest) -> str:
    """Where this test keeps its keys."""
    return re.sub(r"\W+", "-", request.node.name) + "/"
