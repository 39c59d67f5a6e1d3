"""The state machine's fast path for *plain puts*: puts with only a short key, a small value and perhaps a guard.

`apply_plain_puts` applies commands until it reaches one that is not a plain put. The state machine applies that
command on its general path, and calls `apply_plain_puts` again at the next put.

Nodes of different versions may treat different commands as plain, so both paths must have byte-identical effects. The
two paths must produce the same store writes, results and client sessions, and report the same sessions as used.
Replicas compare a rolling hash of their changes, so both paths must also append the same bytes, in the same order, to
`Overlay.hash_input`. tests/unit/state/test_plain_puts.py checks all this.

Function calls would dominate the cost of a put. Therefore this module is a single loop over local variables, and
inlines the logic of two classes:

- `Overlay` buffers the changes that are applied but not yet written to the store.
- `Sessions` deduplicates a client's retries. It stores the result ("answer") of each call under the call's sequence
  number, until the client acknowledges the result.

A put may be wrapped in a SESSION_CALL command, which adds the session and the sequence number. An AS_USER command may
wrap either form, and adds the user's identity.

A put writes up to three entries to the store:

- The *record* holds the key and the value. It is stored under "r" + *change id* (a revision and a position within it).
- The key's current metadata is stored under "c" + key.
- The key's previous metadata, if any, is stored under a *history key*.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator

from google.protobuf.message import DecodeError

from raftkv._pb.kv_pb2 import Guard
from raftkv.state.commands import CALL_LAYOUT, IDENTITY_BYTES, CommandFields, CommandKind
from raftkv.state.layout.keys import (
    CHANGE_ID_BYTES,
    KEY_META,
    KEY_META_BYTES,
    NO_CHANGE_ID,
    RECORD_HEAD,
    history_prefix,
)
from raftkv.state.layout.size import LIVE_KEY_OVERHEAD, RECORD_STORE_KEY_BYTES
from raftkv.state.records.auth import AuthState
from raftkv.state.records.prefix_quotas import PrefixQuotas
from raftkv.state.records.sessions import ANSWERS_BYTES_MAX, ANSWERS_MAX, PUT_ANSWER, SessionAnswers, Sessions
from raftkv.state.results import PUT_DONE_BYTES, PUT_DONE_TAG, PutDone, Result
from raftkv.state.rights import ALL_KEYS, KeyRanges, Span
from raftkv.state.transactions.known_fields import KnownFields, discard_foreign_fields
from raftkv.state.writing.overlay import Overlay

_PUT = int(CommandKind.PUT)
_SESSION_CALL = int(CommandKind.SESSION_CALL)
_AS_USER = int(CommandKind.AS_USER)
# The size of an AS_USER command's header: the identity, and then the kind of the wrapped command.
_AS_USER_BYTES = IDENTITY_BYTES + 1
# A SESSION_CALL's header, and then the first two bytes of its PutRequest.
_CALL = struct.Struct(CALL_LAYOUT + "BB")
# The offset of the key in a SESSION_CALL that wraps a plain put.
_CALL_BYTES = _CALL.size
_CALL_HEADER_BYTES = struct.calcsize(CALL_LAYOUT)
# Protobuf encodes a plain PutRequest as:
#     _KEY_TAG | key length (1 byte) | key | _VALUE_TAG | value length (1 or 2 bytes) | value
# So a plain put has a key of at most 127 bytes and a value of less than 16 KiB. A guard may follow:
#     _GUARD_TAG | guard length (1 byte) | guard
_KEY_TAG = 0x0A
_VALUE_TAG = 0x12
_GUARD_TAG = b"\xa2\x06"
_GUARD_FIELDS = KnownFields(Guard, "key", "token")
NEW_KEY_BYTES = LIVE_KEY_OVERHEAD + RECORD_STORE_KEY_BYTES
"""A put of a new key grows the key space by `NEW_KEY_BYTES + len(key) + len(record)`."""
OLD_KEY_BYTES = KEY_META_BYTES + RECORD_STORE_KEY_BYTES
"""A put of an existing key grows the key space by `OLD_KEY_BYTES + len(history_key) + len(record)`."""
_NO_KEYS: Span = (b"", b"")
_unpack_call = _CALL.unpack_from
_unpack_meta = KEY_META.unpack
_pack_meta = KEY_META.pack
_pack_record = RECORD_HEAD.pack
_pack_answer = PUT_ANSWER.pack


def is_put(command: CommandFields) -> bool:
    """Return whether a command is a put, or wraps a put.

    For any other command, calling `apply_plain_puts` would only waste the time for setting up its loop.
    """
    _, kind, data = command
    start = 0
    # The header of an AS_USER or SESSION_CALL command ends with the kind of the command that it wraps.
    if kind == _AS_USER and len(data) >= _AS_USER_BYTES:
        kind = data[_AS_USER_BYTES - 1]
        start = _AS_USER_BYTES
    if kind == _SESSION_CALL and len(data) >= start + _CALL_HEADER_BYTES:
        kind = data[start + _CALL_HEADER_BYTES - 1]
    return kind == _PUT


def apply_plain_puts(
    commands: Iterator[CommandFields],
    overlay: Overlay,
    sessions: Sessions,
    results: list[Result],
    auth: AuthState,
    quotas: PrefixQuotas,
) -> CommandFields | None:
    """Apply commands as long as they are plain puts, and append their results to `results`.

    Preconditions: no alarm refuses writes, and `overlay.close_revision` has ended the previous command's revision.

    A put that must be rejected is left to the general path.

    Returns:
        The first command that is not plain, or None if all were plain. The command has been consumed from `commands`.
        This function may have begun to process that command, but only with steps that the general path can repeat.
    """
    # The buffered writes map each database key to its new value, or to None for a deletion.
    pending = overlay.pending
    hash_input = overlay.hash_input
    get_from_index = overlay.index.get
    set_in_index = overlay.index.set
    # The changed results of each session, which `Sessions.flush` will write to the database.
    changed_answers = sessions.unwritten_answers
    # The revision of the next put.
    revision = overlay.revision + 1
    added_bytes = created_keys = 0
    # The session of the previous call, or -1.
    last_session = -1
    answers: SessionAnswers
    command: CommandFields | None
    is_auth_enabled = auth.enabled
    # The key prefixes that have a limit on their number of keys or bytes.
    quota_prefixes = quotas.prefixes
    # The updated quotas, encoded for the rolling hash. This is set only while a put under a quota is being applied.
    quota_hash_input: list[bytes] | None = None
    # The header of the previous AS_USER command: the user's identity, and the kind of the command that it wraps.
    last_user_header = b""
    # A range of keys that the user in `last_user_header` may write. A stop of None means no upper bound.
    writable_start, writable_stop = _NO_KEYS
    readable_keys = ALL_KEYS
    for command in commands:
        _, kind, data = command
        if is_auth_enabled:
            if kind != _AS_USER or len(data) < _AS_USER_BYTES:
                break
            if data[:_AS_USER_BYTES] != last_user_header:
                rights = auth.rights_of(data[:IDENTITY_BYTES])
                if rights is None:
                    break
                last_user_header = data[:_AS_USER_BYTES]
                user_id = rights.user_id
                writable_keys = rights.write
                last_session = -1
                readable_keys = rights.read
                writable_start, writable_stop = _NO_KEYS
            kind = data[IDENTITY_BYTES]
            data = data[_AS_USER_BYTES:]
        elif kind == _AS_USER and len(data) >= _AS_USER_BYTES:
            # Authentication is off, so each identity has all rights.
            kind = data[IDENTITY_BYTES]
            data = data[_AS_USER_BYTES:]
        size = len(data)
        if kind == _SESSION_CALL and size > _CALL_BYTES:
            # The following checks are those of `Sessions.check_call`, in the same order. A retry, which repeats a
            # `seq`, must change nothing. With `first_incomplete`, the client acknowledges the results of all lower
            # sequence numbers.
            session, seq, first_incomplete, called_kind, tag, key_length = _unpack_call(data)
            if called_kind != _PUT or not seq:
                break
            if session != last_session:
                if is_auth_enabled and sessions.owners.get(session) != user_id:
                    break
                # `record_call` also marks the session as used.
                session_answers = sessions.record_call(session)
                if session_answers is None:
                    # The session does not exist, or its stored results are not cached.
                    break
                answers = session_answers
                last_session = session
                answer_by_seq = answers.items
                # The stored results of all calls below the sequence number `acknowledged` have been deleted.
                acknowledged = answers.acknowledged
            if seq in answer_by_seq or seq < acknowledged or seq < first_incomplete:
                break
            if first_incomplete > acknowledged:
                sessions.acknowledge(overlay, session, answers, first_incomplete)
                acknowledged = first_incomplete
            if len(answer_by_seq) >= ANSWERS_MAX or answers.bytes >= ANSWERS_BYTES_MAX:
                break
            key_offset = _CALL_BYTES
        elif kind == _PUT and size > 2:
            tag = data[0]
            key_length = data[1]
            key_offset = 2
            # A `seq` of 0 means that the command is not part of a session.
            seq = 0
        else:
            break

        key_end = key_offset + key_length
        value_offset = key_end + 2
        if tag != _KEY_TAG or key_length > 127 or value_offset >= size or data[key_end] != _VALUE_TAG:
            break
        value_length = data[key_end + 1]
        # A first byte above 127 means that the length is a two-byte varint.
        if value_length > 127:
            # Subtracting 1 from the second byte cancels the continuation bit of the first byte.
            value_length += data[value_offset] - 1 << 7
            value_offset += 1
            if not 127 < value_length < 1 << 14:
                break
        value_end = value_offset + value_length
        if value_end != size and not _is_held_guard(data[value_end:], overlay, readable_keys):
            break

        key = data[key_offset:key_end]
        if is_auth_enabled and (key < writable_start or (writable_stop is not None and key >= writable_stop)):
            writable_range = writable_keys.range_containing(key)
            if writable_range is None:
                break
            writable_start, writable_stop = writable_range

        # From here on, this does the same as `Overlay.put`.
        old_meta = get_from_index(overlay, key)
        if old_meta is None:  # a new key
            replaced_id = NO_CHANGE_ID
            create_revision = revision
            version = 1
        else:
            _, _, create_revision, version, lease = _unpack_meta(old_meta)
            if lease:
                # Leave this put to the general path, because it has to detach the key from its lease.
                break
            # The old metadata starts with the id of the key's previous change.
            replaced_id = old_meta[:CHANGE_ID_BYTES]
            version += 1
        if quota_prefixes and key.startswith(quota_prefixes):
            quota_hash_input = quotas.check_and_count_put(overlay, key, key_length + value_length, replaced_id)
            if quota_hash_input is None:
                # The put needs the general path, for example because it would exceed a quota.
                break
        # The two zeros are the position in the revision and the lease.
        key_meta = _pack_meta(revision, 0, create_revision, version, 0)
        change_id = key_meta[:CHANGE_ID_BYTES]
        if old_meta is None:
            added_bytes += NEW_KEY_BYTES + key_length
            created_keys += 1
        else:
            history_key = history_prefix(key) + change_id
            pending[history_key] = old_meta
            added_bytes += OLD_KEY_BYTES + len(history_key)
        pending[b"c" + key] = key_meta
        record = (
            # The zeros are the flags and the lease.
            _pack_record(0, replaced_id, create_revision, version, 0, key_length, value_length)
            + key
            + data[value_offset:value_end]
        )
        pending[b"r" + change_id] = record
        added_bytes += len(record)
        set_in_index(key, key_meta, old_meta)

        if seq:
            # The put is a session call, so store its result, as `Sessions.store_answer` does.
            changed_answers[last_session] = answers
            answer_by_seq[seq] = answer = _pack_answer(seq, PUT_DONE_BYTES, PUT_DONE_TAG, revision)
            answers.bytes += PUT_DONE_BYTES
            hash_input += (change_id, record, answers.packed_session_id, answer)
        else:
            hash_input += (change_id, record)
        if quota_hash_input:
            hash_input += quota_hash_input
            quota_hash_input = None
        results.append(PutDone(revision))
        revision += 1
    else:
        command = None
    if added_bytes:
        overlay.operations.puts += revision - 1 - overlay.revision
        overlay.revision = revision - 1
        overlay.added_bytes += added_bytes
        overlay.created_keys += created_keys
    return command


def _is_held_guard(field: bytes, overlay: Overlay, readable_keys: KeyRanges) -> bool:
    """Return whether `field`, the bytes after a put's value, is exactly one guard, and that guard passes.

    A guard names a lock. It passes if the lock is still held, and the lock's key is in `readable_keys`.
    """
    if not (2 < len(field) < 131 and field.startswith(_GUARD_TAG) and field[2] == len(field) - 3):
        return False
    try:
        guard = Guard.FromString(field[3:])
    except DecodeError:
        return False
    if not _GUARD_FIELDS.cover(guard) or discard_foreign_fields(guard):
        return False
    key = guard.key
    key_meta = overlay.live(key) if readable_keys is ALL_KEYS or readable_keys.covers(key) else None
    return key_meta is not None and _unpack_meta(key_meta)[2] == guard.token
