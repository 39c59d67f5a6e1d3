"""Visits every state of a cluster that a `Search` allows.

A state is one `Local` for each node and a set of bits: the messages ever sent, the facts established, and the faults
and requests still allowed. The real code runs once for each pair of a `Local` and an event.

A message is never taken out of the set, so it may arrive at any time, any number of times, or never. More bits thus
allow more runs and more contradictions, never fewer. That justifies two shortcuts: a state is skipped if another has
the same nodes and all of its bits, and a message that leaves its receiver unchanged is answered at once.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

from raftkv.raft.core import Raft
from raftkv.raft.types import NodeId
from raftkv.replica.admission.check import AdmissionCheck
from raftkv.sim.disk import SimLog
from tests.soak.search.facts import Committed, Decided, Fact, begins_with, contradiction
from tests.soak.search.frozen import Freezer, Frozen
from tests.soak.search.node import Action, Envelope, SearchedNode, Setup


class Settle(NamedTuple):
    """A step of a prefix: these nodes sync, apply and exchange messages until nothing is left. Other messages wait."""

    nodes: Collection[NodeId]
    only: tuple[type, ...] = (object,)


class Lose:
    """A step of a prefix: all waiting messages are lost."""


class Allow(NamedTuple):
    """In each run, `times` of these actions may happen, at any moments. None is no limit."""

    times: int | None
    actions: tuple[Action, ...]


@dataclass(frozen=True)
class Search:
    name: str
    setup: Setup
    prefix: tuple[Action | Settle | Lose, ...]
    """One run that leads to the first state. The messages that wait at its end are part of that state."""
    allowed: tuple[Allow, ...]
    rounds_max: int = 0
    """Limits the heartbeat rounds of a leader, if repeated requests for a read index make them endless."""


class Violation(AssertionError):
    """An invariant does not hold."""


class Local:
    """One state of one node, and what is known of its transitions."""

    __slots__ = ("answers", "disk", "facts", "frozen", "greetings", "moves", "tried")

    def __init__(self, frozen: Frozen, disk: int | None, facts: int, greetings: int) -> None:
        self.frozen, self.facts, self.greetings = frozen, facts, greetings
        self.disk = disk  # the bit of its durable log; None once it has lost a disk
        self.tried = 0
        self.moves: list[tuple[int, Local | Exception, int, int]] = []  # (event, result, new bits, allowance it uses)
        self.answers: list[tuple[int, int]] = []  # (message that changes nothing, replies)


class State(NamedTuple):
    nodes: tuple[Local, ...]
    bits: int
    parent: State | None
    event: int


def _each(bits: int) -> Iterator[int]:
    while bits:
        bit = bits & -bits
        yield bit
        bits ^= bit


class Explorer:
    def __init__(self, search: Search) -> None:
        self._search = search
        self._freezer = Freezer(shared=(SearchedNode, Raft, AdmissionCheck, SimLog))
        self._locals: dict[Frozen, Local] = {}
        self._bits: dict[object, int] = {}
        self._meanings: dict[int, Any] = {}
        self._events_of = dict.fromkeys(search.setup.nodes, 0)
        self._facts = 0
        self._allowances = [sum(self._bit((allow, n)) for n in range(allow.times or 0)) for allow in search.allowed]
        self._all_allowances = sum(self._allowances)
        self._allowance_of: dict[int, int] = {}
        self._actions: dict[int, int] = {}  # allowances and facts -> the actions that they allow
        self._checked: set[object] = set()
        self.transitions = 0
        self._first = self._play_prefix()

    def run(self) -> Counter[str]:
        """Visit all states. Raise `Violation` with a shortest trace if an invariant fails in one."""
        try:
            states = self._explore(shortest=False)
        except Violation:
            self._explore(shortest=True)
            raise
        used = {allowance for local in self._locals.values() for *_, allowance in local.moves}
        for allow, allowance in zip(self._search.allowed, self._allowances, strict=True):
            assert not allowance or allowance in used, f"{self._search.name}: {allow} never has an effect"
        return Counter({f"states of {self._search.name}": states, "transitions of the core": self.transitions})

    def _explore(self, *, shortest: bool) -> int:
        """Search breadth first. With `shortest`, no state is skipped in favour of one that takes more steps."""
        first = self._first._replace(bits=self._answer(self._first.nodes, self._first.bits))
        seen = {first.nodes: [first.bits]}
        queue, count = deque([first]), 0
        while queue:
            state = queue.popleft()
            nodes, bits, _, _ = state
            if not shortest and bits not in seen[nodes]:
                continue  # a state with more bits has been found meanwhile
            count += 1
            if problem := self._check(nodes, bits):
                raise self._violation(state, problem)
            events = bits | self._allowed_actions(bits)
            for local in nodes:
                events |= local.greetings
            for position, local in enumerate(nodes):
                self._try(position, local, events)
                before, after = nodes[:position], nodes[position + 1 :]
                for event, result, added, allowance in local.moves:
                    if not event & events:
                        continue
                    if type(result) is not Local:
                        raise self._violation(state, f"{self._describe(event)}: {result!r}") from result
                    new_nodes, new_bits = (*before, result, *after), bits | added
                    if allowance:
                        left = bits & allowance
                        new_bits ^= left & -left
                    known = seen.get(new_nodes, ())
                    for other in known:
                        if new_bits | other == other:
                            break
                    else:
                        new_bits = self._answer(new_nodes, new_bits)
                        seen[new_nodes] = [new_bits, *[other for other in known if new_bits | other != new_bits]]
                        queue.append(State(new_nodes, new_bits, state, event))
        return count

    # Transitions of one node.

    def _bit(self, meaning: object) -> int:
        bit = self._bits.get(meaning)
        if bit is None:
            bit = self._bits[meaning] = 1 << len(self._bits)
            self._meanings[bit] = meaning
            if isinstance(meaning, Envelope | Action):
                self._events_of[meaning.node] |= bit
            elif isinstance(meaning, Fact):
                self._facts |= bit
        return bit

    def _bits_of(self, meanings: Collection[object]) -> int:
        return sum({self._bit(meaning) for meaning in meanings})

    def _intern(self, node: SearchedNode) -> Local:
        frozen = self._freezer.freeze(node, set())
        if frozen not in self._locals:
            disk = None if node.has_lost_disk else self._bit(node.durable_log())
            self._locals[frozen] = Local(frozen, disk, self._bits_of(node.facts()), self._bits_of(node.greetings()))
        return self._locals[frozen]

    def _try(self, position: int, local: Local, events: int) -> None:
        """Run the real code for those events that `local` has not met yet."""
        untried = events & self._events_of[position + 1] & ~local.tried
        if not untried:
            return
        local.tried |= untried
        result = None
        for event in _each(untried):
            self.transitions += 1
            if result is not local:  # else the last event has left the copy as it was
                node = self._freezer.thaw(local.frozen, {})
            meaning, result = self._meanings[event], None
            try:
                added = self._bits_of(node.handle(meaning))
                result = self._intern(node)
            except Exception as error:  # noqa: BLE001 - reported with its trace
                local.moves.append((event, error, 0, 0))
                continue
            if 0 < self._search.rounds_max < node.raft.heartbeat_token:
                continue
            if result is not local or (added and isinstance(meaning, Action)):
                local.moves.append((event, result, added | result.facts, self._allowance_of.get(event, 0)))
            elif added:
                local.answers.append((event, added))

    def _answer(self, nodes: tuple[Local, ...], bits: int) -> int:
        """Add the replies to all messages that change no node."""
        greetings, before = 0, 0
        for local in nodes:
            greetings |= local.greetings
        while bits != before:
            before = bits
            for position, local in enumerate(nodes):
                self._try(position, local, bits | greetings)
                for event, added in local.answers:
                    if event & (bits | greetings):
                        bits |= added
        return bits

    def _allowed_actions(self, bits: int) -> int:
        key = bits & (self._all_allowances | self._facts)
        if key not in self._actions:
            facts = [self._meanings[bit] for bit in _each(bits & self._facts)]
            committed = max([len(fact.log) for fact in facts if isinstance(fact, Committed)], default=0)
            setup = self._search.setup
            events = self._bits_of([Action(node, "sync") for node in setup.slow_disks])
            events |= self._bits_of([Action(node, "apply") for node in setup.slow_applies])
            for allow, allowance in zip(self._search.allowed, self._allowances, strict=True):
                for action in allow.actions if allow.times is None or bits & allowance else ():
                    event = self._bit(action._replace(arguments=(committed,)) if action.method == "read" else action)
                    self._allowance_of[event] = allowance
                    events |= event
            self._actions[key] = events
        return self._actions[key]

    def _play_prefix(self) -> State:
        nodes = {node: SearchedNode(node, self._search.setup) for node in self._search.setup.nodes}
        waiting: list[Envelope] = []
        facts: list[Fact] = []

        def handle(event: Action | Envelope) -> None:
            for output in (*nodes[event.node].handle(event), *nodes[event.node].facts()):
                (waiting if isinstance(output, Envelope) else facts).append(output)  # type: ignore[arg-type]

        def next_message(step: Settle) -> Envelope | None:
            for node in step.nodes:
                while nodes[node].writes or nodes[node].unapplied:
                    handle(Action(node, "sync" if nodes[node].writes else "apply"))
                for greeting in nodes[node].greetings():
                    if greeting.node in step.nodes:
                        handle(greeting)
            for envelope in waiting:
                if {envelope.sender, envelope.node} <= set(step.nodes) and isinstance(envelope.message, step.only):
                    waiting.remove(envelope)
                    return envelope
            return None

        for node in nodes:
            handle(Action(node, "sync"))  # finishes the start
        for step in self._search.prefix:
            if isinstance(step, Lose):
                waiting.clear()
            elif isinstance(step, Action):
                before = self._intern(nodes[step.node]), len(waiting)
                handle(step)
                assert before != (self._intern(nodes[step.node]), len(waiting)), f"{step} has no effect in the prefix"
            else:
                while envelope := next_message(step):
                    handle(envelope)
        bits = self._bits_of([*waiting, *facts]) | self._all_allowances
        return State(tuple([self._intern(node) for node in nodes.values()]), bits, None, 0)

    # Invariants. Those that concern a single node are assertions in `SearchedNode`.

    def _check(self, nodes: tuple[Local, ...], bits: int) -> str:
        key = (bits & self._facts, *[local.disk for local in nodes])
        if key in self._checked:
            return ""
        facts: list[Fact] = [self._meanings[bit] for bit in _each(bits & self._facts)]
        if key[0] not in self._checked:
            for one in facts:
                for other in facts:
                    if problem := contradiction(one, other):
                        return problem
        for fact in facts:
            if isinstance(fact, Decided):
                holders = [
                    node
                    for node, local in enumerate(nodes, 1)
                    if local.disk is None or begins_with(self._meanings[local.disk], fact.log)
                ]
                if not fact.is_safe_with(holders):
                    return f"durability (D1): committed entry {len(fact.log)} is only on the disks of {holders}"
        self._checked |= {key, key[0]}
        return ""

    # Traces.

    def _describe(self, event: int) -> str:
        meaning = self._meanings[event]
        if isinstance(meaning, Action):
            return f"{meaning.node}: {meaning.method}{meaning.arguments or ''}"
        assert isinstance(meaning, Envelope)
        message = meaning.message
        text = repr(message)
        if entries := getattr(message, "entries", None):
            text = text.replace(repr(entries), f"terms {[entry.term for entry in entries]}")
        return f"{meaning.node}: from {meaning.sender}, {text[:160]}"

    def _violation(self, state: State, problem: str) -> Violation:
        def show(local: Local) -> str:
            return str(self._freezer.thaw(local.frozen, {}))

        lines = []
        while (parent := state.parent) is not None:
            changed = [show(new) for old, new in zip(parent.nodes, state.nodes, strict=True) if old is not new]
            lines.append(f"  {self._describe(state.event)}\n       -> {changed[0] if changed else 'unchanged'}")
            state = parent
        start = [f"  {node} is {show(local)}" for node, local in enumerate(state.nodes, 1)]
        steps = f"Then, in {len(lines)} steps (not counting messages that are only answered):"
        title = f"{self._search.name}: {problem}"
        return Violation("\n".join([title, "At first:", *start, steps, *reversed(lines)]))
