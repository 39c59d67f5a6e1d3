"""A tour of raftkv: five real nodes lose two, then their quorum, and then restart from LevelDB."""

from __future__ import annotations

import grpc
import pytest
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

import raftkv
from raftkv.local import LocalCluster
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.smoke, pytest.mark.real_starts, pytest.mark.failover]


def test_five_nodes_keep_their_promises_through_failures():
    failed_attempts = []
    with (
        LocalCluster(5) as cluster,
        raftkv.Client(cluster.endpoints, timeout=30, event_hooks={"attempt_failed": failed_attempts.append}) as client,
        client.watch("color") as watch,
        client.lock("painter", ttl=60) as lock,
    ):
        client.put("color", "red", guards=[lock])
        assert colors_at(cluster, cluster.names) == {"red"}

        # Two nodes die, the leader first. The other three are a majority, so callers see no error.
        dead = cluster.kill("leader")
        dead += cluster.kill(next(name for name in cluster.names if name not in dead))
        alive = [name for name in cluster.names if name not in dead]
        client.put("color", "green", guards=[lock])
        assert colors_at(cluster, alive) == {"green"}
        until(lambda: {health_of(cluster, name) for name in alive} == {"SERVING"})
        a_lease_expires_and_fences_off_its_holder(client)

        # A third dies. Without a quorum, the rest refuse to serve data that may be stale, and the client backs off.
        cluster.kill(alive.pop())
        until(lambda: {health_of(cluster, name) for name in alive} == {"NOT_SERVING"})
        with pytest.raises(raftkv.Unavailable, match="no leader or no quorum"):
            client.get("color", timeout=1)
        assert client.with_options(consistency="serializable").get("color").text == "green"
        until(lambda: any(attempt.delay_s for attempt in failed_attempts))

        # The last two die, and all five restart from their disks. The same client reconnects, and still has its lock.
        cluster.kill(",".join(alive))
        until(lambda: client.state.current is not raftkv.ConnectionState.CONNECTED)
        cluster.start_nodes()
        assert client.get("color").text == "green"
        client.put("color", "blue", guards=[lock])
        assert colors_at(cluster, cluster.names) == {"blue"}
        until(lambda: {health_of(cluster, name) for name in cluster.names} == {"SERVING"})

        # The watch has moved from node to node. It has each write once and in order.
        events = [watch.get(timeout=30) for _ in range(3)]
        assert [(event.text, event.item.version) for event in events] == [("red", 1), ("green", 2), ("blue", 3)]


def a_lease_expires_and_fences_off_its_holder(client):
    with client.watch("workers/ada") as watch:
        # Nobody renews this lease.
        client.put("workers/ada", "alive", lease=client.grant_lease(2).id)
        assert [(event.kind, event.expired) for event in (watch.get(30), watch.get(30))] == [
            ("put", False),
            ("delete", True),
        ]

    with client.lock("report") as first:
        stale_guard = first.guard()
    with client.lock("report") as second:
        assert second.fence > stale_guard.token
        # The nodes check the token, whatever its holder believes.
        with pytest.raises(raftkv.LockLost):
            client.put("reports/latest", "from the former holder", guards=[stale_guard])
        client.put("reports/latest", "from the holder", guards=[second])


def colors_at(cluster, names):
    """Return the values that these nodes read. Reads are linearizable, so each has every acknowledged write."""
    colors = set()
    for name in names:
        with raftkv.Client(cluster.endpoint(name), timeout=30) as reader:
            colors.add(reader.get("color").text)
    return colors


def health_of(cluster, name):
    """Ask as a load balancer would, with grpcio's own stub."""
    with grpc.insecure_channel(cluster.endpoint(name), [("grpc.enable_http_proxy", 0)]) as channel:
        response = HealthStub(channel).Check(
            HealthCheckRequest(service="raftkv.v1.KV"), timeout=30, wait_for_ready=True
        )
    return HealthCheckResponse.ServingStatus.Name(response.status)
