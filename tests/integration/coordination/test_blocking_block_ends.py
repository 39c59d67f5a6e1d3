"""What the end of a blocking `with` reports about its lock, on one real node of raftkv or of etcd."""

from __future__ import annotations

import pytest

from raftkv import Client, LockLost
from raftkv.recipes.blocking import Semaphore
from tests.support.clusters import running_cluster
from tests.support.waiting import until

pytestmark = [pytest.mark.full, pytest.mark.integration]


@pytest.mark.parametrize("kind", ["raftkv", pytest.param("etcd", marks=pytest.mark.system)])
def test_a_block_says_whether_its_lock_covered_the_body(kind, tmp_path, caplog):
    """A block raises `LockLost` if another client has ended its lock or permit, and otherwise ends normally."""
    with (
        running_cluster(kind, tmp_path, 1) as cluster,
        Client(cluster.local.endpoints) as client,
        Client(cluster.local.endpoints) as other,
    ):
        for lock in (client.lock("a", ttl=600), Semaphore(client, "b", 1, ttl=600).permit()):
            # Another client revokes the lease, and the release finds that out.
            with pytest.raises(LockLost, match=r"revoked|gone"), lock:
                other.revoke_lease(other.get(lock.key).lease)
            assert lock.lost.is_set()
            # The holder's own client revokes the lease, which is no loss.
            with lock:
                client.revoke_lease(client.get(lock.key).lease)
            # Another client deletes the key, and the holder notices before the block ends.
            with pytest.raises(LockLost), lock:  # noqa: PT012
                other.delete(lock.key)
                lock.lost.wait(60)
        # The node dies before the release. The block ends with a warning, and the lease is revoked when the node is
        # back.
        with client.lock("c", ttl=600):
            cluster.local.kill("all")
        assert "continues in the background" in caplog.text
        cluster.local.start_nodes()
        until(lambda: not other.leases(timeout=60))
