"""`Stage`, the base class of the Raft and Paxos simulations in the *playground*, a web page that shows small runs.

It handles time, message delivery and faults, and produces the recording that the web page plays back. Normally, timers
start the election campaigns, and automatic clients issue the writes. To demonstrate a particular scenario, a *script*
can trigger campaigns and writes instead.

Scripts rely on the order in which messages arrive. Messages therefore bypass `raftkv.sim.network`, whose delays vary
too much.
"""

from __future__ import annotations

import abc
from collections.abc import Callable, Sequence
from random import Random

from raftkv.dashboard.recording import Flight, NodeState, RecordedFault, RecordedStep, Recording, set_lags
from raftkv.sim.clock import UNITS_PER_TICK, Scheduler

UNITS_PER_MS = UNITS_PER_TICK // 10
"""Scheduler units in a millisecond."""
# The minimum and maximum latency of a message.
LATENCY_RANGE_MS = (12, 15)
# The extra latency under the "delay" fault.
DELAY_MS = 100
# The fraction of messages that are lost under the "drop" fault.
DROP_FRACTION = 0.3
# The normal duration of a disk write.
WRITE_MS = 1
# The duration of a disk write under the "slow-disk" fault.
SLOW_WRITE_MS = 100
# The rate of a node's clock under the "clock" fault.
FAST_CLOCK_RATE = 4.0

# For each kind of fault, the template of the *narration*, the text that tells the viewer what is happening.
FAULTS = {
    "partition": "{nodes} and the others cannot reach each other",
    "cut": "Messages from {first} to {last} are lost",
    "delay": f"Messages to and from {{nodes}} take {DELAY_MS} ms longer",
    "drop": f"{DROP_FRACTION:.0%} of the messages to and from {{nodes}} are lost",
    "slow-disk": f"The disk of {{nodes}} takes {SLOW_WRITE_MS} ms per write",
    "clock": f"The clock of {{nodes}} runs {FAST_CLOCK_RATE:g} times as fast",
}
# action -> (process states in which it applies, resulting state, narration template)
_NODE_ACTIONS = {
    "kill": (("up", "paused"), "down", "{} is killed"),
    "restart": (("down",), "up", "{} restarts from the data on its disk"),
    "pause": (("up",), "paused", "{} is paused"),
    "resume": (("paused",), "up", "{} resumes"),
    # "campaign" makes the node start an election.
    "campaign": (("up",), "up", ""),
    # "write" makes a client send a write to the node.
    "write": (("up",), "up", ""),
}
ACTIONS = (*_NODE_ACTIONS, *FAULTS, "heal")


class Stage(abc.ABC):
    """One simulation run. A subclass provides the nodes, and raises `InvariantViolation` when a check fails."""

    # Descriptions of the checked invariants, such as "At most one leader in a term".
    check_descriptions: tuple[str, ...]

    def __init__(self, seed: int, names: Sequence[str], scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.random = Random(f"{seed}/stage")
        # Maps each node's name to "up", "paused" or "down".
        self.process_states = dict.fromkeys(names, "up")
        self.faults: list[RecordedFault] = []
        self.recording = Recording(title="", start=0, end=0, states=[], faults=[], flights=[], steps=[])
        self.scripted = False
        """Whether a script controls campaigns and writes. If so, timers and automatic clients are suspended."""
        self.should_drop: Callable[[str, str, object], bool] | None = None
        """A script's message filter. It takes (sender, receiver, message) and returns True to drop the message."""
        # The last recorded state of each node, by name.
        self._recorded_states: dict[str, NodeState] = {}
        # (sender, receiver) -> the arrival time of the last message. Each link delivers its messages in order.
        self._last_arrival: dict[tuple[str, str], int] = {}

    @abc.abstractmethod
    def state_of(self, name: str) -> NodeState:
        """Return a node's current state for display."""

    @abc.abstractmethod
    def act_on_node(self, action: str, name: str) -> None:
        """Perform an action, such as "kill", on one node."""

    @abc.abstractmethod
    def conditions_changed(self) -> None:
        """Update the nodes after `faults`, `process_states` or `scripted` has changed."""

    @property
    def now_ms(self) -> float:
        """Simulated time."""
        return self.scheduler.now / UNITS_PER_MS

    def narrate(self, text: str, node: str = "", *, major: bool = False) -> None:
        """Add a line of narration (a *step*) to the recording. If `major` is set, the web page highlights the line."""
        self.recording["steps"].append(RecordedStep(at=self.now_ms, node=node, text=text, major=major))

    def record_states(self) -> None:
        """Record each node's state, if that state has changed since it was last recorded."""
        states = [
            self.state_of(name) | NodeState(name=name, process=process) for name, process in self.process_states.items()
        ]
        set_lags(states)
        for state in states:
            if state != self._recorded_states.get(state["name"]):
                self._recorded_states[state["name"]] = state
                self.recording["states"].append((self.now_ms, state))

    def end_script(self) -> None:
        """Leave scripted mode, and enable timers and automatic clients."""
        self.scripted = False
        self.should_drop = None
        self.conditions_changed()

    def has_fault(self, kind: str, name: str) -> bool:
        """Return whether the node is affected by a fault of this kind."""
        return any(fault["kind"] == kind and name in fault["nodes"] for fault in self.faults)

    def links_with(self, *kinds: str) -> set[tuple[str, str]]:
        """Return the links that have a fault of one of these kinds. A link is a (sender, receiver) pair."""
        return {link for fault in self.faults if fault["kind"] in kinds for link in fault["links"]}

    def send(self, link: tuple[str, str], message: object, kind: str, text: str, deliver: Callable[[], None]) -> None:
        """Call `deliver` when the message arrives, unless it is lost.

        The web page draws the message in the style `kind`, with `text` as its label. An empty `kind` hides the message.
        """
        sender, receiver = link
        latency_ms = self.random.uniform(*LATENCY_RANGE_MS) + (DELAY_MS if link in self.links_with("delay") else 0)
        arrival = max(self._last_arrival.get(link, 0), self.scheduler.now + int(latency_ms * UNITS_PER_MS))
        self._last_arrival[link] = arrival
        is_lost = link in self.links_with("drop") and self.random.random() < DROP_FRACTION
        is_lost = is_lost or (self.should_drop is not None and self.should_drop(sender, receiver, message))
        # A `Flight` records one message, so that the web page can draw it.
        flight = Flight(
            sender=sender, receiver=receiver, kind=kind, sent=self.now_ms, arrived=arrival / UNITS_PER_MS, text=text
        )
        if kind:
            self.recording["flights"].append(flight)

        def arrive() -> None:
            if is_lost or link in self.links_with("partition", "cut") or self.process_states[receiver] == "down":
                flight["lost"] = True
            else:
                deliver()

        self.scheduler.after(arrival - self.scheduler.now, arrive)

    def act(self, action: str, target: str = "") -> None:
        """Perform one of `ACTIONS`.

        Args:
            target: node names, such as "n1,n2". For "cut", pass the sender and the receiver, as in "n1:n2". For "heal",
                pass the id of a fault, or "" to heal all faults.
        Raises:
            ValueError: the action or the target does not exist.
        """
        if action == "heal":
            self._heal(target)
        elif action in FAULTS:
            self._add_fault(action, self._parse_target(target))
        elif action in _NODE_ACTIONS:
            allowed_states, new_state, text = _NODE_ACTIONS[action]
            for name in self._parse_target(target):
                if self.process_states[name] in allowed_states:
                    self.process_states[name] = new_state
                    if text:
                        # Do not highlight the action during a script, which highlights its own explanations instead.
                        self.narrate(text.format(name), name, major=not self.scripted)
                    self.act_on_node(action, name)
        else:
            raise ValueError(f"action: {action!r} is not one of {', '.join(ACTIONS)}")
        self.conditions_changed()

    def _parse_target(self, target: str) -> list[str]:
        names = target.replace(":", ",").split(",")
        if not set(names) <= self.process_states.keys():
            raise ValueError(f"target: {target!r} must name one or more of {', '.join(self.process_states)}")
        return names

    def _add_fault(self, kind: str, names: list[str]) -> None:
        links = [
            (sender, receiver)
            for sender in self.process_states
            for receiver in self.process_states
            if sender != receiver
        ]
        if kind == "cut":
            links = [link for link in links if link == (names[0], names[-1])]
        elif kind in ("partition", "delay", "drop"):
            links = [(sender, receiver) for sender, receiver in links if (sender in names) != (receiver in names)]
        else:
            links = []
        text = FAULTS[kind].format(nodes=", ".join(names), first=names[0], last=names[-1])
        fault = RecordedFault(id=len(self.recording["faults"]) + 1, kind=kind, text=text, nodes=names, links=links)
        self._set_faults([*self.faults, fault], text)

    def _heal(self, fault_id: str) -> None:
        remaining_faults = [fault for fault in self.faults if fault_id and str(fault["id"]) != fault_id]
        if remaining_faults != self.faults:
            self._set_faults(remaining_faults, "A fault is healed" if remaining_faults else "All faults are healed")

    def _set_faults(self, faults: list[RecordedFault], text: str) -> None:
        self.faults = faults
        self.recording["faults"].append((self.now_ms, faults))
        self.narrate(text, major=not self.scripted)
