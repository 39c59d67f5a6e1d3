"""The state machine's fast path for *simple* transactions, which compare and write a few single keys.

A compare-and-swap is simple, and so are both transactions of the `once` recipe. So is taking a free lock, whose compare
checks that no key exists under the lock's prefix. A transaction with a field that this module does not name is not
simple.

Nodes of other versions use `txn.apply_txn`, so the effects must be the same to the byte.
tests/unit/state/test_simple_txns.py compares the two.
"""

from __future__ import annotations

from typing import Final

from raftkv._pb.kv_pb2 import Compare, DeleteRangeRequest, PutRequest, TxnRequest, TxnResponse
from raftkv.state.layout.keys import CHANGE_ID_BYTES, NO_CHANGE_ID, key_interval
from raftkv.state.records.leases import Leases
from raftkv.state.records.prefix_quotas import PrefixQuotas
from raftkv.state.rights import KeyRanges, Rights
from raftkv.state.steps import BYTES_PER_COST, finish
from raftkv.state.transactions.known_fields import KnownFields, discard_foreign_fields
from raftkv.state.transactions.txn import compare_meta, compare_value
from raftkv.state.writing.overlay import NOT_PENDING, Overlay

# A larger transaction is left to `apply_txn`, which works in steps and counts their cost, so that applying it can pause
# for other work on the event loop.
COMMAND_BYTES_MAX: Final = 64 * BYTES_PER_COST
# The most compares that a simple transaction may have, and also the most operations in its chosen branch.
_COUNT_MAX: Final = 3
_COMPARED_BYTES_MAX: Final = 16 * BYTES_PER_COST
_VALUE: Final = Compare.VALUE

_TXN_FIELDS: Final = KnownFields(TxnRequest, "compare", "success", "failure")
_COMPARE_FIELDS: Final = KnownFields(
    Compare, "result", "target", "key", "range_end", "version", "create_revision", "mod_revision", "value", "lease"
)
_PUT_FIELDS: Final = KnownFields(PutRequest, "key", "value", "lease")
_DELETE_FIELDS: Final = KnownFields(DeleteRangeRequest, "key")

# A write as (key, value, lease). A value of None deletes the key.
_Write = tuple[bytes, bytes | None, int]


def apply(
    overlay: Overlay, request: TxnRequest, rights: Rights, leases: Leases, quotas: PrefixQuotas
) -> tuple[TxnResponse, list[bytes] | None] | None:
    """Apply a transaction if it is simple, that is, if it only compares and writes a few single keys.

    Returns:
        None, without having changed anything, if the transaction is not simple or must be refused.

        Otherwise the response, and a list of bytes that describe the new usage of the quotas. The caller must append
        this list to `overlay.hash_input` after storing the result in its session. If the list is None, the usage has
        not been updated, and the caller must call `quotas.update_usage`.
    """
    # The slice makes a list, which is much faster to iterate than a repeated protobuf field.
    compares = request.compare[: _COUNT_MAX + 1]
    if len(compares) > _COUNT_MAX or not _TXN_FIELDS.cover(request):
        return None
    metas: dict[bytes, bytes | None] = {}
    succeeded = True
    for compare in compares:
        if not _COMPARE_FIELDS.cover(compare):
            return None
        key = compare.key
        if stop := compare.range_end:
            if not _asks_if_absent(compare):
                return None
            succeeded = overlay.index.is_empty(overlay, *key_interval(key, stop))
        elif compare.target != _VALUE:
            metas[key] = key_meta = overlay.live(key)
            succeeded = compare_meta(compare, key_meta)
        elif (key_meta := overlay.live(key)) is None:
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
            if not _PUT_FIELDS.cover(put) or (lease and lease not in leases.records):
                return None
            writes.append((put.key, put.value, lease))
        elif kind == "request_delete_range":
            delete = op.request_delete_range
            if not _DELETE_FIELDS.cover(delete):
                return None
            writes.append((delete.key, None, 0))
        else:
            return None
    if discard_foreign_fields(request) or not (rights.is_root or _is_allowed(overlay, request, rights, leases)):
        return None

    usage: list[bytes] | None = []
    if quotas.prefixes and (limited := [write for write in writes if write[0].startswith(quotas.prefixes)]):
        key, value, _ = limited[0]
        if len(limited) == 1 and value is not None:
            if (key_meta := metas.get(key, NOT_PENDING)) is NOT_PENDING:
                key_meta = metas[key] = overlay.live(key)
            replaced_id = NO_CHANGE_ID if key_meta is None else key_meta[:CHANGE_ID_BYTES]
            if (usage := quotas.check_and_count_put(overlay, key, len(key) + len(value), replaced_id)) is None:
                return None
        else:
            requests = [op.request_put if op.HasField("request_put") else op.request_delete_range for op in ops]
            if finish(quotas.check_writes(overlay.reader(compact_revision=-1), requests)):
                return None
            usage = None
    overlay.operations.add(len(compares), 0, 0)
    return _write(overlay, writes, metas, succeeded), usage


def _is_allowed(overlay: Overlay, request: TxnRequest, rights: Rights, leases: Leases) -> bool:
    """Return whether `rights` permit both branches, and the branches name at most one lease.

    Checking the user's rights to each further lease would cost another seek.
    """
    checked = 0

    def is_only_lease_and_within(lease: int, ranges: KeyRanges) -> bool:
        nonlocal checked
        if not checked and leases.is_within(overlay, lease, ranges):
            checked = lease
        return lease == checked

    return rights.allow_txn(request, is_only_lease_and_within)


def _write(overlay: Overlay, writes: list[_Write], metas: dict[bytes, bytes | None], succeeded: bool) -> TxnResponse:
    response = TxnResponse()
    put_count = 0
    add_response = response.responses.add
    for key, value, lease in writes:
        # Remove the key's metadata from `metas`, because this write makes it outdated.
        key_meta = metas.pop(key, NOT_PENDING)
        if value is not None:
            overlay.put(key, value, lease, key_meta)
            add_response().response_put.header.revision = overlay.revision + 1
            put_count += 1
            continue
        deletion = add_response().response_delete_range
        if key_meta is NOT_PENDING:
            key_meta = overlay.live(key)
        if key_meta is not None:
            overlay.delete(key, key_meta)
            deletion.deleted = 1
        deletion.header.revision = overlay.read_revision
    response.header.revision = overlay.read_revision
    response.succeeded = succeeded
    overlay.operations.add(0, put_count, len(writes) - put_count)
    return response


def _asks_if_absent(compare: Compare) -> bool:
    return compare.target == Compare.CREATE and compare.result == Compare.EQUAL and not compare.create_revision
