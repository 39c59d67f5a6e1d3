"""Single-decree Paxos, as a teaching example: proposers and acceptors agree on one value. No node of raftkv runs it.

    1. A proposer sends `Prepare` with a number that no proposal has had.
       An acceptor promises to accept nothing lower, and tells the last proposal that it has accepted.
    2. With promises of a majority, the proposer sends `Accept`. The value is that of the highest proposal in the
       promises; only if there is none may it be the proposer's own.
       An acceptor accepts it, unless it has promised a higher number meanwhile.

A value is *chosen* once a majority has accepted one proposal with it. See: Lamport, Paxos Made Simple, section 2.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple


class Proposal(NamedTuple):
    """A value with its number."""

    number: int
    value: str


@dataclass(frozen=True, slots=True)
class Prepare:
    """Asks for a promise."""

    number: int


@dataclass(frozen=True, slots=True)
class Promise:
    """The acceptor will accept nothing below `number`."""

    number: int
    accepted: Proposal | None


@dataclass(frozen=True, slots=True)
class Accept:
    """Asks to accept a proposal."""

    number: int
    value: str


@dataclass(frozen=True, slots=True)
class Accepted:
    """The acceptor has accepted the proposal `number`."""

    number: int


@dataclass(frozen=True, slots=True)
class Refusal:
    """The acceptor has promised `number`, which is higher than that of the request."""

    number: int


Request = Prepare | Accept
Reply = Promise | Accepted | Refusal


@dataclass(slots=True)
class Acceptor:
    """Both fields must be on disk before a reply leaves."""

    promised: int = 0
    accepted: Proposal | None = None

    def answer(self, request: Request) -> Reply:
        """Handle a request."""
        if request.number < self.promised:
            return Refusal(self.promised)
        self.promised = request.number
        if isinstance(request, Prepare):
            return Promise(request.number, self.accepted)
        self.accepted = Proposal(request.number, request.value)
        return Accepted(request.number)


class Proposer:
    """Tries to have `wish` chosen. It uses only the numbers in `numbers`, which no other proposer has.

    `number` must be on disk before a request leaves, so that no number is used twice.
    """

    def __init__(self, wish: str, numbers: range, majority: int, number: int = 0) -> None:
        self.wish = wish
        self.number = number  # of the latest attempt
        self.value: str | None = None  # of the latest attempt, once a majority has promised
        self.learned: str | None = None  # the chosen value
        self._numbers = numbers
        self._majority = majority
        self._highest_seen = number
        self._promises: dict[str, Proposal | None] | None = None  # None until this process begins an attempt
        self._accepted_by: set[str] = set()

    def prepare(self) -> Prepare:
        """Begin a new attempt. Returns the request for all acceptors."""
        self.number = self._highest_seen = next(each for each in self._numbers if each > self._highest_seen)
        self.value, self._promises, self._accepted_by = None, {}, set()
        return Prepare(self.number)

    def receive(self, acceptor: str, reply: Reply) -> Accept | None:
        """Handle a reply. Returns a request for all acceptors if the second phase begins."""
        self._highest_seen = max(self._highest_seen, reply.number)
        if reply.number != self.number or self._promises is None:
            return None
        if isinstance(reply, Promise) and self.value is None:
            self._promises[acceptor] = reply.accepted
            if len(self._promises) >= self._majority:
                self.value = self.pick([each for each in self._promises.values() if each is not None])
                return Accept(self.number, self.value)
        elif isinstance(reply, Accepted):
            self._accepted_by.add(acceptor)
            if len(self._accepted_by) >= self._majority:
                self.learned = self.value
        return None

    def pick(self, accepted: list[Proposal]) -> str:
        """The value to propose. The highest accepted proposal may be chosen already, so its value must stay."""
        return max(accepted).value if accepted else self.wish
