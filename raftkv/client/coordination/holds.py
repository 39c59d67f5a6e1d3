"""`Holds` tells a lock that its own client has ended from one that somebody else has taken away."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftkv._pb.kv_pb2 import DeleteRangeRequest, TxnRequest
from raftkv._pb.lease_pb2 import LeaseRevokeRequest

if TYPE_CHECKING:
    from raftkv.client.connections.pool import Pool


@dataclass(eq=False)
class Hold:
    """What the holder's client has asked for. It is noted before the request, whose effect a watch may see first."""

    key: bytes = b""  # with the namespace
    lease_id: int = 0
    deletes_key: bool = False
    revokes_lease: bool = False


class Holds:
    """The holds of one client and its clones."""

    def __init__(self, _: Pool) -> None:
        self._by_key: dict[bytes, Hold] = {}
        self._by_lease: dict[int, Hold] = {}

    def add(self, key: bytes, lease_id: int) -> Hold:
        """Return a hold, which is kept up to date until `remove`."""
        hold = self._by_key[key] = self._by_lease[lease_id] = Hold(key, lease_id)
        return hold

    def remove(self, hold: Hold) -> None:
        """Forget `hold`, but not a later hold of the same key or lease."""
        if self._by_key.get(hold.key) is hold:
            del self._by_key[hold.key]
        if self._by_lease.get(hold.lease_id) is hold:
            del self._by_lease[hold.lease_id]

    def note(self, request: object) -> None:
        """Mark the holds that `request` may end."""
        if not self._by_lease:
            return
        if isinstance(request, TxnRequest):
            for op in (*request.success, *request.failure):
                if (kind := op.WhichOneof("request")) in ("request_delete_range", "request_txn"):
                    self.note(getattr(op, kind))
        elif isinstance(request, DeleteRangeRequest):
            start = request.key
            end = request.range_end
            keys = [key for key in self._by_key if start <= key and (key < end or end == b"\0")] if end else [start]
            for key in keys:
                if hold := self._by_key.get(key):
                    hold.deletes_key = True
        elif isinstance(request, LeaseRevokeRequest) and (hold := self._by_lease.get(request.ID)):
            hold.revokes_lease = True
