"""The searches and their bounds. Within them, any message may be lost, repeated, delayed or overtaken."""

from __future__ import annotations

from dataclasses import replace

from raftkv.raft.config import RaftConfig
from raftkv.raft.messages import Heartbeat, HeartbeatReply, ReadIndex, Vote, VoteReply
from raftkv.raft.types import ConfChangeKind, NodeId
from tests.soak.search.explorer import Allow, Lose, Search, Settle
from tests.soak.search.node import Action, Setup

ALL, FOUR = (1, 2, 3), (1, 2, 3, 4)
VOTES = (Vote, VoteReply)
ADD, LEARNER, REMOVE, JOIN = ConfChangeKind


def do(node: NodeId, method: str, *arguments: object) -> Action:
    return Action(node, method, arguments)


def allow(times: int | None, method: str, nodes: tuple[NodeId, ...], *arguments: object) -> Allow:
    return Allow(times, tuple([do(node, method, *arguments) for node in nodes]))


# Node 1 leads term 1 of a new cluster. All nodes have applied its first entry and the founding change. That has
# taken two heartbeat rounds, which count towards `rounds_max`.
FORMED = (Settle(ALL), do(1, "time_out"), Settle(ALL), *(do(1, "heartbeat"), Settle(ALL)) * 2)
# An entry is committed on 1 and 2. Only node 1 knows that, and node 3 lacks the entry.
BARELY_COMMITTED = (do(1, "propose"), Settle((1, 2)), Lose())
# Figure 8 of the Raft paper: 1 and 3 each have an entry 3 of their own term, which nobody else has.
DIVERGED = (*FORMED, do(1, "propose"), Lose(), do(3, "time_out"), Settle(ALL, VOTES), Lose())
# The leader's reply to a read of node 3 is on its way.
READ_ANSWERED = (*FORMED, do(3, "read", 2), Settle(ALL, (ReadIndex, Heartbeat, HeartbeatReply)))
COMPACTED = (*FORMED, *BARELY_COMMITTED, do(1, "compact"))
ROLLED_BACK = (*FORMED, do(2, "back_up"), *BARELY_COMMITTED, do(2, "roll_back"))
# Nodes 2 and 3 have started from copies that lack a committed entry, and node 1 has restarted.
COPIED = (
    *(*FORMED, do(1, "propose"), Settle(ALL), do(2, "back_up"), do(3, "back_up")),
    *(*BARELY_COMMITTED, do(2, "restore_copy"), do(3, "restore_copy"), do(1, "restart"), Settle(ALL)),
)
WITH_LEARNER = (*FORMED, do(1, "change", (LEARNER, 4)), Settle(FOUR), do(1, "heartbeat"), Settle(FOUR))
FOUR_VOTERS = (*WITH_LEARNER, do(1, "change", (ADD, 4)), Settle(FOUR))
# The start of the bug in Ongaro's single-server changes: 1 has proposed to remove 4, and 2 has won without that entry.
RIVAL_CHANGES = (
    *FOUR_VOTERS,
    *(do(1, "change", (REMOVE, 4)), Lose()),
    *(do(2, "time_out"), Settle((2, 3, 4), VOTES), Settle((2, 3))),
)
# The rolled-back node has a new store and has become a learner. The leader's next heartbeat promotes it.
DEMOTED = (
    *ROLLED_BACK,
    *(Settle(ALL), do(1, "heartbeat"), Settle(ALL)),
    *(do(1, "change", (JOIN, 2)), Settle(ALL)),
)

PLAIN = Setup()
WITH_ADMISSION = Setup(has_admission_checks=True)
WITH_READS = Setup(has_reads=True)
WITH_FOUR = Setup(nodes=FOUR)
ONE_ENTRY_AT_A_TIME = Setup(config=replace(PLAIN.config, append_bytes_max=1))
SNAPSHOT_ENDS = Allow(None, (do(1, "end_snapshot", 3, True), do(1, "end_snapshot", 3, False)))

# Each of these takes about a second.
QUICK = (
    Search(
        "two candidates",
        PLAIN,
        FORMED,
        (allow(1, "time_out", (2,)), allow(1, "time_out", (3,)), allow(1, "restart", ALL)),
    ),
    Search(
        "the end of Figure 8",
        ONE_ENTRY_AT_A_TIME,
        (*DIVERGED, do(1, "time_out"), Settle(ALL, VOTES)),
        (allow(1, "time_out", (3,)),),
    ),
    Search("unsynced writes", Setup(slow_disks=ALL), FORMED, (allow(1, "propose", (1,)), allow(1, "restart", ALL))),
    Search(
        "a read across an election",
        WITH_READS,
        (*FORMED, *BARELY_COMMITTED),
        (allow(1, "time_out", (2,)), allow(1, "read", (1, 2))),
        rounds_max=3,
    ),
    Search(
        "a follower's reads across a crash",
        WITH_READS,
        READ_ANSWERED,
        (allow(1, "propose", (1,)), allow(1, "restart", (3,)), allow(1, "read", (3,))),
        rounds_max=4,
    ),
    Search(
        "a lost disk without admission checks",
        PLAIN,
        FORMED,
        (allow(1, "propose", (1,)), allow(1, "wipe", (2,)), allow(1, "time_out", (3,))),
    ),
    Search("a rolled-back disk", WITH_ADMISSION, ROLLED_BACK, (allow(1, "time_out", (2, 3)),)),
    Search(
        "two removals",
        Setup(slow_applies=(1,)),
        FORMED,
        (allow(1, "change", (1,), (REMOVE, 3)), allow(1, "change", (1,), (REMOVE, 2))),
    ),
    Search(
        "a new leader's change",
        PLAIN,
        (*FORMED, do(2, "time_out"), Settle((2, 3), VOTES)),
        (allow(1, "change", (1,), (REMOVE, 3)), allow(1, "change", (2,), (REMOVE, 1))),
    ),
    Search("a joint change", PLAIN, FORMED, (allow(1, "change", (1,), (LEARNER, 2), (REMOVE, 3)),)),
    Search("a snapshot", PLAIN, COMPACTED, (allow(1, "heartbeat", (1,)), allow(1, "time_out", (2,)), SNAPSHOT_ENDS)),
    Search(
        "an aborted transfer",
        PLAIN,
        FORMED,
        (allow(1, "propose", (1,)), allow(1, "transfer", (1,), 2), allow(1, "abort_transfer", (1,))),
    ),
)

SEARCHES = (
    *QUICK,
    Search("a bootstrap", WITH_ADMISSION, (Settle(ALL),), (allow(1, "time_out", (1,)), allow(1, "restart", (2,)))),
    Search("two elections and a write", PLAIN, FORMED, (allow(2, "time_out", ALL), allow(1, "propose", ALL))),
    Search("three elections", PLAIN, FORMED, (allow(3, "time_out", (2, 3)),)),
    Search("Figure 8", ONE_ENTRY_AT_A_TIME, DIVERGED, (allow(1, "time_out", (1,)), allow(1, "time_out", (3,)))),
    Search(
        "crashes during an election",
        Setup(slow_disks=ALL),
        FORMED,
        (allow(1, "propose", (1,)), allow(1, "time_out", ALL), allow(2, "restart", ALL)),
    ),
    Search(
        "pre-votes and thrifty replication",
        Setup(config=RaftConfig(thrifty_bytes_max=4096)),
        FORMED,
        (allow(1, "propose", (1,)), allow(2, "suspect", (2, 3)), allow(1, "time_out", (2, 3))),
    ),
    Search(
        "a follower's read across an election",
        WITH_READS,
        FORMED,
        (allow(1, "propose", (1,)), allow(1, "time_out", (2,)), allow(1, "read", (3,))),
        rounds_max=3,
    ),
    Search(
        "a crash during a snapshot",
        Setup(slow_disks=(3,)),
        COMPACTED,
        (allow(1, "heartbeat", (1,)), allow(1, "time_out", (2,)), allow(1, "restart", (3,)), SNAPSHOT_ENDS),
    ),
    Search(
        "the leader's removal",
        Setup(slow_applies=(2,)),
        FORMED,
        (allow(1, "change", (1,), (REMOVE, 1)), allow(1, "restart", (2,)), allow(1, "time_out", (3,))),
    ),
    Search(
        "a learner's promotion",
        WITH_FOUR,
        WITH_LEARNER,
        (allow(1, "change", (1,), (ADD, 4)), allow(1, "time_out", (4,))),
    ),
    Search("rival changes of four voters", WITH_FOUR, RIVAL_CHANGES, (allow(1, "change", (2,), (REMOVE, 1)),)),
    Search(
        "an election before a joint change commits",
        PLAIN,
        (*FORMED, do(1, "change", (LEARNER, 2), (REMOVE, 3))),
        (allow(1, "time_out", (2,)),),
    ),
    Search(
        "an election in a joint conf state",
        WITH_FOUR,
        (*WITH_LEARNER, do(1, "change", (ADD, 4), (REMOVE, 1)), Settle((1, 2)), Lose()),
        (allow(1, "time_out", (2,)),),
    ),
    Search(
        "a lost disk",
        WITH_ADMISSION,
        (*FORMED, *BARELY_COMMITTED),
        (allow(1, "wipe", (1, 2)), allow(1, "time_out", (2, 3))),
    ),
    Search("two copied disks", WITH_ADMISSION, COPIED, (allow(1, "time_out", (1, 2)),)),
    Search("a readmission", WITH_ADMISSION, DEMOTED, (allow(1, "heartbeat", (1,)), allow(1, "time_out", (2, 3)))),
)
