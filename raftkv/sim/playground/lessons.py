"""The lessons of `raftkv sim`. Figures are those of "In Search of an Understandable Consensus Algorithm".

A script only causes faults and timeouts, and comments. What the nodes do about them comes from the algorithm. It yields
what it waits for: a number of milliseconds, or a condition.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any

from raftkv.raft.messages import Append
from raftkv.sim.playground import paxos
from raftkv.sim.playground.paxos_stage import PaxosStage
from raftkv.sim.playground.raft import AS_IN_RAFTKV, AS_IN_THE_PAPER, RaftStage
from raftkv.sim.playground.stage import FAULTS, Stage

Script = Iterator[float | Callable[[], object]]
PAUSE_MS = 50
"""Long enough for a request and its answer."""


@dataclass(frozen=True, slots=True)
class Lesson:
    """A stage for a seed, and the script that plays on it."""

    title: str
    stage: Callable[[int], Stage]
    script: Callable[[Any], Script]
    length_ms: int


def _say(stage: Stage, text: str) -> Script:
    """A comment, with a moment of its own so that the reader can step to it."""
    stage.tell(text, major=True)
    yield 5


def _free_play(stage: Stage) -> Script:
    stage.end_script()
    yield from _say(
        stage,
        "Five nodes start. The ring around each is its election timer: the first to run out asks for votes. "
        "Pick a node at any moment, and break something.",
    )


def _chance(stage: Stage) -> Script:
    stage.end_script()
    yield from _say(stage, "The seed draws a fault every now and then, and heals all after two seconds.")
    random, names = Random(stage.random.random()), list(stage.processes)
    while stage.now_ms < 2000:
        yield random.randint(20, 250)
        action = random.choice(("kill", "kill", "pause", "mend", "mend", "mend", *FAULTS))
        if action == "mend":
            _mend(stage)
        else:
            stage.act(action, ",".join(random.sample(names, 2 if action in ("partition", "cut") else 1)))
    _mend(stage)


def _mend(stage: Stage) -> None:
    stage.act("heal")
    for action in ("restart", "resume"):
        stage.act(action, ",".join(stage.processes))


def _elect(stage: RaftStage, name: str) -> Script:
    """Let the timer of a node run out until it leads. A node that was down first has to learn the latest term."""
    while not stage.leads(name):
        stage.act("campaign", name)
        yield PAUSE_MS


def _logs_equal(stage: RaftStage, leader: str) -> bool:
    running = [name for name, process in stage.processes.items() if process == "up"]
    return all(stage.log_of(name) == stage.log_of(leader) for name in running)


FIGURE_7 = (
    (1, 1, 1, 4, 4, 5, 5, 6, 6, 6),
    (1, 1, 1, 4, 4, 5, 5, 6, 6),
    (1, 1, 1, 4),
    (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6),
    (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7),
    (1, 1, 1, 4, 4, 4, 4),
    (1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3),
)


def _figure_7(stage: RaftStage) -> Script:
    yield from _say(
        stage,
        "Crashes have left seven different logs. Compared with n1, the nodes n2 and n3 lack entries, n4 and n5 have "
        "too many, and n6 and n7 do both. They are (a) to (f) in the paper.",
    )
    yield PAUSE_MS
    stage.act("campaign", "n1")
    yield lambda: stage.leads("n1")
    yield from _say(
        stage,
        "n4 and n5 refuse, because their logs are ahead, but n1 has a majority. It appends an entry of term 8. Then it "
        "looks for the last entry that each follower shares with it, and sends all that comes after.",
    )
    yield lambda: _logs_equal(stage, "n1")
    yield from _say(stage, "Every log is now the leader's. No dropped entry was committed, so no client lost a write.")
    yield PAUSE_MS


def _lose_appends(stage: RaftStage, *, but_to: tuple[str, ...] = (), up_to: int = 0) -> None:
    """Lose all entries, except those up to an index on their way to some nodes.

    An append that the receiver will refuse arrives too, so that the leader learns what the receiver lacks.
    """

    def loses(_: str, receiver: str, message: object) -> bool:
        if not isinstance(message, Append):
            return False
        fits = stage.raft(receiver).log.matches(message.prev_index, message.prev_term)
        return receiver not in but_to or (fits and message.prev_index >= up_to)

    stage.loses = loses


def _figure_8(stage: RaftStage, *, committed: bool) -> Script:
    yield from _say(stage, "Is an entry safe once a majority has it? Watch entry 2 in the logs.")
    yield PAUSE_MS
    _lose_appends(stage, but_to=("n2",), up_to=2)
    yield from _elect(stage, "n1")
    yield lambda: stage.log_of("n2") == [1, 2]
    yield from _say(stage, "(a) n1 leads term 2. Its entry 2 has reached only n2.")
    stage.act("kill", "n1")
    _lose_appends(stage)
    yield from _elect(stage, "n5")
    yield lambda: stage.log_of("n5") == [1, 3]
    yield from _say(
        stage, "(b) n5 leads term 3 with the votes of n3 and n4. It has another entry 2, which stays there."
    )
    stage.act("kill", "n5")
    stage.act("restart", "n1")
    _lose_appends(stage, but_to=("n2", "n3"), up_to=3 if committed else 2)
    yield PAUSE_MS
    yield from _elect(stage, "n1")
    yield lambda: stage.raft("n1").progress[3].match >= 2
    yield from _say(
        stage,
        "(c) n1 leads term 4, and has brought its old entry 2 to n3. A majority has it now. Yet n1 does not commit it, "
        "because it is of an earlier term.",
    )
    if committed:
        yield lambda: stage.raft("n1").commit == 3
        yield from _say(stage, "(e) This time, entry 3 of term 4 reaches a majority too. That commits both entries.")
    yield PAUSE_MS
    stage.act("kill", "n1")
    stage.act("restart", "n5")
    stage.loses = None
    yield PAUSE_MS
    if committed:
        for _ in range(2):
            stage.act("campaign", "n5")
            yield PAUSE_MS
        yield from _say(stage, "n5 cannot win: n2 and n3 have a later entry and refuse. Entry 2 is safe for ever.")
    else:
        yield from _elect(stage, "n5")
        yield lambda: _logs_equal(stage, "n5")
        yield from _say(
            stage,
            "(d) n5 has won, because its last term, 3, is later than 2. It has overwritten entry 2, although a "
            "majority had it. This is why a leader commits by counting only the entries of its own term.",
        )
    yield PAUSE_MS


def _split_vote(stage: RaftStage) -> Script:
    stage.act("kill", "n5")
    yield from _say(
        stage, "n5 is down, and the timers of n1 and n2 run out at the same moment. Each needs three votes."
    )
    yield PAUSE_MS
    stage.loses = lambda sender, receiver, _: (sender, receiver) in {("n1", "n3"), ("n2", "n4")}
    stage.act("campaign", "n1,n2")
    yield PAUSE_MS
    yield from _say(
        stage, "Two votes each, and a node votes only once in a term: term 1 gets no leader. All draw a random timeout."
    )
    stage.end_script()
    yield stage.cluster.leader
    yield from _say(
        stage, "One node was quicker than the others this time. Chance is all that Raft needs to end a tie."
    )


def _paxos(stage: PaxosStage) -> Script:
    yield from _say(
        stage,
        "p1 wants tea, p2 wants coffee. Paxos has no leader: a value is chosen when two of three acceptors agree.",
    )
    stage.loses = lambda _, receiver, message: isinstance(message, paxos.Accept) and receiver == "a3"
    stage.act("campaign", "p1")
    yield lambda: stage.proposers["p1"].value
    yield from _say(stage, "Phase 1 is done: a majority will accept nothing below 1. In phase 2, p1 sends its value.")
    yield lambda: stage.chosen
    stage.act("kill", "p1")
    yield from _say(stage, "Tea is chosen, but p1 dies before it hears that. No node knows of the choice.")
    yield PAUSE_MS
    stage.loses = None
    stage.act("campaign", "p2")
    yield lambda: stage.proposers["p2"].value
    yield from _say(stage, "Any two majorities share an acceptor, so p2 has heard of tea. It must give up coffee.")
    yield lambda: stage.proposers["p2"].learned
    yield from _say(
        stage, "Tea it is. Raft does the same for a whole log: a term is a number, and an election is phase 1."
    )


_FIVE_NODES = partial(RaftStage, logs=[()] * 5, rules=AS_IN_RAFTKV)
_PAPER = partial(RaftStage, rules=AS_IN_THE_PAPER)
_FIGURE_8 = partial(_PAPER, logs=[(1,)] * 5, term=1, commit=1)

LESSONS = {
    "raft": Lesson("Free play", _FIVE_NODES, _free_play, 2000),
    "split-vote": Lesson("A split vote", partial(_PAPER, logs=[()] * 5), _split_vote, 1000),
    "figure-7": Lesson("Figure 7: logs that differ", partial(_PAPER, logs=FIGURE_7, term=7), _figure_7, 450),
    "figure-8": Lesson("Figure 8: a majority is not enough", _FIGURE_8, partial(_figure_8, committed=False), 740),
    "figure-8e": Lesson("Figure 8 (e): what is enough", _FIGURE_8, partial(_figure_8, committed=True), 1000),
    "raft-chance": Lesson("Raft under random faults", _FIVE_NODES, _chance, 3500),
    "paxos": Lesson("Paxos: tea or coffee", PaxosStage, _paxos, 220),
    "paxos-chance": Lesson("Paxos under random faults", PaxosStage, _chance, 3500),
}
