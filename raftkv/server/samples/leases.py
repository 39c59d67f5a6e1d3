"""Keeps a client up to date on one page of the lease list, including each lease's keys and remaining time.

Each update is a *sample*. `observe` is called with every applied batch of writes, and `sample` builds the next update.

Leases use two kinds of database keys:

    LEASE_PREFIX + lease id                         the lease itself
    KEYS_BY_LEASE_PREFIX + lease id + user's key    a key that is attached to the lease
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import islice

from raftkv._pb.samples_pb2 import Sample, SampleRequest
from raftkv.server.samples.sampler import (
    PREVIEW_BYTES,
    READ_BYTES_MAX,
    ExpiryTimes,
    LeaseEncoder,
    Sampler,
    StoreWrites,
    split_attachment,
)
from raftkv.server.tasks import Clock
from raftkv.state.layout.keys import (
    KEYS_BY_LEASE_PREFIX,
    LEASE_ID,
    LEASE_PREFIX,
    prefix_end,
)
from raftkv.state.machine import StateMachine
from raftkv.state.rights import KeyRanges

# The maximum number of keys that are shown for each lease.
KEYS_LISTED = 5
# The maximum number of keys that are counted for each lease.
KEYS_COUNTED = 100


@dataclass
class _KeyScan:
    """The progress of reading the keys of one lease. If the keys are large, a scan spans several samples."""

    next_store_key: bytes
    end_store_key: bytes
    remaining_count: int = KEYS_COUNTED
    # The first `PREVIEW_BYTES` of each of the lease's keys that the client has permission to read.
    previews: list[bytes] = field(default_factory=list)
    has_unreadable_keys: bool = False


class LeaseSampler(Sampler):
    """Samples leases. A new lease appears at the end of the last page, once its keys have been scanned.

    Args:
        request: selects the page, by offset and limit.
        readable_keys: the key ranges that the client has permission to read.
        expiry_times: a function that looks up when leases expire.
    """

    def __init__(
        self,
        machine: StateMachine,
        request: SampleRequest,
        readable_keys: KeyRanges,
        expiry_times: ExpiryTimes,
        clock: Clock,
    ) -> None:
        self._machine = machine
        self._request = request
        self._readable_keys = readable_keys
        # The encoder adds only new or changed leases to a sample.
        self._lease_encoder = LeaseEncoder(machine, expiry_times, clock)
        # The ids of the leases on the page of the lease list that the client has requested.
        self._lease_ids: list[int] = []
        # The unfinished scans of the keys attached to leases, by lease id, oldest first.
        self._scans: dict[int, _KeyScan] = {}
        # The last finished scan of each lease, by lease id.
        self._finished: dict[int, _KeyScan] = {}
        # The ids of the leases that have not changed since the last scan of their keys was queued.
        self._unchanged_ids: set[int] = set()
        # True if the next sample must list the page's leases again and continue the scans of their keys.
        self._has_changed = True

    def observe(self, writes: StoreWrites, lease_store_keys: Sequence[bytes]) -> None:
        """Note which leases a batch has changed. `lease_store_keys` are the keys in `writes` that belong to leases."""
        for store_key in lease_store_keys:
            # The database keys of leases and of their attached keys both have the lease id at the same offset.
            self._unchanged_ids.discard(LEASE_ID.unpack_from(store_key, len(LEASE_PREFIX))[0])
            self._has_changed = True

    def sample(self) -> Sample | None:
        machine = self._machine
        request = self._request
        if self._has_changed:
            self._lease_ids = list(islice(machine.leases, request.offset, request.offset + request.limit))
            self._queue_scans()
            self._advance_scans()
            self._has_changed = bool(self._scans) or not self._unchanged_ids.issuperset(self._lease_ids)
        elif self._lease_encoder.is_current(self._lease_ids):
            # The client is up to date.
            return None
        sample = Sample(count=len(machine.leases))
        self._lease_encoder.encode(sample, [lease_id for lease_id in self._lease_ids if lease_id in self._finished])
        for lease in sample.changed_leases:
            scan = self._finished[lease.id]
            lease.keys.extend(scan.previews[:KEYS_LISTED])
            lease.key_count = len(scan.previews)
            lease.has_unreadable_keys = scan.has_unreadable_keys
        return sample

    def _queue_scans(self) -> None:
        """Forget the leases that have left the page, and queue a scan for each new or changed lease."""
        page_ids = set(self._lease_ids)
        self._unchanged_ids &= page_ids
        self._scans = {lease_id: scan for lease_id, scan in self._scans.items() if lease_id in page_ids}
        self._finished = {lease_id: scan for lease_id, scan in self._finished.items() if lease_id in page_ids}
        for lease_id in self._lease_ids:
            # If a lease changes while its keys are being scanned, the next scan is queued only after the current one
            # has finished. Restarting the scan instead would keep the scan of a busy lease from ever finishing.
            if lease_id not in self._unchanged_ids and lease_id not in self._scans:
                prefix = KEYS_BY_LEASE_PREFIX + LEASE_ID.pack(lease_id)
                self._scans[lease_id] = _KeyScan(prefix, prefix_end(prefix))
                self._unchanged_ids.add(lease_id)

    def _advance_scans(self) -> None:
        """Run the queued scans of the leases' keys until all are done or this call has read READ_BYTES_MAX of keys."""
        read_bytes = 0
        for lease_id, scan in list(self._scans.items()):
            entries = self._machine.store.iterate(scan.next_store_key, scan.end_store_key)
            for store_key, _ in islice(entries, scan.remaining_count):
                scan.remaining_count -= 1
                _, user_key = split_attachment(store_key)  # (lease id, user's key)
                if self._readable_keys.range_containing(user_key):
                    scan.previews.append(user_key[:PREVIEW_BYTES])
                else:
                    scan.has_unreadable_keys = True
                read_bytes += len(user_key)
                if read_bytes >= READ_BYTES_MAX:
                    scan.next_store_key = store_key + b"\0"
                    return
            self._finished[lease_id] = self._scans.pop(lease_id)
            # Make the encoder send the lease again, with its new keys.
            self._lease_encoder.invalidate(lease_id)
