"""`Holds` tells a client's locks what the client's own writes do to them.

A lock thus learns at once that its own client has deleted its key or revoked its lease, and can distinguish this from
being taken away by another client. `Holds` also keeps a put from detaching a lock's key from its lease, and records
when the cluster rejects a write that a lock guards.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeVar

from raftkv._pb.kv_pb2 import DeleteRangeRequest, PutRequest, TxnRequest
from raftkv._pb.lease_pb2 import LeaseRevokeRequest
from raftkv.client.calls.guards import covers, writes_in
from raftkv.client.errors import InvalidRequest, LockLost, Unavailable

if TYPE_CHECKING:
    from raftkv.client.connections.pool import Pool

T = TypeVar("T")


@dataclass(eq=False)
class Hold:
    """One held lock, and what the holder's own client has done to it."""

    key: bytes = b""  # including the namespace prefix
    lease_id: int = 0
    # This is called when the cluster confirms that the client has deleted the key or revoked the lease.
    on_removed: Callable[[], None] = lambda: None
    # The number of the client's requests that may have done so. A request counts from before it is sent, because the
    # lock's watch may see its effect before the response arrives.
    removals: int = 0
    # Whether the cluster has rejected a write because of this lock's guard.
    was_refused: bool = False


class Holds:
    """The locks that one client and its clones hold, indexed by key and by lease id."""

    def __init__(self, _: Pool) -> None:
        self._by_key: dict[bytes, Hold] = {}
        self.by_lease: dict[int, Hold] = {}

    def add(self, hold: Hold) -> None:
        """Track a held lock until `remove`."""
        self._by_key[hold.key] = self.by_lease[hold.lease_id] = hold

    def remove(self, hold: Hold) -> None:
        """Stop tracking `hold`. If a newer hold has the same key or lease id, keep the newer hold."""
        if self._by_key.get(hold.key) is hold:
            del self._by_key[hold.key]
        if self.by_lease.get(hold.lease_id) is hold:
            del self.by_lease[hold.lease_id]

    def note_refusal(self, request: PutRequest | DeleteRangeRequest | TxnRequest) -> None:
        """Set `was_refused` on the lock that guards `request`. With several locks, it is unknown which one is lost."""
        keys = {guard.key for guard in request.guards}
        if len(keys) == 1 and (hold := self._by_key.get(keys.pop())):
            hold.was_refused = True

    def is_affected_by(self, request: object) -> bool:
        """Return whether `request` may change the key or the lease of a held lock."""
        if isinstance(request, PutRequest):
            return request.key in self._by_key
        if isinstance(request, LeaseRevokeRequest):
            return request.ID in self.by_lease
        if isinstance(request, TxnRequest):
            return any(map(self.is_affected_by, writes_in(request)))
        return any(self._removed_by(request))

    def keep_leases(self, request: object) -> None:
        """Change each put in `request` that would detach the key of a held lock, so that it keeps the key's lease."""
        for put in writes_in(request):
            if not isinstance(put, PutRequest) or (hold := self._by_key.get(put.key)) is None:
                continue
            # A key that is not named after its lease, such as a claim's, may rightly pass to another lease.
            is_tied = put.key.endswith(b"/%x" % hold.lease_id)
            if not put.lease or (is_tied and put.lease != hold.lease_id):
                put.lease, put.ignore_lease = 0, True

    def expect(self, request: object) -> set[Hold]:
        """Note that `request` is about to be sent, and return the locks that it may remove."""
        holds = set(self._removed_by(request))
        for hold in holds:
            hold.removals += 1
        return holds

    async def follow(self, request: object, call: Awaitable[T]) -> T:
        """Await `call`, which sends `request`, and tell the locks that it has removed."""
        spared = self.expect(request)
        try:
            response = await call
        except InvalidRequest, LockLost, Unavailable:
            # These errors prove that nothing was removed.
            for hold in spared:
                hold.removals -= 1
            raise
        for hold in list(self._removed_by(request, response)):
            if hold in spared:
                spared.remove(hold)
                hold.on_removed()
        for hold in spared:
            hold.removals -= 1
        return response

    def _removed_by(self, request: object, response: Any = None) -> Iterator[Hold]:
        """Yield the locks that `request` removes. Without its `response`, all branches of a transaction count."""
        if isinstance(request, LeaseRevokeRequest) and (hold := self.by_lease.get(request.ID)):
            yield hold
        for delete in writes_in(request, response):
            if not isinstance(delete, DeleteRangeRequest):
                continue
            if delete.range_end:
                yield from (hold for key, hold in self._by_key.items() if covers(delete, key))
            elif hold := self._by_key.get(delete.key):
                yield hold
