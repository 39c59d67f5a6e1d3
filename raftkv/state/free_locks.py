"""The state machine's fast path for acquiring a lock that is free.

The SDK, the Lock service and etcd's Go client all join a lock's queue with the same transaction: if the contender's key
does not exist, put it, and read the oldest key of the lock's directory. If that directory is empty, the response is
known without reading it back and sorting it.

Nodes of other versions use `txn.apply_txn`, so the effects must be the same to the byte.
tests/unit/state/test_free_locks.py compares the two.
"""

from __future__ import annotations

from raftkv._pb.kv_pb2 import Compare, RangeRequest, TxnRequest, TxnResponse
from raftkv.state.listing_cache import is_directory
from raftkv.state.overlay import Overlay
from raftkv.state.steps import BYTES_PER_COST
from raftkv.state.txn import LeaseExists

COMMAND_BYTES_MAX = BYTES_PER_COST
"""A larger response would have to count against the limits of its batch."""


def acquire(overlay: Overlay, request: TxnRequest, lease_exists: LeaseExists) -> TxnResponse | None:
    """Apply the transaction if it acquires a free lock. Otherwise change nothing, and return None.

    No quota may be set.
    """
    if len(ops := request.success) != 2 or len(request.compare) != 1 or request.guards:
        return None
    put, read = ops[0].request_put, ops[1].request_range
    key, lease, start, stop = put.key, put.lease, read.key, read.range_end
    if not (is_directory(start, stop) and key.startswith(start) and lease_exists(lease)):
        return None
    oldest = RangeRequest(
        key=start, range_end=stop, limit=1, sort_order=RangeRequest.ASCEND, sort_target=RangeRequest.CREATE
    )
    is_absent = Compare(key=key, target=Compare.CREATE, create_revision=0)
    if read != oldest or request.compare[0] != is_absent or put.prev_kv or put.ignore_value or put.ignore_lease:
        return None
    if not overlay.reader(compact_revision=-1).is_empty(start, stop):
        return None
    overlay.put(key, value := put.value, lease, old_meta=None)
    overlay.operations.add(ranges=2, puts=1, deletes=0)
    revision = overlay.read_revision
    response = TxnResponse(succeeded=True)
    response.header.revision = response.responses.add().response_put.header.revision = revision
    found = response.responses.add().response_range
    found.header.revision, found.count = revision, 1
    found.kvs.add(key=key, value=value, lease=lease, create_revision=revision, mod_revision=revision, version=1)
    return response
