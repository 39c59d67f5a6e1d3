"""The state machine's fast path for *simple* transactions, which compare and write a few single keys.

Compare-and-swap and both transactions of `once` are simple. So is taking a free lock, whose compare asks whether the
lock's directory is empty.

Nodes of other versions use `txn.apply_txn`, so the effects must be the same to the byte.
tests/unit/state/test_simple_txns.py compares the two.
"""

from __future__ import annotations

from typing import Final

from raftkv._pb.kv_pb2 import Compare, TxnRequest, TxnResponse
from raftkv.state.keys import LIVE_KEY_PREFIX
from raftkv.state.listing_cache import is_directory
from raftkv.state.overlay import NOT_PENDING, Overlay
from raftkv.state.steps import BYTES_PER_COST
from raftkv.state.txn import LeaseExists, compare_meta, compare_value

# Anything larger is left to `apply_txn`, which counts the cost, so that the event loop can pause.
COMMAND_BYTES_MAX: Final = 64 * BYTES_PER_COST
_COUNT_MAX: Final = 3  # of compares, and of operations
_COMPARED_BYTES_MAX: Final = 16 * BYTES_PER_COST
_VALUE: Final = Compare.VALUE

_Write = tuple[bytes, bytes | None, int]  # key, value and lease; a value of None deletes the key


def apply(overlay: Overlay, request: TxnRequest, lease_exists: LeaseExists) -> TxnResponse | None:
    """Apply a simple transaction. For any other, and for one that must be refused, change nothing and return None.

    No quota may be set.
    """
    compares = request.compare[: _COUNT_MAX + 1]  # a list is much faster to iterate
    if len(compares) > _COUNT_MAX or request.guards:
        return None
    metas: dict[bytes, bytes | None] = {}
    succeeded = True
    for compare in compares:
        key = compare.key
        if stop := compare.range_end:
            if not (_asks_if_absent(compare) and is_directory(key, stop)):
                return None
            succeeded = overlay.reader(compact_revision=-1).is_empty(key, stop)
        elif compare.target != _VALUE:
            metas[key] = key_meta = overlay.get(LIVE_KEY_PREFIX + key)
            succeeded = compare_meta(compare, key_meta)
        elif (key_meta := overlay.get(LIVE_KEY_PREFIX + key)) is None:
            succeeded = False
        elif len(stored := overlay.reader(compact_revision=-1).value(key, key_meta)) <= _COMPARED_BYTES_MAX:
            metas[key] = key_meta
            succeeded = compare_value(compare, stored)
        else:
            return None
        if not succeeded:
            break

    ops = (request.success if succeeded else request.failure)[: _COUNT_MAX + 1]
    if len(ops) > _COUNT_MAX:
        return None
    writes: list[_Write] = []
    for op in ops:
        kind = op.WhichOneof("request")
        if kind == "request_put":
            put = op.request_put
            lease = put.lease
            if put.prev_kv or put.ignore_value or put.ignore_lease or (lease and not lease_exists(lease)):
                return None
            writes.append((put.key, put.value, lease))
        elif kind == "request_delete_range":
            delete = op.request_delete_range
            if delete.prev_kv or delete.range_end:
                return None
            writes.append((delete.key, None, 0))
        else:
            return None

    response, put_count = TxnResponse(), 0
    add_response = response.responses.add
    for key, value, lease in writes:
        key_meta = metas.pop(key, NOT_PENDING)  # a write outdates it
        if value is not None:
            overlay.put(key, value, lease, key_meta)
            add_response().response_put.header.revision = overlay.revision + 1
            put_count += 1
            continue
        deletion = add_response().response_delete_range
        if key_meta is NOT_PENDING:
            key_meta = overlay.get(LIVE_KEY_PREFIX + key)
        if key_meta is not None:
            overlay.delete(key, key_meta)
            deletion.deleted = 1
        deletion.header.revision = overlay.read_revision
    response.header.revision, response.succeeded = overlay.read_revision, succeeded
    overlay.operations.add(len(compares), 0, 0)
    overlay.operations.add(0, put_count, len(writes) - put_count)
    return response


def _asks_if_absent(compare: Compare) -> bool:
    return compare.target == Compare.CREATE and compare.result == Compare.EQUAL and not compare.create_revision
