"""Lists the locks and elections, with their queues, for a client such as the dashboard.

The client requests one page of the list. A *sample* is the current content of that page. The data comes from the
state's database.

Each contender has the key `<name>/<lease id in hex>`, attached to its lease. The contender with the oldest key is the
holder. An *attachment* is a database entry that links a key to its lease. The database has no list of locks, so the
sampler builds one from the attachments.
"""

from __future__ import annotations

import bisect
import heapq
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from raftkv._pb.samples_pb2 import Sample, SampleRequest
from raftkv.server.samples.sampler import (
    KEYS_BY_LEASE_END,
    READ_BYTES_MAX,
    ExpiryTimes,
    LeaseEncoder,
    Sampler,
    StoreWrites,
    VersionEncoder,
    scan_step,
    split_attachment,
)
from raftkv.server.tasks import Clock
from raftkv.state.layout.keys import CHANGE_ID_BYTES, KEY_META, KEYS_BY_LEASE_PREFIX, LIVE_KEY_PREFIX
from raftkv.state.machine import StateMachine
from raftkv.state.rights import KeyRanges

CONTENDERS_LISTED = 20
"""A sample lists at most this many contenders of each lock."""
ENTRIES_PER_STEP = 500
"""Limits the database entries that one `load_step` processes, so that it does not block the event loop."""
NEW_ATTACHMENTS_MAX = 10_000
"""The maximum number of new attachments (database entries that link a key to its lease) that may wait for `load_step`.
If there are more, the sampler drops them and scans the database again.
"""


class _Contender(NamedTuple):
    """One key in the queue of a lock. Sorting these tuples puts the holder first."""

    create_revision: int
    # The id of the key's latest change, which identifies its current version.
    change_id: bytes
    lease: int


def _pop_batch(store_keys: set[bytes]) -> Iterator[bytes]:
    """Remove and yield keys until the set is empty, or ENTRIES_PER_STEP or READ_BYTES_MAX is reached."""
    popped_bytes = 0
    for _ in range(min(ENTRIES_PER_STEP, len(store_keys))):
        store_key = store_keys.pop()
        yield store_key
        popped_bytes += len(store_key)
        if popped_bytes >= READ_BYTES_MAX:
            return


class LockSampler(Sampler):
    """Produces the samples of one page of locks.

    The sampler reads two kinds of database entries. The *attachments*, which link keys to their leases, are under
    `KEYS_BY_LEASE_PREFIX`. The current metadata of each key is under `LIVE_KEY_PREFIX`.
    """

    def __init__(
        self,
        machine: StateMachine,
        request: SampleRequest,
        readable_keys: KeyRanges,
        expiry_times: ExpiryTimes,
        clock: Clock,
    ) -> None:
        """
        Args:
            readable_keys: the keys that the client has permission to read.
            expiry_times: looks up when leases expire.
        """
        self._machine = machine
        self._page = slice(request.offset, request.offset + request.limit)
        self._readable_keys = readable_keys
        # The contenders, by lock name and then by the contender's database key.
        self._queues: dict[bytes, dict[bytes, _Contender]] = {}
        self._sorted_names: list[bytes] = []
        # The lock name of each contender, by database key.
        self._names_by_store_key: dict[bytes, bytes] = {}
        # The encoders skip the key versions and leases that the client already has.
        self._version_encoder = VersionEncoder(machine)
        self._lease_encoder = LeaseEncoder(machine, expiry_times, clock)
        # The leases of the contenders in the last sample.
        self._lease_ids: list[int] = []
        self._has_changed = True
        # The database key at which the scan of all attachments continues, or `KEYS_BY_LEASE_END` once the scan is
        # complete.
        self._scan_position = KEYS_BY_LEASE_PREFIX
        # Changes wait in these sets until the next sample, so a short-lived lock costs almost nothing.
        self._new_attachments: set[bytes] = set()
        # The database keys of the contenders whose metadata must be read again.
        self._stale_store_keys: set[bytes] = set()

    def load_step(self) -> bool:
        """Load some more data from the database. Before each `sample`, call this method until it returns True."""
        machine = self._machine
        if self._scan_position < KEYS_BY_LEASE_END:
            attachments, self._scan_position = scan_step(
                machine, self._scan_position, KEYS_BY_LEASE_END, ENTRIES_PER_STEP
            )
            self._new_attachments.update(attachments)
        for attachment in _pop_batch(self._new_attachments):
            self._track_if_contender(attachment)
        for store_key in _pop_batch(self._stale_store_keys):
            self._update_contender(store_key, machine.store.get(store_key))
        return self._scan_position == KEYS_BY_LEASE_END and not self._new_attachments and not self._stale_store_keys

    def observe(self, writes: StoreWrites, lease_store_keys: Sequence[bytes]) -> None:
        """Track what a batch of applied commands wrote to the database.

        Args:
            writes: the new value of each database key, or None for a deletion.
            lease_store_keys: the keys in `writes` that describe leases or attach keys to leases.
        """
        for attachment in [store_key for store_key in lease_store_keys if store_key.startswith(KEYS_BY_LEASE_PREFIX)]:
            if writes[attachment] is None:
                self._new_attachments.discard(attachment)
            else:
                self._new_attachments.add(attachment)
        if len(self._new_attachments) > NEW_ATTACHMENTS_MAX:
            self._new_attachments.clear()
            self._scan_position = KEYS_BY_LEASE_PREFIX
        self._stale_store_keys |= self._names_by_store_key.keys() & writes.keys()

    def sample(self) -> Sample | None:
        """Return the page, or None if neither its locks nor their leases have changed since the previous call."""
        if not self._has_changed and self._lease_encoder.is_current(self._lease_ids):
            return None
        sample = Sample(count=len(self._queues), may_omit_locks=not self._readable_keys.covers_span(b"", None))
        contenders: list[_Contender] = []
        for name in self._sorted_names[self._page]:
            queue = self._queues[name]
            queue_head = heapq.nsmallest(CONTENDERS_LISTED, queue.values())
            sample.locks.add(version_ids=[contender.change_id for contender in queue_head], contender_count=len(queue))
            contenders += queue_head
        self._lease_ids = list({contender.lease for contender in contenders})
        self._lease_encoder.encode(sample, self._lease_ids)
        self._version_encoder.encode(sample, [contender.change_id for contender in contenders])
        # The key versions that did not fit go into the next sample.
        self._has_changed = self._version_encoder.has_backlog
        return sample

    def _track_if_contender(self, attachment: bytes) -> None:
        """Start tracking the key of `attachment` if that key holds or waits for a lock.

        `_update_contender` fills in the key's metadata later.
        """
        lease, key = split_attachment(attachment)
        name = key.removesuffix(b"/%x" % lease)
        # Skip a lock unless the client may read its whole queue, because a partial queue could show the wrong holder.
        # The range from `<name>/` to `<name>0` holds all keys of the queue, since "0" is the byte after "/".
        if name == key or not self._readable_keys.covers_span(name + b"/", name + b"0"):
            return
        if name not in self._queues:
            self._queues[name] = {}
            bisect.insort(self._sorted_names, name)
        store_key = LIVE_KEY_PREFIX + key
        self._names_by_store_key[store_key] = name
        self._queues[name][store_key] = _Contender(create_revision=0, change_id=b"", lease=lease)
        self._stale_store_keys.add(store_key)

    def _update_contender(self, store_key: bytes, metadata: bytes | None) -> None:
        """Record the new state of a contender. Remove it if its key was deleted or attached to another lease."""
        self._has_changed = True
        name = self._names_by_store_key[store_key]
        queue = self._queues[name]
        if metadata is not None:
            _, _, create_revision, _, lease = KEY_META.unpack(metadata)
            if lease == queue[store_key].lease:
                queue[store_key] = _Contender(create_revision, metadata[:CHANGE_ID_BYTES], lease)
                return
        del queue[store_key], self._names_by_store_key[store_key]
        if not queue:
            del self._queues[name], self._sorted_names[bisect.bisect_left(self._sorted_names, name)]
