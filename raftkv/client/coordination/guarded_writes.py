"""Sends a write with its guards: those that the caller has named, or else the locks of the blocks that it is inside."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Sequence
from typing import Any, Final, cast

from raftkv._pb.kv_pb2 import DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest
from raftkv.client.calls.context import ClientContext
from raftkv.client.calls.guards import GUARDS_MAX, call_with_comparisons, refuse_deleting_guards
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.coordination.acquisition import Acquisition
from raftkv.client.coordination.lease import REASON_TIMEOUT_S, keepalive_of
from raftkv.client.coordination.open_blocks import entered_blocks, guarding_locks
from raftkv.client.coordination.repeatable import TimeoutBudget
from raftkv.client.deadline_scope import cancel_on_caller_deadline
from raftkv.client.errors import Closed, DeadlineExceeded, InvalidRequest, LockLost, RaftkvError, RequestTooLarge
from raftkv.client.keys import encoding_error
from raftkv.client.methods import PUT, RANGE, TXN, Method, ResponseT
from raftkv.client.options import DEFAULT, TimeoutArg, timeout_from
from raftkv.client.txn import TXN_OPS_MAX, Guards, guards_of
from raftkv.common.context_variables import own_variable, set_during_block

type Write = PutRequest | DeleteRangeRequest | TxnRequest
DEFAULT_GUARD_NOTE: Final = (
    "A lock guards the writes of its block, and of the tasks that were started in it. "
    "Pass `guards=[]` to write regardless."
)
_sends_all_guards: Final = own_variable("raftkv sends all guards", False)


def with_all_guards() -> contextlib.AbstractContextManager[None]:
    """Return a block whose writes raise RequestTooLarge rather than shed guards, for a caller with a smaller write."""
    return set_during_block(_sends_all_guards, True)


def send_write(
    context: ClientContext, method: Method[Any, ResponseT], request: Write, guards: Guards, timeout: TimeoutArg
) -> Awaitable[ResponseT]:
    """Add `guards` to `request`, and return the call that sends it. Await that call at once.

    Raises:
        LockLost: a lock that guards the write is no longer held.
        InvalidRequest: the write deletes a range that contains the key of such a lock.
    """
    given = guards if guards is DEFAULT else guards_of(guards)
    if given is DEFAULT:
        if entered_blocks() and (locks := guarding_locks(context.pool_slot)):
            return _send_in_blocks(context, method, request, locks, timeout)
    elif given:
        try:
            for guard in given:
                request.guards.add(key=guard.key, token=guard.token)
        except ValueError as error:
            raise encoding_error(error) from None
        if method is not PUT:
            refuse_deleting_guards(request, [guard.key for guard in given])
    return context.write(method, request, timeout)


async def _send_in_blocks(
    context: ClientContext,
    method: Method[Any, ResponseT],
    request: Write,
    locks: list[Acquisition],
    timeout: TimeoutArg,
) -> ResponseT:
    # The innermost locks travel with the request. The others are checked only in the client.
    sent_count = min(len(locks), TXN_OPS_MAX)
    for lock in locks:
        if lock.block_writes.is_paused:
            return await _send_after_release(context, method, request, lock, timeout)
    _check_held(context, locks)
    if method is not PUT:
        refuse_deleting_guards(request, [lock.full_key for lock in locks])
    for lock in locks:
        lock.block_writes.begin()
    try:
        while True:
            sent = locks[:sent_count]
            try:
                return await _send_with(context, method, request, sent, timeout)
            except LockLost as refusal:
                if (lost := await _find_lost(context, sent)) is None:
                    refusal.add_note(DEFAULT_GUARD_NOTE)
                    raise
                lost.note_refusal()
                raise _explained(context, lost.not_held_error()) from refusal
            except InvalidRequest as error:
                # Only the cluster knows its limits. If the guards may have pushed the request over one, fewer may fit.
                is_too_large = isinstance(error, RequestTooLarge) and not _sends_all_guards.get()
                if not sent or not (is_too_large or error.code == "TOO_MANY_OPS"):
                    raise
            request.ClearField("guards")
            sent_count = max(sent_count // 2, GUARDS_MAX) if sent_count > GUARDS_MAX else sent_count // 2
            _check_held(context, [lock for lock in locks if lock.guards_block])
    finally:
        for lock in locks:
            lock.block_writes.end()


def _check_held(context: ClientContext, locks: list[Acquisition]) -> None:
    try:
        for lock in locks:
            lock.check()
    except LockLost as loss:
        raise _explained(context, loss) from None


def _send_with(
    context: ClientContext,
    method: Method[Any, ResponseT],
    request: Write,
    locks: Sequence[Acquisition],
    timeout: TimeoutArg,
) -> Awaitable[ResponseT]:
    for lock in locks:
        request.guards.add(key=lock.full_key, token=lock.fence)
    if len(locks) <= GUARDS_MAX:
        return context.write(method, request, timeout)
    return cast("Awaitable[ResponseT]", call_with_comparisons(request, lambda txn: context.write(TXN, txn, timeout)))


@cancel_on_caller_deadline
async def _send_after_release(
    context: ClientContext, method: Method[Any, ResponseT], request: Write, lock: Acquisition, timeout: TimeoutArg
) -> ResponseT:
    """Wait for the result of the release of `lock`, and then send `request` with the guards that remain."""
    budget = TimeoutBudget(timeout_from(timeout, context.timeout))
    with context.pool.grace.one_call():
        try:
            async with asyncio.timeout(budget.total_s):
                await lock.block_writes.wait_until_resumed()
        except TimeoutError:
            text = f"the write was not sent, because the release of {lock.key_text} got no answer"
            raise DeadlineExceeded(f"{text} within {budget.total_s:g} s", code="NO_ANSWER") from None
        return await send_write(context, method, request, DEFAULT, budget.remaining())


async def _find_lost(context: ClientContext, locks: Sequence[Acquisition]) -> Acquisition | None:
    """Return the outermost of `locks` that is lost, after the cluster has rejected a write that they all guard.

    Return None if the cluster does not say in time.
    """
    if len(locks) == 1:
        return locks[0]
    with contextlib.suppress(RaftkvError):
        for lock in reversed(locks):
            read = RangeRequest(key=lock.full_key, keys_only=True)
            found = await context.call(RANGE, read, RoutingPurpose.READ, REASON_TIMEOUT_S)
            if not any(kv.create_revision == lock.fence for kv in found.kvs):
                return lock
    return None


def _explained(context: ClientContext, loss: LockLost) -> RaftkvError:
    """Return the error for a write whose block has lost its lock."""
    context.pool.ensure_open()
    # Closing a client ends its locks, but its writes must fail as all its other calls do.
    if keepalive_of(context).closing:
        return Closed("this client is closed")
    loss.add_note(DEFAULT_GUARD_NOTE)
    return loss
