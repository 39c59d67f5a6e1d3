"""Client sessions, which provide exactly-once execution.

The result of each call (its *answer*) is stored until the client acknowledges it:

    SESSION_CALL(session, seq, first_incomplete, command)
      no such session              -> SESSION_EXPIRED  nothing is executed
      the answer is stored         -> the same answer  nothing is executed again
      seq < acknowledged           -> STALE_SEQUENCE   nothing is executed; the client no longer waits for the answer
      too many answers are stored  -> SESSION_FULL     nothing is executed; the client may send the call again
      otherwise                    -> the command is applied, and its answer, even a refusal, is stored

`seq` is the sequence number of a call in its session. `first_incomplete` is the lowest `seq` whose answer the client
has not received yet. By sending this number, the client acknowledges all earlier answers. `acknowledged` is the highest
`first_incomplete` that the session has seen.

A full session still accepts the client's oldest pending call (`seq == acknowledged`). The client cannot acknowledge any
later answer until that call is answered, so refusing the call would leave the session full forever.

All small answers of a session are stored in a single value, together with `acknowledged`. The value is written once per
batch of applied log entries. With many calls in flight, this is cheaper than writing and later deleting a store key for
each call. Each large answer has its own store key.

While authentication is on, a session belongs to one user. To other users, the session appears not to exist.

An `Overlay` buffers the changes of one batch of log entries. Changes go into its write batch, `Overlay.pending`, where
None deletes a key. `Overlay.hash_input` feeds a hash that replicas compare to detect divergence. All TTLs and the
answers of recently used sessions are also kept in memory.

Invariants: the `seq` of each stored answer is at least `acknowledged`, and an answer is written atomically with the
changes of its call. See section 6.3 of Ongaro's Raft dissertation, and docs/internals/invariants.md.

A retried call gets its stored answer even if the user has since logged in again or lost a permission. The exception
is a session in `Sessions.taken_over`, such as any user's session after a restart. Its answer is withheld if it has keys
that the user may no longer read.
"""

from __future__ import annotations

import enum
import struct
from collections import Counter

from raftkv._pb.state_pb2 import SessionExpire, SessionOpen, SessionOpened
from raftkv.state.layout.keys import (
    LARGE_ANSWER_ID,
    LARGE_ANSWER_PREFIX,
    SESSION_ANSWERS_PREFIX,
    SESSION_END,
    SESSION_ID,
    SESSION_OFFSET_KEY,
    SESSION_OWNER_END,
    SESSION_OWNER_PREFIX,
    SESSION_PREFIX,
    SESSION_TTL,
    USER_ID,
    prefix_end,
    read_start_id,
)
from raftkv.state.results import (
    PUT_DONE_BYTES,
    PUT_DONE_TAG,
    LazyResponse,
    PutDone,
    Refusal,
    RefusalCode,
    Result,
    decode_result,
    encode_result,
)
from raftkv.state.store import KeyValueStore
from raftkv.state.writing.overlay import BYTES_PER_CHANGE, Overlay

SESSIONS_MAX = 100_000
"""The maximum number of sessions in the cluster. At the limit, SESSION_OPEN is refused with TOO_MANY_SESSIONS."""
ANSWERS_MAX = 64
"""A session is full when it stores this many results. This limits how many calls a client can have in flight."""
ANSWERS_BYTES_MAX = 1 << 20
"""A session is full when its stored results total this many bytes. A single result above this size is replaced by
RESULT_NOT_KEPT, which only records that the call was executed.
"""
# A session's time to live is how long it lasts without a call.
TTL_MS_DEFAULT = 60 * 60 * 1000
TTL_MS_MIN = 10_000
TTL_MS_MAX = 24 * 60 * 60 * 1000

_SEQ = struct.Struct(">Q")
_ACKNOWLEDGED = struct.Struct(">QQ")  # session id, `first_incomplete`
# The header of a call's stored result: its `seq` and its length. A small result follows directly after its header.
_ANSWER_HEADER = struct.Struct(">QI")
_ANSWER_HEADER_BYTES = _ANSWER_HEADER.size
PUT_ANSWER = struct.Struct(">QIBq")
"""The stored result of a put: its header (`seq` and length), PUT_DONE_TAG and the revision. Nearly all stored results
are of this kind, so one struct packs all three parts.
"""
_SMALL_BYTES_MAX = 256
"""The maximum size of a stored result that counts as small, and so shares one database value with the session's other
small results. The limit is low because every batch that uses a session rewrites that value. Never change this number:
`SessionAnswers.decode` uses it to tell which stored results are small.
"""
_CACHED_SESSIONS_MAX = 10_000
"""`flush` clears the cache of stored results when it holds more than this many sessions."""
_ID_COUNTER_BITS = 20
"""The low bits of a session id are a counter, because one log entry can open several sessions. The high bits are that
entry's index, plus the offset of `Sessions.skip_ids`. The whole is XORed with `Sessions.start_id`.
"""
ENTRY_INDEX_MAX = (1 << 64 - _ID_COUNTER_BITS) - 1
"""The highest index of an entry that fits into a session id."""


class SessionChange(enum.Enum):
    """What happened to a session."""

    OPENED = enum.auto()
    USED = enum.auto()
    """The session made a valid call, successful or not. Consecutive calls of one session produce a single event."""
    EXPIRED = enum.auto()


SessionEvent = tuple[SessionChange, int]
"""What happened, and the id of the session. The leader uses these events to decide when a session expires."""


def granted_ttl_ms(request: SessionOpen) -> int:
    """Return the requested time to live, clamped to the limits. A request for 0 gets the default."""
    return min(max(request.ttl_ms or TTL_MS_DEFAULT, TTL_MS_MIN), TTL_MS_MAX)


class SessionAnswers:
    """The stored answers of one session."""

    __slots__ = ("acknowledged", "bytes", "items", "large", "packed_session_id")

    def __init__(self, session: int) -> None:
        self.packed_session_id = SESSION_ID.pack(session)
        # The client has acknowledged the answers of all calls with a lower `seq` than this.
        self.acknowledged = 0
        # For each `seq`, the header of the answer, followed by the answer itself if it is small.
        self.items: dict[int, bytes] = {}
        # The size of each large answer, by `seq`. Each of these answers has its own database key.
        self.large: dict[int, int] = {}
        # The total size of all answers, small and large.
        self.bytes = 0

    @classmethod
    def decode(cls, session: int, data: bytes) -> SessionAnswers:
        """Decode the result of `encode`."""
        answers = cls(session)
        (answers.acknowledged,) = _SEQ.unpack_from(data)
        offset = _SEQ.size
        while offset < len(data):
            start = offset
            seq, size = _ANSWER_HEADER.unpack_from(data, offset)
            offset += _ANSWER_HEADER_BYTES
            if size <= _SMALL_BYTES_MAX:
                offset += size
            else:
                answers.large[seq] = size
            answers.items[seq] = data[start:offset]
            answers.bytes += size
        return answers

    def encode(self) -> bytes:
        """Encode `acknowledged` and all items as one value. The items are sorted by `seq`, not by arrival."""
        items = self.items
        return _SEQ.pack(self.acknowledged) + b"".join([items[seq] for seq in sorted(items)])

    def keep(self, seq: int, encoded: bytes) -> bytes:
        """Add an answer.

        Args:
            seq: the number of the call in the session.
            encoded: the answer, encoded by `encode_result`.
        Returns:
            The new value in `items`. For a large answer, this is only the header.
        """
        size = len(encoded)
        item = _ANSWER_HEADER.pack(seq, size)
        if size <= _SMALL_BYTES_MAX:
            item += encoded
        else:
            self.large[seq] = size
        self.items[seq] = item
        self.bytes += size
        return item

    def forget(self, first_incomplete: int) -> list[int]:
        """Drop the answers of all calls below `first_incomplete`, and return the `seq` of each dropped large answer."""
        items = self.items
        dropped_large_seqs = []
        is_near = first_incomplete - self.acknowledged <= len(items)
        for seq in range(self.acknowledged, first_incomplete) if is_near else sorted(items):
            if seq < first_incomplete and seq in items:
                self.bytes -= len(items.pop(seq)) - _ANSWER_HEADER_BYTES
                if seq in self.large:
                    self.bytes -= self.large.pop(seq)
                    dropped_large_seqs.append(seq)
        self.acknowledged = first_incomplete
        return dropped_large_seqs


class Sessions:
    """All sessions of one replica. A refused command returns a `RefusalCode`."""

    def __init__(self, store: KeyValueStore) -> None:
        self.ttls: dict[int, int] = {
            SESSION_ID.unpack_from(key, len(SESSION_PREFIX))[0]: SESSION_TTL.unpack(value)[0]
            for key, value in store.iterate(SESSION_PREFIX, SESSION_END)
        }
        """The time to live of each session in milliseconds, by id."""
        self.owners: dict[int, int] = {
            SESSION_ID.unpack_from(key, len(SESSION_OWNER_PREFIX))[0]: USER_ID.unpack(value)[0]
            for key, value in store.iterate(SESSION_OWNER_PREFIX, SESSION_OWNER_END)
        }
        """Session id -> id of the owning user. A session has no owner until it is used while
        authentication is on.
        """
        self.taken_over: set[int] = set(self.owners)
        """The sessions whose stored results may belong to another caller, because a user may have become their owner
        after they were opened with authentication off. Such a result is returned only if the user may read its keys.

        Nodes refuse a user's calls in such a session, but a node that has not yet applied the enabling of
        authentication may let one through. This set is not stored, so it starts with every loaded session that has an
        owner.
        """
        self.counts = Counter(self.owners.values())
        """The number of sessions that each user owns, by user id."""
        self.sizes: dict[int, int] = {}
        """The size in bytes of each session's stored results, by session id. A session that has never had any is
        missing.
        """
        self.answer_bytes = 0
        """The total size in bytes of the stored results of all sessions, which is the sum of `sizes`."""
        for key, value in store.iterate(SESSION_ANSWERS_PREFIX, prefix_end(SESSION_ANSWERS_PREFIX)):
            (session,) = SESSION_ID.unpack_from(key, len(SESSION_ANSWERS_PREFIX))
            self._set_size(session, SessionAnswers.decode(session, value).bytes)
        self.unwritten_answers: dict[int, SessionAnswers] = {}
        """The changed results that `flush` has to write, by session id. Code that changes a session's stored results
        must add them here.
        """
        # A cache of the stored results of each session, by session id. It includes changes that are not written yet.
        self._answers: dict[int, SessionAnswers] = {}
        # The events that `take_events` will return. This is None until `take_events` is first called.
        self._events: list[SessionEvent] | None = None
        # The session of the last event if that event was USED, and otherwise 0.
        self._last_used_session = 0
        self._index_offset = int.from_bytes(store.get(SESSION_OFFSET_KEY) or b"", "big")
        self.start_id = read_start_id(store)
        """The random number that is mixed into each session id. Without it, two clusters that use the same log indexes
        would issue the same ids, and a client of the earlier cluster would get another client's stored answers.
        """
        # The index of the log entry that contained the latest SESSION_OPEN.
        self._entry_index = 0
        # The number of sessions that the entry with the index `_entry_index` has opened.
        self._opened_in_entry = 0

    def take_events(self) -> list[SessionEvent]:
        """Return and clear the events since the last call, in order. No events are collected before the first call."""
        events = self._events or []
        self._events = []
        self._last_used_session = 0
        return events

    def open(self, overlay: Overlay, request: SessionOpen, entry_index: int) -> SessionOpened | RefusalCode:
        """Open a session, with an id derived from `entry_index`."""
        if self._entry_index != entry_index:
            self._entry_index = entry_index
            self._opened_in_entry = 0
        # The shifted value is nonzero if this entry has opened so many sessions that its counter no longer fits into
        # the low bits of a session id.
        if len(self.ttls) >= SESSIONS_MAX or self._opened_in_entry >> _ID_COUNTER_BITS:
            return RefusalCode.TOO_MANY_SESSIONS
        session = ((entry_index + self._index_offset) << _ID_COUNTER_BITS | self._opened_in_entry) ^ self.start_id
        self._opened_in_entry += 1
        ttl_ms = granted_ttl_ms(request)
        self.ttls[session] = ttl_ms
        self._answers[session] = SessionAnswers(session)
        key = SESSION_PREFIX + SESSION_ID.pack(session)
        value = SESSION_TTL.pack(ttl_ms)
        overlay.pending[key] = value
        overlay.hash_input.append(key + value)
        if self._events is not None:
            self._events.append((SessionChange.OPENED, session))
            self._last_used_session = 0
        return SessionOpened(session=session, ttl_ms=ttl_ms)

    def end_all(self, overlay: Overlay) -> None:
        """Delete all sessions and their answers."""
        self.expire(overlay, SessionExpire(sessions=sorted(self.ttls)), entry_term=0)

    def skip_ids(self, overlay: Overlay, entries: int) -> None:
        """Skip the session ids that the next `entries` log entries would have produced.

        Session ids are derived from log indexes. A log that was rolled back to an older copy uses its indexes again,
        while clients still hold the ids from their first use.
        """
        self._index_offset += entries
        overlay.set_internal_entry(SESSION_OFFSET_KEY, self._index_offset.to_bytes(8, "big"))

    def claim_for_user(self, overlay: Overlay, session: int, user_id: int, *, is_new: bool = False) -> bool:
        """Return whether the user may use a session. If the session has no owner, the user becomes its owner.

        User id 0 (a node, or any caller while authentication is off) may use every session.
        """
        if not user_id:
            return True
        if session in self.ttls and session not in self.owners:
            self.owners[session] = user_id
            self.counts[user_id] += 1
            if not is_new:
                self.taken_over.add(session)
            overlay.set_internal_entry(SESSION_OWNER_PREFIX + SESSION_ID.pack(session), USER_ID.pack(user_id))
        return self.owners.get(session) == user_id

    def expire(self, overlay: Overlay, request: SessionExpire, entry_term: int, user_id: int = 0) -> RefusalCode | None:
        """Delete sessions and their answers.

        The request must come from the leader of `entry_term` (the term of the request's log entry), or from a client
        that closes its own session. `request.proposer_term` is the term of the proposing leader, or 0 for a client.
        """
        if request.proposer_term not in (0, entry_term):
            return RefusalCode.STALE_TERM
        for session in request.sessions:
            if session not in self.ttls or not self.claim_for_user(overlay, session, user_id):
                continue
            if owner := self.owners.pop(session, 0):
                self.counts[owner] -= 1
                self.taken_over.discard(session)
                overlay.pending[SESSION_OWNER_PREFIX + SESSION_ID.pack(session)] = None
            answers = self._answers_of(overlay, session)
            for seq in answers.large:
                overlay.pending[LARGE_ANSWER_PREFIX + LARGE_ANSWER_ID.pack(session, seq)] = None
            overlay.pending[SESSION_PREFIX + answers.packed_session_id] = None
            overlay.pending[SESSION_ANSWERS_PREFIX + answers.packed_session_id] = None
            overlay.hash_input.append(b"session ended" + answers.packed_session_id)
            self.answer_bytes -= self.sizes.pop(session, 0)
            del self.ttls[session]
            del self._answers[session]
            self.unwritten_answers.pop(session, None)
            if self._events is not None:
                self._events.append((SessionChange.EXPIRED, session))
                self._last_used_session = 0
        return None

    def check_call(
        self, overlay: Overlay, session: int, seq: int, first_incomplete: int, is_kind_allowed: bool
    ) -> Result | RefusalCode | None:
        """Decide whether a call is executed. `is_kind_allowed` says whether its kind of command may be in a session.

        Returns:
            The stored answer or a refusal, to be sent to the client. None if the call must be executed; in that case,
            pass the call's result to `store_answer`.
        """
        answers = self._answers.get(session)
        if answers is None:
            # The session's answers are not in memory, or the session does not exist.
            if session not in self.ttls:
                return RefusalCode.SESSION_EXPIRED
            answers = self._answers_of(overlay, session)
        if not seq or not is_kind_allowed:
            return RefusalCode.MALFORMED
        if session != self._last_used_session:
            self._record_use(session)
        items = answers.items
        if seq in items:
            return self._stored_answer(overlay, answers, session, seq)
        acknowledged = answers.acknowledged
        if seq < acknowledged or seq < first_incomplete:
            return RefusalCode.STALE_SEQUENCE
        if first_incomplete > acknowledged:
            acknowledged = first_incomplete
            self.acknowledge(overlay, session, answers, first_incomplete)
        # Accept the client's oldest pending call (`seq == acknowledged`) even in a full session, which would otherwise
        # stay full forever. There is only one such call at a time, so the limits are exceeded by at most one result.
        if seq != acknowledged and (len(items) >= ANSWERS_MAX or answers.bytes >= ANSWERS_BYTES_MAX):
            return RefusalCode.SESSION_FULL
        return None

    def record_call(self, session: int) -> SessionAnswers | None:
        """Record that a session made a valid call, and return its answers.

        The module `plain_puts`, a fast path for puts, calls this method, and has its own inlined copy of the rest of
        `check_call` and `store_answer`.

        Returns:
            None, without recording anything, if the answers are not cached or there is no such session.
        """
        answers = self._answers.get(session)
        if answers is not None and session != self._last_used_session:
            self._record_use(session)
        return answers

    def acknowledge(self, overlay: Overlay, session: int, answers: SessionAnswers, first_incomplete: int) -> None:
        """Delete the answers below `first_incomplete`, which must be greater than `answers.acknowledged`."""
        self.unwritten_answers[session] = answers
        overlay.hash_input.append(_ACKNOWLEDGED.pack(session, first_incomplete))
        for seq in answers.forget(first_incomplete):
            overlay.pending[LARGE_ANSWER_PREFIX + LARGE_ANSWER_ID.pack(session, seq)] = None

    def store_answer(self, overlay: Overlay, session: int, seq: int, result: Result, compact_revision: int) -> None:
        """Store the result of a call that `check_call` accepted.

        The call's revision may still be *open*: its changes are in `overlay`, but `overlay.close_revision` has not yet
        advanced the revision counter. `compact_revision` is only needed to build a RESULT_NOT_KEPT refusal.
        """
        answers = self.unwritten_answers[session] = self._answers[session]
        if type(result) is PutDone:
            item = answers.items[seq] = PUT_ANSWER.pack(seq, PUT_DONE_BYTES, PUT_DONE_TAG, result.revision)
            answers.bytes += PUT_DONE_BYTES
            overlay.hash_input += (answers.packed_session_id, item)
            return
        # A `LazyResponse` is not stored, because it means that the keys and values exceed `ANSWERS_BYTES_MAX`.
        encoded = None if type(result) is LazyResponse else encode_result(result)
        if encoded is None or len(encoded) > ANSWERS_BYTES_MAX:
            latest_revision = overlay.close_revision()
            encoded = encode_result(Refusal(RefusalCode.RESULT_NOT_KEPT, latest_revision, compact_revision))
        item = answers.keep(seq, encoded)
        overlay.hash_input += (answers.packed_session_id, item)
        if seq in answers.large:
            overlay.pending[LARGE_ANSWER_PREFIX + LARGE_ANSWER_ID.pack(session, seq)] = encoded
            overlay.hash_input.append(encoded)
            overlay.unspilled_changes += len(encoded) // BYTES_PER_CHANGE

    def flush(self, overlay: Overlay) -> None:
        """Add all changed answers to the write batch."""
        for session, answers in self.unwritten_answers.items():
            overlay.pending[SESSION_ANSWERS_PREFIX + answers.packed_session_id] = answers.encode()
            self._set_size(session, answers.bytes)
        self.unwritten_answers.clear()
        if len(self._answers) > _CACHED_SESSIONS_MAX:
            self._answers.clear()

    def _set_size(self, session: int, size: int) -> None:
        self.answer_bytes += size - self.sizes.get(session, 0)
        self.sizes[session] = size

    def _record_use(self, session: int) -> None:
        self._last_used_session = session
        if self._events is not None:
            self._events.append((SessionChange.USED, session))

    def _answers_of(self, overlay: Overlay, session: int) -> SessionAnswers:
        """Return the answers of a session, loaded from the store if necessary."""
        answers = self._answers.get(session)
        if answers is None:
            stored = overlay.get(SESSION_ANSWERS_PREFIX + SESSION_ID.pack(session))
            answers = self._answers[session] = (
                SessionAnswers(session) if stored is None else SessionAnswers.decode(session, stored)
            )
        return answers

    def _stored_answer(self, overlay: Overlay, answers: SessionAnswers, session: int, seq: int) -> Result:
        if seq not in answers.large:
            return decode_result(answers.items[seq][_ANSWER_HEADER_BYTES:])
        stored = overlay.get(LARGE_ANSWER_PREFIX + LARGE_ANSWER_ID.pack(session, seq))
        assert stored is not None, f"answer {seq} of session {session:x} is missing"
        return decode_result(stored)
