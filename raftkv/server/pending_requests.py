"""`PendingRequests`: tracks the requests that are waiting for a result from this node, and enforces their timeouts.

A request is pending until it gets a result, times out, or is abandoned by its caller. A *command* is a request that
goes through the Raft log. If a command times out or is abandoned before it is sent to the leader, it never reaches
the log.

Deadlines are in event-loop time.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Protocol

from raftkv.raft.types import NodeId
from raftkv.replica.effects import Answers
from raftkv.replica.proposals import PendingCommand
from raftkv.replica.reads import PendingRead
from raftkv.replica.replica import Replica
from raftkv.server.errors import Executed, OutcomeHidden, OutOfService, RequestTimeout, TimeoutKind
from raftkv.server.observe.measures import Histogram, Measures
from raftkv.server.tasks import Clock
from raftkv.state.commands import CommandKind
from raftkv.state.results import Result


class Waiter(Protocol):
    """Receives one result: an asyncio future, or an object with the same methods.

    The methods are called as soon as the result is known, and must not block. Requests that a client sends in
    batches use custom waiters, because waking a task through a future would double the cost of such a request.
    """

    def done(self) -> bool:
        """Return whether the waiter has already finished or been cancelled."""
        ...

    def set_result(self, result: Any, /) -> None:
        """Receive the request's result."""
        ...

    def set_exception(self, error: Exception, /) -> None:
        """Receive the error that the request failed with."""
        ...

    def cancel(self) -> object:
        """Handle the cancellation of the request."""
        ...


class PendingRequests:
    """The waiting requests of one node. Use it only on the node's event loop."""

    def __init__(
        self, replica: Replica, leader: Callable[[], NodeId], request_timeout_s: float, measures: Measures, clock: Clock
    ) -> None:
        """
        Args:
            replica: the node's Raft logic, which executes the requests.
            leader: returns the leader that this node knows of, or 0.
            request_timeout_s: the maximum wait for any request, even if its own deadline is later.
            measures: the metrics that record the latency of commands and reads.
        """
        self._measures = measures
        self._clock = clock
        self._replica = replica
        self._leader = leader
        self._timeout_s = request_timeout_s
        self._loop = asyncio.get_running_loop()
        # Maps each waiter to (deadline, handle, arrival time). The handle identifies the request to the replica. It is
        # None for a request from `create_future`, which does not involve the replica.
        self._waiting: dict[Waiter, tuple[float, PendingCommand | PendingRead | None, float]] = {}

    @property
    def idle(self) -> bool:
        """Whether there are no pending requests."""
        return not self._waiting

    @property
    def command_count(self) -> int:
        """The number of pending commands."""
        return sum(isinstance(handle, PendingCommand) for _, handle, _ in self._waiting.values())

    def submit(
        self, kind: CommandKind, payload: bytes, deadline: float | None, *, leader_only: bool = False
    ) -> asyncio.Future[Result]:
        """Propose a command, and return a future for its result.

        `payload` is the serialized command. A `leader_only` command, such as a lease expiry, is valid only during this
        node's current term as leader, and is never forwarded to another leader.
        """
        future: asyncio.Future[Result] = self._loop.create_future()
        self.submit_with_waiter(future, kind, payload, deadline, leader_only=leader_only)
        return future

    def submit_with_waiter(
        self,
        waiter: Waiter,
        kind: CommandKind,
        payload: bytes,
        deadline: float | None,
        *,
        leader_only: bool = False,
        can_wait: bool = False,
    ) -> None:
        """Like `submit`, but pass the result to `waiter`. `Replica.propose` explains `can_wait`."""
        handle = self._replica.propose(kind, payload, waiter, leader_only=leader_only, can_wait=can_wait)
        self._waiting[waiter] = (self.effective_deadline(deadline), handle, self._clock())

    def read(self, deadline: float | None) -> asyncio.Future[object]:
        """Return a future that resolves when a linearizable read may be served."""
        future: asyncio.Future[object] = self._loop.create_future()
        self.read_with_waiter(future, deadline)
        return future

    def read_with_waiter(self, waiter: Waiter, deadline: float | None) -> None:
        """Notify `waiter` when a linearizable read may be served."""
        self._waiting[waiter] = (self.effective_deadline(deadline), self._replica.read(waiter), self._clock())

    def create_future(self, deadline: float | None) -> asyncio.Future[object]:
        """Return a future for the caller to complete with `resolve`. The future fails if the deadline passes first."""
        future: asyncio.Future[object] = self._loop.create_future()
        self._waiting[future] = (self.effective_deadline(deadline), None, 0.0)
        return future

    def resolve(self, waiter: Any, result: object) -> None:
        """Give a waiter its result."""
        self._waiting.pop(waiter, None)
        if not waiter.done():
            waiter.set_result(result)

    def abandon(self, waiter: Waiter) -> None:
        """Cancel a request whose caller has stopped waiting."""
        _, handle, _ = self._waiting.pop(waiter, (0.0, None, 0.0))
        if handle is not None:
            self._replica.abandon(handle)
        waiter.cancel()

    def answer(self, answers: Answers) -> None:
        """Deliver a batch of the replica's command results and confirmed reads to their waiters."""
        if answers.results:
            self._resolve_all(answers.results, self._measures.writes)
        if answers.reads:
            self._resolve_all([(waiter, None) for waiter in answers.reads], self._measures.reads)
        waiter: Any
        # These commands have an unknown outcome, which `OutcomeHidden` reports. Either this node installed a snapshot
        # that may include the command, or the command was `leader_only` and this node lost leadership.
        for waiter in answers.unknown_outcome_waiters:
            self._measures.writes_failed += 1
            self._waiting.pop(waiter, None)
            if not waiter.done():
                waiter.set_exception(OutcomeHidden())

    def _resolve_all(self, results: list[tuple[Any, object]], wait_histogram: Histogram) -> None:
        now = self._clock()
        pop = self._waiting.pop
        observe = wait_histogram.observe
        for waiter, result in results:
            if (request := pop(waiter, None)) is not None:
                _, _, arrived_at = request
                observe(now - arrived_at)
            if not waiter.done():
                waiter.set_result(result)

    def expire(self) -> None:
        """Fail the requests whose deadline has passed. Call this periodically."""
        now = self._loop.time()
        if expired := [waiter for waiter, (timeout_at, _, _) in self._waiting.items() if timeout_at <= now]:
            likely_cause = TimeoutKind.LEADER_FAILURE if self._leader() == 0 else TimeoutKind.GENERAL
            self._fail(expired, lambda executed: RequestTimeout(likely_cause, executed=executed))

    def fail_all(self, reason: str) -> None:
        """Fail every pending request, because the node has gone out of service for `reason`."""
        self._fail(list(self._waiting), lambda executed: OutOfService(reason, executed=executed))

    def _fail(self, waiters: list[Waiter], create_error: Callable[[Executed], Exception]) -> None:
        for waiter in waiters:
            if (request := self._waiting.pop(waiter, None)) is None:
                # An earlier waiter in this loop has run a callback that abandoned this request.
                continue
            _, handle, _ = request
            self._measures.writes_failed += isinstance(handle, PendingCommand)
            # A command can take effect only if it was sent to the leader. `handle.term` is 0 until the command is sent.
            has_no_effect = not isinstance(handle, PendingCommand) or handle.term == 0
            if handle is not None:
                self._replica.abandon(handle)
            if not waiter.done():
                waiter.set_exception(create_error("no" if has_no_effect else "unknown"))

    def effective_deadline(self, deadline: float | None) -> float:
        """Return `deadline`, capped at the configured request timeout from now."""
        timeout_at = self._loop.time() + self._timeout_s
        return timeout_at if deadline is None else min(deadline, timeout_at)
