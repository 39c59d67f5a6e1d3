"""The rules of the rendezvous, without I/O.

    agents/NAME    {"state": "waiting" | "running" | "closed", "round": the ID of its last round, or ""}
    round          {"id", "agents": the names in order of rank, "nodes_max", "master_addr", "master_port"}

A *round* is a group of torchrun agents whose workers run together. Each agent's key is attached to the agent's lease.
The agent of rank 0 writes the key `round`, and attaches it to its own lease. A member confirms a round by becoming
"running", and starts its workers once all members have confirmed. A round is *broken* when a member has left it or is
gone. The next round is formed only when no agent is running.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, Literal

from raftkv import Json, KeyValue

AGENTS: Final = "agents/"
ROUND: Final = "round"


@dataclass(frozen=True, slots=True)
class Agent:
    state: Literal["waiting", "running", "closed"]
    round: str


@dataclass(frozen=True, slots=True)
class Round:
    id: str
    agents: list[str]
    nodes_max: int
    master_addr: str
    master_port: int


class View:
    """The keys of a rendezvous at one revision."""

    def __init__(self, items: Iterable[KeyValue], revision: int) -> None:
        self.revision = revision
        self.round: Round | None = None
        self.agents: dict[str, Agent] = {}  # the oldest first
        self.written_at: dict[str, int] = {}
        agents = Json(Agent)
        for item in sorted(items, key=lambda item: item.create_revision):
            if item.key_text == ROUND:
                self.round = item.decode(Json(Round))
            elif item.key_text.startswith(AGENTS):
                name = item.key_text.removeprefix(AGENTS)
                self.agents[name] = item.decode(agents)
                self.written_at[name] = item.mod_revision

    def intact_round(self) -> Round | None:
        """Return the current round, or None if there is no round or one of its members has left it or is gone."""
        if self.round is None:
            return None
        for name in self.round.agents:
            agent = self.agents.get(name)
            if agent is None or (agent.round == self.round.id and agent.state != "running"):
                return None
        return self.round

    def is_confirmed(self, round: Round) -> bool:
        return all(self.agents.get(name) == Agent("running", round.id) for name in round.agents)

    def waiting(self) -> list[str]:
        return [name for name, agent in self.agents.items() if agent.state == "waiting"]

    def next_members(self, nodes_max: int) -> list[str]:
        """Return the names of the agents that would form the next round now, in order of rank.

        If more than `nodes_max` agents are waiting, those that arrived first are chosen.
        """
        if self.intact_round() or any(agent.state == "running" for agent in self.agents.values()):
            return []
        return sorted(self.waiting()[:nodes_max])

    def reasons_to_restart(self, round: Round) -> int:
        """Return the number of waiting agents that would fit into `round`, or at least 1 if it has lost a member."""
        newcomers = len(set(self.waiting()) - set(round.agents))
        if self.intact_round() != round:
            return max(newcomers, 1)
        return min(newcomers, round.nodes_max - len(round.agents))
