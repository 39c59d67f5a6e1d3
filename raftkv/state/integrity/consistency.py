"""Checks that the database entries of a state agree with each other, and hashes the entries that reads can see.

A checksum shows that an entry is as it was written, but not that it should exist. A storage engine can also lose an
entry or bring back a deleted one. The layout (`raftkv.state.layout.keys`) is redundant enough to reveal that:

- Each readable version of a key has one put record, and one reference to it: the live key, or a history entry.
- Each change after the compact revision that replaced a version has the history entry of that version.
- The live keys that name a lease are exactly the keys attached to it, and the lease exists.
- Each large answer that a session lists exists.
- There are at least as many live keys as the state has counted.

Compacted entries are ignored, because each replica deletes them at its own pace. The check reads the entries once, in
key order, so it also works on a backup. To match two kinds of entries, it compares the sums of their hashes. Only the
ids of the versions that have survived the compaction are kept in memory, at 12 bytes each.
"""

from __future__ import annotations

import struct
from collections import defaultdict
from collections.abc import Callable, Generator, Iterable, Iterator
from hashlib import blake2b
from typing import Final

from raftkv.state.layout import keys
from raftkv.state.layout.keys import CHANGE_ID, CHANGE_ID_BYTES, NO_CHANGE_ID, NO_LEASE, RECORD_HEAD_BYTES, StateHeader
from raftkv.state.records.sessions import SessionAnswers
from raftkv.state.steps import BYTES_PER_COST
from raftkv.state.store import KeyValueView, StateDamaged

Entry = tuple[bytes, bytes]

DIGEST_FORMAT: Final = 1
"""The version of the digest that `digest_steps` computes. Replicas compare only digests of the same version. Increment
it whenever a code change may alter the digest of the same state.
"""

# The same layout as `keys.RECORD_HEAD`, but with the create revision, version and lease in one field.
_RECORD_HEAD: Final = struct.Struct(">B12s24sII")
_LENGTHS: Final = struct.Struct(">II")
_NO_ANSWERS: Final = SessionAnswers(0).encode()
_REPLICATED_SETTINGS: Final = (
    keys.ALARM_PREFIX,
    keys.AUTH_PREFIX,
    keys.LOST_WRITES_PREFIX,
    keys.MEMBER_PREFIX,
    keys.QUOTA_PREFIX,
    keys.SESSION_OFFSET_KEY,
    keys.START_ID_KEY,
)
"""The prefixes of the database keys under `m/` that are equal on all replicas, and so are part of the digest. The other
keys under `m/` hold a replica's own bookkeeping, or depend on the version of raftkv that wrote them.
"""
_UNDECODABLE: Final = "an entry cannot be decoded"


class StateInconsistent(StateDamaged):
    """The entries of a state contradict each other. The message names no key, so it may be logged."""


class _ChangeIds:
    """A set of change ids (each a revision and a position within it) that takes a tenth of the memory of a `set`."""

    def __init__(self) -> None:
        self._buckets: defaultdict[int, bytearray] = defaultdict(bytearray)

    def add(self, change_id: bytes) -> None:
        self._buckets[hash(change_id) & 0x3FFF] += change_id

    def __contains__(self, change_id: bytes) -> bool:
        bucket = self._buckets.get(hash(change_id) & 0x3FFF, b"")
        offset = bucket.find(change_id)
        # `bucket` holds fixed-size change ids back to back, so skip any match that spans two of them.
        while offset > 0 and offset % CHANGE_ID_BYTES:
            offset = bucket.find(change_id, offset + 1)
        return offset >= 0


class StateCheck:
    """A consistency check of one state. Pass all database entries to `add` in key order, and then call `finish`."""

    def __init__(self, header: StateHeader) -> None:
        if header.compact_revision < -1 or header.revision >= (1 << 64) - 1:
            raise StateDamaged(f"is damaged: revision {header.revision}, compacted at {header.compact_revision}")
        self._revision = header.revision
        # The id of the earliest change at which a watch can still start.
        self._first_event_id = CHANGE_ID.pack(max(header.compact_revision, 0), 0)
        self._first_uncompacted_id = CHANGE_ID.pack(header.compact_revision + 1, 0)
        self._end_id = CHANGE_ID.pack(header.revision + 1, 0)
        # The ids of the changes before `_first_uncompacted_id` that a live key or a history entry still refers to.
        self._survivors = _ChangeIds()
        # Each of these sums checks that two kinds of database entries match. One kind adds its hashes and the other
        # kind subtracts them, so each sum ends at 0 if the state is consistent.
        self._versions = self._replacements = self._attachments = 0
        self._uncounted_keys = 0
        self._leases: set[bytes] = set()
        self._sessions: set[bytes] = set()
        self._missing_answers: set[bytes] = set()
        self._problem = ""  # the first problem found
        self._adders = {
            b"c": self._add_live_key,
            b"e": self._add_session_entry,
            b"h": self._add_history,
            b"l": self._add_lease_entry,
            b"m": self._add_setting,
            b"r": self._add_record,
        }

    def add(self, key: bytes, value: bytes) -> bool:
        """Check the next database entry. Return False if the entry is compacted, so that no read can see it."""
        add = self._adders.get(key[:1])
        try:
            # Accept an entry with an unknown prefix, because a later version of raftkv may have written it.
            return add is None or add(key, value)
        except struct.error:
            self._note(_UNDECODABLE)
            return True

    def finish(self) -> None:
        """Raise `StateInconsistent` if the entries contradict each other."""
        if self._versions:
            self._note("the keys do not match their records: a deleted key has come back, or an entry is missing")
        if self._replacements:
            self._note("the history of the keys does not match their records")
        if self._attachments:
            self._note("the keys attached to the leases are not those that name the leases")
        if self._uncounted_keys < 0:
            self._note("keys are missing")
        if any(answer[: keys.SESSION_ID.size] in self._sessions for answer in self._missing_answers):
            self._note("a stored answer of a session is missing")
        if self._problem:
            raise StateInconsistent(self._problem)

    def _note(self, problem: str) -> None:
        self._problem = self._problem or problem

    def _refer(self, key: bytes, key_meta: bytes) -> None:
        self._versions += hash(key_meta + key)
        if len(key_meta) != keys.KEY_META_BYTES:
            self._note(_UNDECODABLE)
        elif key_meta < self._first_uncompacted_id:
            self._survivors.add(key_meta[:CHANGE_ID_BYTES])

    def _add_live_key(self, store_key: bytes, key_meta: bytes) -> bool:
        key = store_key[1:]
        self._refer(key, key_meta)
        self._uncounted_keys += 1
        if not key_meta.endswith(NO_LEASE):
            self._attachments += hash(key_meta[-keys.LEASE_ID.size :] + key)
        return True

    def _add_history(self, store_key: bytes, key_meta: bytes) -> bool:
        change_id = store_key[-CHANGE_ID_BYTES:]
        if change_id < self._first_uncompacted_id:
            return False
        key = keys.key_from_history_prefix(store_key[:-CHANGE_ID_BYTES])
        self._refer(key, key_meta)
        self._replacements += hash(change_id + key_meta[:CHANGE_ID_BYTES] + key)
        return True

    def _add_record(self, store_key: bytes, record: bytes) -> bool:
        change_id = store_key[1:]
        flags, replaced_id, numbers, key_length, value_length = _RECORD_HEAD.unpack_from(record)
        key = record[RECORD_HEAD_BYTES : RECORD_HEAD_BYTES + key_length]
        if len(record) != RECORD_HEAD_BYTES + key_length + value_length:
            self._note(_UNDECODABLE)
        if change_id < self._first_uncompacted_id:
            if replaced_id != NO_CHANGE_ID and replaced_id in self._survivors:
                self._note("a deleted key has come back")
            if change_id not in self._survivors:
                return change_id >= self._first_event_id
        elif change_id >= self._end_id:
            self._note("a change lies beyond the current revision")
        elif replaced_id != NO_CHANGE_ID:
            self._replacements -= hash(change_id + replaced_id + key)
        if not flags & keys.TOMBSTONE:
            self._versions -= hash(change_id + numbers + key)
        return True

    def _add_lease_entry(self, store_key: bytes, value: bytes) -> bool:
        if store_key.startswith(keys.LEASE_PREFIX):
            self._leases.add(store_key[len(keys.LEASE_PREFIX) :])
        else:
            lease_and_key = store_key[len(keys.KEYS_BY_LEASE_PREFIX) :]
            self._attachments -= hash(lease_and_key)
            if lease_and_key[: keys.LEASE_ID.size] not in self._leases:
                self._note("a key is attached to a lease that does not exist")
        return True

    def _add_session_entry(self, store_key: bytes, value: bytes) -> bool:
        prefix = store_key[: len(keys.SESSION_PREFIX)]
        rest = store_key[len(keys.SESSION_PREFIX) :]
        if prefix == keys.SESSION_ANSWERS_PREFIX:
            (session,) = keys.SESSION_ID.unpack(rest)
            large = SessionAnswers.decode(session, value).large
            self._missing_answers.update(keys.LARGE_ANSWER_ID.pack(session, seq) for seq in large)
        elif prefix == keys.SESSION_PREFIX:
            self._sessions.add(rest)
        elif prefix == keys.LARGE_ANSWER_PREFIX:
            self._missing_answers.discard(rest)
        return True

    def _add_setting(self, store_key: bytes, value: bytes) -> bool:
        # Having more live keys than the stored count is not an error. The stored count can be too low: if a storage
        # fault brought back a deleted key, and the key was deleted again, it was subtracted twice.
        if store_key == keys.KEY_COUNT_KEY:
            revision, count = keys.REVISION_AND_COUNT.unpack(value)
            if revision == self._revision:
                self._uncounted_keys -= count
        return True


def header_in(entries: Iterable[Entry]) -> StateHeader:
    """Return the `StateHeader` that is stored in `entries`, or the header of an empty state if there is none."""
    stored = next((value for key, value in entries if key == keys.STATE_KEY), None)
    return StateHeader(0, 0, 1, -1, 0) if stored is None else StateHeader.decode(stored)


def stored_header(iterate: Callable[[bytes, bytes], Iterable[Entry]]) -> StateHeader:
    """Return the `StateHeader` that `iterate` reads from a database, or an empty state's header if it has none."""
    return header_in(iterate(keys.STATE_KEY, keys.STATE_KEY + b"\0"))


def readable(header: StateHeader, entries: Iterable[Entry]) -> Iterator[Entry]:
    """Yield the entries that are not compacted. At the end, raise `StateInconsistent` if they contradict each other."""
    check = StateCheck(header)
    for entry in entries:
        if check.add(*entry):
            yield entry
    check.finish()


def digest_steps(view: KeyValueView, step_cost: int) -> Generator[None, None, bytes]:
    """Check a state's consistency, and return a digest that is equal on all healthy replicas at the same applied index.

    The generator yields after about every `step_cost` small database entries, so that other work can run.

    Raises:
        StateInconsistent: the entries contradict each other.
    """
    header = stored_header(view.iterate)
    check = StateCheck(header)
    cost = 0
    digest = blake2b(b"%d %d" % (header.revision, header.compact_revision), digest_size=16)
    parts: list[bytes] = []
    for key, value in view.iterate(b"", None):
        if check.add(key, value) and (key[:1] in b"chlr" or _is_replicated(key, value)):
            parts += (_LENGTHS.pack(len(key), len(value)), key, value)
        if (cost := cost + 1 + (len(key) + len(value)) // BYTES_PER_COST) >= step_cost:
            digest.update(b"".join(parts))
            parts = []
            cost = 0
            yield
    check.finish()
    digest.update(b"".join(parts))
    return digest.digest()


def _is_replicated(key: bytes, value: bytes) -> bool:
    if key.startswith(keys.SESSION_DATA_PREFIX):
        # A session without stored results may or may not have a database entry for them, so the digest ignores an empty
        # entry.
        return value != _NO_ANSWERS or not key.startswith(keys.SESSION_ANSWERS_PREFIX)
    return key.startswith(_REPLICATED_SETTINGS)
