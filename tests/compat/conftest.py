"""The shared cluster of this folder. A test that uses it runs against raftkv, and against real etcd 3.4 and 3.5.

The runs on etcd show that the test expects the right behaviour.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from tests.support.clusters import Cluster, Etcdctl, running_cluster
from tests.support.kinds import ALL_KINDS


@pytest.fixture(scope="package", params=ALL_KINDS)
def raftkv_or_etcd(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three real processes of raftkv or etcd. All tests of this folder share them, and keep to keys of their own."""
    with running_cluster(request.param, tmp_path_factory.mktemp(request.param)) as running:
        yield running


@pytest.fixture
def killable_cluster(raftkv_or_etcd: Cluster) -> Iterator[Cluster]:
    """The shared cluster, for a test that kills its members. All members run again after the test."""
    yield raftkv_or_etcd
    raftkv_or_etcd.heal()


@pytest.fixture(scope="module")
def etcdctl(raftkv_or_etcd: Cluster) -> Etcdctl:
    """Debian's etcdctl with all endpoints of the shared cluster."""
    etcdctl = Etcdctl(raftkv_or_etcd.endpoints)
    # A lease that another file's test has left behind would raise the revision whenever it expires.
    for lease in etcdctl("lease", "list").splitlines()[1:]:
        etcdctl.run("lease", "revoke", lease)
    return etcdctl


@pytest.fixture
def prefix(request: pytest.FixtureRequest) -> str:
    """A key prefix that only this test uses. It is made from the test's name, and so begins with "test_"."""
    return re.sub(r"\W+", "-", request.node.name) + "/"
