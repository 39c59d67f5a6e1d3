"""Paxos in the playground: gives two proposers and three acceptors their timers and disks, and checks each step."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import replace

from raftkv.dashboard.recording import NodeState
from raftkv.sim.clock import Scheduler
from raftkv.sim.history import Violation
from raftkv.sim.playground import paxos
from raftkv.sim.playground.stage import DISK_MS, FAST_CLOCK, MS, SLOW_DISK_MS, Stage

WISHES = {"p1": "tea", "p2": "coffee"}
ACCEPTORS = ("a1", "a2", "a3")
MAJORITY = len(ACCEPTORS) // 2 + 1
RETRY_MS = (150, 300)

_DRAWN_AS = {
    paxos.Prepare: "vote",
    paxos.Promise: "vote-reply",
    paxos.Accept: "entries",
    paxos.Accepted: "entries-reply",
    paxos.Refusal: "refusal",
}


class PaxosStage(Stage):
    """One run of Paxos. A violation names the rule of docs/invariants.md that says the same about Raft."""

    checks = (
        "At most one value for a number",
        "A later proposal has the chosen value",
        "All proposers learn the same value",
        "A node answers only what its disk has",
    )

    def __init__(self, seed: int) -> None:
        super().__init__(seed, [*WISHES, *ACCEPTORS], Scheduler())
        self._stored_numbers = dict.fromkeys(WISHES, 0)
        self._stored_acceptors = {name: paxos.Acceptor() for name in ACCEPTORS}
        self.proposers = {name: self._new_proposer(name) for name in WISHES}
        self.acceptors = {name: paxos.Acceptor() for name in ACCEPTORS}
        self.chosen: paxos.Proposal | None = None
        self._values: dict[int, str] = {}  # of all proposals, by number
        self._accepted_by: defaultdict[paxos.Proposal, set[str]] = defaultdict(set)
        self._kills: Counter[str] = Counter()
        self._inboxes: defaultdict[str, list[Callable[[], None]]] = defaultdict(list)  # of paused nodes
        self._disk_free: Counter[str] = Counter()  # when the last write of a node ends
        self._timers: dict[str, tuple[float, float]] = {}

    def _new_proposer(self, name: str) -> paxos.Proposer:
        numbers = range(list(WISHES).index(name) + 1, 1 << 30, len(WISHES))
        return paxos.Proposer(WISHES[name], numbers, MAJORITY, self._stored_numbers[name])

    def state_of(self, name: str) -> NodeState:
        if name in self.acceptors:
            promised, accepted = self.acceptors[name].promised, self.acceptors[name].accepted
            caption = f"accepted {accepted.number}: {accepted.value}" if accepted else "accepted nothing"
            return NodeState(role="acceptor", term=promised, caption=caption)
        proposer = self.proposers[name]
        caption = f"proposes {proposer.value}" if proposer.value else f"wants {proposer.wish}"
        state = NodeState(role="proposer", term=proposer.number, caption=caption)
        if proposer.learned:
            state["caption"] = f"learned {proposer.learned}"
        elif name in self._timers and self.processes[name] == "up":
            state["timer"] = self._timers[name]
        return state

    def act_on_node(self, action: str, name: str) -> None:
        if action == "kill":
            self._kills[name] += 1
            self._inboxes.pop(name, None)
            self._timers.pop(name, None)
            if name in self.acceptors:
                self.acceptors[name] = replace(self._stored_acceptors[name])
            else:
                self.proposers[name] = self._new_proposer(name)
        elif action == "resume":
            for handle in self._inboxes.pop(name, []):
                handle()
        elif action == "campaign" and name in self.proposers:
            self._prepare(name)

    def conditions_changed(self) -> None:
        for name in self.proposers:
            if not self.scripted and self.processes[name] == "up" and name not in self._timers:
                self._start_timer(name)

    # The process of a node.

    def _after(self, delay: int, name: str, handle: Callable[[], None]) -> None:
        """Have a node handle something later, unless it is killed before."""
        kills = self._kills[name]

        def post() -> None:
            if kills == self._kills[name] and self.processes[name] == "paused":
                self._inboxes[name].append(handle)
            elif kills == self._kills[name]:
                handle()

        self.scheduler.after(delay, post)

    def _after_write(self, name: str, written: Callable[[], None]) -> None:
        took = MS * (SLOW_DISK_MS if self.has_fault("slow-disk", name) else DISK_MS)
        self._disk_free[name] = max(self._disk_free[name], self.scheduler.now + took)
        self._after(self._disk_free[name] - self.scheduler.now, name, written)

    def _start_timer(self, name: str) -> None:
        wait_ms = int(self.random.randint(*RETRY_MS) / (FAST_CLOCK if self.has_fault("clock", name) else 1))
        self._timers[name] = (self.now_ms, self.now_ms + wait_ms)

        def retry() -> None:
            if not self.proposers[name].learned:
                self._prepare(name)
                self._start_timer(name)

        self._after(wait_ms * MS, name, retry)

    def _send(self, sender: str, receiver: str, message: paxos.Request | paxos.Reply) -> None:
        def handle() -> None:
            if isinstance(message, paxos.Request):
                self._on_request(sender, receiver, message)
            else:
                self._on_reply(sender, receiver, message)

        text = f"{message.number}: {message.value}" if isinstance(message, paxos.Accept) else str(message.number)
        self.send((sender, receiver), message, _DRAWN_AS[type(message)], text, lambda: self._after(0, receiver, handle))

    # The algorithm at work.

    def _prepare(self, name: str) -> None:
        request = self.proposers[name].prepare()
        self.tell(f"{name} asks for promises for proposal {request.number}", name)

        def written() -> None:
            self._stored_numbers[name] = request.number
            for acceptor in ACCEPTORS:
                self._send(name, acceptor, request)

        self._after_write(name, written)

    def _on_request(self, proposer: str, name: str, request: paxos.Request) -> None:
        if self._stored_acceptors[name].promised > self.acceptors[name].promised:
            raise Violation("R11", f"{name} has forgotten a promise")
        reply = self.acceptors[name].answer(request)
        state = replace(self.acceptors[name])

        def written() -> None:
            self._stored_acceptors[name] = state
            if isinstance(reply, paxos.Refusal):
                self.tell(f"{name} refuses {request.number}: it has promised {reply.number}", name)
            elif isinstance(request, paxos.Accept):
                self.tell(f"{name} accepts {request.number}: {request.value}", name)
                self._note_accepted(name, paxos.Proposal(request.number, request.value))
            else:
                known = f", and tells that it has accepted {state.accepted.value}" if state.accepted else ""
                self.tell(f"{name} promises {reply.number}{known}", name)
            self._send(name, proposer, reply)

        self._after_write(name, written)

    def _on_reply(self, acceptor: str, name: str, reply: paxos.Reply) -> None:
        if self._stored_acceptors[acceptor].promised < reply.number:
            raise Violation("D1", f"{acceptor} has answered {reply}, which its disk does not have")
        proposer = self.proposers[name]
        knew = proposer.learned
        if request := proposer.receive(acceptor, reply):
            if self._values.setdefault(request.number, request.value) != request.value:
                raise Violation("R1", f"proposal {request.number} has two values")
            self._check_later_proposals()
            self.tell(f"{name} has a majority of promises and proposes {request.value}", name)
            for each in ACCEPTORS:
                self._send(name, each, request)
        if proposer.learned != knew:
            if self.chosen is None or self.chosen.value != proposer.learned:
                raise Violation("R5", f"{name} learns {proposer.learned}, which was not chosen")
            self.tell(f"{name} learns that {proposer.learned} is chosen", name)

    def _note_accepted(self, acceptor: str, proposal: paxos.Proposal) -> None:
        self._accepted_by[proposal].add(acceptor)
        if len(self._accepted_by[proposal]) >= MAJORITY:
            if self.chosen is None:
                self.tell(f"A majority has accepted {proposal.value}: it is chosen", major=not self.scripted)
            self.chosen = min(self.chosen or proposal, proposal)
            self._check_later_proposals()

    def _check_later_proposals(self) -> None:
        for number, value in self._values.items():
            if self.chosen is not None and number > self.chosen.number and value != self.chosen.value:
                raise Violation("R4", f"proposal {number} has {value}, but {self.chosen.value} is chosen")
