"""What the end of a blocking `with` reports, on raftkv and on etcd."""

from __future__ import annotations

import pytest

from raftkv import Client, LockLost
from raftkv.recipes.blocking import Semaphore
from tests.support.clusters import running_cluster
from tests.support.waiting import until

pytestmark = [pytest.mark.full, pytest.mark.integration]


@pytest.mark.parametrize("kind", ["raftkv", pytest.param("etcd", marks=pytest.mark.system)])
def test_a_block_says_whether_its_lock_covered_the_body(kind, tmp_path, caplog):
    with (
        running_cluster(kind, tmp_path, 1) as cluster,
        Client(cluster.local.endpoints) as client,
        Client(cluster.local.endpoints) as other,
    ):
        for lock in (client.lock("a", ttl=600), Semaphore(client, "b", 1, ttl=600).permit()):
            with pytest.raises(LockLost, match=r"revoked|gone"), lock:
                other.revoke_lease(other.get(lock.key).lease)
            assert lock.lost.is_set()
            with lock:
                client.revoke_lease(client.get(lock.key).lease)
            with pytest.raises(LockLost), lock:  # noqa: PT012
                other.delete(lock.key)
                lock.lost.wait(60)
        with client.lock("c", ttl=600):
            cluster.local.kill("all")
        assert "continues in the background" in caplog.text
        cluster.local.start_nodes()
        until(lambda: not other.leases(timeout=60))
