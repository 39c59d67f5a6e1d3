"""Transactions: evaluate the compares, choose a branch, and run its operations as one revision.

As in etcd, the compares are evaluated first, including those of nested transactions, on the state before the
transaction. Then each operation in the chosen branches that could be refused is checked, puts before ranges. Only then
the operations run, and each of them sees the writes of those before it. So a refused transaction has changed nothing.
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
from raftkv.state.keys import KEY_META, span
from raftkv.state.mvcc import Reader
from raftkv.state.overlay import Overlay
from raftkv.state.prefix_quotas import PrefixQuotas
from raftkv.state.ranges import read_range
from raftkv.state.results import PutDone, Refusal, RefusalCode, Refused

LeaseExists = Callable[[int], bool]
"""Tells whether there is a lease with this id."""
_Comparable = TypeVar("_Comparable", int, bytes)

_META_FIELD = {Compare.VERSION: 3, Compare.CREATE: 2, Compare.MOD: 0, Compare.LEASE: 4}
"""For each compare target, the index of its field in the result of KEY_META.unpack."""
_MISSING_KEY = (0, 0, 0, 0, 0)
"""The metadata that a missing key has in compares."""


class Branch(NamedTuple):
    """The chosen branch of a transaction."""

    succeeded: bool  # whether all compares held, so this is the `success` branch
    ops: list[tuple[RequestOp, Branch | None]]  # a nested transaction comes with its own branch, others with None


def is_read_only(request: TxnRequest) -> bool:
    """Whether no operation in either branch writes, at any depth. Such a transaction needs no log entry."""
    for op in (*request.success, *request.failure):
        kind = op.WhichOneof("request")
        if kind in ("request_put", "request_delete_range"):
            return False
        if kind == "request_txn" and not is_read_only(op.request_txn):
            return False
    return True


def needs_space(request: TxnRequest) -> bool:
    """Whether either branch has a put, at any depth. Deletes need too little space for the quota to matter."""
    for op in (*request.success, *request.failure):
        kind = op.WhichOneof("request")
        if kind == "request_put" or (kind == "request_txn" and needs_space(op.request_txn)):
            return True
    return False


def is_serializable(request: TxnRequest) -> bool:
    """Whether a read-only transaction may be served without a quorum: it has ranges, and all of them are serializable.

    As in etcd, the compares of such a transaction are evaluated without a quorum, too. All other read-only transactions
    are linearizable: those without operations, those with guards, and those with nested transactions.
    """
    ops = (*request.success, *request.failure)
    return bool(ops) and not request.guards and all(op.request_range.serializable for op in ops)


def guards_hold(reader: Reader, guards: Iterable[Guard]) -> bool:
    """Whether the client still holds the lock of each guard: the create revision of the guard's key is its token.

    A key never gets the same create revision twice, so a token that is no longer valid never becomes valid again.
    """
    for guard in guards:
        key_meta = reader.get(b"c" + guard.key)
        if key_meta is None or KEY_META.unpack(key_meta)[2] != guard.token:
            return False
    return True


def apply_put(
    overlay: Overlay, request: PutRequest, compact_revision: int, lease_exists: LeaseExists, quotas: PrefixQuotas
) -> PutDone | PutResponse | Refusal:
    """Apply a put outside of a transaction. The caller commits the revision."""
    if request.guards and not guards_hold(overlay.reader(compact_revision), request.guards):
        return Refusal(RefusalCode.GUARD_FAILED, overlay.revision, compact_revision)
    if request.lease and not lease_exists(request.lease):
        return Refusal(RefusalCode.LEASE_NOT_FOUND, overlay.revision, compact_revision)
    if quotas.prefixes and (code := quotas.refusal(overlay.reader(compact_revision), (request,))):
        return Refusal(code, overlay.revision, compact_revision)
    response = PutResponse()
    refusal = _put(overlay, request, compact_revision, response)
    if refusal is not None:
        return refusal
    return response if request.prev_kv else PutDone(response.header.revision)


def apply_delete(overlay: Overlay, request: DeleteRangeRequest, compact_revision: int) -> DeleteRangeResponse | Refusal:
    """Apply a delete outside of a transaction. The caller commits the revision."""
    if request.guards and not guards_hold(overlay.reader(compact_revision), request.guards):
        return Refusal(RefusalCode.GUARD_FAILED, overlay.revision, compact_revision)
    response = DeleteRangeResponse()
    _delete(overlay, request, compact_revision, response)
    return response


def apply_txn(
    overlay: Overlay, request: TxnRequest, compact_revision: int, lease_exists: LeaseExists, quotas: PrefixQuotas
) -> TxnResponse | Refusal:
    """Apply a transaction. The caller commits the revision."""
    reader = overlay.reader(compact_revision)
    if request.guards and not guards_hold(reader, request.guards):
        return reader.refusal(RefusalCode.GUARD_FAILED)
    branch = _decide(reader, request)
    refusal, may_fail = _check_puts(reader, branch, lease_exists)
    if refusal is None:
        refusal = _check_ranges(reader, branch)
    if refusal is not None:
        return refusal
    if quotas.prefixes and (code := quotas.refusal(reader, _writes(branch))):
        return reader.refusal(code)
    savepoint = overlay.savepoint() if may_fail else None
    response = TxnResponse()
    try:
        _run(overlay, branch, compact_revision, response)
    except Refused as refused:
        # The transaction has deleted a key, and then puts it with its old value or lease. `validate` refuses most such
        # transactions before they enter the log. The others are undone, because all of a transaction is applied or
        # nothing.
        assert savepoint is not None, "a transaction was refused half-way"
        overlay.rollback(savepoint)
        return refused.refusal
    response.header.revision = overlay.read_revision
    return response


def read_txn(reader: Reader, request: TxnRequest) -> TxnResponse:
    """Run a read-only transaction.

    Raises:
        Refused: a range wants a future or compacted revision, or a guard does not hold.
        ValueError: the transaction is not read-only.
    """
    if not is_read_only(request):
        raise ValueError("the transaction writes")
    if request.guards and not guards_hold(reader, request.guards):
        raise Refused(reader.refusal(RefusalCode.GUARD_FAILED))
    branch = _decide(reader, request)
    refusal = _check_ranges(reader, branch)
    if refusal is not None:
        raise Refused(refusal)
    response = TxnResponse()
    _run_reads(reader, branch, response)
    response.header.revision = reader.revision
    return response


def _decide(reader: Reader, request: TxnRequest) -> Branch:
    succeeded = all(_holds(reader, compare) for compare in request.compare)
    ops = request.success if succeeded else request.failure
    return Branch(
        succeeded,
        [(op, _decide(reader, op.request_txn) if op.HasField("request_txn") else None) for op in ops],
    )


def _holds(reader: Reader, compare: Compare) -> bool:
    key = compare.key
    if compare.range_end:
        start, stop = span(key, compare.range_end)
        pairs = reader.walk(start, stop, reader.revision)
    else:
        key_meta = reader.find(key, reader.revision)
        pairs = iter(() if key_meta is None else ((key, key_meta),))
    empty = True
    for key, key_meta in pairs:
        empty = False
        if compare.target == Compare.VALUE:
            passed = _compare(compare, reader.value(key, key_meta), compare.value)
        else:
            passed = _compare_field(compare, KEY_META.unpack(key_meta))
        if not passed:
            return False
    if empty:
        # A compare cannot ask for "no value", so a compare of values never holds if there is no key.
        return compare.target != Compare.VALUE and _compare_field(compare, _MISSING_KEY)
    return True


def _compare_field(compare: Compare, meta: tuple[int, ...]) -> bool:
    target = compare.target
    field = _META_FIELD.get(target)
    if field is None:
        return _compare(compare, 0, 0)  # a target from a newer version: both sides count as equal, as in etcd
    expected = (
        compare.mod_revision
        if target == Compare.MOD
        else compare.create_revision
        if target == Compare.CREATE
        else compare.version
        if target == Compare.VERSION
        else compare.lease
    )
    return _compare(compare, meta[field], expected)


def _compare(compare: Compare, actual: _Comparable, expected: _Comparable) -> bool:
    result = compare.result
    if result == Compare.EQUAL:
        return actual == expected
    if result == Compare.NOT_EQUAL:
        return actual != expected
    if result == Compare.GREATER:
        return actual > expected
    if result == Compare.LESS:
        return actual < expected
    return True  # a result from a newer version: the compare holds, as in etcd


def _operations(branch: Branch) -> Iterator[RequestOp]:
    """All operations that will run, including nested ones, in order."""
    for op, inner in branch.ops:
        if inner is not None:
            yield from _operations(inner)
        else:
            yield op


def _writes(branch: Branch) -> Iterator[PutRequest | DeleteRangeRequest]:
    for op in _operations(branch):
        if op.HasField("request_put"):
            yield op.request_put
        elif op.HasField("request_delete_range"):
            yield op.request_delete_range


def _check_puts(reader: Reader, branch: Branch, lease_exists: LeaseExists) -> tuple[Refusal | None, bool]:
    """The refusal if a put must be refused, otherwise None; and whether any put requires its key to exist.

    Such a put can still fail while the transaction runs, because an operation before it may delete the key.
    """
    requires_key = False
    for op in _operations(branch):
        if not op.HasField("request_put"):
            continue
        request = op.request_put
        if request.ignore_value or request.ignore_lease:
            requires_key = True
            if reader.find(request.key, reader.revision) is None:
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
        key_meta = reader.find(key, reader.revision)
        if key_meta is None:
            if request.ignore_value or request.ignore_lease:
                return reader.refusal(RefusalCode.KEY_NOT_FOUND)
        else:
            if request.ignore_value:
                value = reader.value(key, key_meta)
            if request.ignore_lease:
                lease = KEY_META.unpack(key_meta)[4]
            if request.prev_kv:
                reader.fill(response.prev_kv, key, key_meta, reader.value(key, key_meta))
    overlay.put(key, value, lease)
    response.header.revision = overlay.revision + 1
    return None


def _delete(
    overlay: Overlay, request: DeleteRangeRequest, compact_revision: int, response: DeleteRangeResponse
) -> None:
    reader = overlay.reader(compact_revision)
    if request.range_end:
        start, stop = span(request.key, request.range_end)
        pairs = list(reader.walk(start, stop, reader.revision))
    else:
        key_meta = reader.find(request.key, reader.revision)
        pairs = [] if key_meta is None else [(request.key, key_meta)]
    if request.prev_kv:
        for (key, key_meta), value in zip(pairs, reader.values(pairs), strict=True):
            reader.fill(response.prev_kvs.add(), key, key_meta, value)
    for key, key_meta in pairs:
        overlay.delete(key, key_meta)
    response.deleted = len(pairs)
    response.header.revision = overlay.read_revision


def _run(overlay: Overlay, branch: Branch, compact_revision: int, response: TxnResponse) -> None:
    response.succeeded = branch.succeeded
    for op, inner in branch.ops:
        answer = response.responses.add()
        kind = op.WhichOneof("request")
        if inner is not None:
            answer.response_txn.header.SetInParent()
            _run(overlay, inner, compact_revision, answer.response_txn)
        elif kind == "request_put":
            refusal = _put(overlay, op.request_put, compact_revision, answer.response_put)
            if refusal is not None:
                raise Refused(refusal)
        elif kind == "request_range":
            read_range(overlay.reader(compact_revision), op.request_range, answer.response_range)
        elif kind == "request_delete_range":
            _delete(overlay, op.request_delete_range, compact_revision, answer.response_delete_range)


def _run_reads(reader: Reader, branch: Branch, response: TxnResponse) -> None:
    response.succeeded = branch.succeeded
    for op, inner in branch.ops:
        answer = response.responses.add()
        if inner is not None:
            answer.response_txn.header.SetInParent()
            _run_reads(reader, inner, answer.response_txn)
        elif op.HasField("request_range"):
            read_range(reader, op.request_range, answer.response_range)
