"""Provides atomicity for a command that is too large for one write to the database.

Such a command *spills* its changes of keys into the database piece by piece, while readers use a view from before the
first piece. The applied index and everything else are written last, together. Until then, the state's header has the
flag `UNFINISHED`.

At a clean stop or after a crash, `undo` reverts the pieces, and the node applies the entries again. `undo` needs no log
of its own, because each change has a record with its key, and a history entry with the key's previous metadata.
"""

from __future__ import annotations

from raftkv.state.layout.keys import (
    CHANGE_ID,
    KEYS_BY_LEASE_PREFIX,
    LEASE_ID,
    LIVE_KEY_PREFIX,
    NO_CHANGE_ID,
    NO_LEASE,
    RECORD_HEAD,
    RECORD_HEAD_BYTES,
    RECORD_PREFIX,
    SPILLED_PREFIX,
    STATE_KEY,
    UNFINISHED,
    StateHeader,
    history_prefix,
    prefix_end,
)
from raftkv.state.store import KeyValueStore, StateDamaged, write_all

_WRITE_BYTES = 1 << 20


def flagged(header: bytes) -> bytes:
    """Return the encoded state `header` with the flag `UNFINISHED` set."""
    return bytes((header[0] | UNFINISHED,)) + header[1:]


def undo(store: KeyValueStore) -> None:
    """Revert the changes that an unfinished batch of log entries has written to the database, if there are any.

    If the process crashes during this call, call it again.
    """
    stored = store.get(STATE_KEY)
    if not stored or not stored[0] & UNFINISHED:
        return
    header = StateHeader.decode(stored)
    first_record = RECORD_PREFIX + CHANGE_ID.pack(header.revision + 1, 0)
    stop: bytes | None = None
    while True:
        writes: dict[bytes, bytes | None] = {}
        size = 0
        for stop, record in store.iterate(first_record, stop, reverse=True):  # noqa: B020 - it continues from there
            _undo_change(store, stop, record, writes)
            if (size := size + len(record)) > _WRITE_BYTES:
                break
        if not writes:
            break
        write_all(store, writes)
    for marker, _ in store.iterate(SPILLED_PREFIX, prefix_end(SPILLED_PREFIX)):
        writes[marker] = writes[marker.removeprefix(SPILLED_PREFIX)] = None
    writes[STATE_KEY] = header.encode()
    write_all(store, writes)


def _undo_change(store: KeyValueStore, record_key: bytes, record: bytes, writes: dict[bytes, bytes | None]) -> None:
    _, replaced_id, _, _, lease, key_length, _ = RECORD_HEAD.unpack_from(record)
    key = record[RECORD_HEAD_BYTES : RECORD_HEAD_BYTES + key_length]
    writes[record_key] = writes[LIVE_KEY_PREFIX + key] = None
    if lease:
        writes[KEYS_BY_LEASE_PREFIX + LEASE_ID.pack(lease) + key] = None
    if replaced_id != NO_CHANGE_ID:
        history_key = history_prefix(key) + record_key[len(RECORD_PREFIX) :]
        old_meta = store.get(history_key)
        if old_meta is None:
            raise StateDamaged("a change of an unfinished command has no history entry")
        writes[history_key] = None
        writes[LIVE_KEY_PREFIX + key] = old_meta
        if old_meta[-LEASE_ID.size :] != NO_LEASE:
            writes[KEYS_BY_LEASE_PREFIX + old_meta[-LEASE_ID.size :] + key] = b""
