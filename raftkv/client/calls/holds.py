"""`Holds` records when a client deletes the key or revokes the lease of one of its own locks.

The lock can then distinguish this from being taken away by another client. `Holds` also records when the cluster
rejects a write that such a lock guards, because the program then knows of the loss before the lock does.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftkv._pb.kv_pb2 import DeleteRangeRequest, PutRequest, TxnRequest
from raftkv._pb.lease_pb2 import LeaseRevokeRequest

if TYPE_CHECKING:
    from raftkv.client.connections.pool import Pool


@dataclass(eq=False)
class Hold:
    """One held lock, and whether the holder's own client has asked to delete its key or revoke its lease.

    The flags are set before the request is sent, because the lock's watch may see the effect before the response
    arrives.
    """

    key: bytes = b""  # including the namespace prefix
    lease_id: int = 0
    deletes_key: bool = False
    revokes_lease: bool = False
    # Whether the cluster has rejected a write because of this lock's guard. Only the response sets this flag.
    was_refused: bool = False


class Holds:
    """The locks that one client and its clones hold, indexed by key and by lease id."""

    def __init__(self, _: Pool) -> None:
        self._by_key: dict[bytes, Hold] = {}
        self._by_lease: dict[int, Hold] = {}

    def add(self, key: bytes, lease_id: int) -> Hold:
        """Register a held lock and return its `Hold`, whose flags `note` updates until `remove` is called."""
        hold = self._by_key[key] = self._by_lease[lease_id] = Hold(key, lease_id)
        return hold

    def remove(self, hold: Hold) -> None:
        """Stop tracking `hold`. If a newer hold has the same key or lease id, keep the newer hold."""
        if self._by_key.get(hold.key) is hold:
            del self._by_key[hold.key]
        if self._by_lease.get(hold.lease_id) is hold:
            del self._by_lease[hold.lease_id]

    def note_refusal(self, request: PutRequest | DeleteRangeRequest | TxnRequest) -> None:
        """Set `was_refused` on the lock that guards `request`. With several locks, it is unknown which one is lost."""
        keys = {guard.key for guard in request.guards}
        if len(keys) == 1 and (hold := self._by_key.get(keys.pop())):
            hold.was_refused = True

    def note(self, request: object) -> None:
        """Set `deletes_key` or `revokes_lease` on each held lock whose key or lease `request` may remove."""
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
