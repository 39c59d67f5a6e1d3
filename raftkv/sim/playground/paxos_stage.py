"""The Paxos simulation of `raftkv sim`: two proposers and three acceptors, with timers, disks and safety checks."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import replace

from raftkv.dashboard.recording import NodeState
from raftkv.sim.clock import Scheduler
from raftkv.sim.history import InvariantViolation
from raftkv.sim.playground import paxos
from raftkv.sim.playground.stage import FAST_CLOCK_RATE, SLOW_WRITE_MS, UNITS_PER_MS, WRITE_MS, Stage

# The value that each proposer wants to have chosen.
PREFERRED_VALUES = {"p1": "tea", "p2": "coffee"}
ACCEPTORS = ("a1", "a2", "a3")
MAJORITY = len(ACCEPTORS) // 2 + 1
# The minimum and maximum of a proposer's random retry delay.
RETRY_MS = (150, 300)

# The web page draws each Paxos message in the style of the corresponding Raft message.
_DISPLAY_KINDS = {
    paxos.Prepare: "vote",
    paxos.Promise: "vote-reply",
    paxos.Accept: "entries",
    paxos.Accepted: "entries-reply",
    paxos.Rejection: "refusal",
}


class PaxosStage(Stage):
    """One run of Paxos.

    The base class simulates time, messages and faults, and records the run for the web page. Its `narrate` method adds
    a sentence to the recording, optionally about a given node; `major=True` highlights that sentence. While `scripted`
    is set, a predefined script controls the simulation. Scheduler time is counted in *units*, `UNITS_PER_MS` per ms.

    A failed safety check raises `InvariantViolation` with the id of the equivalent Raft rule in
    docs/internals/invariants.md.
    """

    # Descriptions of the safety checks, which the web page displays.
    check_descriptions = (
        "At most one value per proposal number",
        "A later proposal has the chosen value",
        "All proposers learn the same value",
        "A node writes to disk before it replies",
    )

    def __init__(self, seed: int) -> None:
        super().__init__(seed, [*PREFERRED_VALUES, *ACCEPTORS], Scheduler())
        # What each node has on disk. A killed node restarts from these values. A proposer stores its latest proposal
        # number.
        self._stored_numbers = dict.fromkeys(PREFERRED_VALUES, 0)
        self._stored_acceptors = {name: paxos.Acceptor() for name in ACCEPTORS}
        self.proposers = {name: self._new_proposer(name) for name in PREFERRED_VALUES}
        self.acceptors = {name: paxos.Acceptor() for name in ACCEPTORS}
        # The lowest-numbered proposal that a majority has accepted.
        self.chosen: paxos.Proposal | None = None
        # The value that was proposed under each proposal number.
        self._proposed_values: dict[int, str] = {}
        # The acceptors that have accepted each proposal.
        self._accepted_by: defaultdict[paxos.Proposal, set[str]] = defaultdict(set)
        # The number of times that each node has been killed. It is used to discard events from before a kill.
        self._kill_counts: Counter[str] = Counter()
        # The events that are queued at each paused node.
        self._inboxes: defaultdict[str, list[Callable[[], None]]] = defaultdict(list)
        # The time at which each node's last disk write completes.
        self._disk_idle_at: Counter[str] = Counter()
        # The start and expiry times of each proposer's retry timer, in milliseconds.
        self._timers: dict[str, tuple[float, float]] = {}

    def _new_proposer(self, name: str) -> paxos.Proposer:
        # Proposal numbers must be unique: p1 uses the odd numbers, and p2 the even ones.
        numbers = range(list(PREFERRED_VALUES).index(name) + 1, 1 << 30, len(PREFERRED_VALUES))
        return paxos.Proposer(PREFERRED_VALUES[name], numbers, MAJORITY, self._stored_numbers[name])

    def state_of(self, name: str) -> NodeState:
        """Return a node's state for display. The Raft field `term` shows the node's proposal or promise number."""
        if name in self.acceptors:
            promised = self.acceptors[name].promised
            accepted = self.acceptors[name].accepted
            caption = f"accepted {accepted.number}: {accepted.value}" if accepted else "accepted nothing"
            return NodeState(role="acceptor", term=promised, caption=caption)
        proposer = self.proposers[name]
        caption = f"proposes {proposer.value}" if proposer.value else f"wants {proposer.preferred_value}"
        state = NodeState(role="proposer", term=proposer.number, caption=caption)
        if proposer.learned:
            # The proposer knows which value was chosen.
            state["caption"] = f"learned {proposer.learned}"
        elif name in self._timers and self.process_states[name] == "up":
            state["timer"] = self._timers[name]
        return state

    def act_on_node(self, action: str, name: str) -> None:
        """Perform an action on a node. The action "campaign" makes a proposer start a new proposal."""
        if action == "kill":
            self._kill_counts[name] += 1
            self._inboxes.pop(name, None)
            self._timers.pop(name, None)
            if name in self.acceptors:
                self.acceptors[name] = replace(self._stored_acceptors[name])  # copies the dataclass
            else:
                self.proposers[name] = self._new_proposer(name)
        elif action == "resume":
            for handle in self._inboxes.pop(name, []):
                handle()
        elif action == "campaign" and name in self.proposers:
            self._prepare(name)

    def conditions_changed(self) -> None:
        """Start any missing retry timers. Called after `faults`, `process_states` or `scripted` has changed."""
        for name in self.proposers:
            # A script starts proposals itself, so timers run only without a script.
            if not self.scripted and self.process_states[name] == "up" and name not in self._timers:
                self._start_timer(name)

    # The methods below simulate the nodes' events, disk writes, timers and messages.

    def _after(self, delay: int, name: str, handle: Callable[[], None]) -> None:
        """Run `handle` on node `name` after `delay` scheduler time units, unless the node is killed first."""
        kill_count = self._kill_counts[name]

        def run_or_queue() -> None:
            if kill_count == self._kill_counts[name] and self.process_states[name] == "paused":
                self._inboxes[name].append(handle)
            elif kill_count == self._kill_counts[name]:
                handle()

        self.scheduler.after(delay, run_or_queue)

    def _after_write(self, name: str, on_written: Callable[[], None]) -> None:
        """Simulate a disk write on node `name`, and call `on_written` when it is durable."""
        duration = UNITS_PER_MS * (SLOW_WRITE_MS if self.has_fault("slow-disk", name) else WRITE_MS)
        self._disk_idle_at[name] = max(self._disk_idle_at[name], self.scheduler.now + duration)
        self._after(self._disk_idle_at[name] - self.scheduler.now, name, on_written)

    def _start_timer(self, name: str) -> None:
        # The "clock" fault makes a node's clock run fast, which shortens its timers.
        wait_ms = int(self.random.randint(*RETRY_MS) / (FAST_CLOCK_RATE if self.has_fault("clock", name) else 1))
        self._timers[name] = (self.now_ms, self.now_ms + wait_ms)

        def retry() -> None:
            if not self.proposers[name].learned:
                self._prepare(name)
                self._start_timer(name)

        self._after(wait_ms * UNITS_PER_MS, name, retry)

    def _send(self, sender: str, receiver: str, message: paxos.Request | paxos.Reply) -> None:
        def handle() -> None:
            if isinstance(message, paxos.Request):
                self._on_request(sender, receiver, message)
            else:
                self._on_reply(sender, receiver, message)

        label = f"{message.number}: {message.value}" if isinstance(message, paxos.Accept) else str(message.number)
        self.send(
            (sender, receiver),
            message,
            _DISPLAY_KINDS[type(message)],
            label,
            deliver=lambda: self._after(0, receiver, handle),
        )

    # Protocol steps and their safety checks.

    def _prepare(self, name: str) -> None:
        request = self.proposers[name].prepare()
        self.narrate(f"{name} requests promises for proposal {request.number}", name)

        def on_written() -> None:
            self._stored_numbers[name] = request.number
            for acceptor in ACCEPTORS:
                self._send(name, acceptor, request)

        self._after_write(name, on_written)

    def _on_request(self, proposer: str, acceptor: str, request: paxos.Request) -> None:
        if self._stored_acceptors[acceptor].promised > self.acceptors[acceptor].promised:
            raise InvariantViolation("R11", f"{acceptor} has forgotten a promise")
        reply = self.acceptors[acceptor].answer(request)
        # Copy the acceptor's state, so that the copy can be written to disk.
        state = replace(self.acceptors[acceptor])

        def on_written() -> None:
            self._stored_acceptors[acceptor] = state
            if isinstance(reply, paxos.Rejection):
                self.narrate(f"{acceptor} refuses {request.number}: it has promised {reply.number}", acceptor)
            elif isinstance(request, paxos.Accept):
                self.narrate(f"{acceptor} accepts {request.number}: {request.value}", acceptor)
                self._record_accepted(acceptor, paxos.Proposal(request.number, request.value))
            else:
                accepted_suffix = f" and reports that it has accepted {state.accepted.value}" if state.accepted else ""
                self.narrate(f"{acceptor} promises {reply.number}{accepted_suffix}", acceptor)
            self._send(acceptor, proposer, reply)

        self._after_write(acceptor, on_written)

    def _on_reply(self, acceptor: str, proposer_name: str, reply: paxos.Reply) -> None:
        if self._stored_acceptors[acceptor].promised < reply.number:
            raise InvariantViolation("D1", f"{acceptor} sent {reply} before its promise was durable")
        proposer = self.proposers[proposer_name]
        previously_learned = proposer.learned
        if request := proposer.receive(acceptor, reply):
            if self._proposed_values.setdefault(request.number, request.value) != request.value:
                raise InvariantViolation("R1", f"proposal {request.number} has two values")
            self._check_later_proposals()
            self.narrate(f"{proposer_name} has a majority of promises and proposes {request.value}", proposer_name)
            for receiver in ACCEPTORS:
                self._send(proposer_name, receiver, request)
        if proposer.learned != previously_learned:
            if self.chosen is None or self.chosen.value != proposer.learned:
                raise InvariantViolation("R5", f"{proposer_name} learns {proposer.learned}, which was not chosen")
            self.narrate(f"{proposer_name} learns that {proposer.learned} is chosen", proposer_name)

    def _record_accepted(self, acceptor: str, proposal: paxos.Proposal) -> None:
        self._accepted_by[proposal].add(acceptor)
        if len(self._accepted_by[proposal]) >= MAJORITY:
            if self.chosen is None:
                self.narrate(f"A majority has accepted {proposal.value}: it is chosen", major=not self.scripted)
            self.chosen = min(self.chosen or proposal, proposal)
            self._check_later_proposals()

    def _check_later_proposals(self) -> None:
        """Check that every proposal numbered above the chosen proposal has the chosen value."""
        for number, value in self._proposed_values.items():
            if self.chosen is not None and number > self.chosen.number and value != self.chosen.value:
                raise InvariantViolation("R4", f"proposal {number} has {value}, but {self.chosen.value} is chosen")
