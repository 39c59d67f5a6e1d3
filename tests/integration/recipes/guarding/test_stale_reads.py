"""Reads with `max_staleness` or `min_revision`, and a service that degrades to them.

A node answers such a read from its own state if that is recent enough. The result's `age` is an upper bound on the
seconds for which the node may have missed writes. `raftkv_cluster` has three real nodes, and `raftkv_client` is their
client. `blocking_client` is a client of raftkv or of etcd.
"""

from __future__ import annotations

import math
import time

import pytest

from raftkv import Client, ConfigError, FutureRevision, Retry, Unavailable
from raftkv._pb.kv_pb2 import RangeRequest
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.methods import RANGE
from raftkv.local import LocalCluster
from raftkv.recipes.resilience.deadlines import time_left
from raftkv.recipes.resilience.retrying import retry
from raftkv.recipes.resilience.safe_mode import SafeMode
from tests.support.waiting import until

pytestmark = pytest.mark.integration


def test_bounded_reads_see_what_they_must(blocking_client: Client) -> None:
    own = blocking_client.with_options(consistency="read-your-writes")
    for number in range(30):
        written = own.put("k", str(number)).revision
        assert own.revision >= written
        assert own.get("k").mod_revision == written
        assert blocking_client.range("k", max_staleness=0.05).age <= 0.05
        assert 0 <= blocking_client.get("k", min_revision=written, max_staleness=0.05).age <= 0.05
    # An item from an ordinary read has no age, and the age plays no part in comparisons.
    assert blocking_client.get("k").age is None
    assert blocking_client.get("k") == own.get("k")
    written = own.put("k2", "").revision
    first, second = blocking_client.scan("k", page_size=1, min_revision=written, max_staleness=5)
    # All pages of a scan have the age of its first page.
    assert 0 <= first.age == second.age <= 5
    assert own.range("k", serializable=False).age == 0
    assert own.range("k", serializable=True).age == math.inf
    assert own.get("k", max_staleness=1e308) is not None
    with pytest.raises(FutureRevision, match="min_revision"):
        own.get("k", min_revision=2**62)
    for wrong in ({"max_staleness": 0}, {"min_revision": -1}, {"serializable": True, "max_staleness": 1}):
        with pytest.raises(ConfigError, match=next(iter(wrong))):
            own.get("k", **wrong)


@pytest.mark.slow
@pytest.mark.failover
def test_a_node_that_missed_a_write_does_not_hide_it(raftkv_cluster: LocalCluster, raftkv_client: Client) -> None:
    """A leader is paused and replaced. When it wakes, no other node is alive to tell it what it has missed."""
    cluster, client = raftkv_cluster, raftkv_client.with_options(timeout=30)
    client.put("k", "old")
    name = cluster.wait_leader()
    others = [each for each in cluster.names if each != name]
    with Client(cluster.endpoint(name), namespace=client.namespace, timeout=30) as direct:
        # This read makes the node confirm that it is up to date, so that it knows its age.
        direct.get("k", max_staleness=1e-6)
        cluster.pause(name)
        cluster.wait_leader(other_than=name, timeout_s=30)
        written = client.put("k", "new").revision
        acknowledged = time.monotonic()
        for each in others:
            cluster.kill(each)
        cluster.resume(name)
        began = time.monotonic()
        found = direct.range("k", max_staleness=3600)
        assert found.age >= began - acknowledged
        with pytest.raises(Unavailable):
            direct.get("k", max_staleness=began - acknowledged, timeout=0.3)
        # After a restart, the node does not know its age, so it serves no read with `max_staleness`.
        cluster.restart(name, wait=False)
        direct.get("k", serializable=True)
        with pytest.raises(Unavailable):
            direct.get("k", max_staleness=3600, timeout=0.3)
        cluster.restart(others[0], wait=False)
        assert direct.get("k", min_revision=written).text == "new"


@pytest.mark.slow
@pytest.mark.failover
def test_readers_leave_a_node_that_is_cut_off(raftkv_cluster: LocalCluster, raftkv_client: Client) -> None:
    client = raftkv_client.with_options(timeout=30)
    client.put("k", "old")
    client.put("k2", "old")
    # Find the node to which the client sends its stale reads, and cut that node off from its peers.
    asked = client.call(RANGE, RangeRequest(key=b"k", max_staleness_us=1), RoutingPurpose.STALE_READ).header.member_id
    name = next(member.name for member in client.cluster.members() if member.id == asked)
    raftkv_cluster.inject("partition", name)
    try:
        client.put("k", "new")
        acknowledged = time.monotonic()
        assert client.with_options(consistency="read-your-writes").get("k").text == "new"
        with Client(raftkv_cluster.endpoint(name), namespace=client.namespace, timeout=30) as direct:
            missed_s = time.monotonic() - acknowledged
            found = direct.range("", prefix=True, max_staleness=3600)
            assert found.items[0].text == "old"
            assert found.age >= missed_s
            items = [*found, direct.get("k", max_staleness=3600), *direct.scan("k", page_size=1, max_staleness=3600)]
            # Both keys by range, "k" by get, and both keys by scan are old, and say so.
            assert [(item.text, item.age >= missed_s) for item in items] == [("old", True)] * 5
            with pytest.raises(Unavailable):
                direct.get("k", min_revision=client.revision, timeout=0.3)
    finally:
        raftkv_cluster.heal()


@pytest.mark.slow
def test_a_service_degrades_while_the_majority_is_dead(raftkv_cluster: LocalCluster, raftkv_client: Client) -> None:
    """The linearizable read in `age` has the age 0. Its fallback reads from the last node, with an age above 0."""
    client, mode = raftkv_client, SafeMode("prices", healthy=0.3, probe_every=0.1, on=Unavailable)

    @mode.fallback(lambda: client.range("k", max_staleness=3600, timeout=30).age)
    def age() -> float:
        return client.range("k", timeout=0.3).age

    @retry(Retry(), idempotent=True, timeout=60, attempt_timeout=1)
    def write() -> None:
        client.with_options(retry=None).put("k", "v", timeout=time_left())

    for endpoint in client.endpoints:
        with Client(endpoint, timeout=30) as direct:
            # A node that has just started does not know its age until such a read.
            direct.get("k", max_staleness=1e-6)
    leader = raftkv_cluster.wait_leader()
    dead = [leader, next(name for name in raftkv_cluster.names if name != leader)]
    for name in dead:
        raftkv_cluster.kill(name)
    assert all(age() > 0 for _ in range(5))
    assert mode.active
    for name in dead:
        raftkv_cluster.restart(name, wait=False)
    write()
    until(lambda: age() >= 0 and not mode.active)
