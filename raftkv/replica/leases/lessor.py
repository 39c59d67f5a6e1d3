"""`Lessor`: the leader's expiry timers for leases and for client sessions (which deduplicate retried writes).

The timers start when a leader applies the first entry of its term, and stop when it loses leadership. In between, the
leader regularly calls `Lessor.take_due`, which returns the log entries to propose, such as expiries.

The log replicates the leases and their time to live (TTL), but not their deadlines; see `raftkv.state.records.leases`.
Only the leader tracks deadlines, in memory and on a monotonic clock. Each keepalive extends a deadline:

    deadline = latest of (grant, last renewal, start of this leadership) + time to live + grace

Clocks of different nodes are never compared. Only their rates matter. The *grace* is a little extra time that covers
the difference between the rates.

When the deadline has passed, the leader proposes to expire the lease (rule Z7 in docs/internals/invariants.md). From
then on the lease is reported as nonexistent and cannot be renewed. The proposal is postponed if a keepalive has arrived
and is still being processed; see `Lessor.postpone_expiry`.

**No lease expires early**, regardless of delays, pauses or partitions:

  1. A client sends a keepalive at time s. The leader of term T starts a new round of heartbeats and waits for a
     majority to answer. It then sets the deadline to at least s + TTL, and acknowledges the keepalive.
  2. Any later leader needs the vote of a node in that majority. That node was still in term T when it answered the
     heartbeat, which was after time s. So it casts its vote after s, and the later leader also starts after s. By the
     formula above, the later leader's deadline is at least s + TTL too.
  3. Once the leader of term T is deposed, its deadlines have no effect: its expiry commands are valid only in the term
     in which they were proposed.

**Checkpoints ensure that every abandoned lease expires.** By the formula above, each new leader gives each lease its
full time to live again. So frequent elections could keep an abandoned lease alive forever. To prevent that, the leader
writes a *checkpoint* to the log when a lease was not renewed for half its time to live. The checkpoint records how much
time the lease has left. Every node remembers when it applied the checkpoint. If the node becomes leader later, it
counts the time left from that moment:

    deadline = time at which this node applied the checkpoint + time left in the checkpoint + grace

If the lease is renewed after a checkpoint, the checkpoint understates the time left. So the leader first commits an
entry that clears the checkpoint, and only then acknowledges the renewal. A new leader can therefore trust any
checkpoint that it finds.

With three more rules, an abandoned lease expires within three times its TTL, however often leaders change or restart.
After a restart only time with a leader counts, and one leader must last a little longer than the grace.

  - If the previous term had its leader for less than half the TTL, as far as this process saw, the new leader
    checkpoints the lease immediately. Otherwise, in a series of such short terms, no checkpoint would ever become due.
    If the lease is still in use, its next renewal clears the checkpoint.
  - Leaders rewrite each checkpoint periodically, so that it never gets old. This matters after a restart, because the
    restarted node has forgotten when it applied the checkpoint. If that node becomes leader, it counts the time left
    from the start of its leadership. The lease thus gains the time that has passed since the checkpoint was written.
  - If such a short term has left a checkpoint, the new leader *hurries*: it rewrites the checkpoint whenever its own
    time as leader has grown by half. So whenever the leader's process ends, the last checkpoint accounts for at least
    two thirds of its time as leader.

**A lease that serves as a timer keeps its progress.** If it was granted as *never renewed*, its first checkpoint is
written at once, and the next ones often. This changes only when checkpoints are written, so the lease may be renewed
like any other, and then becomes an ordinary lease. The state does not record that a lease was granted as never renewed.
Instead, a new leader treats each lease that has a checkpoint this way, because nobody has renewed the lease since that
checkpoint.

A log entry costs every node as much as hundreds of the checkpoints in it. So the checkpoints of never-renewed leases
are rewritten in *batches*: when one is due, those that are nearly due go into the same entry. An early checkpoint does
not change a deadline.

The leases are never scanned. Their timers are kept in a heap (`Deadlines`), and each lease costs about two heap
operations per TTL.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from raftkv.replica.leases.deadlines import Deadlines
from raftkv.state.records.leases import LeaseChange, LeaseEvent, LeaseRecord
from raftkv.state.records.sessions import SessionChange, SessionEvent

GRACE_S = 0.5
GRACE_TTL_FRACTION = 0.02
"""The grace period is `GRACE_S` or this fraction of the TTL, whichever is longer. Expiring a lease late is safe."""

SESSION_GRACE_S = 30.0
"""The grace period of a session. It is generous because expiring a session late blocks nobody. Expiring it early is
harmful: the client can no longer find out which of its calls were executed."""

EXPIRIES_PER_SECOND = 1_000
"""The combined rate limit for lease and session expiries. Excess expiries are delayed."""
EXPIRED_KEYS_MAX = 1_000
"""An expiry proposal is full once its leases hold this many keys. Deleting too many at once would delay heartbeats."""

CHECKPOINTS_PER_SECOND = 1_000
"""The rate limit for checkpoints. Excess checkpoints are delayed. Checkpoints due together share one log entry.

The batched checkpoints of never-renewed leases have a separate limit at the same rate. The first checkpoint of any
lease counts against both limits.
"""
CHECKPOINT_TTL_FRACTION = 0.5
"""A lease is checkpointed after this fraction of its TTL passes without a renewal. Clients renew after a third of the
TTL, so a lease in use normally needs no checkpoint."""
CHECKPOINT_INTERVAL_MIN_S = 5.0
CHECKPOINT_INTERVAL_MIN_TTL_FRACTION = 0.25
CHECKPOINT_INTERVAL_MAX_S = 300.0
CHECKPOINT_INTERVAL_MAX_TTL_FRACTION = 1 / 16
"""A lease is checkpointed again after half of its remaining time, within these bounds:

- The shortest interval is 5 s or a quarter of the time to live, whichever is shorter.
- The longest interval is 300 s or a sixteenth of the time to live, whichever is longer.
"""
NEVER_RENEWED_INTERVAL_TTL_FRACTION = 0.01
"""The longest interval between the checkpoints of a never-renewed lease, as a fraction of its TTL.

The minimum interval for all leases (see `CHECKPOINT_INTERVAL_MIN_S`) takes precedence if it is longer. A restart of all
nodes delays the lease's expiry by at most one interval.
"""
LEEWAY_FRACTION = 0.25
"""The fraction of its interval by which a checkpoint may be written early, to share a log entry with others.

A larger fraction means fewer entries, but more checkpoints. Even for the shortest interval, this leeway must cover the
pause of one second that the rate limit imposes after a full batch of checkpoints.
"""
HURRIED_INTERVAL_MIN_S = 0.2
"""The first and shortest interval between a lease's checkpoints, after a leader that lasted less than half the TTL.

The module's docstring explains when the next leader *hurries* in this way.
"""

BURST_S = 0.2
"""The burst size of the rate limits for expiries and checkpoints. Each token bucket holds at most the tokens that
accrue in this many seconds.
"""

TIMERS_PER_CALL_MAX = 5_000
"""One `take_due` call starts at most this many lease timers, and checks at most this many. The same limits apply to
session timers. They keep the call within a few milliseconds."""

PAUSE_S = GRACE_S
"""If two calls of `take_due` are further apart than this, the process was paused. Its sockets may then hold unread
keepalives. Expiries that became due during the pause therefore wait another `GRACE_S`. The normal grace period covers
shorter pauses."""


class LeaseTimeLeft(NamedTuple):
    """How much time a lease has left, according to the leader. If the lease does not exist, both times are 0."""

    lease: int
    remaining_ms: int
    granted_ms: int
    """The full TTL."""


@dataclass(slots=True)
class DueProposals:
    """The expiries and checkpoints that the leader should propose now."""

    expired_leases: list[int] = field(default_factory=list)
    checkpoints: list[tuple[int, int]] = field(default_factory=list)  # (lease id, remaining milliseconds)
    expired_sessions: list[int] = field(default_factory=list)


class _TokenBucket:
    """A rate limiter that allows short bursts; see `BURST_S`."""

    def __init__(self, per_second: float) -> None:
        self._per_second = per_second
        self._tokens = 0.0
        self._refilled_at: float | None = None

    def refill(self, now: float) -> int:
        """Add the tokens accrued since the last call, and return the number of available tokens."""
        if self._refilled_at is not None:
            new_tokens = (now - self._refilled_at) * self._per_second
            self._tokens = min(self._tokens + new_tokens, self._per_second * BURST_S)
        self._refilled_at = now
        return int(self._tokens)

    def spend(self, count: int) -> None:
        """Consume the tokens for `count` proposed items."""
        self._tokens -= count


class _LeaseTimer:
    """When one lease expires, and when it is to be checkpointed."""

    __slots__ = (
        "checkpoint_at",
        "checkpoint_number",
        "deadline",
        "expiring",
        "grace_s",
        "hurried_since",
        "leeway_s",
        "never_renewed",
        "postponed_until",
        "queued",
        "ttl_s",
    )

    def __init__(
        self, record: LeaseRecord, start: float, checkpoint_number: int, hurry_from: float | None, never_renewed: bool
    ) -> None:
        """
        Args:
            record: the lease's replicated record. Its `remaining_ms` is the time left in its checkpoint; 0 if it has no
                checkpoint.
            start: the time from which the lease's remaining time is counted.
            checkpoint_number: the sequence number for the checkpoint in `record`, if there is one.
            hurry_from: the start of this leadership, if the previous term was too short for this lease.
            never_renewed: the lease was granted as never renewed.
        """
        self.ttl_s = record.ttl_ms / 1000
        self.grace_s = max(GRACE_S, GRACE_TTL_FRACTION * self.ttl_s)
        self.checkpoint_number = checkpoint_number if record.remaining_ms else 0
        """The sequence number of the lease's newest checkpoint, whether proposed or applied; 0 if there is none."""
        # Whether the lease's expiry has been proposed.
        self.expiring = False
        # Whether the deadline has passed, but the expiry is not proposed yet.
        self.queued = False
        self.postponed_until = start  # see `Lessor.postpone_expiry`
        self.hurried_since = hurry_from if record.remaining_ms else None
        self.never_renewed = never_renewed or record.remaining_ms > 0
        remaining_s = record.remaining_ms / 1000 or self.ttl_s
        self.deadline = start + remaining_s + self.grace_s  # when the lease expires
        # How much earlier the next checkpoint may be written, to share a log entry with others; 0 if it is not batched.
        self.leeway_s = 0.0
        if record.remaining_ms:
            self._plan_checkpoint(start)
        elif never_renewed or hurry_from is not None:
            # This is the time at which to propose the next checkpoint.
            self.checkpoint_at = start
        else:
            self.checkpoint_at = start + CHECKPOINT_TTL_FRACTION * self.ttl_s

    def renew(self, now: float) -> None:
        self.deadline = max(self.deadline, now + self.ttl_s + self.grace_s)
        self.hurried_since = None
        self.never_renewed = False
        self.checkpoint_at = now + CHECKPOINT_TTL_FRACTION * self.ttl_s
        self.leeway_s = 0.0

    def checkpoint_proposed(self, now: float, checkpoint_number: int) -> None:
        self.checkpoint_number = checkpoint_number
        self._plan_checkpoint(now)

    def remaining_s(self, now: float) -> float:
        """Return the remaining time, excluding the grace period."""
        return max(0.0, self.deadline - self.grace_s - now)

    def _plan_checkpoint(self, now: float) -> None:
        """Set the time of the next checkpoint, given a checkpoint at `now`."""
        remaining_s = self.remaining_s(now)
        shortest_s = min(CHECKPOINT_INTERVAL_MIN_S, CHECKPOINT_INTERVAL_MIN_TTL_FRACTION * self.ttl_s)
        longest_s = max(CHECKPOINT_INTERVAL_MAX_S, CHECKPOINT_INTERVAL_MAX_TTL_FRACTION * self.ttl_s)
        if self.never_renewed:
            longest_s = min(longest_s, NEVER_RENEWED_INTERVAL_TTL_FRACTION * self.ttl_s)
        interval_s = max(shortest_s, min(remaining_s / 2, longest_s))
        if self.hurried_since is not None:
            interval_s = min(interval_s, max(HURRIED_INTERVAL_MIN_S, (now - self.hurried_since) / 2))
        # If the lease will expire before its next checkpoint, no checkpoint is planned.
        self.checkpoint_at = now + interval_s if interval_s < remaining_s else float("inf")
        is_batched = self.never_renewed and CHECKPOINT_INTERVAL_MIN_S <= interval_s < remaining_s
        self.leeway_s = LEEWAY_FRACTION * interval_s if is_batched else 0.0


class Lessor:
    """Tracks lease and session deadlines on the leader. On all nodes, it records when checkpoints were applied."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.term = 0
        """The term in which this node leads; 0 if it does not lead."""
        self._clock = clock

        # Used only while leading.
        self._leases: Mapping[int, LeaseRecord] = {}
        self._session_ttls_ms: Mapping[int, int] = {}
        self._promoted_at = 0.0  # when this leadership began
        # A new checkpoint may be proposed while the lease's old checkpoint is being cleared. Sequence numbers tell the
        # two apart, so that the new checkpoint is not considered cleared too (see `checkpoints_cleared`).
        self._last_checkpoint_number = 0
        # These leases and sessions predate this leadership, and still need timers.
        self._inherited_leases: list[int] = []
        self._inherited_sessions: list[int] = []
        # The leases that `renew_before_promotion` has renewed, by term. It holds at most one term.
        self._renewed_early: dict[int, set[int]] = {}
        self._timers: dict[int, _LeaseTimer] = {}
        # The time at which each lease expires, or needs a checkpoint that is not batched.
        self._wakeups = Deadlines()
        # The time of the next checkpoint of each lease whose checkpoints may be written early, in a batch.
        self._batched_checkpoints = Deadlines()
        self._no_batch_before = float("-inf")
        self._session_deadlines = Deadlines()
        # Leases and sessions that are due wait here until the rate limits allow a proposal.
        self._due_leases: deque[int] = deque()
        self._due_checkpoints: deque[int] = deque()
        # The leases whose existing checkpoint is due to be rewritten. They can wait until `_due_checkpoints`, the
        # leases that need a first checkpoint, is empty.
        self._due_rewrites: deque[int] = deque()
        self._due_sessions: deque[int] = deque()
        # The same sessions as in `_due_sessions`.
        self._queued_sessions: set[int] = set()
        self._expiry_tokens = _TokenBucket(EXPIRIES_PER_SECOND)
        self._checkpoint_tokens = _TokenBucket(CHECKPOINTS_PER_SECOND)
        # The time at which `take_due` was last called.
        self._last_take_due_at = 0.0
        # Until this time, expiries wait for delayed keepalives; see `PAUSE_S`.
        self._no_expiry_before = 0.0

        # The following attributes are used in every role.
        #
        # The time at which each lease's current checkpoint was applied, by lease id.
        self._checkpoint_applied_at: dict[int, float] = {}
        # The leases that were granted as never renewed, and have no checkpoint yet.
        self._never_renewed: set[int] = set()
        # The term of the last applied entry.
        self._applied_term = 0
        # The time at which the first entry of `_applied_term` was applied.
        self._applied_term_at = clock()
        # The time for which the term before `_applied_term` had a leader, as far as this node saw.
        self._previous_term_s = float("inf")
        # The time at which this node lost the leader of `_applied_term`; None while that leader is known.
        self._leader_lost_at: float | None = None

    # Methods that leaders and followers both use.

    def note_applied(self, term: int, events: Iterable[LeaseEvent], leases: Mapping[int, LeaseRecord]) -> None:
        """Remember when checkpoints are applied, and how long terms last.

        Call this after each batch of applied entries, before `promote` or `update_timers`.

        Args:
            term: the term of the last applied entry.
            events: what happened to leases, in order.
            leases: all leases, after these events.
        """
        now = self._clock()
        if term != self._applied_term:
            self._previous_term_s = (self._leader_lost_at or now) - self._applied_term_at
            self._applied_term = term
            self._applied_term_at = now
            self._leader_lost_at = None
        for change, lease in events:
            if change is LeaseChange.GRANTED_NEVER_RENEWED:
                self._never_renewed.add(lease)
            else:
                self._never_renewed.discard(lease)
            record = leases.get(lease)
            if record is not None and record.remaining_ms:
                self._checkpoint_applied_at[lease] = now
            else:
                self._checkpoint_applied_at.pop(lease, None)

    def note_leader(self, term: int) -> None:
        """Record when the last applied term loses its leader. Call this on every tick.

        `term` is the current leader's term, or 0 if no leader is known.
        """
        if term and term == self._applied_term:
            self._leader_lost_at = None
        elif self._leader_lost_at is None:
            self._leader_lost_at = self._clock()

    def state_replaced(self) -> None:
        """Forget the checkpoint times after a snapshot has replaced the state. A snapshot does not include them."""
        self._checkpoint_applied_at.clear()
        self._never_renewed.clear()

    # Start and end of leadership.

    def promote(self, term: int, leases: Mapping[int, LeaseRecord], session_ttls_ms: Mapping[int, int]) -> None:
        """Start the timers as leader of `term`.

        The term's first entry must be applied, so that the state includes everything that earlier leaders committed.

        Args:
            leases, session_ttls_ms: live views of the state machine's leases and session TTLs, by id.
        """
        self.demote()
        self.term = term
        self._leases = leases
        self._session_ttls_ms = session_ttls_ms
        self._promoted_at = self._last_take_due_at = self._clock()
        # Clients whose keepalives found no leader need time to send them again.
        self._no_expiry_before = self._promoted_at + GRACE_S
        self._expiry_tokens.refill(self._promoted_at)
        # Starting 100,000 timers now would delay the first heartbeats. `take_due` starts them in batches instead. If a
        # request needs a lease's timer sooner, that timer is started on demand. A timer that starts late can only delay
        # an expiry, which is safe.
        self._inherited_leases = list(leases)
        self._inherited_sessions = list(session_ttls_ms)

    def renew_before_promotion(self, term: int, lease: int, record: LeaseRecord) -> LeaseTimeLeft:
        """Renew a lease on a leader that has not applied the first entry of `term` yet, and so has no timers.

        When `promote` starts the timers, the lease gets its full TTL, even if the entry that clears its checkpoint is
        applied later.
        """
        if term not in self._renewed_early:
            self._renewed_early = {term: set()}
        self._renewed_early[term].add(lease)
        self._never_renewed.discard(lease)
        return LeaseTimeLeft(lease, record.ttl_ms, record.ttl_ms)

    def demote(self) -> None:
        """Stop leading, and forget all timers."""
        self.term = 0
        self._leases = {}
        self._session_ttls_ms = {}
        self._inherited_leases = []
        self._inherited_sessions = []
        self._timers = {}
        self._wakeups.clear()
        self._batched_checkpoints.clear()
        self._session_deadlines.clear()
        for queue in (self._due_leases, self._due_checkpoints, self._due_rewrites, self._due_sessions):
            queue.clear()
        self._queued_sessions.clear()

    # While leading.

    def update_timers(self, lease_events: Iterable[LeaseEvent], session_events: Iterable[SessionEvent]) -> None:
        """Start and stop timers after entries were applied. The events are in order."""
        if not self.term:
            return
        now = self._clock()
        for change, lease in lease_events:
            if change is LeaseChange.GRANTED or change is LeaseChange.GRANTED_NEVER_RENEWED:
                # The lease may already have a timer, because a revision jump reports the existing leases as granted
                # again.
                self._stop_timer(lease)
                self._start_granted_lease(lease, now)
            elif change is not LeaseChange.CHECKPOINTED:
                self._stop_timer(lease)
        last_changes = {session: change for change, session in session_events}
        for session, session_change in last_changes.items():
            if session_change is SessionChange.EXPIRED:
                self._session_deadlines.discard(session)
            else:
                self._restart_session_timer(session, now)

    def postpone_expiry(self, lease: int) -> None:
        """Keep a lease from expiring for one TTL plus grace, because a keepalive for it has just arrived.

        The renewal itself (`renew`) must wait for a heartbeat round. On an overloaded cluster, the lease's deadline can
        pass during that round. This method may be called before the round, because it promises nothing to clients: it
        only delays the expiry proposal, and leaves the deadline unchanged.

        The next checkpoint is postponed too. If a checkpoint were written now, the keepalive would have to wait until
        the checkpoint was committed and then cleared.
        """
        timer = self._timer_of(lease)
        if timer is not None and not timer.expiring:
            now = self._clock()
            timer.postponed_until = now + timer.ttl_s + timer.grace_s
            timer.checkpoint_at = now + CHECKPOINT_TTL_FRACTION * timer.ttl_s
            timer.leeway_s = 0.0
            self._schedule(lease, timer)

    def renew(self, lease: int) -> LeaseTimeLeft:
        """Give a lease its full time to live again.

        Leadership must have been confirmed by a heartbeat round that started after the request arrived. If
        `checkpoint_to_clear` returns a checkpoint, the caller must clear it before acknowledging the renewal.
        """
        timer = self._timer_of(lease)
        if timer is None or timer.expiring:
            return LeaseTimeLeft(lease, remaining_ms=0, granted_ms=0)
        timer.renew(self._clock())
        self._schedule(lease, timer)
        ttl_ms = round(timer.ttl_s * 1000)
        return LeaseTimeLeft(lease, ttl_ms, ttl_ms)

    def checkpoint_to_clear(self, lease: int) -> int:
        """Return the number of the checkpoint to clear before acknowledging a renewal, or 0 if there is none."""
        timer = self._timers.get(lease)
        return timer.checkpoint_number if timer is not None else 0

    def checkpoints_cleared(self, numbers: Mapping[int, int]) -> None:
        """Record that an applied entry has cleared checkpoints.

        Args:
            numbers: lease id -> the result of `checkpoint_to_clear` when that entry was proposed.
        """
        for lease, number in numbers.items():
            timer = self._timers.get(lease)
            # A different number belongs to a newer checkpoint, which the next renewal must clear.
            if timer is not None and timer.checkpoint_number == number:
                timer.checkpoint_number = 0

    def time_left(self, lease: int) -> LeaseTimeLeft:
        """Return a lease's remaining time. Leadership must have been confirmed first, as for `renew`."""
        timer = self._timer_of(lease)
        if timer is None or timer.expiring:
            return LeaseTimeLeft(lease, remaining_ms=0, granted_ms=0)
        return LeaseTimeLeft(lease, int(timer.remaining_s(self._clock()) * 1000), round(timer.ttl_s * 1000))

    def expiry_times(self, leases: Iterable[int]) -> dict[int, float]:
        """Return, by lease id, the clock time at which each lease's TTL elapses. Leases without a timer are omitted.

        The result is only for display, because no round of heartbeats has confirmed that this node still leads.
        """
        return {lease: timer.deadline - timer.grace_s for lease in leases if (timer := self._timers.get(lease))}

    def take_due(self, count_keys: Callable[[int], int]) -> DueProposals:
        """Dequeue and return the expiries and checkpoints to propose now. Call this about ten times per second.

        Args:
            count_keys: returns how many keys a lease has.
        """
        due_work = DueProposals()
        if not self.term:
            return due_work
        now = self._clock()
        if now - self._last_take_due_at > PAUSE_S:
            # The process was paused, so new expiries must wait for unread keepalives. But first take the expiries that
            # were already due before the pause. Otherwise a node that is paused before every call would expire nothing.
            self._take_expired(now, due_work, count_keys, due_by=self._last_take_due_at)
            self._no_expiry_before = now + GRACE_S
        self._last_take_due_at = now
        self._start_inherited_timers()
        for lease in self._wakeups.pop_due(now, TIMERS_PER_CALL_MAX):
            self._queue_lease(lease, now)
        for session in self._session_deadlines.pop_due(now, TIMERS_PER_CALL_MAX):
            if session not in self._queued_sessions:
                self._queued_sessions.add(session)
                self._due_sessions.append(session)
        if now >= self._no_expiry_before:
            self._take_expired(now, due_work, count_keys, due_by=now)
        self._take_checkpoints(now, due_work)
        return due_work

    def expiry_failed(self, leases: Iterable[int], sessions: Iterable[int]) -> None:
        """Schedule a retry in one second, after an expiry proposal has failed or its outcome is unknown.

        Renewals of these leases are still refused, because the earlier expiry proposal may yet be committed.
        """
        retry_at = self._clock() + 1.0
        for lease in leases:
            if lease in self._timers:
                self._wakeups.set(lease, retry_at)
        for session in sessions:
            if session in self._session_ttls_ms:
                self._session_deadlines.set(session, retry_at)

    def _queue_lease(self, lease: int, now: float) -> None:
        """Queue a lease for its expiry or its checkpoint, whichever is due."""
        timer = self._timers[lease]
        if timer.deadline <= now:
            if not timer.queued:
                timer.queued = True
                self._due_leases.append(lease)
        elif timer.checkpoint_at <= now:
            (self._due_rewrites if timer.checkpoint_number else self._due_checkpoints).append(lease)
            self._wakeups.set(lease, timer.deadline)
        else:
            self._schedule(lease, timer)

    def _take_expired(
        self, now: float, due_work: DueProposals, count_keys: Callable[[int], int], *, due_by: float
    ) -> None:
        """Add the queued expiries that were due at the time `due_by` to `due_work`, within the rate limit."""
        available_tokens = self._expiry_tokens.refill(now)
        key_count = 0
        while self._due_leases and len(due_work.expired_leases) < available_tokens and key_count < EXPIRED_KEYS_MAX:
            lease = self._due_leases.popleft()
            timer = self._timers.get(lease)
            if timer is None or not timer.queued:
                # The lease was revoked, and perhaps granted again.
                continue
            timer.queued = False
            if timer.deadline > due_by:
                # The lease was renewed while it was queued.
                continue
            if timer.postponed_until > due_by:
                self._wakeups.set(lease, timer.postponed_until)
            else:
                timer.expiring = True
                due_work.expired_leases.append(lease)
                key_count += count_keys(lease)
        while self._due_sessions and len(due_work.expired_leases) + len(due_work.expired_sessions) < available_tokens:
            session = self._due_sessions.popleft()
            self._queued_sessions.discard(session)
            # A session that was used while queued has a new deadline, so skip it.
            if session in self._session_ttls_ms and session not in self._session_deadlines:
                due_work.expired_sessions.append(session)
        self._expiry_tokens.spend(len(due_work.expired_leases) + len(due_work.expired_sessions))

    def _take_checkpoints(self, now: float, due_work: DueProposals) -> None:
        available_tokens = self._checkpoint_tokens.refill(now)
        first_count = 0
        while (queue := self._due_checkpoints or self._due_rewrites) and len(due_work.checkpoints) < available_tokens:
            lease = queue.popleft()
            timer = self._timers.get(lease)
            if timer is None or timer.expiring or timer.checkpoint_at > now:
                # The lease is gone, or was renewed while it was queued.
                continue
            first_count += not timer.checkpoint_number
            self._add_checkpoint(lease, timer, now, due_work)
        self._checkpoint_tokens.spend(len(due_work.checkpoints))
        batch_size = self._take_batch(now, due_work) if now >= self._no_batch_before else 0
        # Batches of checkpoints are rate-limited by a pause after each batch. Waiting for the token bucket before a
        # batch would make the batch's checkpoints late.
        pause_s = (first_count + batch_size) / CHECKPOINTS_PER_SECOND
        self._no_batch_before = max(self._no_batch_before, now - BURST_S) + pause_s

    def _take_batch(self, now: float, due_work: DueProposals) -> int:
        """If a batched checkpoint is due, add it to `due_work`, along with the next ones that may be written early.

        Return the number of checkpoints that were added.
        """
        count = 0
        while count < CHECKPOINTS_PER_SECOND and (lease := self._batched_checkpoints.first()) is not None:
            timer = self._timers[lease]
            if timer.checkpoint_at > (now + timer.leeway_s if count else now):
                break
            self._add_checkpoint(lease, timer, now, due_work)
            count += 1
        return count

    def _add_checkpoint(self, lease: int, timer: _LeaseTimer, now: float, due_work: DueProposals) -> None:
        # The state machine treats a checkpoint with the full TTL as no checkpoint. So record at most the TTL minus
        # one millisecond. The grace period makes up for that millisecond.
        remaining_ms = min(int(timer.remaining_s(now) * 1000), round(timer.ttl_s * 1000) - 1)
        if remaining_ms > 0:
            self._last_checkpoint_number += 1
            timer.checkpoint_proposed(now, self._last_checkpoint_number)
            self._schedule(lease, timer)
            due_work.checkpoints.append((lease, remaining_ms))
        else:
            self._batched_checkpoints.discard(lease)

    # Timers.

    def _timer_of(self, lease: int) -> _LeaseTimer | None:
        """Return a lease's timer, starting it if necessary. Return None if the lease does not exist."""
        timer = self._timers.get(lease)
        if timer is None and lease in self._leases:
            return self._start_inherited_lease(lease)
        return timer

    def _start_inherited_timers(self) -> None:
        """Start the next batch of timers for the leases and sessions inherited from earlier leaders."""
        for _ in range(min(TIMERS_PER_CALL_MAX, len(self._inherited_leases))):
            self._timer_of(self._inherited_leases.pop())
        for _ in range(min(TIMERS_PER_CALL_MAX, len(self._inherited_sessions))):
            session = self._inherited_sessions.pop()
            if session not in self._session_deadlines:
                self._restart_session_timer(session, self._promoted_at)

    def _start_inherited_lease(self, lease: int) -> _LeaseTimer:
        record = self._leases[lease]
        start = self._promoted_at
        if lease in self._renewed_early.get(self.term, ()):
            return self._start_timer(lease, record._replace(remaining_ms=0), start, hurry_from=None)
        if record.remaining_ms:
            start = self._checkpoint_applied_at.get(lease, start)
        # If the previous leader did not last long enough to checkpoint the lease, this leader does so immediately.
        was_short = self._previous_term_s < CHECKPOINT_TTL_FRACTION * record.ttl_ms / 1000
        return self._start_timer(lease, record, start, hurry_from=self._promoted_at if was_short else None)

    def _start_granted_lease(self, lease: int, now: float) -> None:
        record = self._leases.get(lease)
        # If the record is missing, a later event has removed the lease.
        if record is not None:
            self._start_timer(lease, record, now, hurry_from=None)

    def _start_timer(self, lease: int, record: LeaseRecord, start: float, hurry_from: float | None) -> _LeaseTimer:
        self._last_checkpoint_number += 1
        timer = _LeaseTimer(record, start, self._last_checkpoint_number, hurry_from, lease in self._never_renewed)
        self._timers[lease] = timer
        self._schedule(lease, timer)
        return timer

    def _schedule(self, lease: int, timer: _LeaseTimer) -> None:
        if timer.leeway_s:
            self._batched_checkpoints.set(lease, timer.checkpoint_at)
            self._wakeups.set(lease, timer.deadline)
        else:
            self._batched_checkpoints.discard(lease)
            self._wakeups.set(lease, min(timer.deadline, timer.checkpoint_at))

    def _stop_timer(self, lease: int) -> None:
        self._timers.pop(lease, None)
        self._wakeups.discard(lease)
        self._batched_checkpoints.discard(lease)

    def _restart_session_timer(self, session: int, start: float) -> None:
        """Give a session its full time to live, counted from the time `start`."""
        ttl_ms = self._session_ttls_ms.get(session)
        if ttl_ms is not None:
            self._session_deadlines.set(session, start + ttl_ms / 1000 + SESSION_GRACE_S)
