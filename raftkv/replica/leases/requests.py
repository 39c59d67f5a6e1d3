"""Batches lease keepalives and TTL queries for the leader, which is the only node that tracks lease deadlines.

At most one request is in flight at a time. All keepalives that arrive meanwhile share the next request. Before the
leader answers a request, it confirms its leadership with a round of heartbeats. Batching lets many keepalives share
one such round.

A lease that a caller asks about is *waiting* until a leader is known and no request is in flight. The lease is then
*sent*. It goes back to waiting if the request times out, the leader changes, or the stream to the leader breaks.

Time is counted in ticks of the Raft clock.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from raftkv.raft.types import NodeId
from raftkv.replica.leases.lessor import LeaseTimeLeft

REQUEST_LEASES_MAX = 1_000
"""Maximum number of leases per request. The leader needs a few milliseconds to renew this many."""
TIMED_OUT_REQUESTS_MAX = 16
"""This many timed-out requests are remembered, so that a late reply to one of them is still accepted. Keepalives then
succeed even if an overloaded leader answers every request late."""
CONTEXT_BITS = 63
"""The width of the request id, `LeaseRequest.context`. The id wraps around."""


@dataclass(frozen=True, slots=True)
class LeaseRequest:
    """Asks the leader of `term` to renew leases or report their remaining TTL."""

    term: int
    context: int
    """The request id. Ids count up from a random start, so in practice none is reused, even after a restart."""
    renew: tuple[int, ...]
    """Leases to renew."""
    query: tuple[int, ...]
    """Leases whose remaining TTL is requested."""


@dataclass(frozen=True, slots=True)
class LeaseReply:
    """The leader's reply about the leases of a request.

    Some leases have a *checkpoint*: a record of their remaining TTL in the log. A renewal makes the checkpoint wrong,
    so the leader commits an entry that clears the checkpoint before it acknowledges the renewal. Committing takes time,
    so one request can get two replies. The second reply covers the leases whose checkpoints had to be cleared.
    """

    term: int
    context: int
    """The id of the request that this reply answers."""
    leases: tuple[LeaseTimeLeft, ...]


class _LeaseWaiters:
    """The callers that ask about one lease, and whether at least one of them wants it renewed."""

    __slots__ = ("renew", "waiters")

    def __init__(self) -> None:
        self.renew = False
        self.waiters: list[object] = []


class PendingLeaseRequests:
    """Tracks the callers on this node that are waiting for answers about leases."""

    def __init__(self, first_context: int, retry_ticks: int, is_abandoned: Callable[[object], bool]) -> None:
        """
        Args:
            first_context: the starting value for request ids. Use a random number, so that the ids do not collide with
                ids from before a restart.
            retry_ticks: the timeout after which the leases of an unanswered request are retried.
            is_abandoned: takes a waiter (see `add`) and returns whether its caller has stopped waiting.
        """
        # The id of the latest request, once one has been sent.
        self._context = first_context
        self._retry_ticks = retry_ticks
        self._is_abandoned = is_abandoned
        # The callers that wait for the next request, by lease id.
        self._waiting: dict[int, _LeaseWaiters] = {}
        # The callers of the in-flight request, by lease id. A lease may also be in `_waiting`.
        self._sent: dict[int, _LeaseWaiters] = {}
        # The (leader, term) of the in-flight request.
        self._sent_to: tuple[NodeId, int] = (0, 0)
        # The tick at which the in-flight request was sent.
        self._sent_tick = 0
        # The waiters of timed-out requests, by request id and then by lease id. The oldest request is first.
        self._timed_out: dict[int, dict[int, list[object]]] = {}

    def __len__(self) -> int:
        """Return the number of waiters, including abandoned waiters that are not purged yet."""
        return sum(len(callers.waiters) for leases in (self._waiting, self._sent) for callers in leases.values())

    @property
    def idle(self) -> bool:
        """Whether no caller waits."""
        return not (self._waiting or self._sent)

    def add(self, lease: int, waiter: object, *, renew: bool) -> None:
        """Add a lease to the next request.

        Args:
            lease: id of the lease.
            waiter: an opaque object that identifies the caller; `take_answered` returns it with the answer.
            renew: renew the lease; otherwise only ask how much time it has left.
        """
        queued_callers = self._waiting.get(lease)
        if queued_callers is None:
            queued_callers = self._waiting[lease] = _LeaseWaiters()
        # If any caller renews the lease, callers that only query it see the renewed TTL.
        queued_callers.renew |= renew
        queued_callers.waiters.append(waiter)

    def next_request(self, leader: NodeId, term: int, tick: int) -> LeaseRequest | None:
        """Return the request to send to the leader now, or None."""
        if self._sent_to != (leader, term):
            self._timed_out.clear()
            self.retry()
        elif self._sent and tick - self._sent_tick > self._retry_ticks:
            self._timed_out[self._context] = {lease: list(callers.waiters) for lease, callers in self._sent.items()}
            if len(self._timed_out) > TIMED_OUT_REQUESTS_MAX:
                del self._timed_out[next(iter(self._timed_out))]
            self.retry()
        if self._sent or not self._waiting or not leader:
            return None
        renew: list[int] = []
        query: list[int] = []
        for lease in list(self._waiting)[:REQUEST_LEASES_MAX]:
            queued_callers = self._waiting.pop(lease)
            if self._prune_waiters(queued_callers):
                self._sent[lease] = queued_callers
                (renew if queued_callers.renew else query).append(lease)
        if not self._sent:
            return None
        self._context = (self._context + 1) % (1 << CONTEXT_BITS)
        self._sent_to = (leader, term)
        self._sent_tick = tick
        return LeaseRequest(term, self._context, tuple(renew), tuple(query))

    def retry(self) -> None:
        """Cancel the in-flight request, which may have been lost, and requeue its leases."""
        for lease, sent_callers in self._sent.items():
            queued_callers = self._waiting.get(lease)
            if queued_callers is None:
                self._waiting[lease] = sent_callers
            else:
                queued_callers.renew |= sent_callers.renew
                queued_callers.waiters[:0] = sent_callers.waiters
        self._sent.clear()

    def forget_abandoned(self) -> None:
        """Drop abandoned waiters. Otherwise they would accumulate while no leader replies."""
        for leases in (self._waiting, self._sent):
            for abandoned_lease in [lease for lease, callers in leases.items() if not self._prune_waiters(callers)]:
                del leases[abandoned_lease]
        if self.idle:
            self._timed_out.clear()

    def _prune_waiters(self, callers: _LeaseWaiters) -> bool:
        """Remove abandoned waiters from `callers`. Return whether any waiters remain."""
        callers.waiters = [waiter for waiter in callers.waiters if not self._is_abandoned(waiter)]
        return bool(callers.waiters)

    def take_answered(self, reply: LeaseReply) -> list[tuple[object, LeaseTimeLeft]]:
        """Remove and return the waiters that a reply answers, each with its answer."""
        if reply.context != self._context:
            return self._take_answered_late(reply)
        answers: list[tuple[object, LeaseTimeLeft]] = []
        for time_left in reply.leases:
            sent_callers = self._sent.pop(time_left.lease, None)
            if sent_callers is not None:
                answers.extend([(waiter, time_left) for waiter in sent_callers.waiters])
        return answers

    def _take_answered_late(self, reply: LeaseReply) -> list[tuple[object, LeaseTimeLeft]]:
        """Like `take_answered`, but for the reply to a timed-out request.

        The reply answers only the callers that were part of that request. Later callers keep waiting, because the
        leader may have produced the reply before they called.
        """
        waiters_by_lease = self._timed_out.get(reply.context, {})
        answers: list[tuple[object, LeaseTimeLeft]] = []
        for time_left in reply.leases:
            answered_ids = {id(waiter) for waiter in waiters_by_lease.get(time_left.lease, ())}
            for leases in (self._sent, self._waiting):
                if (callers := leases.get(time_left.lease)) is not None:
                    answers += [(waiter, time_left) for waiter in callers.waiters if id(waiter) in answered_ids]
                    callers.waiters = [waiter for waiter in callers.waiters if id(waiter) not in answered_ids]
                    if not callers.waiters:
                        del leases[time_left.lease]
        return answers
