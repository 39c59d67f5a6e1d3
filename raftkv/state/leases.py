"""Leases: the keys attached to a lease are deleted together when it is revoked or expires.

Leases are replicated, but their deadlines are not: the leader has the deadlines in memory, and proposes LEASE_EXPIRE.
A deposed leader can do no harm with outdated deadlines, because LEASE_EXPIRE has no effect unless the term of its entry
is the term in which it was proposed (rule Z7 in docs/invariants.md). Checkpoints tell the next leader how much time was
left.

The metadata of a key names its lease, and `l/k` (see `keys`) lists the keys of each lease. The overlay writes both
together. Invariants: they agree (rule S6), and every lease that a key names exists.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator
from typing import NamedTuple

from raftkv._pb.lease_pb2 import LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest, LeaseRevokeResponse
from raftkv._pb.state_pb2 import LeaseCheckpoints, LeaseExpire
from raftkv.state.keys import EXPIRED, LEASE, LEASE_END, LEASE_ID, LEASE_KEY, LEASE_RECORD, TOMBSTONE
from raftkv.state.lease_key_cache import LeaseKeyCache
from raftkv.state.mvcc import Source
from raftkv.state.overlay import Overlay
from raftkv.state.results import RefusalCode
from raftkv.state.rights import ALL_KEYS, KeyRanges
from raftkv.state.store import KeyValueStore

TTL_MS_MIN = 2_000
"""etcd's minimum with its default settings. A node with a longer election timeout has a higher minimum, and raises a
shorter time to live before it proposes the grant."""
TTL_S_MAX = 9_000_000_000
"""etcd's maximum. The node that receives a request with a longer time to live refuses it."""
TTL_MS_MAX = TTL_S_MAX * 1000

_LEASE_KEY_HEAD = len(LEASE_KEY) + LEASE_ID.size  # where the user's key begins in an entry of `l/k`


class LeaseRecord(NamedTuple):
    """One lease, as replicated."""

    ttl_ms: int
    remaining_ms: int
    """The time left at the last checkpoint. 0 means all of `ttl_ms`: the lease was renewed since then, or it never had
    a checkpoint."""


class LeaseChange(enum.Enum):
    """What happened to a lease. CHECKPOINTED also means that a checkpoint was removed, because the lease was
    renewed."""

    GRANTED = enum.auto()
    REVOKED = enum.auto()
    EXPIRED = enum.auto()
    CHECKPOINTED = enum.auto()


LeaseEvent = tuple[LeaseChange, int]
"""What happened, and the id of the lease."""


def granted_ttl_ms(request: LeaseGrantRequest, ttl_ms_min: int = TTL_MS_MIN) -> int:
    """The granted time to live: the requested one, within limits. A request for 0 or less gets the minimum, as in etcd.

    Args:
        ttl_ms_min: the minimum of this node, if it is greater than TTL_MS_MIN.
    """
    asked = request.ttl_ms or request.TTL * 1000
    return min(max(asked, ttl_ms_min, TTL_MS_MIN), TTL_MS_MAX)


def keys_of(source: Source, lease: int) -> list[bytes]:
    """The keys attached to a lease, in order."""
    if not lease:
        return []
    return list(_keys_from(source, lease, b""))


def _keys_from(source: Source, lease: int, start: bytes) -> Iterator[bytes]:
    prefix = LEASE_KEY + LEASE_ID.pack(lease)
    end = (int.from_bytes(prefix, "big") + 1).to_bytes(len(prefix), "big")
    return (stored[_LEASE_KEY_HEAD:] for stored, _ in source.iterate(prefix + start, end))


class Leases:
    """All leases of one replica. A refused command returns the code of its refusal and has changed nothing."""

    def __init__(self, store: KeyValueStore, lease_keys: LeaseKeyCache) -> None:
        self.records: dict[int, LeaseRecord] = {
            LEASE_ID.unpack_from(key, len(LEASE))[0]: LeaseRecord(*LEASE_RECORD.unpack(value))
            for key, value in store.iterate(LEASE, LEASE_END)
        }
        """The leases as of the applied index, by id."""
        self._lease_keys = lease_keys
        self._events: list[LeaseEvent] | None = None  # None until `take_events` is first called

    def keys_of(self, source: Source, lease: int) -> list[bytes]:
        """The keys attached to a lease, in order: from the cache if they are there, otherwise from `source`."""
        known = self._lease_keys.keys_of(lease)
        return keys_of(source, lease) if known is None else known

    def is_within(self, source: Source, lease: int, ranges: KeyRanges) -> bool:
        """Whether all keys of a lease are in `ranges`. That takes one seek for each range, however many keys it has."""
        if ranges is ALL_KEYS:
            return True
        known = self._lease_keys.keys_of(lease)
        if known is not None:
            return all(map(ranges.around, known))
        start: bytes | None = b""
        while start is not None and (key := next(_keys_from(source, lease, start), None)) is not None:
            found = ranges.around(key)
            if found is None:
                return False
            start = found[1]
        return True

    def take_events(self) -> list[LeaseEvent]:
        """The events since the last call, in order. The first call begins to collect them."""
        events = self._events or []
        self._events = []
        return events

    def grant(self, overlay: Overlay, request: LeaseGrantRequest) -> LeaseGrantResponse | RefusalCode:
        """Create a lease under the id that the proposer chose."""
        lease = request.ID
        if not lease:
            return RefusalCode.MALFORMED  # the proposer must choose an id
        if lease in self.records:
            return RefusalCode.LEASE_EXISTS
        ttl_ms = granted_ttl_ms(request)
        self._set(overlay, lease, LeaseRecord(ttl_ms, 0), LeaseChange.GRANTED)
        self._lease_keys.granted(lease)
        response = LeaseGrantResponse(ID=lease, TTL=ttl_ms // 1000, ttl_ms=ttl_ms)
        response.header.revision = overlay.revision
        return response

    def revoke(self, overlay: Overlay, request: LeaseRevokeRequest) -> LeaseRevokeResponse | RefusalCode:
        """Remove a lease and delete its keys, in one revision, which the caller commits."""
        if request.ID not in self.records:
            return RefusalCode.LEASE_NOT_FOUND
        self._remove(overlay, request.ID, LeaseChange.REVOKED)
        response = LeaseRevokeResponse()
        response.header.revision = overlay.read_revision
        return response

    def expire(self, overlay: Overlay, request: LeaseExpire, entry_term: int) -> RefusalCode | None:
        """Remove expired leases. The keys of each lease are deleted in a revision of their own, as in etcd."""
        if request.proposer_term != entry_term:
            return RefusalCode.STALE_TERM
        for lease in request.ids:
            if lease in self.records:
                self._remove(overlay, lease, LeaseChange.EXPIRED)
                overlay.commit()
        return None

    def checkpoint(self, overlay: Overlay, request: LeaseCheckpoints, entry_term: int) -> RefusalCode | None:
        """Store how much time each lease in `request` has left."""
        if request.proposer_term != entry_term:
            return RefusalCode.STALE_TERM
        for lease in request.leases:
            record = self.records.get(lease.id)
            if record is not None:
                # See `LeaseRecord.remaining_ms`: all of the time to live is stored as 0.
                remaining_ms = lease.remaining_ms if 0 < lease.remaining_ms < record.ttl_ms else 0
                if remaining_ms != record.remaining_ms:
                    self._set(overlay, lease.id, LeaseRecord(record.ttl_ms, remaining_ms), LeaseChange.CHECKPOINTED)
        return None

    def _set(self, overlay: Overlay, lease: int, record: LeaseRecord, change: LeaseChange) -> None:
        self.records[lease] = record
        key = LEASE + LEASE_ID.pack(lease)
        value = LEASE_RECORD.pack(*record)
        overlay.pending[key] = value
        overlay.hash_input.append(key + value)
        if self._events is not None:
            self._events.append((change, lease))

    def _remove(self, overlay: Overlay, lease: int, change: LeaseChange) -> None:
        del self.records[lease]
        flags = TOMBSTONE | EXPIRED if change is LeaseChange.EXPIRED else TOMBSTONE
        key = LEASE + LEASE_ID.pack(lease)
        overlay.pending[key] = None
        overlay.hash_input.append(key + bytes((flags,)))
        for attached in self.keys_of(overlay, lease):
            key_meta = overlay.get(b"c" + attached)
            assert key_meta is not None, f"a key of {len(attached)} bytes of lease {lease:x} is not there"
            overlay.delete(attached, key_meta, flags)
        self._lease_keys.ended(lease)
        if self._events is not None:
            self._events.append((change, lease))
