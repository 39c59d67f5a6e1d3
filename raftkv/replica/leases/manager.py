"""`LeaseManager`: handles lease keepalives and the expiry of leases and sessions on one node.

Every node forwards lease requests to the leader. Only the leader proposes the expiry of leases and sessions. It tracks
their deadlines in a `Lessor`, which is *promoted* (started) when the node becomes leader. The lessor is *demoted*
(stopped) when the node loses leadership.

A keepalive takes these steps:

1. The client's node queues it in `PendingLeaseRequests`, and sends a `LeaseRequest` to the leader.
2. The leader batches requests for a few ticks, then confirms its leadership with a heartbeat round.
3. The `Lessor` renews the lease. If the lease has a checkpoint, the leader waits until the checkpoint is cleared.
4. The leader sends a `LeaseReply`, and the client's node answers the client.

In step 2 the leader also waits until it has applied all committed entries, unless a large command holds them up; see
`lookahead`.

The leader handles the requests of its own clients in the same way. This code uses no sockets, tasks or real time. It
reaches its node through the `LeaseHost` protocol.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Protocol

from raftkv._pb.state_pb2 import LeaseCheckpoints, LeaseExpire, SessionExpire
from raftkv.raft.log import Log
from raftkv.raft.types import NodeId
from raftkv.replica.leases.lessor import EXPIRED_KEYS_MAX, DueProposals, LeaseTimeLeft, Lessor
from raftkv.replica.leases.lookahead import Lookahead
from raftkv.replica.leases.requests import LeaseReply, LeaseRequest, PendingLeaseRequests
from raftkv.replica.leases.unwanted_sessions import UnwantedSessions
from raftkv.replica.replica import Replica
from raftkv.state.commands import CommandKind
from raftkv.state.machine import StateMachine
from raftkv.state.results import Refusal, Result

RETRY_TICKS = 50
"""A request that the leader has not answered for this long is sent again."""
FORGET_TICKS = 64
"""The interval for purging *abandoned* requests, whose callers have stopped waiting."""
BATCH_INTERVAL_TICKS = 2
"""The minimum interval between heartbeat rounds for keepalives. Keepalives are batched between rounds. Otherwise many
clients would cause hundreds of rounds per second, and each round involves every node.

A round starts immediately in two cases:
- A TTL query is waiting.
- The previous round renewed only one lease. Batching would only slow down a lone client."""


ROUNDS_MAX = 256
"""The most heartbeat rounds with unanswered lease requests that the leader remembers for `renew_while_applying`."""
LOOKAHEAD_STEPS_MAX = 16
"""The most steps (`Lookahead.read_on`) in which the leader reads unapplied entries before it proposes expiries.

There is a limit because an overloaded leader must still expire leases.
"""


@dataclass(slots=True)
class _Round:
    """The lease requests that wait for the same read barrier, which confirms this node's leadership."""

    requests: list[tuple[NodeId, LeaseRequest]]
    # Any read index request with this id or a higher one confirms the leadership for these requests.
    read_round: int = 0


class LeaseHost(Protocol):
    """What a lease manager needs from its node."""

    @property
    def node_id(self) -> NodeId: ...

    @property
    def machine(self) -> StateMachine: ...

    @property
    def leader(self) -> NodeId:
        """The leader, or 0 if it is not known."""
        ...

    @property
    def term(self) -> int: ...

    @property
    def cloned_election(self) -> bool:
        """Whether this node leads a cluster that starts from copied data directories, and accepts no proposals yet."""
        ...

    def send(self, peer: NodeId, message: LeaseRequest | LeaseReply) -> None:
        """Send a message to a peer. The message may be lost."""
        ...

    def submit_as_leader(self, kind: CommandKind, payload: bytes, then: Callable[[Result | None], None]) -> None:
        """Propose a command that is valid only in the current term, in which this node is leader.

        The command takes priority over client commands, and is never forwarded. Commands submitted through this method
        are applied in submission order. The callback `then` receives the result, or None if it is unknown. The result
        is a `Refusal` if the state machine rejected the command.
        """
        ...

    def read_barrier(self, then: Callable[[], None]) -> None:
        """Call `then` once this node has applied everything that was committed before this call.

        By the time `then` runs, a majority has also answered a heartbeat round that started after this call. On a
        timeout, `then` is never called.
        """
        ...

    def resolve(self, waiter: object, time_left: LeaseTimeLeft) -> None:
        """Deliver `time_left` to the caller that passed the opaque object `waiter` to `LeaseManager.submit_request`."""
        ...


class LeaseManager:
    """Handles leases and sessions for one node, in every role."""

    def __init__(
        self,
        host: LeaseHost,
        clock: Callable[[], float],
        incarnation: int,
        is_abandoned: Callable[[object], bool],
        stored_results_max: int = 1 << 62,
    ) -> None:
        """
        Args:
            host: this node.
            clock: monotonic, in seconds. It may stand still while the computer is suspended.
            incarnation: a number that no earlier process of this node has used. Request ids start from this number.
            is_abandoned: takes a waiter (see `submit_request`) and returns whether its caller has stopped waiting.
            stored_results_max: how many bytes of results all sessions together may keep.
        """
        self._host = host
        self._unwanted_sessions = UnwantedSessions(stored_results_max)
        # Whether the early expiry of the sessions that `UnwantedSessions` selected has been proposed, and has no result
        # yet.
        self._is_ending_sessions = False
        # `lessor.term` is the term in which this node leads, or 0 while the lessor is stopped.
        self.lessor = Lessor(clock)
        self._requests = PendingLeaseRequests(incarnation, RETRY_TICKS, is_abandoned)
        # The state machine at the last call of `applied`.
        self._machine: StateMachine | None = None
        self._ticks = 0
        # On the leader: the (sender, request) pairs waiting for the next heartbeat round.
        self._batched_requests: list[tuple[NodeId, LeaseRequest]] = []
        # The tick at which the last heartbeat round began.
        self._round_tick = -BATCH_INTERVAL_TICKS
        # Whether the last heartbeat round renewed exactly one lease. It is False until that round completes.
        self._last_round_renewed_one_lease = False
        # The heartbeat rounds that still wait for their read barrier, oldest first.
        self._rounds: deque[_Round] = deque(maxlen=ROUNDS_MAX)
        # What the unapplied entries will do to leases. It is only set while a batch of entries is being applied in
        # steps.
        self._lookahead: Lookahead | None = None
        self._is_due_work_postponed = False
        self.next_read_round: Callable[[], int] = lambda: 0
        """Returns `Replica.next_read_round`, the id of the next read index request. `Driver` sets this callback."""
        self.get_log: Callable[[], Log | None] = lambda: None
        """Returns the Raft log. `Driver` sets this callback."""

    # Requests of this node's clients.

    def submit_request(self, lease: int, waiter: object, *, renew: bool) -> None:
        """Renew a lease or query its remaining TTL. `LeaseHost.resolve` receives the result along with `waiter`."""
        self._requests.add(lease, waiter, renew=renew)
        # The keepalive may have to wait in the queue until an earlier request is answered. If this node is the leader,
        # keep the lease from expiring during that wait.
        if renew and self.lessor.term:
            self.lessor.postpone_expiry(lease)

    # Events of this node.

    def update(self) -> None:
        """Stop the lessor if this node has lost leadership, and send the next pending request to the leader."""
        host = self._host
        if self.lessor.term and (host.leader != host.node_id or host.term != self.lessor.term):
            self.lessor.demote()
            self._batched_requests.clear()
            self._rounds.clear()
            self._unwanted_sessions.forget()
        if self._requests.idle:
            return
        leader = host.leader
        request = self._requests.next_request(leader, host.term, self._ticks)
        if request is None:
            return
        if leader == host.node_id:
            self.on_request(leader, request)
        else:
            host.send(leader, request)

    def applied(self) -> None:
        """Update the lessor after the node has applied entries."""
        host = self._host
        machine = host.machine
        lease_events = machine.take_lease_events()
        session_events = machine.take_session_events()
        # Installing a snapshot replaces the state machine object.
        if machine is not self._machine:
            self._machine = machine
            self.lessor.state_replaced()
        # Followers also note when they apply each checkpoint. They need these times if they become leader later.
        self.lessor.note_applied(machine.applied_term, lease_events, machine.leases)
        if self.lessor.term == host.term:
            self.lessor.update_timers(lease_events, session_events)
        # A new leader knows all leases and sessions once it has applied an entry of its own term. But it must not start
        # the timers while a cluster that was copied to new disks is forming again. That cluster's revision jump resets
        # every lease to its full TTL, and an expiry or checkpoint decided now would be committed after that reset.
        elif host.leader == host.node_id and machine.applied_term == host.term and not host.cloned_election:
            self.lessor.promote(host.term, machine.leases, machine.sessions)
        self._lookahead = None
        if self._is_due_work_postponed:
            self.propose_due_work()

    def renew_while_applying(self, replica: Replica) -> None:
        """Answer the lease renewals that are waiting only because a batch of entries takes long to apply."""
        host = self._host
        confirmed_round = replica.confirmed_read_round
        if not self._rounds or self._rounds[0].read_round > confirmed_round:
            return
        if host.leader != host.node_id or host.cloned_election:
            return
        if self._lookahead is None or self._lookahead.term != host.term:
            self._lookahead = Lookahead(host.machine, replica.raft.log, host.term)
        if not self._lookahead.read_on():
            return
        while self._rounds and self._rounds[0].read_round <= confirmed_round:
            requests = self._rounds.popleft().requests
            for position, (sender, request) in enumerate(requests):
                if request.term == host.term:
                    requests[position] = (sender, self._reply_ahead(sender, request, self._lookahead, replica))

    def _reply_ahead(self, sender: NodeId, request: LeaseRequest, ahead: Lookahead, replica: Replica) -> LeaseRequest:
        """Renew leases as `_reply_to` does, but without waiting for the committed entries to be applied.

        Return the part of `request` that can only be answered after they are applied.
        """
        lessor = self.lessor
        leases = self._host.machine.leases
        answers: list[LeaseTimeLeft] = []
        undecided: list[int] = []
        checkpointed: list[int] = []
        for lease in request.renew:
            if ahead.is_undecided(lease):
                undecided.append(lease)
            elif lease not in leases:
                answers.append(LeaseTimeLeft(lease, remaining_ms=0, granted_ms=0))
            elif (
                ahead.has_checkpoint(lease)
                or ahead.is_checkpoint_changing(lease)
                # The lease's checkpoint may have been submitted, but not be in the log yet.
                or (replica.has_queued_leader_commands and lessor.checkpoint_to_clear(lease))
            ):
                checkpointed.append(lease)
            elif lessor.term == request.term:
                answers.append(lessor.renew(lease))
            else:
                answers.append(lessor.renew_before_promotion(request.term, lease, leases[lease]))
        if answers:
            self._send(sender, LeaseReply(request.term, request.context, tuple(answers)))
        if checkpointed:
            # These leases can be renewed once an entry that clears their checkpoint is committed. Propose that entry,
            # and queue the leases for the next heartbeat round, which checks them again.
            clears = [(lease, 0) for lease in checkpointed if not ahead.is_checkpoint_changing(lease)]
            if clears and not replica.has_queued_leader_commands:
                self._propose_checkpoints(request.term, clears, lambda result: None)
            self.on_request(sender, replace(request, renew=tuple(checkpointed), query=()))
        return replace(request, renew=tuple(undecided))

    def connected(self, peer: NodeId) -> None:
        """Handle a new stream to `peer`. The old stream may have lost a request."""
        if peer == self._host.leader:
            self._requests.retry()

    def tick(self) -> None:
        """Advance the logical clock by one tick."""
        self._ticks += 1
        self.lessor.note_leader(self._host.term if self._host.leader else 0)
        if self._ticks % FORGET_TICKS == 0:
            self._requests.forget_abandoned()
        self._start_round()

    def propose_due_work(self) -> None:
        """On the leader, propose the expiries and checkpoints that are due. Call this ten times per second."""
        term = self.lessor.term
        host = self._host
        machine = host.machine
        # While a batch of entries is partly applied, the timers do not reflect it yet. `applied` then calls this method
        # again.
        self._is_due_work_postponed = machine.is_applying
        if not term or machine.is_applying:
            return
        due_work = self.lessor.take_due(count_keys=lambda lease: len(machine.lease_keys(lease, EXPIRED_KEYS_MAX)))
        self._spare_replaced_leases(due_work, term)
        if due_work.expired_leases:
            leases = due_work.expired_leases
            payload = LeaseExpire(proposer_term=term, ids=leases).SerializeToString(deterministic=True)
            host.submit_as_leader(
                CommandKind.LEASE_EXPIRE,
                payload,
                lambda result: self._on_expiry_result(term, result, leases, sessions=[]),
            )
        if due_work.checkpoints:
            self._propose_checkpoints(term, due_work.checkpoints, lambda result: None)
        if due_work.expired_sessions:
            sessions = due_work.expired_sessions
            payload = SessionExpire(proposer_term=term, sessions=sessions).SerializeToString(deterministic=True)
            host.submit_as_leader(
                CommandKind.SESSION_EXPIRE,
                payload,
                lambda result: self._on_expiry_result(term, result, leases=[], sessions=sessions),
            )
        if not self._is_ending_sessions and (unwanted := self._unwanted_sessions.take(machine)):
            self._is_ending_sessions = True
            payload = SessionExpire(proposer_term=term, sessions=unwanted).SerializeToString(deterministic=True)
            host.submit_as_leader(CommandKind.SESSION_EXPIRE, payload, self._on_sessions_ended)

    def _spare_replaced_leases(self, due_work: DueProposals, term: int) -> None:
        """Drop the due expiries and checkpoints of lease ids that unapplied entries may end and then grant again.

        Otherwise an expiry or checkpoint that was meant for the old lease would hit the new lease. Grants that are not
        in the log yet are harmless, because the leader puts its own commands into the log before them.
        """
        log = self.get_log()
        if log is None or not (due_work.expired_leases or due_work.checkpoints):
            return
        ahead = Lookahead(self._host.machine, log, term)
        for _ in range(LOOKAHEAD_STEPS_MAX):
            if ahead.read_on():
                break
        self.lessor.expiry_failed(filter(ahead.may_be_replaced, due_work.expired_leases), sessions=[])
        due_work.expired_leases = [lease for lease in due_work.expired_leases if not ahead.may_be_replaced(lease)]
        due_work.checkpoints = [each for each in due_work.checkpoints if not ahead.may_be_replaced(each[0])]

    def _on_sessions_ended(self, result: Result | None) -> None:
        self._is_ending_sessions = False
        if result is None or isinstance(result, Refusal):
            self._unwanted_sessions.forget()

    # Peer messages. The leader also uses these methods for requests from its own clients.

    def on_request(self, sender: NodeId, request: LeaseRequest) -> None:
        """Queue a request for the next heartbeat round, if this node is the leader in the request's term."""
        host = self._host
        if host.leader == host.node_id and request.term == host.term:
            for lease in request.renew:
                self.lessor.postpone_expiry(lease)
            self._batched_requests.append((sender, request))
            self._start_round()

    def on_reply(self, reply: LeaseReply) -> None:
        """Deliver the leader's reply to the waiting callers."""
        for waiter, time_left in self._requests.take_answered(reply):
            self._host.resolve(waiter, time_left)

    # While leading.

    def _start_round(self) -> None:
        """Start a heartbeat round for the batched requests, and reply to them when it completes.

        Do nothing if the previous round started too recently (see `BATCH_INTERVAL_TICKS`).
        """
        requests = self._batched_requests
        may_start_round = self._last_round_renewed_one_lease or self._ticks - self._round_tick >= BATCH_INTERVAL_TICKS
        # `request.query` lists the leases whose remaining TTL is asked for.
        if not requests or not (may_start_round or any(request.query for _, request in requests)):
            return
        self._batched_requests = []
        self._round_tick = self._ticks
        self._last_round_renewed_one_lease = False

        self._rounds.append(this_round := _Round(requests, self.next_read_round()))

        def reply_to_all() -> None:
            while self._rounds and self._rounds[0].read_round <= this_round.read_round:
                self._rounds.popleft()
            self._last_round_renewed_one_lease = sum(len(request.renew) for _, request in requests) == 1
            for sender, request in requests:
                self._reply_to(sender, request)
            self._start_round()

        self._host.read_barrier(reply_to_all)

    def _reply_to(self, sender: NodeId, request: LeaseRequest) -> None:
        """Renew the leases in a request and reply, echoing the request's id (`context`).

        Call this only after leadership was confirmed by a heartbeat round that started after the request arrived.
        """
        lessor = self.lessor
        if lessor.term != request.term or self._host.term != request.term:
            # This node has lost the leadership. The sender will retry.
            return
        answers = [lessor.time_left(lease) for lease in request.query]
        # The sequence number of each checkpoint to clear, by lease id.
        checkpoints_to_clear: dict[int, int] = {}
        for lease in request.renew:
            time_left = lessor.renew(lease)
            checkpoint = lessor.checkpoint_to_clear(lease)
            if checkpoint:
                checkpoints_to_clear[lease] = checkpoint
            else:
                answers.append(time_left)
        if answers:
            self._send(sender, LeaseReply(request.term, request.context, tuple(answers)))
        if checkpoints_to_clear:

            def on_cleared(result: Result | None) -> None:
                if lessor.term == request.term and result is not None and not isinstance(result, Refusal):
                    lessor.checkpoints_cleared(checkpoints_to_clear)
                    self._send(
                        sender,
                        LeaseReply(request.term, request.context, tuple(map(lessor.time_left, checkpoints_to_clear))),
                    )

            # A remaining time of 0 clears the checkpoint.
            self._propose_checkpoints(request.term, [(lease, 0) for lease in checkpoints_to_clear], on_cleared)

    def _send(self, receiver: NodeId, reply: LeaseReply) -> None:
        if receiver == self._host.node_id:
            self.on_reply(reply)
        else:
            self._host.send(receiver, reply)

    def _propose_checkpoints(
        self, term: int, leases: list[tuple[int, int]], then: Callable[[Result | None], None]
    ) -> None:
        """Propose checkpoints, as the leader of `term`.

        Args:
            leases: (lease id, remaining milliseconds) pairs. A remaining time of 0 clears the lease's checkpoint.
            then: see `LeaseHost.submit_as_leader`.
        """
        command = LeaseCheckpoints(proposer_term=term)
        # `add` builds each message in place, which avoids a copy.
        add = command.leases.add
        for lease, remaining_ms in leases:
            add(id=lease, remaining_ms=remaining_ms)
        payload = command.SerializeToString(deterministic=True)
        self._host.submit_as_leader(CommandKind.LEASE_CHECKPOINT, payload, then)

    def _on_expiry_result(self, term: int, result: Result | None, leases: list[int], sessions: list[int]) -> None:
        """Schedule a retry if an expiry proposal was rejected or its outcome is unknown."""
        if self.lessor.term == term and (result is None or isinstance(result, Refusal)):
            self.lessor.expiry_failed(leases, sessions)
