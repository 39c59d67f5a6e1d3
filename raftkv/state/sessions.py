"""Exactly-once execution: the answers of a session's calls are stored until the client has acknowledged them.

    SESSION_CALL(session, seq, first_incomplete, command)
      no such session              -> SESSION_EXPIRED  nothing is executed
      the answer is stored         -> the same answer  nothing is executed again
      seq < acknowledged           -> STALE_SEQUENCE   nothing is executed; the client has the answer or gave it up
      too many answers are stored  -> SESSION_FULL     nothing is executed; the client may send the call again
      otherwise                    -> the command is applied, and its answer, even a refusal, is stored

`seq` is the number of a call in its session. `first_incomplete` is the lowest `seq` whose answer the client does not
have yet, so it acknowledges all lower ones. `acknowledged` is the highest `first_incomplete` that the session has seen.
The call with `seq == acknowledged` is never refused with SESSION_FULL: until it is answered, the client can acknowledge
nothing more, and the session would stay full.

All small answers of a session are stored in one value, together with `acknowledged`. This value is written once for all
calls of a write batch. So a client with many calls under way costs one write per batch, not two per call. Large answers
have their own keys.

While authentication is on, a session belongs to one user. For all others it does not exist.

Everything is in the store. In addition, the time to live of each session and the answers of recently used sessions are
in memory. Invariants: the `seq` of each stored answer is at least `acknowledged`; an answer is stored in the same write
as the changes of its call. See Ongaro 6.3, and X1 to X4, Z4 and Z7 in docs/invariants.md.
"""

from __future__ import annotations

import enum
import struct

from raftkv._pb.state_pb2 import SessionExpire, SessionOpen, SessionOpened
from raftkv.state.commands import CommandKind
from raftkv.state.keys import (
    LARGE_ANSWER,
    LARGE_ANSWER_ID,
    SESSION,
    SESSION_ANSWERS,
    SESSION_END,
    SESSION_ID,
    SESSION_OWNER,
    SESSION_OWNER_END,
    SESSION_TTL,
    USER_ID,
)
from raftkv.state.overlay import Overlay
from raftkv.state.results import (
    PUT_DONE,
    PUT_DONE_BYTES,
    PutDone,
    Refusal,
    RefusalCode,
    Result,
    decode_result,
    encode_result,
)
from raftkv.state.store import KeyValueStore

SESSIONS_MAX = 100_000
"""How many sessions the cluster can have at a time. With this many, SESSION_OPEN is refused with TOO_MANY_SESSIONS."""
ANSWERS_MAX = 64
"""How many answers a session may store, and so how many calls one client can have under way. With this many, the
session is full."""
ANSWERS_BYTES_MAX = 1 << 20
"""A session is also full when its answers take this many bytes. A single answer that is larger is not stored. The
session then stores RESULT_NOT_KEPT, which says that the call was executed."""
TTL_MS_DEFAULT = 60 * 60 * 1000
TTL_MS_MIN = 10_000
TTL_MS_MAX = 24 * 60 * 60 * 1000
"""The limits of a session's time to live: how long it lasts without a call."""

SESSION_COMMANDS = frozenset(
    int(kind)
    for kind in (
        CommandKind.PUT,
        CommandKind.DELETE_RANGE,
        CommandKind.TXN,
        CommandKind.COMPACT,
        CommandKind.LEASE_GRANT,
        CommandKind.LEASE_REVOKE,
    )
)
"""The kinds of commands that are allowed within a session."""

_SEQ = struct.Struct(">Q")
_ACKNOWLEDGED = struct.Struct(">QQ")  # session, acknowledged
_ANSWER = struct.Struct(">QI")  # of an item of the value with the answers: seq, length; a small answer follows
_ANSWER_BYTES = _ANSWER.size
PUT_ANSWER = struct.Struct(">QIBq")
"""Seq, length and encoded `PutDone`, packed in one call because nearly all answers are of this kind."""
_SMALL_BYTES_MAX = 256
"""Larger answers get their own keys. The value with the small answers is written again with every batch that has calls
of the session, so it has to be small. Decoding depends on this number, so it never changes."""
_LOADED_MAX = 10_000
"""When more sessions than this have their answers in memory, `flush` removes the answers of all sessions from
memory."""
_OPENED_BITS = 20
"""A session's id is the index of the entry that opened it, followed by this many bits. These count the sessions that
the same entry had opened before."""
ENTRY_INDEX_MAX = (1 << 64 - _OPENED_BITS) - 1
"""The highest index of an entry that fits into a session id."""


class SessionChange(enum.Enum):
    """What happened to a session."""

    OPENED = enum.auto()
    USED = enum.auto()
    """The session made valid calls, whatever their results. Consecutive calls are one event."""
    EXPIRED = enum.auto()


SessionEvent = tuple[SessionChange, int]
"""What happened, and the id of the session."""


def granted_ttl_ms(request: SessionOpen) -> int:
    """The granted time to live: the requested one, within limits; 0 means the default."""
    return min(max(request.ttl_ms or TTL_MS_DEFAULT, TTL_MS_MIN), TTL_MS_MAX)


class SessionAnswers:
    """The stored answers of one session."""

    __slots__ = ("acknowledged", "bytes", "id", "items", "large")

    def __init__(self, session: int) -> None:
        self.id = SESSION_ID.pack(session)
        self.acknowledged = 0  # the answers of all calls with a lower `seq` are acknowledged
        self.items: dict[int, bytes] = {}  # seq -> the call's part of the stored value; see `_ANSWER`
        self.large: dict[int, int] = {}  # seq -> size, for each answer that has its own key
        self.bytes = 0  # the size of all answers, small and large

    @classmethod
    def decode(cls, session: int, data: bytes) -> SessionAnswers:
        """Decode the result of `encode`."""
        answers = cls(session)
        (answers.acknowledged,) = _SEQ.unpack_from(data)
        offset = _SEQ.size
        while offset < len(data):
            start = offset
            seq, size = _ANSWER.unpack_from(data, offset)
            offset += _ANSWER_BYTES
            if size <= _SMALL_BYTES_MAX:
                offset += size
            else:
                answers.large[seq] = size
            answers.items[seq] = data[start:offset]
            answers.bytes += size
        return answers

    def encode(self) -> bytes:
        """The value with the small answers. It is the same in whatever order the calls came."""
        items = self.items
        return _SEQ.pack(self.acknowledged) + b"".join([items[seq] for seq in sorted(items)])

    def keep(self, seq: int, encoded: bytes) -> bytes:
        """Add an answer.

        Args:
            seq: the number of the call in the session.
            encoded: the answer, as from `encode_result`.
        Returns:
            The new item. It has no answer if the answer is large.
        """
        size = len(encoded)
        item = _ANSWER.pack(seq, size)
        if size <= _SMALL_BYTES_MAX:
            item += encoded
        else:
            self.large[seq] = size
        self.items[seq] = item
        self.bytes += size
        return item

    def forget(self, first_incomplete: int) -> list[int]:
        """Forget the answers of all calls below `first_incomplete`. Returns the `seq` of each large one among them."""
        items, large = self.items, self.large
        if first_incomplete - self.acknowledged <= len(items):
            forgotten = [seq for seq in range(self.acknowledged, first_incomplete) if seq in items]
        else:
            forgotten = sorted(seq for seq in items if seq < first_incomplete)
        self.acknowledged = first_incomplete
        removed = [items.pop(seq) for seq in forgotten]
        self.bytes -= sum(map(len, removed)) - _ANSWER_BYTES * len(removed)
        large_forgotten = [seq for seq in forgotten if seq in large] if large else []
        self.bytes -= sum([large.pop(seq) for seq in large_forgotten])
        return large_forgotten


class Sessions:
    """All sessions of one replica. A refused command returns the code of its refusal."""

    def __init__(self, store: KeyValueStore) -> None:
        self.ttls: dict[int, int] = {
            SESSION_ID.unpack_from(key, len(SESSION))[0]: SESSION_TTL.unpack(value)[0]
            for key, value in store.iterate(SESSION, SESSION_END)
        }
        """The time to live of each session in milliseconds, by id."""
        self.owners: dict[int, int] = {
            SESSION_ID.unpack_from(key, len(SESSION_OWNER))[0]: USER_ID.unpack(value)[0]
            for key, value in store.iterate(SESSION_OWNER, SESSION_OWNER_END)
        }
        """The id of each session's user. A session that was only used while authentication was off has none."""
        self.changed: dict[int, SessionAnswers] = {}
        """The answers that `flush` has to write, by session. Code that changes answers must add them here."""
        self._answers: dict[int, SessionAnswers] = {}  # by session; a cache, except for those that are in `changed`
        self._events: list[SessionEvent] | None = None  # None until `take_events` is first called
        self._used = 0  # the session of the last event if that was USED, else 0
        self._entry_index = 0
        self._opened = 0  # how many sessions the entry with index `_entry_index` has opened

    def take_events(self) -> list[SessionEvent]:
        """The events since the last call, in order. The first call begins to collect them."""
        events = self._events or []
        self._events = []
        self._used = 0
        return events

    def open(self, overlay: Overlay, request: SessionOpen, entry_index: int) -> SessionOpened | RefusalCode:
        """Open a session. Its id consists of the entry's index and of how many sessions that entry opened before."""
        if self._entry_index != entry_index:
            self._entry_index = entry_index
            self._opened = 0
        if len(self.ttls) >= SESSIONS_MAX or self._opened >> _OPENED_BITS:
            return RefusalCode.TOO_MANY_SESSIONS
        session = entry_index << _OPENED_BITS | self._opened
        self._opened += 1
        ttl_ms = granted_ttl_ms(request)
        self.ttls[session] = ttl_ms
        self._answers[session] = SessionAnswers(session)
        key, value = SESSION + SESSION_ID.pack(session), SESSION_TTL.pack(ttl_ms)
        overlay.pending[key] = value
        overlay.hash_input.append(key + value)
        if self._events is not None:
            self._events.append((SessionChange.OPENED, session))
            self._used = 0
        return SessionOpened(session=session, ttl_ms=ttl_ms)

    def claim(self, overlay: Overlay, session: int, user_id: int) -> bool:
        """Whether the user may use a session. One without an owner becomes the user's. The id 0 may use all."""
        if not user_id:
            return True
        if session in self.ttls and session not in self.owners:
            self.owners[session] = user_id
            overlay.set_meta(SESSION_OWNER + SESSION_ID.pack(session), USER_ID.pack(user_id))
        return self.owners.get(session) == user_id

    def expire(self, overlay: Overlay, request: SessionExpire, entry_term: int, user_id: int = 0) -> RefusalCode | None:
        """End sessions and delete their answers.

        The leader of the entry's term proposes this, or a client that ends its own session (`proposer_term` 0).
        """
        if request.proposer_term not in (0, entry_term):
            return RefusalCode.STALE_TERM
        for session in request.sessions:
            if session not in self.ttls or not self.claim(overlay, session, user_id):
                continue
            if self.owners.pop(session, 0):
                overlay.pending[SESSION_OWNER + SESSION_ID.pack(session)] = None
            answers = self._answers_of(overlay, session)
            for seq in answers.large:
                overlay.pending[LARGE_ANSWER + LARGE_ANSWER_ID.pack(session, seq)] = None
            overlay.pending[SESSION + answers.id] = None
            overlay.pending[SESSION_ANSWERS + answers.id] = None
            overlay.hash_input.append(b"session ended" + answers.id)
            del self.ttls[session]
            del self._answers[session]
            self.changed.pop(session, None)
            if self._events is not None:
                self._events.append((SessionChange.EXPIRED, session))
                self._used = 0
        return None

    def admit(
        self, overlay: Overlay, session: int, seq: int, first_incomplete: int, kind: int
    ) -> Result | RefusalCode | None:
        """Decide whether a call is executed.

        Returns:
            The answer to the client. None if the caller must execute the call and then pass its result to `keep`.
        """
        answers = self._answers.get(session)
        if answers is None:  # not in memory, or no such session
            if session not in self.ttls:
                return RefusalCode.SESSION_EXPIRED
            answers = self._answers_of(overlay, session)
        if not seq or kind not in SESSION_COMMANDS:
            return RefusalCode.MALFORMED
        if session != self._used:
            self._note_use(session)
        items = answers.items
        if seq in items:
            return self._answer_again(overlay, answers, session, seq)
        acknowledged = answers.acknowledged
        if seq < acknowledged or seq < first_incomplete:
            return RefusalCode.STALE_SEQUENCE
        if first_incomplete > acknowledged:
            acknowledged = first_incomplete
            self.acknowledge(overlay, session, answers, first_incomplete)
        # Only one call at a time has `seq == acknowledged`, so the limits are exceeded by at most one answer.
        if seq != acknowledged and (len(items) >= ANSWERS_MAX or answers.bytes >= ANSWERS_BYTES_MAX):
            return RefusalCode.SESSION_FULL
        return None

    def use(self, session: int) -> SessionAnswers | None:
        """Note a valid call and return the answers of its session. `plain_puts` then does the work of `admit` and
        `keep`.

        Returns:
            None if the answers are not in memory, or there is no such session. Nothing was noted then.
        """
        answers = self._answers.get(session)
        if answers is not None and session != self._used:
            self._note_use(session)
        return answers

    def acknowledge(self, overlay: Overlay, session: int, answers: SessionAnswers, first_incomplete: int) -> None:
        """Delete the answers below `first_incomplete`, which must be greater than `answers.acknowledged`."""
        self.changed[session] = answers
        overlay.hash_input.append(_ACKNOWLEDGED.pack(session, first_incomplete))
        for seq in answers.forget(first_incomplete):
            overlay.pending[LARGE_ANSWER + LARGE_ANSWER_ID.pack(session, seq)] = None

    def keep(self, overlay: Overlay, session: int, seq: int, result: Result, compact_revision: int) -> None:
        """Store the result of a call that `admit` accepted. The overlay's revision may still be open."""
        answers = self.changed[session] = self._answers[session]
        if type(result) is PutDone:
            item = answers.items[seq] = PUT_ANSWER.pack(seq, PUT_DONE_BYTES, PUT_DONE, result.revision)
            answers.bytes += PUT_DONE_BYTES
            overlay.hash_input += (answers.id, item)
            return
        encoded = encode_result(result)
        if len(encoded) > ANSWERS_BYTES_MAX:
            encoded = encode_result(Refusal(RefusalCode.RESULT_NOT_KEPT, overlay.commit(), compact_revision))
        item = answers.keep(seq, encoded)
        overlay.hash_input += (answers.id, item)
        if seq in answers.large:
            overlay.pending[LARGE_ANSWER + LARGE_ANSWER_ID.pack(session, seq)] = encoded
            overlay.hash_input.append(encoded)

    def flush(self, overlay: Overlay) -> None:
        """Add all changed answers to the write batch."""
        for answers in self.changed.values():
            overlay.pending[SESSION_ANSWERS + answers.id] = answers.encode()
        self.changed.clear()
        if len(self._answers) > _LOADED_MAX:
            self._answers.clear()

    def _note_use(self, session: int) -> None:
        self._used = session
        if self._events is not None:
            self._events.append((SessionChange.USED, session))

    def _answers_of(self, overlay: Overlay, session: int) -> SessionAnswers:
        """The answers of a session, loaded from the store if necessary."""
        answers = self._answers.get(session)
        if answers is None:
            stored = overlay.get(SESSION_ANSWERS + SESSION_ID.pack(session))
            answers = self._answers[session] = (
                SessionAnswers(session) if stored is None else SessionAnswers.decode(session, stored)
            )
        return answers

    def _answer_again(self, overlay: Overlay, answers: SessionAnswers, session: int, seq: int) -> Result:
        if seq not in answers.large:
            return decode_result(answers.items[seq][_ANSWER_BYTES:])
        stored = overlay.get(LARGE_ANSWER + LARGE_ANSWER_ID.pack(session, seq))
        assert stored is not None, f"answer {seq} of session {session:x} is missing"
        return decode_result(stored)
