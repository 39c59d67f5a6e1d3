"""Keys of a million bytes, which etcd also accepts, reach a lagging real node in a snapshot.

With the flags `OFTEN`, a node compacts its Raft log after every 20 entries. `facts(cluster, name, event)` returns a
node's log lines of one event.
"""

from __future__ import annotations

import pytest

from raftkv import Client
from tests.support.nodes import OFTEN, facts
from tests.support.waiting import until

pytestmark = pytest.mark.integration

BYTES = 1_000_000
# The snapshot has 33 MB. Its workers have a low priority, so beside other tests they get a few percent of a processor.
SNAPSHOT_TIMEOUT_S = 240


def test_a_node_that_was_away_gets_long_keys(raftkv_cluster_factory) -> None:
    """Of twelve long keys, the odd ones have a lease, and number 4 is deleted. The returning node knows all that.

    Key 0 has the lease only until its second put.
    """
    keys = [f"{number:02}".encode() * (BYTES // 2) for number in range(12)]
    cluster = raftkv_cluster_factory(nodes=3, arguments=OFTEN)
    away = next(name for name in cluster.names if name != cluster.wait_leader())
    with Client(cluster.endpoints, timeout=60) as client:
        lease = client.grant_lease(3600).id
        first = client.put(keys[0], "v", lease=lease).revision
        cluster.kill(away)
        for number, key in enumerate(keys):
            client.put(key, f"{number}", lease=lease if number % 2 else 0)
        # These writes make the nodes compact their logs, so that a snapshot must be sent.
        for _ in range(30):
            client.put("k", "v")
        client.delete(keys[4])
        # An earlier version of a long key can be read too.
        assert client.get(keys[0], revision=first).text == "v"
    # The wait cannot go by health. The node is healthy at first, and then "not catching up" until it has the snapshot.
    cluster.restart(away, wait=False)
    until(lambda: facts(cluster, away, "snapshot_installed"), "the snapshot is installed", SNAPSHOT_TIMEOUT_S)
    cluster.wait_healthy()
    with Client([cluster.endpoint(away)], timeout=60) as client:
        found = client.range("0", "9" * 10, keys_only=True)
        assert {item.key for item in found} == {key for key in keys if key != keys[4]}
        assert set(client.lease_info(lease, keys=True).keys) == set(keys[1::2])
        client.revoke_lease(lease)
        assert {item.key for item in client.range("0", "9" * 10, keys_only=True)} == {
            key for key in keys[::2] if key != keys[4]
        }
