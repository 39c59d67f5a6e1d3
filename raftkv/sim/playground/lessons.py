"""The lessons of `raftkv sim`. Figure numbers refer to the Raft paper, "In Search of an Understandable Consensus
Algorithm".

Each lesson runs a *script* on a *stage* (a simulated cluster). A script only injects faults, triggers timeouts and adds
narration. The nodes' reactions come from the real algorithm. A script is a generator. It yields a delay in milliseconds
to sleep, or a predicate to wait until that predicate is true.

The stage's timers and automatic clients are disabled until the script returns or calls `stage.end_script()`.

`stage.act(action, "n1,n2")` applies an action to the named nodes. Actions include "kill", "campaign", and the
network, disk and clock faults in `FAULTS`. The fault "cut" drops messages in one direction between two nodes.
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
from raftkv.sim.playground.raft import PAPER_CONFIG, RAFTKV_CONFIG, RaftStage
from raftkv.sim.playground.stage import FAULTS, Stage

Script = Iterator[float | Callable[[], object]]
ROUND_TRIP_MS = 50
"""A delay long enough for one request and its response."""


@dataclass(frozen=True, slots=True)
class Lesson:
    """One lesson. `make_stage` creates the simulation from a seed, and `script` controls that simulation."""

    title: str
    make_stage: Callable[[int], Stage]
    script: Callable[[Any], Script]
    # The minimum length of the run, in simulated time.
    length_ms: int


def _explain(stage: Stage, text: str) -> Script:
    """Add a line of narration, then wait briefly so that the line gets its own position on the timeline."""
    # With `major`, the web page highlights this line of narration.
    stage.narrate(text, major=True)
    yield 5


def _free_play(stage: Stage) -> Script:
    stage.end_script()
    yield from _explain(
        stage,
        "Five nodes start. The ring around each is its election timer. The first node to time out asks for votes. "
        "Pick a node at any time and break something.",
    )


def _random_faults(stage: Stage) -> Script:
    stage.end_script()
    yield from _explain(stage, "Random faults occur, as determined by the seed. All are healed after two seconds.")
    random = Random(stage.random.random())
    names = list(stage.process_states)
    while stage.now_ms < 2000:
        yield random.randint(20, 250)
        action = random.choice(("kill", "kill", "pause", "mend", "mend", "mend", *FAULTS))
        if action == "mend":
            # Undo all faults, including kills and pauses.
            _heal_all(stage)
        else:
            stage.act(action, ",".join(random.sample(names, 2 if action in ("partition", "cut") else 1)))
    _heal_all(stage)


def _heal_all(stage: Stage) -> None:
    stage.act("heal")
    for action in ("restart", "resume"):
        stage.act(action, ",".join(stage.process_states))


def _elect(stage: RaftStage, name: str) -> Script:
    """Make a node campaign until it is the leader. A restarted node may need an extra attempt to learn the term."""
    while not stage.leads(name):
        stage.act("campaign", name)
        yield ROUND_TRIP_MS


def _logs_equal(stage: RaftStage, leader: str) -> bool:
    running = [name for name, process_state in stage.process_states.items() if process_state == "up"]
    return all(stage.log_terms(name) == stage.log_terms(leader) for name in running)


# The logs of Figure 7, one per node. Each number is the term of an entry.
FIGURE_7_LOGS = (
    (1, 1, 1, 4, 4, 5, 5, 6, 6, 6),
    (1, 1, 1, 4, 4, 5, 5, 6, 6),
    (1, 1, 1, 4),
    (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6),
    (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7),
    (1, 1, 1, 4, 4, 4, 4),
    (1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3),
)


def _figure_7(stage: RaftStage) -> Script:
    yield from _explain(
        stage,
        "Crashes have left seven different logs. Compared with n1, nodes n2 and n3 are missing entries, n4 and n5 "
        "have extra entries, and n6 and n7 have both problems. This is Figure 7 of the Raft paper.",
    )
    yield ROUND_TRIP_MS
    stage.act("campaign", "n1")
    yield lambda: stage.leads("n1")
    yield from _explain(
        stage,
        "n4 and n5 refuse, because their logs are ahead, but n1 has a majority. It appends an entry of term 8. Then it "
        "looks for the last entry that each follower shares with it, and sends everything after that entry.",
    )
    yield lambda: _logs_equal(stage, "n1")
    yield from _explain(
        stage, "Every log now matches the leader's. No dropped entry was committed, so no client lost a write."
    )
    yield ROUND_TRIP_MS


def _drop_appends(stage: RaftStage, *, allowed_receivers: tuple[str, ...] = (), max_index: int = 0) -> None:
    """Drop all `Append` messages, except those that deliver the entries up to `max_index` to `allowed_receivers`.

    An allowed receiver also gets any append that it will reject because its log does not match. The leader needs those
    rejections to find out which entries the receiver lacks.
    """

    def should_drop(_: str, receiver: str, message: object) -> bool:
        if not isinstance(message, Append):
            return False
        logs_match = stage.raft(receiver).log.matches(message.prev_index, message.prev_term)
        return receiver not in allowed_receivers or (logs_match and message.prev_index >= max_index)

    stage.should_drop = should_drop


def _figure_8(stage: RaftStage, *, committed: bool) -> Script:
    """Play Figure 8. With `committed`, it ends in case (e), which commits entry 2. Otherwise it ends in case (d)."""
    yield from _explain(stage, "Is an entry safe once a majority has it? Watch entry 2 in the logs.")
    yield ROUND_TRIP_MS
    _drop_appends(stage, allowed_receivers=("n2",), max_index=2)
    yield from _elect(stage, "n1")
    yield lambda: stage.log_terms("n2") == [1, 2]
    yield from _explain(stage, "(a) n1 leads term 2. Its entry 2 has reached only n2.")
    stage.act("kill", "n1")
    _drop_appends(stage)
    yield from _elect(stage, "n5")
    yield lambda: stage.log_terms("n5") == [1, 3]
    yield from _explain(
        stage,
        "(b) n5 leads term 3 with the votes of n3 and n4. It has a different entry 2, which reaches no other node.",
    )
    stage.act("kill", "n5")
    stage.act("restart", "n1")
    _drop_appends(stage, allowed_receivers=("n2", "n3"), max_index=3 if committed else 2)
    yield ROUND_TRIP_MS
    yield from _elect(stage, "n1")
    # Wait until n3, whose node id is 3, has acknowledged entry 2.
    yield lambda: stage.raft("n1").progress[3].match >= 2
    yield from _explain(
        stage,
        "(c) n1 leads term 4 and has replicated its old entry 2 to n3. A majority now has the entry, but n1 does not "
        "commit it, because it is from an earlier term.",
    )
    if committed:
        yield lambda: stage.raft("n1").commit == 3
        yield from _explain(
            stage, "(d) This time, entry 3 of term 4 reaches a majority too. That commits both entries."
        )
    yield ROUND_TRIP_MS
    stage.act("kill", "n1")
    stage.act("restart", "n5")
    stage.should_drop = None
    yield ROUND_TRIP_MS
    if committed:
        for _ in range(2):
            stage.act("campaign", "n5")
            yield ROUND_TRIP_MS
        yield from _explain(stage, "n5 cannot win: n2 and n3 have a later entry and refuse. Entry 2 is safe forever.")
    else:
        yield from _elect(stage, "n5")
        yield lambda: _logs_equal(stage, "n5")
        yield from _explain(
            stage,
            "(d) n5 has won, because its last term, 3, is later than 2. It has overwritten entry 2, although a "
            "majority had it. This is why a leader counts replicas only to commit entries from its own term.",
        )
    yield ROUND_TRIP_MS


def _split_vote(stage: RaftStage) -> Script:
    stage.act("kill", "n5")
    yield from _explain(
        stage, "n5 is down, and the timers of n1 and n2 expire at the same moment. Each needs three votes."
    )
    yield ROUND_TRIP_MS
    stage.should_drop = lambda sender, receiver, _: (sender, receiver) in {("n1", "n3"), ("n2", "n4")}
    stage.act("campaign", "n1,n2")
    yield ROUND_TRIP_MS
    yield from _explain(
        stage,
        "Each candidate gets two votes. A node votes only once per term, so term 1 has no leader. "
        "Every node picks a random timeout.",
    )
    stage.end_script()
    # Wait until there is a leader.
    yield stage.cluster.leader
    yield from _explain(
        stage, "One node was quicker than the others this time. Randomness is all that Raft needs to break a tie."
    )


def _paxos(stage: PaxosStage) -> Script:
    yield from _explain(
        stage,
        "p1 wants tea, p2 wants coffee. Paxos has no leader: a value is chosen when two of three acceptors agree.",
    )
    stage.should_drop = lambda _, receiver, message: isinstance(message, paxos.Accept) and receiver == "a3"
    stage.act("campaign", "p1")
    # The proposer's `value` is set once a majority has promised.
    yield lambda: stage.proposers["p1"].value
    yield from _explain(
        stage, "Phase 1 is done: a majority will accept no proposal below number 1. In phase 2, p1 sends its value."
    )
    # `chosen` is set once a majority has accepted a proposal.
    yield lambda: stage.chosen
    stage.act("kill", "p1")
    yield from _explain(stage, "Tea is chosen, but p1 dies before finding out. No node knows about the choice.")
    yield ROUND_TRIP_MS
    stage.should_drop = None
    stage.act("campaign", "p2")
    yield lambda: stage.proposers["p2"].value
    yield from _explain(
        stage, "Any two majorities share an acceptor, so p2 finds out about tea and must give up coffee."
    )
    # `learned` is set once p2 knows the chosen value.
    yield lambda: stage.proposers["p2"].learned
    yield from _explain(
        stage, "Tea it is. Raft does the same for a whole log: a term is a proposal number, and an election is phase 1."
    )


# `logs`, `term` and `commit` set the nodes' initial logs (as lists of entry terms), term and commit index.
_FIVE_NODE_STAGE = partial(RaftStage, logs=[()] * 5, raft_config=RAFTKV_CONFIG)
# With PAPER_CONFIG, nodes skip pre-vote and send one entry per message.
_PAPER_STAGE = partial(RaftStage, raft_config=PAPER_CONFIG)
_FIGURE_8_STAGE = partial(_PAPER_STAGE, logs=[(1,)] * 5, term=1, commit=1)

LESSONS = {
    "raft": Lesson("Free play", _FIVE_NODE_STAGE, _free_play, length_ms=2000),
    "split-vote": Lesson("A split vote", partial(_PAPER_STAGE, logs=[()] * 5), _split_vote, length_ms=1000),
    "log-repair": Lesson(
        "Log repair: seven logs that differ",
        partial(_PAPER_STAGE, logs=FIGURE_7_LOGS, term=7),
        _figure_7,
        length_ms=450,
    ),
    "lost-entry": Lesson(
        "A lost entry: a majority is not enough", _FIGURE_8_STAGE, partial(_figure_8, committed=False), length_ms=740
    ),
    "safe-entry": Lesson(
        "A safe entry: what commits it", _FIGURE_8_STAGE, partial(_figure_8, committed=True), length_ms=1000
    ),
    "raft-chance": Lesson("Raft under random faults", _FIVE_NODE_STAGE, _random_faults, length_ms=3500),
    "paxos": Lesson("Paxos: tea or coffee", PaxosStage, _paxos, length_ms=220),
    "paxos-chance": Lesson("Paxos under random faults", PaxosStage, _random_faults, length_ms=3500),
}
LESSON_ALIASES = {"figure-7": "log-repair", "figure-8": "lost-entry", "figure-8e": "safe-entry"}
"""Alternative names of the lessons that replay a figure of the Raft paper."""
