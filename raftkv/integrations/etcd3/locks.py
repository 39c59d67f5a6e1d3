"""python-etcd3's lock. It is stored in the same format, so it also excludes programs that still use that library.

The lock is held by the client that created the key `lock_prefix + name`. The key is attached to a lease, and its value
is the holder's 16-byte `uuid`.
"""

from __future__ import annotations

import contextlib
import math
import time
import uuid
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Self, TypeVar

from raftkv import Compacted, ConditionFailed, Delete, Key, LeaseNotFound, OutcomeUnknown, Text
from raftkv.client.coordination.revocation_duty import revoke_in_background
from raftkv.integrations.etcd3.etcdrpc import LeaseKeepAliveResponse
from raftkv.integrations.etcd3.exceptions import translated
from raftkv.integrations.etcd3.leases import Lease
from raftkv.integrations.etcd3.utils import to_bytes

if TYPE_CHECKING:
    from raftkv.integrations.etcd3.client import Etcd3Client

__all__ = ["Lock"]

T = TypeVar("T")
PREFIX: Final = "/locks/"
# The maximum number of attempts for a write that raises `OutcomeUnknown`. etcd does not deduplicate writes, so the SDK
# leaves these retries to its caller.
ATTEMPTS_MAX: Final = 3


class Lock:
    """A lock with the interface of python-etcd3. `Etcd3Client.lock` creates it.

    Nothing renews the lock in the background. It is held until `release`, or until `ttl` seconds have passed without a
    `refresh`.

    ```python
    with Etcd3Client() as etcd, etcd.lock("stocktaking", ttl=30) as lock:
        assert lock.is_acquired()
        lock.refresh()
    ```
    """

    lock_prefix: Text = PREFIX

    def __init__(self, name: Text, ttl: int = 60, etcd_client: Etcd3Client | None = None) -> None:
        self.name = name
        self.ttl = ttl
        # A subclass may provide `etcd_client` itself, so do not overwrite it with None.
        if etcd_client is not None:
            self.etcd_client = etcd_client
        prefix = self.lock_prefix
        self.key: Text = (
            prefix + name if isinstance(prefix, str) and isinstance(name, str) else to_bytes(prefix) + to_bytes(name)
        )
        self.uuid = uuid.uuid4().bytes
        self.lease: Lease | None = None

    @translated()
    def acquire(self, timeout: float | None = 10) -> bool:
        """Wait up to `timeout` seconds for the lock, or forever with None. Return whether this call acquired it."""
        sdk = self.etcd_client.sdk
        give_up_at = time.monotonic() + (math.inf if timeout is None else timeout)
        while True:
            holder = sdk.range(self.key, keys_only=True, serializable=False)
            if not holder and _repeat(self._create_key):
                return True
            if time.monotonic() >= give_up_at:
                return False
            if holder:
                deletions = sdk.watch(self.key, start_revision=holder.revision + 1, filters=["noput"])
                with contextlib.suppress(Compacted), deletions:
                    deletions.get(None if timeout is None else give_up_at - time.monotonic())

    def _create_key(self) -> bool:
        sdk = self.etcd_client.sdk
        grant = sdk.grant_lease(max(self.ttl, 1))
        try:
            sdk.put(self.key, self.uuid, lease=grant.id, if_absent=True, guards=())
        except BaseException as error:
            # Each attempt has its own lease. Revoking that lease deletes the key if the put was applied, and makes the
            # put fail if it is still in flight.
            try:
                with contextlib.suppress(LeaseNotFound):
                    _repeat(lambda: sdk.revoke_lease(grant.id))
            except BaseException:
                context = sdk.async_client._context
                sdk.loop_thread.schedule_release(lambda: revoke_in_background(context, grant.id, grant.ttl_s))
                raise
            if isinstance(error, ConditionFailed):
                return False
            raise
        self.lease = Lease(grant.id, math.ceil(grant.ttl_s), self.etcd_client)
        return True

    @translated()
    def release(self) -> bool:
        """Release the lock. Return False if this object no longer held it."""
        sdk = self.etcd_client.sdk
        key = Key(self.key)
        delete = sdk.txn(guards=()).when(key.value == self.uuid).then(Delete(self.key))
        # Also compare the lease, so that a delayed duplicate of this request cannot release the lock after this object
        # has acquired it again.
        if self.lease is not None:
            delete.when(key.lease == self.lease.id)
        try:
            return delete.commit().succeeded
        except OutcomeUnknown:
            if _repeat(delete.commit).succeeded:
                return True
            # The key is already gone. If its lease is still alive, the key has not expired, so the first attempt must
            # have deleted it.
            return self.lease is not None and self.lease.remaining_ttl >= 0

    def refresh(self) -> list[LeaseKeepAliveResponse]:
        """Restart the TTL. See `Lease.refresh`."""
        if self.lease is None:
            raise ValueError(f"the lock {self.name!r} has never been acquired, so it has no lease to refresh")
        return self.lease.refresh()

    def is_acquired(self) -> bool:
        """Ask the cluster whether this object holds the lock."""
        return self.etcd_client.get(self.key)[0] == self.uuid

    def __enter__(self) -> Self:
        # Wait without a timeout, because the `with` block must never run without the lock.
        self.acquire(None)
        return self

    def __exit__(self, *_: object) -> None:
        self.release()


def _repeat(write: Callable[[], T]) -> T:
    for _ in range(ATTEMPTS_MAX - 1):
        with contextlib.suppress(OutcomeUnknown):
            return write()
    return write()
