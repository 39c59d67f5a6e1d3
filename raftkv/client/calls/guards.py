"""Checks the guards of a request, and converts them to transaction comparisons, which no server can ignore.

A guard makes a write conditional on a lock that must still be held. etcd and its gRPC proxy drop the `guards` field and
apply the write anyway. So the client sends that field only on a session stream. Only raftkv serves such a stream, and a
proxy cannot decode and alter the requests in it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import Any, Final

from raftkv._pb.kv_pb2 import Compare, DeleteRangeRequest, Guard, PutRequest, TxnRequest, TxnResponse
from raftkv.client.errors import InvalidRequest, LockLost

GUARDED_REQUESTS: Final = (PutRequest, DeleteRangeRequest, TxnRequest)
# The most guards that a node accepts in the `guards` field of a request.
GUARDS_MAX: Final = 8


def writes_in(request: object, response: Any = None) -> Iterator[PutRequest | DeleteRangeRequest]:
    """Yield the puts and deletions of `request`. Given its `response`, leave out the branches that were not taken."""
    if isinstance(request, PutRequest | DeleteRangeRequest):
        yield request
    elif isinstance(request, TxnRequest):
        if response is None:
            ops = request.success[:] + request.failure[:]
        else:
            ops = (request.success if response.succeeded else request.failure)[:]
        for index, op in enumerate(ops):
            kind = op.WhichOneof("request")
            if kind == "request_txn":
                yield from writes_in(op.request_txn, response and response.responses[index].response_txn)
            elif kind in ("request_put", "request_delete_range"):
                yield getattr(op, kind)


def covers(delete: DeleteRangeRequest, key: bytes) -> bool:
    """Return whether `delete` is the deletion of a range that contains `key`."""
    end = delete.range_end
    return delete.key <= key and (key < end or end == b"\0")


def refuse_deleting_guards(request: PutRequest | DeleteRangeRequest | TxnRequest, lock_keys: Iterable[bytes]) -> None:
    """Raise InvalidRequest if `request` deletes a range that contains the key of one of the locks that guard it."""
    ranges = [each for each in writes_in(request) if isinstance(each, DeleteRangeRequest) and each.range_end]
    for key in lock_keys if ranges else ():
        if any(covers(each, key) for each in ranges):
            raise InvalidRequest(
                f"the range to delete contains {key.decode('utf-8', 'backslashreplace')!r}, the key of a lock that "
                "guards this write, so a second holder could get in; nothing was deleted. Rename the lock or the data, "
                "so that the lock's name lies outside the range",
                code="DELETES_LOCK",
            )


def refuse_nested_guards(request: TxnRequest) -> None:
    """Raise InvalidRequest, as a node would, if an operation inside the transaction has guards of its own."""
    for op in (*request.success, *request.failure):
        if op.request_put.guards or op.request_delete_range.guards or op.request_txn.guards:
            raise InvalidRequest("guards belong to the outermost request", code="GUARD_NESTED")
        if op.HasField("request_txn"):
            refuse_nested_guards(op.request_txn)


async def call_with_comparisons(
    request: PutRequest | DeleteRangeRequest | TxnRequest, commit: Callable[[TxnRequest], Awaitable[TxnResponse]]
) -> Any:
    """Send `request` inside a transaction whose comparisons check its guards, and return the response to `request`.

    Raise LockLost if a guard does not hold.
    """
    inner = TxnRequest()
    if isinstance(request, TxnRequest):
        inner.CopyFrom(request)
        inner.ClearField("guards")
        # Make the transaction linearizable, because a lagging node must not check the guards against its stale data.
        if inner.success and inner.success[0].request_range.serializable:
            inner.success[0].request_range.serializable = False
    elif isinstance(request, PutRequest):
        inner.success.add(request_put=request).request_put.ClearField("guards")
    else:
        inner.success.add(request_delete_range=request).request_delete_range.ClearField("guards")
    response = await commit(wrap_in_guards(inner, request.guards))
    if not response.succeeded:
        raise LockLost("the lock is no longer held, so nothing was written", code="LOCK_LOST")
    if isinstance(request, TxnRequest):
        return unwrap_guarded(inner, response)
    op = response.responses[0]
    result = op.response_put if isinstance(request, PutRequest) else op.response_delete_range
    result.header.CopyFrom(response.header)
    return result


def wrap_in_guards(request: TxnRequest, guards: Iterable[Guard]) -> TxnRequest:
    """Return a transaction that executes `request` only if all guards hold."""
    guarded = TxnRequest()
    for guard in guards:
        # A missing key has the create revision 0, so a guard with the token 0 would hold once the lock is gone.
        if guard.token <= 0:
            raise InvalidRequest(f"guards.token: {guard.token} must be at least 1", code="GUARD_TOKEN")
        guarded.compare.add(key=guard.key, target=Compare.CREATE, result=Compare.EQUAL, create_revision=guard.token)
    if request.compare or request.failure:
        guarded.success.add(request_txn=request)
    else:
        guarded.success.extend(request.success)
    return guarded


def unwrap_guarded(request: TxnRequest, response: TxnResponse) -> TxnResponse:
    """Extract the response to `request` from the successful `response` to its `wrap_in_guards` transaction."""
    if not (request.compare or request.failure):
        return response
    nested_response = response.responses[0].response_txn
    nested_response.header.CopyFrom(response.header)
    return nested_response
