"""An in-memory cache of the keys attached to recently granted leases.

When a lease expires or is revoked, its keys must be found and deleted. Without the cache, that takes a LevelDB scan.
The scan must step over the tombstone of every deleted key that LevelDB has not compacted yet. Each release of a
distributed lock deletes a key, so tombstones pile up, and the scan could dominate the cost of removing a lease.

A put with a lease, such as the one that acquires a lock, requires that the user may write all keys of that lease. This
check would step over the same tombstones each time. So for a lease whose keys are not cached, the cache remembers the
key ranges that were found to contain all its keys.

The cache is never stale. It even reflects changes that are applied but not yet written to LevelDB.
"""

from __future__ import annotations

from raftkv.state.rights import KeyRanges

LEASES_MAX = 10_000
"""The maximum number of cached leases. A new lease evicts the oldest."""
KEYS_MAX = 64
"""The maximum number of cached keys per lease. A lease with more keys is evicted from the cache."""
KEY_BYTES_MAX = 1024
"""The maximum length of a cached key. A lease with a longer key is evicted from the cache."""


class LeaseKeyCache:
    """The keys of recent leases. Call `attach` or `detach` whenever any lease gains or loses a key."""

    __slots__ = ("_keys", "_within")

    def __init__(self) -> None:
        # The keys of each cached lease, by lease id, with the oldest lease first.
        self._keys: dict[int, dict[bytes, None]] = {}
        # For each lease id, key ranges that are known to contain all keys of that lease.
        self._within: dict[int, KeyRanges] = {}

    def add_lease(self, lease: int) -> None:
        """Start tracking a new lease, which has no keys yet."""
        if len(self._keys) >= LEASES_MAX:
            del self._keys[next(iter(self._keys))]
        self._keys[lease] = {}

    def remove_lease(self, lease: int) -> None:
        """Stop tracking a lease that has expired or was revoked."""
        self._keys.pop(lease, None)
        self._within.pop(lease, None)

    def attach(self, lease: int, key: bytes) -> None:
        """Record that a key is attached to the lease."""
        keys = self._keys.get(lease)
        if keys is not None:
            keys[key] = None
            if len(keys) > KEYS_MAX or len(key) > KEY_BYTES_MAX:
                del self._keys[lease]
        if lease in self._within and self._within[lease].range_containing(key) is None:
            del self._within[lease]

    def detach(self, lease: int, key: bytes) -> None:
        """Record that a key is no longer attached to the lease."""
        keys = self._keys.get(lease)
        if keys is not None:
            keys.pop(key, None)

    def keys_of(self, lease: int) -> list[bytes] | None:
        """Return the sorted keys of the lease, or None if they are not cached."""
        keys = self._keys.get(lease)
        return None if keys is None else sorted(keys)

    def note_within(self, lease: int, ranges: KeyRanges) -> None:
        """Record that all keys of the lease are in `ranges`."""
        if len(self._within) >= LEASES_MAX:
            self._within.clear()
        self._within[lease] = ranges

    def is_noted_within(self, lease: int, ranges: KeyRanges) -> bool:
        """Return whether `note_within` has recorded these `ranges` for the lease, and they still hold all its keys."""
        return self._within.get(lease) is ranges
