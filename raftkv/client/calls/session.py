"""Client-side bookkeeping for Raft client sessions, which make mutations execute exactly once.

Each mutation gets a sequence number within a session, and keeps that number when it is retried. The cluster executes
the mutation once and returns the cached response to any retry. This module performs no I/O and reads no clock.

`next_seq` is the number that a session's next mutation gets. `first_incomplete` is the lowest number in flight, or
equals `next_seq` if no mutation is in flight. The cluster caches `WINDOW` responses per session, so all numbers in
flight must lie in the *window* [first_incomplete, first_incomplete + WINDOW). The window is *full* when `next_seq` lies
outside it.

A *request id* is not a sequence number. It only matches a response on the gRPC stream to its request.

See section 6.3 of Ongaro's Raft thesis. docs/internals/invariants.md lists the resulting guarantees, numbered X1 to X4.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from raftkv._pb import session_pb2, state_pb2
from raftkv.client.methods import COMPACT, DELETE_RANGE, LEASE_GRANT, LEASE_REVOKE, PUT, RANGE, TXN, Method

STREAM_METHODS: Final[dict[Method[Any, Any], session_pb2.SessionMethod.ValueType]] = {
    RANGE: session_pb2.SESSION_METHOD_RANGE,
    PUT: session_pb2.SESSION_METHOD_PUT,
    DELETE_RANGE: session_pb2.SESSION_METHOD_DELETE_RANGE,
    TXN: session_pb2.SESSION_METHOD_TXN,
    COMPACT: session_pb2.SESSION_METHOD_COMPACT,
    LEASE_GRANT: session_pb2.SESSION_METHOD_LEASE_GRANT,
    LEASE_REVOKE: session_pb2.SESSION_METHOD_LEASE_REVOKE,
}
"""The methods that the client can batch on one gRPC stream, each with its code in a `SessionRequest`. All except RANGE
need a sequence number."""
# The maximum number of mutations that one session may have in flight.
WINDOW: Final = 64
TTL_MS: Final = 10 * 60 * 1000
"""An unused session expires after this time. The next mutation then opens a new session."""
# The maximum number of sessions of one client. If that many sessions all have a full window of mutations in flight,
# further mutations wait.
SESSIONS_MAX: Final = 8
# The timeout of a request to open a session.
OPEN_TIMEOUT_MS: Final = 5_000


class ServerSession:
    """One session in the replicated state, as seen by its client."""

    __slots__ = ("_in_flight_seqs", "expired", "first_incomplete", "id", "next_seq")

    def __init__(self, id: int) -> None:
        self.id: Final = id
        # The sequence number that the next mutation gets.
        self.next_seq = 1
        self.first_incomplete = 1
        """The cluster may discard the cached responses for all lower sequence numbers."""
        # True once the cluster no longer knows this session.
        self.expired = False
        self._in_flight_seqs: set[int] = set()

    @property
    def in_flight(self) -> int:
        """How many mutations have a sequence number but no response yet."""
        return len(self._in_flight_seqs)

    def has_room(self) -> bool:
        """Return whether another sequence number can be assigned now."""
        return not self.expired and self.next_seq < self.first_incomplete + WINDOW

    def assign_seq(self) -> int:
        """Return the next sequence number, and mark it as in flight."""
        seq = self.next_seq
        assert seq < self.first_incomplete + WINDOW, "the sequence number is outside the window of cached responses"
        self.next_seq = seq + 1
        self._in_flight_seqs.add(seq)
        return seq

    def complete(self, seq: int) -> None:
        """Mark a sequence number as complete, because its response has arrived or its caller has stopped waiting."""
        in_flight_seqs = self._in_flight_seqs
        in_flight_seqs.discard(seq)
        if seq == self.first_incomplete:
            while seq < self.next_seq and seq not in in_flight_seqs:
                seq += 1
            self.first_incomplete = seq


class ClientSessions:
    """The sessions of one client. A new session is opened when no existing one can assign another sequence number."""

    def __init__(self) -> None:
        self._open_sessions: list[ServerSession] = []

    def __iter__(self) -> Iterator[ServerSession]:
        return iter(self._open_sessions)

    def first_with_capacity(self) -> ServerSession | None:
        """Return the first session that can assign another sequence number, or None."""
        for session in self._open_sessions:
            if session.has_room():
                return session
        return None

    def build_open_request(self, request_id: int) -> session_pb2.SessionRequest | None:
        """Build a request to open a session, or return None if `SESSIONS_MAX` sessions are open."""
        if len(self._open_sessions) >= SESSIONS_MAX:
            return None
        payload = state_pb2.SessionOpen(ttl_ms=TTL_MS).SerializeToString()
        return session_pb2.SessionRequest(
            id=request_id, method=session_pb2.SESSION_METHOD_OPEN, payload=payload, timeout_ms=OPEN_TIMEOUT_MS
        )

    def on_opened(self, payload: bytes) -> None:
        """Add a newly opened session. `payload` is the response to the request that opened it."""
        self._open_sessions.append(ServerSession(state_pb2.SessionOpened.FromString(payload).session))

    def on_expired(self, session: ServerSession) -> None:
        """Remove a session that has expired in the cluster."""
        session.expired = True
        if session in self._open_sessions:
            self._open_sessions.remove(session)

    def build_close_request(self, request_id: int) -> session_pb2.SessionRequest | None:
        """Build a request to close all idle sessions, or return None if there are none."""
        idle_session_ids = [session.id for session in self._open_sessions if not session.in_flight]
        if not idle_session_ids:
            return None
        payload = state_pb2.SessionExpire(sessions=idle_session_ids).SerializeToString()
        return session_pb2.SessionRequest(id=request_id, method=session_pb2.SESSION_METHOD_CLOSE, payload=payload)
