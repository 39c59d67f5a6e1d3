"""A fast path for the most common command: a put with only a key and a value, within a session or not.

    commands --one after the other--> Overlay, Sessions, results
        |
        +--the first that is not plain--> the state machine's general path; then this module gets the rest

Both paths must give the same outcome to the byte: pending writes, hash input and its order, results, sessions and their
events. tests/unit/state/test_state_plain_puts.py compares them. So another version of raftkv may treat other commands
as plain, and its nodes still agree with the nodes of this version.

`Overlay` has the changes that are applied but not written to the store yet. This module is one loop over the commands,
with everything in local variables, because calls would take most of the time. It makes these calls only:

- the store, for a key that is not in the overlay;
- `Sessions`, for the first of consecutive calls in a session, and for acknowledgements;
- `AuthState`, for the first of consecutive commands of a user;
- `ListingCache`, while that has listings;
- `history_prefix`, for a key that exists.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator

from raftkv.state.auth import AuthState
from raftkv.state.commands import CALL_LAYOUT, IDENTITY_BYTES, CommandFields, CommandKind
from raftkv.state.keys import CHANGE_ID_BYTES, KEY_META, KEY_META_BYTES, NO_CHANGE, RECORD_HEAD, history_prefix
from raftkv.state.overlay import ABSENT, Overlay
from raftkv.state.results import PUT_DONE, PUT_DONE_BYTES, PutDone, Result
from raftkv.state.rights import Span
from raftkv.state.sessions import ANSWERS_BYTES_MAX, ANSWERS_MAX, PUT_ANSWER, SessionAnswers, Sessions
from raftkv.state.size import CURRENT_BYTES, RECORD_ID_BYTES

_PUT = int(CommandKind.PUT)
_SESSION_CALL = int(CommandKind.SESSION_CALL)
_AS_USER = int(CommandKind.AS_USER)
_AS_USER_BYTES = IDENTITY_BYTES + 1
_CALL = struct.Struct(CALL_LAYOUT + "BB")  # a SESSION_CALL with the first two bytes of its PutRequest
_CALL_BYTES = _CALL.size  # the offset of the key
# A plain PutRequest as protobuf encodes it: _KEY_TAG, the key's length, the key, _VALUE_TAG, the value's length in one
# or two bytes, the value. Any other PutRequest is not plain, even if it only has a longer key or value.
_KEY_TAG = 0x0A
_VALUE_TAG = 0x12
NEW_KEY_BYTES = CURRENT_BYTES + RECORD_ID_BYTES
"""How much a put of a new key adds to the size of the key space, besides the lengths of the key and of the record."""
OLD_KEY_BYTES = KEY_META_BYTES + RECORD_ID_BYTES
"""How much a put of an existing key adds, besides the lengths of its history key and of the record."""
_NO_KEYS: Span = (b"", b"")
_unpack_call = _CALL.unpack_from
_unpack_meta = KEY_META.unpack
_pack_meta = KEY_META.pack
_pack_record = RECORD_HEAD.pack
_pack_answer = PUT_ANSWER.pack


def apply_plain_puts(
    commands: Iterator[CommandFields],
    overlay: Overlay,
    sessions: Sessions,
    results: list[Result],
    auth: AuthState,
    quota_prefixes: tuple[bytes, ...],
) -> CommandFields | None:
    """Apply commands as long as they are plain puts, and append their results to `results`.

    Call this only while no alarm is active and after `Overlay.commit` has ended the revision of the previous command.

    A put is not plain if it is refused, or if its key begins with one of `quota_prefixes`.

    Returns:
        The first command that is not plain, already consumed from `commands`; None if all were plain. The general path
        can apply it from the beginning: what was done for it here has the same effect when it is repeated.
    """
    pending = overlay.pending
    hash_input = overlay.hash_input
    get_stored = overlay.get_stored
    put_in_listings = overlay.listings.put if overlay.listings.remembers_any else None
    changed_answers = sessions.changed
    revision = overlay.revision + 1  # the revision of the next put
    added_bytes = 0
    last_session = -1  # the session of the previous call; no session has this id
    answers: SessionAnswers
    command: CommandFields | None
    has_users = auth.enabled
    checks_keys = has_users or bool(quota_prefixes)
    last_head = b""  # identity and inner kind of the previous AS_USER
    low, high = _NO_KEYS  # a range of keys that this identity may write
    for command in commands:
        _, kind, data = command
        if has_users:
            if kind != _AS_USER or len(data) < _AS_USER_BYTES:
                break
            if data[:_AS_USER_BYTES] != last_head:
                rights = auth.rights_of(data[:IDENTITY_BYTES])
                if rights is None:
                    break
                last_head, user_id, writable = data[:_AS_USER_BYTES], rights.user_id, rights.write
                last_session = -1
                low, high = _NO_KEYS
            kind, data = data[IDENTITY_BYTES], data[_AS_USER_BYTES:]
        elif kind == _AS_USER and len(data) >= _AS_USER_BYTES:  # authentication is off: each identity has all rights
            kind, data = data[IDENTITY_BYTES], data[_AS_USER_BYTES:]
        size = len(data)
        if kind == _SESSION_CALL and size > _CALL_BYTES:
            # These are the checks of `Sessions.admit`, in the same order. A repeated `seq` must change nothing.
            session, seq, first_incomplete, called_kind, tag, key_bytes = _unpack_call(data)
            if called_kind != _PUT or not seq:
                break
            if session != last_session:
                if has_users and sessions.owners.get(session) != user_id:
                    break
                found = sessions.use(session)
                if found is None:
                    break
                answers, last_session = found, session
                items, acknowledged = answers.items, answers.acknowledged
            if seq in items or seq < acknowledged or seq < first_incomplete:
                break
            if first_incomplete > acknowledged:
                sessions.acknowledge(overlay, session, answers, first_incomplete)
                acknowledged = first_incomplete
            if len(items) >= ANSWERS_MAX or answers.bytes >= ANSWERS_BYTES_MAX:
                break
            key_at = _CALL_BYTES
        elif kind == _PUT and size > 2:
            tag, key_bytes = data[0], data[1]
            key_at = 2
            seq = 0  # the command is in no session
        else:
            break

        key_end = key_at + key_bytes
        value_at = key_end + 2
        if tag != _KEY_TAG or key_bytes > 127 or value_at >= size or data[key_end] != _VALUE_TAG:
            break
        value_bytes = data[key_end + 1]
        if value_bytes > 127:  # a varint of two bytes: seven bits of the length in each, the lower ones first
            value_bytes += data[value_at] - 1 << 7
            value_at += 1
            if not 127 < value_bytes < 1 << 14:
                break
        if value_at + value_bytes != size:
            break

        key = data[key_at:key_end]
        if checks_keys:
            if quota_prefixes and key.startswith(quota_prefixes):
                break
            if has_users and (key < low or (high is not None and key >= high)):
                allowed = writable.around(key)
                if allowed is None:
                    break
                low, high = allowed

        # From here on, this does the same as `Overlay.put`.
        current_key = b"c" + key
        old_meta = pending.get(current_key, ABSENT)
        if old_meta is ABSENT:  # not in the overlay
            old_meta = get_stored(current_key)
        if old_meta is None:  # the key does not exist
            replaced, create_revision, version = NO_CHANGE, revision, 1
            added_bytes += NEW_KEY_BYTES + key_bytes
        else:
            _, _, create_revision, version, lease = _unpack_meta(old_meta)
            if lease:
                break
            replaced = old_meta[:CHANGE_ID_BYTES]
            version += 1
        key_meta = _pack_meta(revision, 0, create_revision, version, 0)
        change_id = key_meta[:CHANGE_ID_BYTES]
        if old_meta is not None:
            history_key = history_prefix(key) + change_id
            pending[history_key] = old_meta
            added_bytes += OLD_KEY_BYTES + len(history_key)
        pending[current_key] = key_meta
        record = _pack_record(0, replaced, create_revision, version, 0, key_bytes, value_bytes) + key + data[value_at:]
        pending[b"r" + change_id] = record
        added_bytes += len(record)
        if put_in_listings is not None:
            put_in_listings(key, key_meta)

        if seq:  # the same as `Sessions.keep`
            changed_answers[last_session] = answers
            items[seq] = answer = _pack_answer(seq, PUT_DONE_BYTES, PUT_DONE, revision)
            answers.bytes += PUT_DONE_BYTES
            hash_input += (change_id, record, answers.id, answer)
        else:
            hash_input += (change_id, record)
        results.append(PutDone(revision))
        revision += 1
    else:
        command = None
    overlay.revision = revision - 1
    overlay.added_bytes += added_bytes
    return command
