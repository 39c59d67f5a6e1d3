"""Takes each command through the checks that its row in `raftkv.state.apply.table` demands, and then executes it.

Two kinds of command wrap another command. AS_USER names the user whose rights apply. SESSION_CALL names a *session*,
and the call's sequence number (`seq`) in it. A session stores a client's results, so that a retried call is executed
only once.

The first check that fails decides the result, so all versions must check in this order:

1. The login must be valid.
2. A session must accept the call. A retried call gets its stored result here, despite any alarm.
3. The user must have the permission.
4. No active alarm may refuse the command.

Two fast paths stand in front of the table, and give the same results: `plain_puts` and `simple_txns`.
"""

from __future__ import annotations

from itertools import chain
from types import GeneratorType
from typing import cast

from google.protobuf.message import DecodeError

from raftkv._pb.kv_pb2 import TxnRequest, TxnResponse
from raftkv.state.apply.batch import Batch, Outcome, UnwrappedCommand
from raftkv.state.apply.result_memory import to_lazy
from raftkv.state.apply.table import ROWS, UNKNOWN, Row
from raftkv.state.commands import CommandKind, Group, MalformedCall, decode_as_user, decode_session_call
from raftkv.state.responses import keys_in
from raftkv.state.results import LazyResponse, ReadResponse, Refusal, RefusalCode, Result, Withheld
from raftkv.state.rights import ALL_KEYS, ALL_RIGHTS, Rights
from raftkv.state.steps import BYTES_PER_COST, Steps
from raftkv.state.transactions import simple_txns
from raftkv.state.transactions.plain_puts import apply_plain_puts, is_put

_TXN = int(CommandKind.TXN)
_SESSION_CALL = int(CommandKind.SESSION_CALL)
_AS_USER = int(CommandKind.AS_USER)


def apply_group(batch: Batch, group: Group) -> Steps[list[Result]]:
    """Apply the commands of `group` in order, and return their results."""
    overlay = batch.overlay
    results: list[Result] = []
    commands = iter(group.commands)
    while True:
        command = next(commands, None)
        if command and not batch.alarms.may_refuse_commands and is_put(command):
            # Apply simple puts on a fast path. `apply_plain_puts` returns the first command that it cannot handle.
            rest = chain((command,), commands)
            command = apply_plain_puts(rest, overlay, batch.sessions, results, batch.auth, batch.quotas)
        if command is None:
            yield len(results)
            return results
        # The first field, `seq`, matters only to the node that proposed the command.
        _, kind, payload = command
        revision_before = overlay.revision
        try:
            result = yield from _apply_wrapped(batch, kind, payload)
        except DecodeError, MalformedCall:
            result = batch.to_result(RefusalCode.MALFORMED)
        overlay.close_revision()
        if batch.counted_usage is not None:
            overlay.hash_input += batch.counted_usage
            batch.counted_usage = None
        elif batch.quotas.prefixes:
            reader = overlay.reader(batch.position.compact_revision)
            yield from batch.quotas.update_usage(overlay, reader, revision_before)
        if isinstance(result, Refusal):
            # A refused command has added nothing to the hash, but replicas must agree on the refusal, too.
            overlay.hash_input.append(b"refused" + bytes((result.code,)))
        elif type(result) is LazyResponse:
            batch.result_memory.add_lazy_response(result)
        results.append(result)
        overlay.spill_if_full()
        yield 4 + len(payload) // BYTES_PER_COST


def _apply_wrapped(batch: Batch, kind: int, payload: bytes) -> Steps[Result]:
    """Unwrap a command, and apply it with the rights of its user. A session call is executed at most once.

    A missing or invalid login is refused before the session sees the call. The session therefore does not store this
    refusal as the call's result, and the client can log in and retry the same call.
    """
    rights: Rights | None = ALL_RIGHTS
    if kind == _AS_USER:
        identity, kind, payload = decode_as_user(payload)
        rights = batch.auth.rights_of(identity)
    elif batch.auth.enabled and ROWS.get(kind, UNKNOWN).needs_user(payload):
        return batch.to_result(RefusalCode.USER_NAME_EMPTY)
    if rights is None:
        return batch.to_result(RefusalCode.INVALID_AUTH_TOKEN)
    overlay = batch.overlay
    sessions = batch.sessions
    if is_in_session := kind == _SESSION_CALL:
        # The client has received the answers to all calls with a `seq` below `first_incomplete`.
        session, seq, first_incomplete, kind, payload = decode_session_call(payload)
    row = ROWS.get(kind, UNKNOWN)
    if is_in_session:
        if not sessions.claim_for_user(overlay, session, rights.user_id):
            # The session does not exist, or another user owns it.
            return batch.to_result(RefusalCode.SESSION_EXPIRED)
        early_answer = sessions.check_call(overlay, session, seq, first_incomplete, row.may_be_in_session)
        if early_answer is not None:
            # `early_answer` is the stored result of a retried call, or a refusal.
            return (yield from _repeat_answer(batch, early_answer, session, rights))

    command = UnwrappedCommand(payload, rights, is_in_session)
    outcome: Outcome
    try:
        if kind == _TXN and (applied := _apply_simple_txn(batch, command)):
            outcome, batch.counted_usage = applied
        elif not rights.is_root and not (yield from _is_permitted(batch, row, command)):
            outcome = RefusalCode.PERMISSION_DENIED
        elif batch.alarms.active and (code := _alarm_refusal(batch, row, payload)):
            outcome = code
        elif isinstance(handled := row.handler(batch, command), GeneratorType):
            outcome = yield from handled
        else:
            outcome = cast("Outcome", handled)
    except DecodeError:
        outcome = RefusalCode.MALFORMED
    result = batch.to_result(outcome)
    builder = command.builder
    if builder is not None and not builder.is_complete:
        result = to_lazy(builder, result)
    if is_in_session:
        sessions.store_answer(overlay, session, seq, result, batch.position.compact_revision)
    return result if builder is None else batch.result_memory.fit(result, builder, is_in_session)


def _apply_simple_txn(batch: Batch, command: UnwrappedCommand) -> tuple[TxnResponse, list[bytes] | None] | None:
    """Try to apply a transaction on the fast path for simple transactions.

    Return the result of `simple_txns.apply`, or None if the transaction needs the general path.
    """
    if batch.alarms.active or len(command.payload) > simple_txns.COMMAND_BYTES_MAX:
        return None
    request = TxnRequest.FromString(command.payload)
    return simple_txns.apply(batch.overlay, request, command.rights, batch.leases, batch.quotas)


def _is_permitted(batch: Batch, row: Row, command: UnwrappedCommand) -> Steps[bool]:
    decision = row.permits(batch, command)
    return decision if isinstance(decision, bool) else (yield from decision)


def _alarm_refusal(batch: Batch, row: Row, payload: bytes) -> RefusalCode | None:
    """Return the code with which an active alarm refuses a command, or None if the command may run.

    The node that received the request checked the alarms too, but an alarm may have been activated since then.
    """
    if batch.alarms.is_corrupt and row.refused_by_corrupt(payload):
        return RefusalCode.CORRUPT
    if batch.alarms.is_out_of_space and row.refused_by_nospace(payload):
        return RefusalCode.NO_SPACE
    return None


def _repeat_answer(batch: Batch, answer: Result | RefusalCode, session: int, rights: Rights) -> Steps[Result]:
    """Turn `answer`, a stored result or a refusal from `check_call`, into the result of a session call.

    The call is not executed. A stored response is replaced by `Withheld` if it is large and the batch has no memory for
    it, or if it may belong to another caller and has keys that the user may not read.
    """
    if not isinstance(answer, ReadResponse):
        return batch.to_result(answer)
    readable = rights.read if session in batch.sessions.taken_over else ALL_KEYS
    size = answer.ByteSize()
    yield 1 + size // BYTES_PER_COST
    if size > BYTES_PER_COST and not batch.result_memory.take(size):
        return Withheld(batch.overlay.revision, is_forbidden=False)
    if readable is not ALL_KEYS and not all(map(readable.covers, keys_in(answer))):
        return Withheld(batch.overlay.revision, is_forbidden=True)
    return answer
