"""Single-decree Paxos, as a teaching example: proposers and acceptors agree on one value. raftkv nodes never run Paxos.

    1. A proposer sends `Prepare` with a new, unique proposal number.
       An acceptor promises to reject lower-numbered proposals, and reports the last proposal that it has accepted.
    2. With promises from a majority, the proposer sends `Accept`. It must use the value of the highest-numbered
       proposal that the acceptors reported. If they reported none, the proposer uses its own value.
       An acceptor accepts the proposal, unless it has meanwhile answered a `Prepare` with a higher number.

Once a majority has accepted the same proposal, its value is *chosen*. See: Lamport, Paxos Made Simple, section 2.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple


class Proposal(NamedTuple):
    """A proposed value and its proposal number."""

    number: int
    value: str


@dataclass(frozen=True, slots=True)
class Prepare:
    """Phase 1 request: asks an acceptor to promise not to accept proposals below `number`."""

    number: int


@dataclass(frozen=True, slots=True)
class Promise:
    """The acceptor will accept nothing below `number`."""

    number: int
    # The last proposal that the acceptor has accepted.
    accepted: Proposal | None


@dataclass(frozen=True, slots=True)
class Accept:
    """Phase 2 request: asks an acceptor to accept a proposal."""

    number: int
    value: str


@dataclass(frozen=True, slots=True)
class Accepted:
    """The acceptor has accepted the proposal `number`."""

    number: int


@dataclass(frozen=True, slots=True)
class Rejection:
    """A rejection. `number` is the higher proposal number that the acceptor has already promised."""

    number: int


Request = Prepare | Accept
Reply = Promise | Accepted | Rejection


@dataclass(slots=True)
class Acceptor:
    """A Paxos acceptor. The caller must persist both fields before sending a reply."""

    # The highest proposal number that the acceptor has promised so far.
    promised: int = 0
    accepted: Proposal | None = None  # the last proposal accepted

    def answer(self, request: Request) -> Reply:
        """Handle a request."""
        if request.number < self.promised:
            return Rejection(self.promised)
        self.promised = request.number
        if isinstance(request, Prepare):
            return Promise(request.number, self.accepted)
        self.accepted = Proposal(request.number, request.value)
        return Accepted(request.number)


class Proposer:
    """A Paxos proposer. `numbers` holds the proposal numbers that only this proposer may use.

    Each *attempt* runs the two phases with a new proposal number. So that no number is used twice, the caller must
    persist `self.number` before sending a request, and pass the persisted value as `number` after a restart.
    """

    def __init__(self, preferred_value: str, numbers: range, majority: int, number: int = 0) -> None:
        self.preferred_value = preferred_value
        # The proposal number of the latest attempt.
        self.number = number
        # The value of the latest attempt. It is set once a majority has promised.
        self.value: str | None = None
        self.learned: str | None = None  # the chosen value
        self._numbers = numbers
        # The number of acceptors that form a majority.
        self._majority = majority
        # The highest proposal number that this proposer has used or heard of.
        self._highest_seen = number
        # Maps each acceptor that has promised to its last accepted proposal, if any. The dict is None until the first
        # call of `prepare`.
        self._promises: dict[str, Proposal | None] | None = None
        self._accepted_by: set[str] = set()

    def prepare(self) -> Prepare:
        """Begin a new attempt. Returns the request for all acceptors."""
        self.number = self._highest_seen = next(number for number in self._numbers if number > self._highest_seen)
        self.value = None
        self._promises = {}
        self._accepted_by = set()
        return Prepare(self.number)

    def receive(self, acceptor: str, reply: Reply) -> Accept | None:
        """Handle a reply. Returns a request for all acceptors if the second phase begins."""
        self._highest_seen = max(self._highest_seen, reply.number)
        if reply.number != self.number or self._promises is None:
            return None
        if isinstance(reply, Promise) and self.value is None:
            self._promises[acceptor] = reply.accepted
            if len(self._promises) >= self._majority:
                self.value = self.choose_value(
                    [proposal for proposal in self._promises.values() if proposal is not None]
                )
                return Accept(self.number, self.value)
        elif isinstance(reply, Accepted):
            self._accepted_by.add(acceptor)
            if len(self._accepted_by) >= self._majority:
                self.learned = self.value
        return None

    def choose_value(self, accepted: list[Proposal]) -> str:
        """Return the value to propose.

        The accepted proposal with the highest number takes priority, because its value may already have been chosen.
        """
        return max(accepted).value if accepted else self.preferred_value
