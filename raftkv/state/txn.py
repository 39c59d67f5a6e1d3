"""Transactions: evaluate the compares, choose a branch, and run its operations as one revision.

As in etcd, a transaction has three phases:
1. Evaluate all compares, including those of nested transactions, against the state before the transaction.
2. Check whether any operation in the chosen branches must be refused. Puts are checked before range reads.
3. Run the operations. Each operation sees the writes of earlier operations.

A refused transaction has no effect: in the rare case of a refusal in phase 3, its writes are rolled back.
A `Refusal` is a result that says why a request was refused. `Refused` is the exception that carries one.

Writes go to an `Overlay`, which buffers changes to the store. All writes of a request belong to one *open* revision,
`overlay.revision + 1`. `overlay.close_revision` ends that revision and advances `overlay.revision`.

A `Reader` is a view of all keys at one moment. A `key_meta` packs a key's revisions, version and lease. The current
`key_meta` of a key is stored under `LIVE_KEY_PREFIX + key`.

`PrefixQuotas` limits how much may be stored under certain key prefixes, which its attribute `prefixes` lists.

A request may also have *guards*. A guard names a lock's key and fencing token (the key's create revision). The request
is refused unless that lock is still held.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple, TypeVar

from raftkv._pb.kv_pb2 import (
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    Guard,
    PutRequest,
    PutResponse,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from raftkv.state.keys import KEY_META, LIVE_KEY_PREFIX, key_interval
from raftkv.state.mvcc import Reader
from raftkv.state.overlay import Overlay
from raftkv.state.prefix_quotas import PrefixQuotas
from raftkv.state.ranges import read_range
from raftkv.state.results import PutDone, Refusal, RefusalCode, Refused

LeaseExists = Callable[[int], bool]
"""A function that returns whether a lease with the given id exists."""
_Comparable = TypeVar("_Comparable", int, bytes)

_META_FIELD = {Compare.VERSION: 3, Compare.CREATE: 2, Compare.MOD: 0, Compare.LEASE: 4}
"""For each compare target, the index of its field in the result of KEY_META.unpack."""
_MISSING_KEY = (0, 0, 0, 0, 0)
"""The metadata that a missing key has in compares."""


class Branch(NamedTuple):
    """The chosen branch of a transaction."""

    succeeded: bool  # whether all compares held, so this is the `success` branch
    ops: list[tuple[RequestOp, Branch | None]]  # a nested transaction is paired with its own chosen branch


def is_read_only(request: TxnRequest) -> bool:
    """Return whether both branches contain only reads, at any depth. Such a transaction needs no log entry."""
    for op in (*request.success, *request.failure):
        kind = op.WhichOneof("request")
        if kind in ("request_put", "request_delete_range"):
            return False
        if kind == "request_txn" and not is_read_only(op.request_txn):
            return False
    return True


def needs_space(request: TxnRequest) -> bool:
    """Return whether either branch has a put, at any depth. Only puts are refused when storage is full."""
    for op in (*request.success, *request.failure):
        kind = op.WhichOneof("request")
        if kind == "request_put" or (kind == "request_txn" and needs_space(op.request_txn)):
            return True
    return False


def is_serializable(request: TxnRequest) -> bool:
    """Return whether a read-only transaction may be served without a quorum.

    Every operation must be a range read with `serializable` set. As in etcd, the compares are then evaluated without a
    quorum too. A transaction always needs a quorum if it has guards, nested transactions, or no operations at all.
    """
    ops = (*request.success, *request.failure)
    return bool(ops) and not request.guards and all(op.request_range.serializable for op in ops)


def guards_hold(reader: Reader, guards: Iterable[Guard]) -> bool:
    """Return whether the locks of all guards are still held.

    A lock is held if the create revision of its key equals the guard's token. A recreated key has a higher create
    revision, so a stale token never becomes valid again.
    """
    for guard in guards:
        key_meta = reader.get(LIVE_KEY_PREFIX + guard.key)
        if key_meta is None or KEY_META.unpack(key_meta)[_META_FIELD[Compare.CREATE]] != guard.token:
            return False
    return True


def apply_put(
    overlay: Overlay, request: PutRequest, compact_revision: int, lease_exists: LeaseExists, quotas: PrefixQuotas
) -> PutDone | PutResponse | Refusal:
    """Apply a put outside of a transaction. The caller must then call `overlay.close_revision`.

    A successful put without `prev_kv` returns `PutDone`, which holds only the revision and is cheaper to create.
    """
    if request.guards and not guards_hold(overlay.reader(compact_revision), request.guards):
        return Refusal(RefusalCode.GUARD_FAILED, overlay.revision, compact_revision)
    if request.lease and not lease_exists(request.lease):
        return Refusal(RefusalCode.LEASE_NOT_FOUND, overlay.revision, compact_revision)
    if quotas.prefixes and (code := quotas.check_writes(overlay.reader(compact_revision), (request,))):
        return Refusal(code, overlay.revision, compact_revision)
    response = PutResponse()
    refusal = _put(overlay, request, compact_revision, response)
    if refusal is not None:
        return refusal
    return response if request.prev_kv else PutDone(response.header.revision)


def apply_delete(overlay: Overlay, request: DeleteRangeRequest, compact_revision: int) -> DeleteRangeResponse | Refusal:
    """Apply a delete outside of a transaction. The caller must then call `overlay.close_revision`."""
    if request.guards and not guards_hold(overlay.reader(compact_revision), request.guards):
        return Refusal(RefusalCode.GUARD_FAILED, overlay.revision, compact_revision)
    response = DeleteRangeResponse()
    _delete(overlay, request, compact_revision, response)
    return response


def apply_txn(
    overlay: Overlay, request: TxnRequest, compact_revision: int, lease_exists: LeaseExists, quotas: PrefixQuotas
) -> TxnResponse | Refusal:
    """Apply a transaction. The caller must then call `overlay.close_revision`."""
    reader = overlay.reader(compact_revision)
    if request.guards and not guards_hold(reader, request.guards):
        return reader.refusal(RefusalCode.GUARD_FAILED)
    branch = _choose_branch(reader, request)
    refusal, may_need_rollback = _check_puts(reader, branch, lease_exists)
    if refusal is None:
        refusal = _check_ranges(reader, branch)
    if refusal is not None:
        return refusal
    if quotas.prefixes and (code := quotas.check_writes(reader, _writes(branch))):
        return reader.refusal(code)
    savepoint = overlay.savepoint() if may_need_rollback else None
    response = TxnResponse()
    try:
        _run_branch(overlay, branch, compact_revision, response)
    except Refused as refused:
        # The transaction deleted a key, and then put it with `ignore_value` or `ignore_lease`, which need the key to
        # exist. Request validation rejects most such transactions, but not all. Roll back to stay atomic.
        assert savepoint is not None, "a partly applied transaction was refused, but has no savepoint"
        overlay.rollback(savepoint)
        return refused.refusal
    response.header.revision = overlay.read_revision  # this revision includes the transaction's writes
    return response


def read_txn(reader: Reader, request: TxnRequest) -> TxnResponse:
    """Run a read-only transaction.

    Raises:
        Refused: a range requests a future or compacted revision, or a guard does not hold.
        ValueError: the transaction is not read-only.
    """
    if not is_read_only(request):
        raise ValueError("expected a read-only transaction, but it contains writes")
    if request.guards and not guards_hold(reader, request.guards):
        raise Refused(reader.refusal(RefusalCode.GUARD_FAILED))
    branch = _choose_branch(reader, request)
    refusal = _check_ranges(reader, branch)
    if refusal is not None:
        raise Refused(refusal)
    response = TxnResponse()
    _run_reads(reader, branch, response)
    response.header.revision = reader.revision
    return response


def _choose_branch(reader: Reader, request: TxnRequest) -> Branch:
    succeeded = all(_evaluate_compare(reader, compare) for compare in request.compare)
    ops = request.success if succeeded else request.failure
    return Branch(
        succeeded,
        [(op, _choose_branch(reader, op.request_txn) if op.HasField("request_txn") else None) for op in ops],
    )


def _evaluate_compare(reader: Reader, compare: Compare) -> bool:
    key = compare.key
    if compare.range_end:
        start, stop = key_interval(key, compare.range_end)  # stop is exclusive, or None if unbounded
        keys_with_meta = reader.walk(start, stop, reader.revision)
    else:
        key_meta = reader.find_key_meta(key, reader.revision)
        keys_with_meta = iter(() if key_meta is None else ((key, key_meta),))
    is_range_empty = True
    for key, key_meta in keys_with_meta:
        is_range_empty = False
        if compare.target == Compare.VALUE:
            passed = _compare(compare, reader.value(key, key_meta), compare.value)
        else:
            passed = _compare_field(compare, KEY_META.unpack(key_meta))
        if not passed:
            return False
    if is_range_empty:
        # A compare cannot express "no value", so a value compare always fails for a missing key.
        return compare.target != Compare.VALUE and _compare_field(compare, _MISSING_KEY)
    return True


def _compare_field(compare: Compare, meta_fields: tuple[int, ...]) -> bool:
    target = compare.target
    field = _META_FIELD.get(target)
    if field is None:
        return _compare(compare, 0, 0)  # unknown target: treat both sides as equal, as etcd does
    expected = (
        compare.mod_revision
        if target == Compare.MOD
        else compare.create_revision
        if target == Compare.CREATE
        else compare.version
        if target == Compare.VERSION
        else compare.lease
    )
    return _compare(compare, meta_fields[field], expected)


def _compare(compare: Compare, actual: _Comparable, expected: _Comparable) -> bool:
    operator = compare.result
    if operator == Compare.EQUAL:
        return actual == expected
    if operator == Compare.NOT_EQUAL:
        return actual != expected
    if operator == Compare.GREATER:
        return actual > expected
    if operator == Compare.LESS:
        return actual < expected
    return True  # unknown operator: the compare succeeds, as in etcd


def _operations(branch: Branch) -> Iterator[RequestOp]:
    """Yield all operations that will run, including nested ones, in order."""
    for op, nested_branch in branch.ops:
        if nested_branch is not None:
            yield from _operations(nested_branch)
        else:
            yield op


def _writes(branch: Branch) -> Iterator[PutRequest | DeleteRangeRequest]:
    for op in _operations(branch):
        if op.HasField("request_put"):
            yield op.request_put
        elif op.HasField("request_delete_range"):
            yield op.request_delete_range


def _check_puts(reader: Reader, branch: Branch, lease_exists: LeaseExists) -> tuple[Refusal | None, bool]:
    """Check the puts of a branch. Return the refusal, if any, and whether any put requires its key to exist.

    A put with `ignore_value` or `ignore_lease` requires its key to exist. Such a put can pass this check and still
    fail, because an earlier operation in the transaction may delete the key.
    """
    requires_key = False
    for op in _operations(branch):
        if not op.HasField("request_put"):
            continue
        request = op.request_put
        if request.ignore_value or request.ignore_lease:
            requires_key = True
            if reader.find_key_meta(request.key, reader.revision) is None:
                return reader.refusal(RefusalCode.KEY_NOT_FOUND), requires_key
        if request.lease and not lease_exists(request.lease):
            return reader.refusal(RefusalCode.LEASE_NOT_FOUND), requires_key
    return None, requires_key


def _check_ranges(reader: Reader, branch: Branch) -> Refusal | None:
    for op in _operations(branch):
        if op.HasField("request_range"):
            try:
                reader.check_revision(op.request_range.revision)
            except Refused as refused:
                return refused.refusal
    return None


def _put(overlay: Overlay, request: PutRequest, compact_revision: int, response: PutResponse) -> Refusal | None:
    key = request.key
    value = request.value
    lease = request.lease
    if request.prev_kv or request.ignore_value or request.ignore_lease:
        reader = overlay.reader(compact_revision)
        key_meta = reader.find_key_meta(key, reader.revision)
        if key_meta is None:
            if request.ignore_value or request.ignore_lease:
                return reader.refusal(RefusalCode.KEY_NOT_FOUND)
        else:
            if request.ignore_value:
                value = reader.value(key, key_meta)
            if request.ignore_lease:
                lease = KEY_META.unpack(key_meta)[_META_FIELD[Compare.LEASE]]
            if request.prev_kv:
                reader.fill_key_value(response.prev_kv, key, key_meta, reader.value(key, key_meta))
    overlay.put(key, value, lease)
    response.header.revision = overlay.revision + 1
    return None


def _delete(
    overlay: Overlay, request: DeleteRangeRequest, compact_revision: int, response: DeleteRangeResponse
) -> None:
    reader = overlay.reader(compact_revision)
    if request.range_end:
        start, stop = key_interval(request.key, request.range_end)
        keys_with_meta = list(reader.walk(start, stop, reader.revision))
    else:
        key_meta = reader.find_key_meta(request.key, reader.revision)
        keys_with_meta = [] if key_meta is None else [(request.key, key_meta)]
    if request.prev_kv:
        for (key, key_meta), value in zip(keys_with_meta, reader.values(keys_with_meta), strict=True):
            reader.fill_key_value(response.prev_kvs.add(), key, key_meta, value)
    for key, key_meta in keys_with_meta:
        overlay.delete(key, key_meta)
    response.deleted = len(keys_with_meta)
    response.header.revision = overlay.read_revision


def _run_branch(overlay: Overlay, branch: Branch, compact_revision: int, response: TxnResponse) -> None:
    response.succeeded = branch.succeeded
    for op, nested_branch in branch.ops:
        op_response = response.responses.add()
        kind = op.WhichOneof("request")
        if nested_branch is not None:
            op_response.response_txn.header.SetInParent()
            _run_branch(overlay, nested_branch, compact_revision, op_response.response_txn)
        elif kind == "request_put":
            refusal = _put(overlay, op.request_put, compact_revision, op_response.response_put)
            if refusal is not None:
                raise Refused(refusal)
        elif kind == "request_range":
            read_range(overlay.reader(compact_revision), op.request_range, op_response.response_range)
        elif kind == "request_delete_range":
            _delete(overlay, op.request_delete_range, compact_revision, op_response.response_delete_range)


def _run_reads(reader: Reader, branch: Branch, response: TxnResponse) -> None:
    response.succeeded = branch.succeeded
    for op, nested_branch in branch.ops:
        op_response = response.responses.add()
        if nested_branch is not None:
            op_response.response_txn.header.SetInParent()
            _run_reads(reader, nested_branch, op_response.response_txn)
        elif op.HasField("request_range"):
            read_range(reader, op.request_range, op_response.response_range)
