"""python-etcd3's `Lease`, which the program must refresh itself."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from raftkv.integrations.etcd3.etcdrpc import LeaseKeepAliveResponse

if TYPE_CHECKING:
    from raftkv.integrations.etcd3.client import Etcd3Client

__all__ = ["Lease"]


class Lease:
    """A lease with the interface of python-etcd3. `Etcd3Client.lease` grants it.

    Nothing renews the lease in the background. It expires `ttl` seconds after its grant or its last `refresh`, and its
    keys are then deleted.

    ```python
    with Etcd3Client() as etcd:
        lease = etcd.lease(ttl=10)
        etcd.put("workers/7", "alive", lease=lease)
        lease.refresh()
        lease.revoke()
    ```
    """

    def __init__(self, lease_id: int, ttl: int, etcd_client: Etcd3Client | None = None) -> None:
        self.id = lease_id
        self.ttl = ttl
        # A lease without a client can only be used for its ID.
        self.etcd_client = cast("Etcd3Client", etcd_client)

    def revoke(self, *, force: bool = False) -> None:
        """Revoke the lease and delete its keys. `force` is as in `Etcd3Client.revoke_lease`."""
        self.etcd_client.revoke_lease(self.id, force=force)

    def refresh(self, *, force: bool = False) -> list[LeaseKeepAliveResponse]:
        """Restart the lease's TTL. Return a list with one response, whose `TTL` is 0 if the lease no longer exists."""
        return list(self.etcd_client.refresh_lease(self.id, force=force))

    @property
    def remaining_ttl(self) -> int:
        """The whole seconds until the lease expires, or -1 if the lease no longer exists."""
        return self.etcd_client.get_lease_info(self.id).TTL

    @property
    def granted_ttl(self) -> int:
        """The full TTL, or 0 if the lease is gone."""
        return self.etcd_client.get_lease_info(self.id).grantedTTL

    @property
    def keys(self) -> list[bytes]:
        """The keys that are attached to the lease."""
        return self.etcd_client.get_lease_info(self.id).keys
