"""Four implementations of gRPC get the same from raftkv as from etcd.

They are grpc-go (clientv3), grpc-js (npm's etcd3), tonic (etcd-client-py) and grpcio. The calls, streams and errors of
the last two are in test_python_clients.py. etcd-client-py can send no metadata but a token, which
test_python_clients_auth.py covers.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import pytest

from tests.compat.stories import tell, telling
from tests.support.clusters import Cluster, Etcdctl, running_cluster

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.system]

STORIES = {
    "clientv3": ["calls", "streams", "coordination", "errors", "cancellation", "large_messages", "metadata"],
    "etcd3": ["readme", "cancellation", "large_messages", "metadata"],
    "etcd_client_py": ["cancellation", "large_messages"],
    "grpcio": ["cancellation", "large_messages", "metadata"],
}


@pytest.fixture(scope="module")
def own_cluster(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """The large values would stay in the shared cluster's history, and slow down its snapshots and checksums."""
    with running_cluster(cluster.kind, tmp_path_factory.mktemp(cluster.kind)) as running:
        yield running


@pytest.mark.parametrize(("client", "story"), [(client, story) for client in STORIES for story in STORIES[client]])
def test_library(own_cluster: Cluster, client: str, story: str, prefix: str) -> None:
    tell(client, story, prefix, own_cluster.endpoints)


@pytest.mark.slow
def test_a_node_shuts_down_under_open_streams(own_cluster: Cluster, prefix: str) -> None:
    node, other = own_cluster.followers()
    with contextlib.ExitStack() as stories:
        for client in STORIES:
            stories.enter_context(telling(client, "shutdown", prefix + client, [node]))
        own_cluster.stop(node)
        for client in STORIES:
            Etcdctl((other,))("put", prefix + client, "meanwhile")
        own_cluster.restart(node)
