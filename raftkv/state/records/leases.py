"""Leases: the keys attached to a lease are deleted together when it is revoked or expires.

Leases are replicated, but their deadlines are not. The leader tracks the deadlines in memory and proposes LEASE_EXPIRE.
That command carries the proposer's term. If the term of its log entry (`entry_term`) differs, replicas ignore the
command. A deposed leader therefore cannot expire a lease based on an outdated deadline. The leader also replicates
*checkpoints*, which record the remaining time of leases for the next leader.

Leases are stored under `LEASE_PREFIX`. The metadata of a key names its lease, and a reverse index under
`KEYS_BY_LEASE_PREFIX` lists the keys of each lease. The metadata and the index always agree, and every lease that a key
refers to exists.

All changes go to an `Overlay`, a write buffer over the store. Changes to keys share one *open* revision until
`Overlay.close_revision` is called.
"""

from __future__ import annotations

import enum
from collections.abc import Iterator
from typing import NamedTuple

from raftkv._pb.lease_pb2 import LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest, LeaseRevokeResponse
from raftkv._pb.state_pb2 import LeaseCheckpoints, LeaseExpire
from raftkv.state.layout.keys import (
    EXPIRED,
    KEYS_BY_LEASE_PREFIX,
    LEASE_END,
    LEASE_ID,
    LEASE_PREFIX,
    LEASE_RECORD,
    TOMBSTONE,
)
from raftkv.state.results import RefusalCode
from raftkv.state.rights import ALL_KEYS, KeyRanges
from raftkv.state.steps import BYTES_PER_COST, SEEK_COST, STEP_COST, Steps
from raftkv.state.store import KeyValueStore, ReadableStore
from raftkv.state.writing.lease_key_cache import LeaseKeyCache
from raftkv.state.writing.overlay import BYTES_PER_CHANGE, SPILL_CHANGES, Overlay

TTL_MS_MIN = 2_000
"""etcd's minimum with its default settings. A node with a longer election timeout applies a higher minimum before it
proposes a grant.
"""
TTL_S_MAX = 9_000_000_000
"""etcd's maximum. Nodes refuse requests for a longer TTL."""
TTL_MS_MAX = TTL_S_MAX * 1000

# In the index from leases to their keys, each database key consists of the prefix, the lease id, and the user's key.
_USER_KEY_OFFSET = len(KEYS_BY_LEASE_PREFIX) + LEASE_ID.size


class LeaseRecord(NamedTuple):
    """One lease, as replicated."""

    ttl_ms: int
    remaining_ms: int
    """The time left at the last checkpoint. 0 stands for the full `ttl_ms`: either the lease has no checkpoint, or it
    has been renewed since the last checkpoint.
    """


class LeaseChange(enum.Enum):
    """What happened to a lease. CHECKPOINTED is also reported when a renewal clears a checkpoint."""

    GRANTED = enum.auto()
    GRANTED_NEVER_RENEWED = enum.auto()
    """The lease was granted with `never_renewed` set. That flag is reported only through this event and is not stored.
    """
    REVOKED = enum.auto()
    EXPIRED = enum.auto()
    CHECKPOINTED = enum.auto()


LeaseEvent = tuple[LeaseChange, int]
"""What happened, and the id of the lease."""


def granted_ttl_ms(request: LeaseGrantRequest, ttl_ms_min: int = TTL_MS_MIN) -> int:
    """Return the requested time to live, clamped to the limits. A request for 0 or less gets the minimum, as in etcd.

    Args:
        ttl_ms_min: this node's minimum. It only has an effect if it is greater than TTL_MS_MIN.
    """
    requested_ms = request.ttl_ms or request.TTL * 1000
    return min(max(requested_ms, ttl_ms_min, TTL_MS_MIN), TTL_MS_MAX)


def keys_of(source: ReadableStore, lease: int, start: bytes = b"") -> Iterator[bytes]:
    """Yield the keys attached to a lease, in order, from `start` on."""
    prefix = KEYS_BY_LEASE_PREFIX + LEASE_ID.pack(lease)
    # Adding 1 to the prefix gives the exclusive end of its key range.
    end = (int.from_bytes(prefix, "big") + 1).to_bytes(len(prefix), "big")
    return (store_key[_USER_KEY_OFFSET:] for store_key, _ in source.iterate(prefix + start, end))


def is_within(source: ReadableStore, lease: int, ranges: KeyRanges) -> bool:
    """Return whether all keys of a lease are in `ranges`. This costs one seek per range, not one per key."""
    start: bytes | None = None if ranges is ALL_KEYS else b""
    while start is not None and (key := next(keys_of(source, lease, start), None)) is not None:
        containing_range = ranges.range_containing(key)
        if containing_range is None:
            return False
        # Continue after the end of this range.
        _, start = containing_range
    return True


class Leases:
    """All leases of one replica. A refused command has no effect and returns a `RefusalCode`."""

    def __init__(self, store: KeyValueStore, lease_keys: LeaseKeyCache) -> None:
        self.records: dict[int, LeaseRecord] = {
            LEASE_ID.unpack_from(key, len(LEASE_PREFIX))[0]: LeaseRecord(*LEASE_RECORD.unpack(value))
            for key, value in store.iterate(LEASE_PREFIX, LEASE_END)
        }
        """The leases as of the applied index, by id."""
        # A cache of the keys that are attached to recently granted leases.
        self._lease_keys = lease_keys
        # The events that `take_events` will return. This is None until `take_events` is first called.
        self._events: list[LeaseEvent] | None = None

    def exists(self, lease: int) -> bool:
        """Return whether a lease with this id exists."""
        return lease in self.records

    def keys_of(self, source: ReadableStore, lease: int, start: bytes = b"") -> Iterator[bytes]:
        """Iterate over the keys of a lease, from the cache if it has the lease, and otherwise from `source`.

        `source` must show the latest state, as the cache does. `start` applies only to keys that are read from
        `source`.
        """
        cached_keys = self._lease_keys.keys_of(lease)
        return keys_of(source, lease, start) if cached_keys is None else iter(cached_keys)

    def is_within(self, source: ReadableStore, lease: int, ranges: KeyRanges) -> bool:
        """Return whether all keys of a lease are in `ranges`. Read `source` only if the cache cannot tell."""
        cache = self._lease_keys
        if ranges is ALL_KEYS or cache.is_noted_within(lease, ranges):
            return True
        if (cached_keys := cache.keys_of(lease)) is not None:
            return all(map(ranges.range_containing, cached_keys))
        if is_found_within := is_within(source, lease, ranges):
            cache.note_within(lease, ranges)
        return is_found_within

    def take_events(self) -> list[LeaseEvent]:
        """Return and clear the events since the last call, in order. No events are collected before the first call."""
        events = self._events or []
        self._events = []
        return events

    def grant(self, overlay: Overlay, request: LeaseGrantRequest) -> LeaseGrantResponse | RefusalCode:
        """Create a lease under the id that the proposer chose."""
        lease = request.ID
        if not lease:
            # The proposer must choose a lease id.
            return RefusalCode.MALFORMED
        if lease in self.records:
            return RefusalCode.LEASE_EXISTS
        ttl_ms = granted_ttl_ms(request)
        change = LeaseChange.GRANTED_NEVER_RENEWED if request.never_renewed else LeaseChange.GRANTED
        self._store_record(overlay, lease, LeaseRecord(ttl_ms, remaining_ms=0), change)
        self._lease_keys.add_lease(lease)
        response = LeaseGrantResponse(ID=lease, TTL=ttl_ms // 1000, ttl_ms=ttl_ms)
        response.header.revision = overlay.revision
        return response

    def revoke(self, overlay: Overlay, request: LeaseRevokeRequest) -> Steps[LeaseRevokeResponse | RefusalCode]:
        """Remove a lease and delete all its keys in one revision.

        The caller must then call `overlay.close_revision`.
        """
        if request.ID not in self.records:
            return RefusalCode.LEASE_NOT_FOUND
        yield from self._remove(overlay, request.ID, LeaseChange.REVOKED)
        response = LeaseRevokeResponse()
        # `read_revision` is the revision of the deletions if the lease had keys, and otherwise the latest revision.
        response.header.revision = overlay.read_revision
        return response

    def expire(self, overlay: Overlay, request: LeaseExpire, entry_term: int) -> Steps[RefusalCode | None]:
        """Remove expired leases. As in etcd, their keys are deleted in one revision per lease."""
        if request.proposer_term != entry_term:
            return RefusalCode.STALE_TERM
        for lease in request.ids:
            if lease in self.records:
                yield from self._remove(overlay, lease, LeaseChange.EXPIRED)
                overlay.close_revision()
        return None

    def checkpoint(self, overlay: Overlay, request: LeaseCheckpoints, entry_term: int) -> RefusalCode | None:
        """Store how much time each lease in `request` has left."""
        if request.proposer_term != entry_term:
            return RefusalCode.STALE_TERM
        change = LeaseChange.CHECKPOINTED
        for checkpoint in request.leases:
            lease = checkpoint.id
            remaining_ms = checkpoint.remaining_ms
            record = self.records.get(lease)
            if record is not None:
                if not 0 < remaining_ms < record.ttl_ms:
                    # A remaining time of 0 stands for the full time to live.
                    remaining_ms = 0
                if remaining_ms != record.remaining_ms:
                    self._store_record(overlay, lease, LeaseRecord(record.ttl_ms, remaining_ms), change)
        return None

    def restart_all(self, overlay: Overlay) -> None:
        """Give every lease its full time to live, as if it had just been granted."""
        for lease, record in sorted(self.records.items()):
            if record.remaining_ms:
                self._store_record(overlay, lease, LeaseRecord(record.ttl_ms, remaining_ms=0), LeaseChange.GRANTED)

    def _store_record(self, overlay: Overlay, lease: int, record: LeaseRecord, change: LeaseChange) -> None:
        self.records[lease] = record
        key = LEASE_PREFIX + LEASE_ID.pack(lease)
        value = LEASE_RECORD.pack(*record)
        overlay.set_lease_entry(key, value)
        # Replicas compare a hash of all changes to detect divergence.
        overlay.hash_input.append(key + value)
        if self._events is not None:
            self._events.append((change, lease))

    def _remove(self, overlay: Overlay, lease: int, change: LeaseChange) -> Steps[None]:
        del self.records[lease]
        # These flags are stored with each deletion, so that watch events can show whether the lease expired.
        flags = TOMBSTONE | EXPIRED if change is LeaseChange.EXPIRED else TOMBSTONE
        key = LEASE_PREFIX + LEASE_ID.pack(lease)
        overlay.set_lease_entry(key, None)
        overlay.hash_input.append(key + bytes((flags,)))
        deleted_before = overlay.deleted_keys
        start: bytes | None = b""
        while start is not None:
            keys, start = _next_keys(self.keys_of(overlay, lease, start))
            cost = 0
            for attached_key in keys:
                key_meta = overlay.live(attached_key)
                assert key_meta is not None, f"lease {lease:x} lists a missing key of {len(attached_key)} bytes"
                overlay.delete(attached_key, key_meta, flags)
                if (cost := cost + 2 + len(attached_key) // BYTES_PER_COST) >= STEP_COST:
                    yield cost
                    cost = 0
            overlay.spill_if_full()
            yield cost + SEEK_COST
        overlay.operations.add(0, 0, overlay.deleted_keys - deleted_before)
        self._lease_keys.remove_lease(lease)
        if self._events is not None:
            self._events.append((change, lease))


def _next_keys(keys: Iterator[bytes]) -> tuple[list[bytes], bytes | None]:
    """Take a lease's next `keys`, until their deletions would fill the write buffer (`SPILL_CHANGES`).

    Returns:
        The taken keys, and the key at which to continue. The latter is None if `keys` is exhausted.
    """
    taken = []
    changes = 0
    for key in keys:
        taken.append(key)
        if (changes := changes + 1 + len(key) // BYTES_PER_CHANGE) >= SPILL_CHANGES:
            return taken, key + b"\0"
    return taken, None
