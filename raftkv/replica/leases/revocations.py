"""Finds the leases that committed entries will revoke, before these entries are applied.

A leader normally renews a lease only after it has applied all committed entries. While a large command is being
applied, that wait would cost every holder its lock. The only thing in those entries that can make a renewal wrong is a
revocation, which another node may have applied and acknowledged already. So the leader looks for these instead.
"""

from __future__ import annotations

from google.protobuf.message import DecodeError

from raftkv._pb.lease_pb2 import LeaseRevokeRequest
from raftkv.raft.log import Log
from raftkv.raft.types import EntryKind, Index
from raftkv.state.commands import CommandKind, MalformedCall, decode_as_user, decode_batch_or_empty, decode_session_call

STEP_BYTES = 1 << 20
"""How much of the log one call reads."""


class Revocations:
    """The leases that are revoked between the applied index and `index`."""

    def __init__(self, applied: Index) -> None:
        self.index = applied
        self.leases: set[int] = set()

    def read_up_to(self, log: Log, index: Index) -> bool:
        """Read on towards the committed `index`, and return whether it has been reached."""
        if self.index < index:
            for entry in log.slice(self.index + 1, index + 1, STEP_BYTES) or ():
                self.index = entry.index
                for group in decode_batch_or_empty(entry.data) if entry.kind is EntryKind.NORMAL else ():
                    for _, kind, payload in group.commands:
                        self._note(kind, payload)
        return self.index >= index

    def _note(self, kind: int, payload: bytes) -> None:
        try:
            if kind == CommandKind.AS_USER:
                _, kind, payload = decode_as_user(payload)
            if kind == CommandKind.SESSION_CALL:
                *_, kind, payload = decode_session_call(payload)
            if kind == CommandKind.LEASE_REVOKE:
                self.leases.add(LeaseRevokeRequest.FromString(payload).ID)
        except (MalformedCall, DecodeError):
            return  # the state machine will refuse it
