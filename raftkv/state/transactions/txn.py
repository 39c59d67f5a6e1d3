"""Transactions: evaluate the compares, choose a branch, and run its operations as one revision.

As in etcd, a transaction has three phases:
1. Evaluate all compares, including those of nested transactions, against the state before the transaction.
2. Check whether any operation in the chosen branches must be refused. Puts are checked before range reads.
3. Run the operations. Each operation sees the writes of earlier operations.

Nothing is refused in phase 3, so a refused transaction has no effect. The work is done in steps (`raftkv.state.steps`),
and a `ResponseBuilder` adds the keys that the operations read to the response.
A `Refusal` is a result that says why a request was refused. `Refused` is the exception that carries one.

Writes go to an `Overlay`, which buffers changes to the store. All writes of a request belong to one *open* revision,
`overlay.revision + 1`. `overlay.close_revision` ends that revision and advances `overlay.revision`.

A `Reader` is a view of all keys at one moment. A `key_meta` packs a key's revisions, version and lease.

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
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
    TxnResponse,
)
from raftkv.state.layout.keys import CHANGE_ID, CHANGE_ID_BYTES, KEY_META, RECORD_PREFIX, key_interval
from raftkv.state.reading.mvcc import Reader
from raftkv.state.records.prefix_quotas import PrefixQuotas
from raftkv.state.responses import ResponseBuilder
from raftkv.state.results import PutDone, Refusal, RefusalCode, Refused
from raftkv.state.steps import BYTES_PER_COST, Steps
from raftkv.state.writing.overlay import Overlay

LeaseExists = Callable[[int], bool]
"""A function that returns whether a lease with the given id exists."""
_Comparable = TypeVar("_Comparable", int, bytes)

_META_FIELD = {Compare.VERSION: 3, Compare.CREATE: 2, Compare.MOD: 0, Compare.LEASE: 4}
"""For each compare target, the index of its field in the result of KEY_META.unpack."""


class Branch(NamedTuple):
    """The chosen branch of a transaction."""

    # Whether all compares held, so that this is the `success` branch.
    succeeded: bool
    # The operations of the branch. A nested transaction is paired with its own chosen branch, and any other operation
    # with None.
    ops: list[tuple[RequestOp, Branch | None]]


def is_read_only(request: TxnRequest) -> bool:
    """Return whether both branches contain only reads, at any depth. Such a transaction needs no log entry."""
    for op in request.success[:] + request.failure[:]:
        kind = op.WhichOneof("request")
        if kind in ("request_put", "request_delete_range"):
            return False
        if kind == "request_txn" and not is_read_only(op.request_txn):
            return False
    return True


def needs_space(request: TxnRequest) -> bool:
    """Return whether either branch has a put, at any depth. Only puts are refused when storage is full."""
    for op in request.success[:] + request.failure[:]:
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
        key_meta = reader.live(guard.key)
        if key_meta is None or KEY_META.unpack(key_meta)[_META_FIELD[Compare.CREATE]] != guard.token:
            return False
    return True


def apply_put(
    overlay: Overlay,
    request: PutRequest,
    compact_revision: int,
    lease_exists: LeaseExists,
    quotas: PrefixQuotas,
    builder: ResponseBuilder,
) -> Steps[PutDone | PutResponse | Refusal]:
    """Apply a put outside of a transaction. The caller must then call `overlay.close_revision`.

    A successful put without `prev_kv` returns `PutDone`, which holds only the revision and is cheaper to create.
    """
    if request.guards and not guards_hold(overlay.reader(compact_revision), request.guards):
        return Refusal(RefusalCode.GUARD_FAILED, overlay.revision, compact_revision)
    if request.lease and not lease_exists(request.lease):
        return Refusal(RefusalCode.LEASE_NOT_FOUND, overlay.revision, compact_revision)
    if quotas.prefixes and (code := (yield from quotas.check_writes(overlay.reader(compact_revision), (request,)))):
        return Refusal(code, overlay.revision, compact_revision)
    if _requires_key(request) and overlay.live(request.key) is None:
        return Refusal(RefusalCode.KEY_NOT_FOUND, overlay.revision, compact_revision)
    overlay.operations.add_put(request)
    if not request.prev_kv:
        yield _put(overlay, request, compact_revision)
        return PutDone(overlay.revision + 1)
    response = PutResponse()
    yield from builder.read(overlay.reader(compact_revision), request, response)
    yield _put(overlay, request, compact_revision)
    response.header.revision = overlay.revision + 1
    return response


def apply_delete(
    overlay: Overlay, request: DeleteRangeRequest, compact_revision: int, builder: ResponseBuilder
) -> Steps[DeleteRangeResponse | Refusal]:
    """Apply a delete outside of a transaction. The caller must then call `overlay.close_revision`."""
    if request.guards and not guards_hold(overlay.reader(compact_revision), request.guards):
        return Refusal(RefusalCode.GUARD_FAILED, overlay.revision, compact_revision)
    overlay.operations.add(request.prev_kv, 0, 1)
    response = DeleteRangeResponse()
    yield from _delete(overlay, request, compact_revision, response, builder)
    return response


def apply_txn(
    overlay: Overlay,
    request: TxnRequest,
    compact_revision: int,
    lease_exists: LeaseExists,
    quotas: PrefixQuotas,
    builder: ResponseBuilder,
) -> Steps[TxnResponse | Refusal]:
    """Apply a transaction. The caller must then call `overlay.close_revision`."""
    reader = overlay.reader(compact_revision)
    if request.guards and not guards_hold(reader, request.guards):
        return reader.refusal(RefusalCode.GUARD_FAILED)
    branch = yield from _choose_branch(reader, request)
    refusal, requires_keys = _check_operations(reader, branch, lease_exists)
    if refusal is not None:
        return refusal
    if quotas.prefixes and (code := (yield from quotas.check_writes(reader, _writes(branch)))):
        return reader.refusal(code)
    if requires_keys and (yield from _deletes_required_key(branch)):
        # The refusal reports the revision that the transaction's delete would have had. Sessions store it, so it must
        # be the same in every version that applies this log.
        return Refusal(RefusalCode.KEY_NOT_FOUND, overlay.revision + 1, compact_revision)
    response = TxnResponse()
    yield from _run_branch(overlay, branch, compact_revision, response, builder)
    # `read_revision` includes the transaction's writes.
    response.header.revision = overlay.read_revision
    overlay.operations.add_txn(request, response, is_read_only=False)
    return response


def read_txn(reader: Reader, request: TxnRequest, builder: ResponseBuilder) -> Steps[TxnResponse]:
    """Run a read-only transaction.

    Raises:
        Refused: a range requests a future or compacted revision, or a guard does not hold.
        ValueError: the transaction is not read-only.
    """
    if not is_read_only(request):
        raise ValueError("expected a read-only transaction, but it contains writes")
    if request.guards and not guards_hold(reader, request.guards):
        raise Refused(reader.refusal(RefusalCode.GUARD_FAILED))
    branch = yield from _choose_branch(reader, request)
    # A read-only transaction has no puts, so `lease_exists` is never called.
    refusal, _ = _check_operations(reader, branch, lease_exists=bool)
    if refusal is not None:
        raise Refused(refusal)
    response = TxnResponse()
    yield from _run_reads(reader, branch, response, builder)
    response.header.revision = reader.revision
    return response


def _all_transactions(request: TxnRequest) -> Iterator[TxnRequest]:
    """Yield `request` and the transactions that are nested in either branch, at any depth."""
    yield request
    for op in request.success[:] + request.failure[:]:
        if op.HasField("request_txn"):
            yield from _all_transactions(op.request_txn)


def _all_operations(request: TxnRequest) -> Iterator[RequestOp]:
    return (op for each in _all_transactions(request) for op in (*each.success, *each.failure))


def leases_of(request: TxnRequest) -> set[int]:
    """Return the leases to which a transaction may attach keys."""
    return {op.request_put.lease for op in _all_operations(request)} - {0}


def ranges_of(request: TxnRequest) -> list[Compare | RangeRequest | DeleteRangeRequest]:
    """Return the compares, reads and deletes of a transaction that have a `range_end`, from all of its branches."""
    ranges: list[Compare | RangeRequest | DeleteRangeRequest]
    ranges = [compare for compare in request.compare[:] if compare.range_end]
    for op in request.success[:] + request.failure[:]:
        kind = op.WhichOneof("request")
        if kind == "request_txn":
            ranges += ranges_of(op.request_txn)
        elif kind != "request_put" and kind is not None and (inner := getattr(op, kind)).range_end:
            ranges.append(inner)
    return ranges


def rehearse(reader: Reader, request: TxnRequest) -> Steps[None]:
    """Scan the ranges of a transaction without applying it, so that the caller can measure their cost.

    The yielded costs are an upper bound for the work that these ranges can cause, apart from reading the values that
    the response returns.
    """
    put_count = sum(op.HasField("request_put") for op in _all_operations(request))
    # The in-memory index makes a read of a past revision cheap only while little has changed since that revision. A
    # transaction that writes may change many keys, so measure its reads of the past without the index.
    past_reader = reader if is_read_only(request) else reader.without_index()
    for each in ranges_of(request):
        # Each of the transaction's own puts may add a key to this range, so yield one unit of cost for each put.
        yield put_count
        cutoff = reader.now
        reads_values = isinstance(each, Compare) and each.target == Compare.VALUE
        if isinstance(each, RangeRequest):
            reads_values = each.sort_target == RangeRequest.VALUE
            if each.revision > 0:
                # Measure a read of a past revision, which also visits deleted keys. Even if the requested revision is
                # current now, it may be in the past when the transaction is applied.
                cutoff = CHANGE_ID.pack(min(each.revision, reader.revision), 0)
        source = reader if cutoff == reader.now else past_reader
        for pairs, cost in source.scan(*key_interval(each.key, each.range_end), cutoff):
            yield cost
            if reads_values:
                for _, key_meta in pairs:
                    # The record is None if a compaction has removed it.
                    record = reader.get(RECORD_PREFIX + key_meta[:CHANGE_ID_BYTES])
                    yield 1 + len(record or b"") // BYTES_PER_COST


def _choose_branch(reader: Reader, request: TxnRequest) -> Steps[Branch]:
    succeeded = True
    for compare in request.compare:
        if compare.range_end or compare.target == Compare.VALUE:
            succeeded = yield from _evaluate_compare(reader, compare)
        else:
            succeeded = compare_meta(compare, reader.live(compare.key))
            yield 1
        if not succeeded:
            break
    ops: list[tuple[RequestOp, Branch | None]] = []
    for op in request.success if succeeded else request.failure:
        nested_branch = (yield from _choose_branch(reader, op.request_txn)) if op.HasField("request_txn") else None
        ops.append((op, nested_branch))
    return Branch(succeeded, ops)


def _evaluate_compare(reader: Reader, compare: Compare) -> Steps[bool]:
    key = compare.key
    found: Iterable[tuple[list[tuple[bytes, bytes]], int]]
    if compare.range_end:
        found = reader.scan(*key_interval(key, compare.range_end), reader.now)
    else:
        key_meta = reader.live(key)
        found = (([] if key_meta is None else [(key, key_meta)], 1),)
    is_range_empty = True
    for pairs, cost in found:
        yield cost
        for key, key_meta in pairs:
            is_range_empty = False
            if compare.target == Compare.VALUE:
                value = reader.value(key, key_meta)
                yield 1 + len(value) // BYTES_PER_COST
                passed = compare_value(compare, value)
            else:
                passed = compare_meta(compare, key_meta)
            if not passed:
                return False
    if is_range_empty:
        # A compare cannot express "no value", so a value compare always fails for a missing key.
        return compare.target != Compare.VALUE and compare_meta(compare, None)
    return True


def compare_value(compare: Compare, value: bytes) -> bool:
    """Return whether a compare with the target VALUE holds for a key with this value."""
    return _compare(compare, value, compare.value)


def compare_meta(compare: Compare, key_meta: bytes | None) -> bool:
    """Return whether a compare with a target other than VALUE holds for a key with this metadata.

    A `key_meta` of None stands for a missing key.
    """
    target = compare.target
    field = _META_FIELD.get(target)
    if field is None:
        # The target is unknown, so treat both sides as equal, as etcd does.
        return _compare(compare, 0, 0)
    expected = (
        compare.mod_revision
        if target == Compare.MOD
        else compare.create_revision
        if target == Compare.CREATE
        else compare.version
        if target == Compare.VERSION
        else compare.lease
    )
    return _compare(compare, 0 if key_meta is None else KEY_META.unpack(key_meta)[field], expected)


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
    # As in etcd, a compare with an unknown operator succeeds.
    return True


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


def _check_operations(reader: Reader, branch: Branch, lease_exists: LeaseExists) -> tuple[Refusal | None, bool]:
    """Return the refusal of a branch, if any, and whether any of its puts requires its key to exist.

    A put with `ignore_value` or `ignore_lease` requires its key to exist. It can pass this check and still fail, if an
    earlier operation deletes the key; see `_deletes_required_key`.
    """
    requires_key = False
    range_refusal = None
    for op in _operations(branch):
        if op.HasField("request_put"):
            request = op.request_put
            if _requires_key(request):
                requires_key = True
                if reader.find_key_meta(request.key, reader.revision) is None:
                    return reader.refusal(RefusalCode.KEY_NOT_FOUND), requires_key
            if request.lease and not lease_exists(request.lease):
                return reader.refusal(RefusalCode.LEASE_NOT_FOUND), requires_key
        elif range_refusal is None and (revision := op.request_range.revision):
            try:
                reader.check_revision(revision)
            except Refused as refused:
                # Do not return yet, because the refusal of a later put takes precedence over that of a range.
                range_refusal = refused.refusal
    return range_refusal, requires_key


def _requires_key(request: PutRequest) -> bool:
    return request.ignore_value or request.ignore_lease


def _deletes_required_key(branch: Branch) -> Steps[bool]:
    """Return whether the branch deletes a key that a later put with `ignore_value` or `ignore_lease` requires to exist.

    The validation of requests rejects most such transactions, but not all.
    """
    deletes: list[tuple[bytes, bytes | None]] = []
    # For each key, the number of deletes that came before the latest put of that key.
    deletes_before_put: dict[bytes, int] = {}
    for write in _writes(branch):
        key = write.key
        if isinstance(write, DeleteRangeRequest):
            deletes.append(key_interval(key, write.range_end))
            continue
        if _requires_key(write):
            later_deletes = deletes[deletes_before_put.get(key, 0) :]
            if any(start <= key and (stop is None or key < stop) for start, stop in later_deletes):
                return True
            yield 1 + len(later_deletes) // 16
        deletes_before_put[key] = len(deletes)
    return False


def _put(overlay: Overlay, request: PutRequest, compact_revision: int) -> int:
    """Execute a put that has passed all checks, and return its cost in the units of `raftkv.state.steps`."""
    key = request.key
    value = request.value
    lease = request.lease
    if _requires_key(request):
        key_meta = overlay.live(key)
        assert key_meta is not None, "a put requires a key that does not exist"
        if request.ignore_value:
            value = overlay.reader(compact_revision).value(key, key_meta)
        if request.ignore_lease:
            lease = KEY_META.unpack(key_meta)[_META_FIELD[Compare.LEASE]]
    overlay.put(key, value, lease)
    overlay.spill_if_full()
    return 2 + len(value) // BYTES_PER_COST


def _delete(
    overlay: Overlay,
    request: DeleteRangeRequest,
    compact_revision: int,
    response: DeleteRangeResponse,
    builder: ResponseBuilder,
) -> Steps[None]:
    if request.prev_kv:
        yield from builder.read(overlay.reader(compact_revision), request, response)
    else:
        builder.reads.append(None)
    if request.range_end:
        response.deleted = yield from overlay.delete_range(*key_interval(request.key, request.range_end))
    elif (key_meta := overlay.live(request.key)) is not None:
        overlay.delete(request.key, key_meta)
        response.deleted = 1
    yield 2
    response.header.revision = overlay.read_revision


def _run_branch(
    overlay: Overlay, branch: Branch, compact_revision: int, response: TxnResponse, builder: ResponseBuilder
) -> Steps[None]:
    response.succeeded = branch.succeeded
    for op, nested_branch in branch.ops:
        op_response = response.responses.add()
        kind = op.WhichOneof("request")
        if nested_branch is not None:
            op_response.response_txn.header.SetInParent()
            yield from _run_branch(overlay, nested_branch, compact_revision, op_response.response_txn, builder)
        elif kind == "request_put":
            put = op.request_put
            put_response = op_response.response_put
            put_response.header.revision = overlay.revision + 1
            if put.prev_kv:
                yield from builder.read(overlay.reader(compact_revision), put, put_response)
            else:
                builder.reads.append(None)
            yield _put(overlay, put, compact_revision)
        elif kind == "request_range":
            yield from _read(overlay.reader(compact_revision), op.request_range, op_response.response_range, builder)
        elif kind == "request_delete_range":
            delete_response = op_response.response_delete_range
            yield from _delete(overlay, op.request_delete_range, compact_revision, delete_response, builder)


def _run_reads(reader: Reader, branch: Branch, response: TxnResponse, builder: ResponseBuilder) -> Steps[None]:
    response.succeeded = branch.succeeded
    for op, nested_branch in branch.ops:
        op_response = response.responses.add()
        if nested_branch is not None:
            op_response.response_txn.header.SetInParent()
            yield from _run_reads(reader, nested_branch, op_response.response_txn, builder)
        elif op.HasField("request_range"):
            yield from _read(reader, op.request_range, op_response.response_range, builder)


def _read(reader: Reader, request: RangeRequest, response: RangeResponse, builder: ResponseBuilder) -> Steps[None]:
    response.header.revision = reader.revision
    return builder.read(reader, request, response)
