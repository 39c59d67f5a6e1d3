"""What Raft and Paxos share in the playground: time, the way of a message, the faults, and the recording.

Messages do not travel by `raftkv.sim.network`, whose delays vary so widely that no script could count on an order.
"""

from __future__ import annotations

import abc
from collections.abc import Callable, Sequence
from random import Random

from raftkv.dashboard.recording import Fault, Flight, NodeState, Recording, Step
from raftkv.sim.clock import TICK, Scheduler

MS = TICK // 10
"""Scheduler units in a millisecond."""
FLIGHT_MS = (12, 15)
DELAY_MS = 100
DROP_SHARE = 0.3
DISK_MS, SLOW_DISK_MS = 1, 100
FAST_CLOCK = 4.0

FAULTS = {
    "partition": "{nodes} and the others do not hear each other",
    "cut": "Messages from {first} to {last} are lost",
    "delay": f"Messages to and from {{nodes}} take {DELAY_MS} ms longer",
    "drop": f"{DROP_SHARE:.0%} of the messages to and from {{nodes}} are lost",
    "slow-disk": f"The disk of {{nodes}} takes {SLOW_DISK_MS} ms for a write",
    "clock": f"The clock of {{nodes}} runs {FAST_CLOCK:g} times as fast",
}
# action: (the states of a process in which it has an effect, the state afterwards, its sentence)
_NODE_ACTIONS = {
    "kill": (("up", "paused"), "down", "{} is killed"),
    "restart": (("down",), "up", "{} starts again with what its disk has"),
    "pause": (("up",), "paused", "{} is paused"),
    "resume": (("paused",), "up", "{} goes on"),
    "campaign": (("up",), "up", ""),
    "write": (("up",), "up", ""),
}
ACTIONS = (*_NODE_ACTIONS, *FAULTS, "heal")


class Stage(abc.ABC):
    """One run. A subclass brings the nodes, and raises `Violation` when one of its `checks` fails."""

    checks: tuple[str, ...]

    def __init__(self, seed: int, names: Sequence[str], scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.random = Random(f"{seed}/stage")
        self.processes = dict.fromkeys(names, "up")
        self.faults: list[Fault] = []
        self.recording = Recording(title="", start=0, end=0, states=[], faults=[], flights=[], steps=[])
        self.scripted = False
        """Whether a script decides who campaigns and who writes. Timers and clients rest meanwhile."""
        self.loses: Callable[[str, str, object], bool] | None = None
        """Set by a script: whether to lose a message from one node to another."""
        self._recorded: dict[str, NodeState] = {}
        self._last_arrival: dict[tuple[str, str], int] = {}

    @abc.abstractmethod
    def state_of(self, name: str) -> NodeState:
        """A node as the page shows it now."""

    @abc.abstractmethod
    def act_on_node(self, action: str, name: str) -> None:
        """Carry out an action that concerns one node, such as "kill"."""

    @abc.abstractmethod
    def conditions_changed(self) -> None:
        """`faults`, `processes` or `scripted` have changed."""

    @property
    def now_ms(self) -> float:
        """Simulated time."""
        return self.scheduler.now / MS

    def tell(self, text: str, node: str = "", *, major: bool = False) -> None:
        """Add a step to the recording."""
        self.recording["steps"].append(Step(at=self.now_ms, node=node, text=text, major=major))

    def record_states(self) -> None:
        """Add the nodes that have changed to the recording."""
        for name, process in self.processes.items():
            state = self.state_of(name) | NodeState(name=name, process=process)
            if state != self._recorded.get(name):
                self._recorded[name] = state
                self.recording["states"].append((self.now_ms, state))

    def end_script(self) -> None:
        """Let timers and clients act from now on."""
        self.scripted, self.loses = False, None
        self.conditions_changed()

    def has_fault(self, kind: str, name: str) -> bool:
        """Whether a fault of this kind concerns the node."""
        return any(fault["kind"] == kind and name in fault["nodes"] for fault in self.faults)

    def links_with(self, *kinds: str) -> set[tuple[str, str]]:
        """The links that have a fault of one of these kinds."""
        return {link for fault in self.faults if fault["kind"] in kinds for link in fault["links"]}

    def send(self, link: tuple[str, str], message: object, kind: str, text: str, deliver: Callable[[], None]) -> None:
        """Call `deliver` when the message arrives, unless it is lost. `kind` and `text` are those of `Flight`."""
        sender, receiver = link
        took_ms = self.random.uniform(*FLIGHT_MS) + (DELAY_MS if link in self.links_with("delay") else 0)
        arrival = max(self._last_arrival.get(link, 0), self.scheduler.now + int(took_ms * MS))
        self._last_arrival[link] = arrival
        lost = link in self.links_with("drop") and self.random.random() < DROP_SHARE
        lost = lost or (self.loses is not None and self.loses(sender, receiver, message))
        flight = Flight(sender=sender, receiver=receiver, kind=kind, sent=self.now_ms, arrived=arrival / MS, text=text)
        if kind:
            self.recording["flights"].append(flight)

        def arrive() -> None:
            if lost or link in self.links_with("partition", "cut") or self.processes[receiver] == "down":
                flight["lost"] = True
            else:
                deliver()

        self.scheduler.after(arrival - self.scheduler.now, arrive)

    def act(self, action: str, target: str = "") -> None:
        """Carry out one of `ACTIONS`.

        Args:
            target: nodes such as "n1,n2". For "cut" it is "n1:n2"; for "heal" the id of a fault, or empty for all.
        Raises:
            ValueError: the action or the target does not exist.
        """
        if action == "heal":
            self._heal(target)
        elif action in FAULTS:
            self._add_fault(action, self._names_in(target))
        elif action in _NODE_ACTIONS:
            before, after, text = _NODE_ACTIONS[action]
            for name in self._names_in(target):
                if self.processes[name] in before:
                    self.processes[name] = after
                    if text:
                        self.tell(text.format(name), name, major=not self.scripted)
                    self.act_on_node(action, name)
        else:
            raise ValueError(f"action: {action!r} is not one of {', '.join(ACTIONS)}")
        self.conditions_changed()

    def _names_in(self, target: str) -> list[str]:
        names = target.replace(":", ",").split(",")
        if not set(names) <= self.processes.keys():
            raise ValueError(f"target: {target!r} must name nodes of {', '.join(self.processes)}")
        return names

    def _add_fault(self, kind: str, names: list[str]) -> None:
        links = [(one, other) for one in self.processes for other in self.processes if one != other]
        if kind == "cut":
            links = [link for link in links if link == (names[0], names[-1])]
        elif kind in ("partition", "delay", "drop"):
            links = [(one, other) for one, other in links if (one in names) != (other in names)]
        else:
            links = []
        text = FAULTS[kind].format(nodes=", ".join(names), first=names[0], last=names[-1])
        fault = Fault(id=len(self.recording["faults"]) + 1, kind=kind, text=text, nodes=names, links=links)
        self._set_faults([*self.faults, fault], text)

    def _heal(self, fault_id: str) -> None:
        kept = [fault for fault in self.faults if fault_id and str(fault["id"]) != fault_id]
        if kept != self.faults:
            self._set_faults(kept, "A fault is healed" if kept else "All faults are healed")

    def _set_faults(self, faults: list[Fault], text: str) -> None:
        self.faults = faults
        self.recording["faults"].append((self.now_ms, faults))
        self.tell(text, major=not self.scripted)
