"""The base class of samplers, and encoders that avoid sending a row twice.

A *page* is the list of keys, locks or leases that a dashboard shows. Each item of the list is a *row*.
A *sample* is the state of a page at one moment, and a *sampler* produces the samples of one page.

Samplers directly read the entries of the state's database. `raftkv.state.layout.keys` describes their layout. In short,
each change of a key has a *change id* and a *record* with the key and value. Each live key has *metadata*, which starts
with the id of the key's latest change. Clients receive a change as a *version* (`KeyVersion`), whose `id` is the change
id.
"""

from __future__ import annotations

import abc
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

from google.protobuf.internal.containers import RepeatedCompositeFieldContainer

from raftkv._pb.samples_pb2 import KeyVersion, Sample
from raftkv.server.tasks import Clock
from raftkv.state.layout.keys import (
    CHANGE_ID,
    EXPIRED,
    KEYS_BY_LEASE_PREFIX,
    LEASE_ID,
    LIVE_KEY_END,
    LIVE_KEY_PREFIX,
    RECORD_HEAD,
    RECORD_HEAD_BYTES,
    RECORD_PREFIX,
    prefix_end,
)
from raftkv.state.machine import StateMachine

# The values in a sample, and the keys that it lists for a lease, are truncated to this length.
PREVIEW_BYTES = 256
CACHED_RECORDS_MAX = 500
CACHED_RECORD_BYTES_MAX = 4096
READ_BYTES_MAX = 2 << 20
"""A sampler reads about this many bytes at a time, so that large records do not block the event loop."""
KEYS_BY_LEASE_END = prefix_end(KEYS_BY_LEASE_PREFIX)
"""The database keys in [KEYS_BY_LEASE_PREFIX, KEYS_BY_LEASE_END) are *attachments*: each attaches a key to a lease."""

StoreWrites = Mapping[bytes, bytes | None]
"""The database entries that one batch of commands has written. A value of None is a deletion."""
ExpiryTimes = Callable[[Iterable[int]], dict[int, float]]
"""Maps lease ids to their expiry times, by `Environment.clock`. The result is empty on a follower."""


class Sampler(abc.ABC):
    """Tracks one page of the dashboard's list of keys, locks or leases for one client.

    A sampler's memory use must stay bounded, even if `sample` is never called.
    """

    def load_step(self) -> bool:
        """Do a small part of the work that must precede each sample. Return True once all of it is done."""
        return True

    @abc.abstractmethod
    def observe(self, writes: StoreWrites, lease_store_keys: Sequence[bytes]) -> None:
        """Record how a batch affects the page. This runs for every applied batch, so it must be cheap.

        `lease_store_keys` are the keys in `writes` that describe leases or attachments.
        """

    @abc.abstractmethod
    def sample(self) -> Sample | None:
        """Return the current content of the dashboard's page, or None if it has not changed since the previous call."""


def scan_step(machine: StateMachine, start: bytes, end: bytes, count_max: int) -> tuple[dict[bytes, bytes], bytes]:
    """Read the database entries in [start, end), but stop after `count_max` entries or READ_BYTES_MAX bytes of keys.

    Return the entries and the start of the next step. That start equals `end` if the scan is complete.
    """
    entries = {}
    read_bytes = 0
    for store_key, value in _entries(machine, start, end):
        entries[store_key] = value
        read_bytes += len(store_key)
        if len(entries) >= count_max or read_bytes >= READ_BYTES_MAX:
            return entries, store_key + b"\0"
    return entries, end


def _entries(machine: StateMachine, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
    if not start.startswith(LIVE_KEY_PREFIX):
        return machine.store.iterate(start, end)
    pairs = machine.reader().walk(start[1:], None if end == LIVE_KEY_END else end[1:], machine.revision)
    return ((LIVE_KEY_PREFIX + key, key_meta) for key, key_meta in pairs)


def split_attachment(store_key: bytes) -> tuple[int, bytes]:
    """Split an attachment's store key into the lease id and the user's key."""
    (lease,) = LEASE_ID.unpack_from(store_key, len(KEYS_BY_LEASE_PREFIX))
    return lease, store_key[len(KEYS_BY_LEASE_PREFIX) + LEASE_ID.size :]


def add_version(versions: RepeatedCompositeFieldContainer[KeyVersion], change_id: bytes, record: bytes) -> None:
    """Decode the record of a change, and append it to `versions`. A record is a RECORD_HEAD, a key and a value."""
    item = versions.add()
    flags, _, item.create_revision, item.version, item.lease, key_bytes, value_bytes = RECORD_HEAD.unpack_from(record)
    item.value_bytes = value_bytes
    value_offset = RECORD_HEAD_BYTES + key_bytes
    item.id = change_id
    item.mod_revision, _ = CHANGE_ID.unpack(change_id)
    item.key = record[RECORD_HEAD_BYTES:value_offset]
    item.value = record[value_offset : value_offset + PREVIEW_BYTES]
    if flags & EXPIRED:
        # The key was deleted because its lease expired.
        item.expired = True


class VersionEncoder:
    """Fills `Sample.new_versions` with the key versions that the client does not have."""

    def __init__(self, machine: StateMachine) -> None:
        # True if the last sample reached `READ_BYTES_MAX`, and left some key versions for the next sample.
        self.has_backlog = False
        self._machine = machine
        self._sent_ids: set[bytes] = set()
        # The recently written records, by change id. Each sample clears this cache.
        self._cached_records: dict[bytes, bytes] = {}
        # `encode` starts at this index of its argument `change_ids`, to resume where it last reached `READ_BYTES_MAX`.
        self._first_row = 0

    def cache_record(self, change_id: bytes, writes: StoreWrites) -> None:
        """Keep a record that was just written, so that the next sample need not read it from the database."""
        record = writes.get(RECORD_PREFIX + change_id)
        if record and len(record) <= CACHED_RECORD_BYTES_MAX and len(self._cached_records) < CACHED_RECORDS_MAX:
            self._cached_records[change_id] = record

    def encode(self, sample: Sample, change_ids: Sequence[bytes]) -> None:
        """Add the missing versions to `sample`. `change_ids` are all versions that the sample refers to."""
        self._sent_ids.intersection_update(change_ids)
        reader = self._machine.reader()
        versions = sample.new_versions
        read_bytes = 0
        for change_id in (*change_ids[self._first_row :], *change_ids[: self._first_row]):
            if change_id not in self._sent_ids:
                if read_bytes >= READ_BYTES_MAX:
                    # The next sample resumes at this version. If it started from the beginning, large values that
                    # change often could use up `READ_BYTES_MAX` every time, and the later versions would never be sent.
                    self._first_row = change_ids.index(change_id)
                    break
                record = self._cached_records.get(change_id) or reader.record(change_id)
                read_bytes += len(record)
                add_version(versions, change_id, record)
                self._sent_ids.add(change_id)
        self._cached_records.clear()
        self.has_backlog = len(self._sent_ids) < len(change_ids)


class LeaseEncoder:
    """Fills `Sample.changed_leases` with the leases that are new, renewed, or passed to `invalidate`."""

    def __init__(self, machine: StateMachine, expiry_times: ExpiryTimes, clock: Clock) -> None:
        self._clock = clock
        self._machine = machine
        self._expiry_times = expiry_times
        self._sent_ids: set[int] = set()
        # The result that `expiry_times` returned for the last sample.
        self._sent_expiry_times: dict[int, float] = {}

    def invalidate(self, lease: int) -> None:
        """Make the next sample resend the lease, if the lease is on the page."""
        self._sent_ids.discard(lease)

    def is_current(self, lease_ids: Sequence[int]) -> bool:
        """Return whether the client has exactly these leases, in their current state."""
        return self._sent_ids == set(lease_ids) and self._sent_expiry_times == self._expiry_times(lease_ids)

    def encode(self, sample: Sample, lease_ids: Sequence[int]) -> None:
        """Fill `sample.lease_ids` and `sample.changed_leases`. The caller adds each lease's keys."""
        sample.lease_ids.extend(lease_ids)
        times = self._expiry_times(lease_ids)
        now = self._clock()
        for lease in lease_ids:
            expires_at = times.get(lease)
            if lease not in self._sent_ids or expires_at != self._sent_expiry_times.get(lease):
                remaining_s = None if expires_at is None else expires_at - now
                sample.changed_leases.add(id=lease, ttl_ms=self._machine.leases[lease].ttl_ms, remaining_s=remaining_s)
        self._sent_ids = set(lease_ids)
        self._sent_expiry_times = times
