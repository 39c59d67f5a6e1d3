"""Finds the client sessions that the leader should end before their TTL has elapsed.

Ending a session early is safe. Its client opens a new session, and at worst cannot learn the outcome of a call whose
response was lost. If the stored responses take too much space, the largest sessions are ended first.
"""

from __future__ import annotations

import heapq

from raftkv.state.machine import StateMachine

SESSIONS_PER_PROPOSAL = 1_000


class UnwantedSessions:
    """Selects the sessions to end early. Call `take` on the leader, and propose the expiry of the returned sessions."""

    def __init__(self, stored_bytes_max: int) -> None:
        self._stored_bytes_max = stored_bytes_max
        self._checked_auth_revision = 0
        self._orphans: list[int] = []

    def forget(self) -> None:
        """Make the next `take` check all sessions again, because a proposal to end some of them may have been lost."""
        self._checked_auth_revision = 0

    def take(self, machine: StateMachine) -> list[int]:
        """Return the next sessions to end, because they have no user or their stored results are too large."""
        auth = machine.auth
        owners = machine.session_owners
        if auth.revision != self._checked_auth_revision:
            self._checked_auth_revision = auth.revision
            # While authentication is enabled, a session without an owner dates from before it was enabled, and is ended
            # too.
            candidates = machine.sessions if auth.enabled else owners
            self._orphans = [session for session in candidates if owners.get(session) not in auth.users_by_id]
        sessions = self._orphans[-SESSIONS_PER_PROPOSAL:]
        del self._orphans[-SESSIONS_PER_PROPOSAL:]
        excess = machine.stored_result_bytes - self._stored_bytes_max
        if excess > 0:
            sizes = machine.session_sizes
            # Of equally large sessions, the newest ends first. Without the start id, an id grows with the log index.
            largest = heapq.nlargest(SESSIONS_PER_PROPOSAL, sizes, key=lambda each: (sizes[each], each ^ auth.start_id))
            for session in largest:
                sessions.append(session)
                if (excess := excess - sizes[session]) <= 0:
                    break
        return sessions
