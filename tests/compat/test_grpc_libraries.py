"""Four implementations of gRPC get the same from raftkv as from etcd.

They are grpc-go (clientv3), grpc-js (npm's etcd3), tonic (etcd-client-py) and grpcio. `tell(client, story, ...)` runs a
*story*, which is a function with assertions in that client's program in clients/, and fails if the story fails. Each
test runs once on raftkv and once on etcd. The story's keys begin with `prefix`, which no other test uses.

calls            Puts, reads of a past revision and concurrent transactions give the right values.
streams          A watch sees 100 leased keys come and go, and a half-closed stream still delivers.
coordination     A mutex excludes five contenders from each other, and an election passes to the next candidate.
errors           An empty key, a missing lease, a future revision and a duplicate key in a transaction each give
                 clientv3's own error value, which it recognizes by etcd's text. An unknown method is Unimplemented.
readme           The client's basic calls work. Reads return what puts, a transaction and a delete have left, a missing
                 lease gives the client's own error class, a revoke deletes the lease's key, a lock can be taken twice
                 in a row, and a watch sees a put.
cancellation     After one watch is cancelled, another watch of the same client still gets events.
large_messages   A value of 1.4 MB passes through a put and a watch. All but tonic also see a larger one refused.
metadata         Calls work with binary metadata, and with headers that are longer than an HTTP/2 frame.

The calls, streams and errors of tonic and grpcio are in test_python_clients.py. etcd-client-py can send no metadata but
a token, which test_python_clients_auth.py covers.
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
def own_cluster(raftkv_or_etcd: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three real nodes of raftkv or etcd, for this file alone.

    The large values would stay in the shared cluster's history, and slow down its snapshots and checksums.
    """
    with running_cluster(raftkv_or_etcd.kind, tmp_path_factory.mktemp(raftkv_or_etcd.kind)) as running:
        yield running


@pytest.mark.parametrize(("client", "story"), [(client, story) for client in STORIES for story in STORIES[client]])
def test_library(own_cluster: Cluster, client: str, story: str, prefix: str) -> None:
    tell(client, story, prefix, own_cluster.endpoints)


@pytest.mark.slow
def test_a_node_shuts_down_under_open_streams(own_cluster: Cluster, prefix: str) -> None:
    """Each client watches its key at one follower, which gets SIGTERM and is restarted after a write of that key.

    The stories wait during the block. Afterwards, the clients of Go and Node must have resumed their watches and seen
    "meanwhile". The other two must have got an error from their watches, and read that value.
    """
    node, other = own_cluster.followers()
    with contextlib.ExitStack() as stories:
        for client in STORIES:
            stories.enter_context(telling(client, "shutdown", prefix + client, [node]))
        own_cluster.stop(node)
        for client in STORIES:
            Etcdctl((other,))("put", prefix + client, "meanwhile")
        own_cluster.restart(node)
