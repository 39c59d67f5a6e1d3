"""The requests that wait for an answer from this node, and their time limits.

A request waits from `submit`, `read` or `wait` until it is answered, times out or is abandoned. If it is abandoned or
times out before its command was sent, the command never reaches the log.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from time import monotonic
from typing import Any, Protocol

from raftkv.raft.types import NodeId
from raftkv.replica.effects import Answers
from raftkv.replica.proposals import PendingCommand
from raftkv.replica.reads import PendingRead
from raftkv.replica.replica import Replica
from raftkv.server.errors import OutcomeHidden, RequestTimeout, TimeoutKind
from raftkv.server.measures import Histogram, Measures
from raftkv.state.commands import CommandKind
from raftkv.state.results import Result


class Waiter(Protocol):
    """Receives one result: an asyncio future, or an object with the same methods.

    The methods are called as soon as the result is known, and must not block. The session stream has its own class for
    this, because waking a task through a future costs as much as the rest of the request.
    """

    def done(self) -> bool:
        """Whether it no longer wants a result."""
        ...

    def set_result(self, result: Any, /) -> None:
        """Take the result."""
        ...

    def set_exception(self, fault: Exception, /) -> None:
        """Take the reason why there is no result."""
        ...

    def cancel(self) -> object:
        """The request was abandoned."""
        ...


class PendingRequests:
    """The waiting requests of one node. Use it only on the node's event loop."""

    def __init__(
        self, replica: Replica, leader: Callable[[], NodeId], request_timeout_s: float, measures: Measures
    ) -> None:
        """
        Args:
            replica: carries the requests out.
            leader: returns the leader that this node knows of, or 0.
            request_timeout_s: how long a request waits at most, whatever its own deadline.
            measures: gets how long commands and reads have waited.
        """
        self._measures = measures
        self._replica = replica
        self._leader = leader
        self._timeout_s = request_timeout_s
        self._loop = asyncio.get_running_loop()
        # By waiter: the loop time at which the request times out, the replica's record of the request, and when it
        # arrived. Requests of `wait` have no record, because the replica does not know them.
        self._waiting: dict[Waiter, tuple[float, PendingCommand | PendingRead | None, float]] = {}

    @property
    def idle(self) -> bool:
        """Whether no request waits."""
        return not self._waiting

    @property
    def command_count(self) -> int:
        """How many commands wait."""
        return sum(isinstance(pending, PendingCommand) for _, pending, _ in self._waiting.values())

    def submit(
        self, kind: CommandKind, payload: bytes, deadline: float | None, *, leader_only: bool = False
    ) -> asyncio.Future[Result]:
        """Have a command committed and applied; `leader_only` as in `Replica.propose`."""
        future: asyncio.Future[Result] = self._loop.create_future()
        self.submit_for(future, kind, payload, deadline, leader_only=leader_only)
        return future

    def submit_for(
        self, waiter: Waiter, kind: CommandKind, payload: bytes, deadline: float | None, *, leader_only: bool = False
    ) -> None:
        """As `submit`, but `waiter` gets the result."""
        pending = self._replica.propose(kind, payload, waiter, leader_only=leader_only)
        self._waiting[waiter] = (self.effective_deadline(deadline), pending, monotonic())

    def read(self, deadline: float | None) -> asyncio.Future[object]:
        """Wait until a linearizable read may be served."""
        future: asyncio.Future[object] = self._loop.create_future()
        self._waiting[future] = (self.effective_deadline(deadline), self._replica.read(future), monotonic())
        return future

    def wait(self, deadline: float | None) -> asyncio.Future[object]:
        """Wait for a result that will be passed to `resolve`."""
        future: asyncio.Future[object] = self._loop.create_future()
        self._waiting[future] = (self.effective_deadline(deadline), None, 0.0)
        return future

    def resolve(self, waiter: Any, result: object) -> None:
        """Give a waiter its result."""
        self._waiting.pop(waiter, None)
        if not waiter.done():
            waiter.set_result(result)

    def abandon(self, waiter: Waiter) -> None:
        """Forget a waiter that no longer wants its result."""
        _, pending, _ = self._waiting.pop(waiter, (0.0, None, 0.0))
        if pending is not None:
            self._replica.abandon(pending)
        waiter.cancel()

    def answer(self, answers: Answers) -> None:
        """Give the replica's answers to those that wait for them."""
        if answers.results:
            self._resolve_all(answers.results, self._measures.writes)
        if answers.reads:
            self._resolve_all([(waiter, None) for waiter in answers.reads], self._measures.reads)
        unknown: Any  # a waiter whose command may have been executed or not
        for unknown in answers.unknown:
            self._measures.writes_failed += 1
            self._waiting.pop(unknown, None)
            if not unknown.done():
                unknown.set_exception(OutcomeHidden())

    def _resolve_all(self, results: list[tuple[Any, object]], waits: Histogram) -> None:
        now, pop, observe = monotonic(), self._waiting.pop, waits.observe
        for waiter, result in results:
            if (request := pop(waiter, None)) is not None:
                observe(now - request[2])
            if not waiter.done():
                waiter.set_result(result)

    def expire(self) -> None:
        """End the requests whose time limit has passed."""
        now = self._loop.time()
        expired = [(waiter, pending) for waiter, (limit, pending, _) in self._waiting.items() if limit <= now]
        for waiter, pending in expired:
            if self._waiting.pop(waiter, None) is None:
                continue  # an earlier waiter in this loop has abandoned this one when it got its timeout
            self._measures.writes_failed += isinstance(pending, PendingCommand)
            # A command has no term until it is sent.
            unsent = not isinstance(pending, PendingCommand) or pending.term == 0
            if pending is not None:
                self._replica.abandon(pending)
            kind = TimeoutKind.LEADER_FAILURE if self._leader() == 0 else TimeoutKind.GENERAL
            if not waiter.done():
                waiter.set_exception(RequestTimeout(kind, executed="no" if unsent else "unknown"))

    def effective_deadline(self, deadline: float | None) -> float:
        """The loop time at which a request times out: by its deadline or `request_timeout_s`, whichever ends first."""
        limit = self._loop.time() + self._timeout_s
        return limit if deadline is None else min(deadline, limit)
