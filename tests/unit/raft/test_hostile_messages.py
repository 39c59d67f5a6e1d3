"""`Raft.step(sender, message)` survives any field values, and committed entries do not change (T4, etcd #21518).

`Cluster(n)` has the real Raft nodes 1 to n, with disks and a network in memory. `settle` completes all writes and
delivers all messages without letting time pass, and `tick`, `elect` and `propose` end with it. The first leader has
term 1, and its empty entry has index 1. The `data` of a node lists the commands that it has applied. After
`propose("a")`, each log ends at index 2. Valid terms and indexes are below 2**62.

`Append` takes (term, previous index, previous term, entries, commit), and `Entry` takes (index, term, kind, data).
`AppendReply` takes (term, index, rejected, hint index, hint term), and `SnapshotMeta` takes (index, term, members). The
first field of every other message is its term too.
"""

from __future__ import annotations

import dataclasses
import random
from dataclasses import MISSING, fields
from typing import get_args

import pytest

from raftkv.raft import messages
from raftkv.raft.messages import (
    Append,
    AppendReply,
    Heartbeat,
    InstallSnapshot,
    Message,
    PreVoteReply,
    ReadIndexReply,
    TimeoutNow,
    Vote,
)
from raftkv.raft.types import ConfState, Entry, EntryKind, Role, SnapshotMeta
from tests.unit.raft.harness import Cluster

KINDS: list[type[Message]] = [getattr(messages, name) for name in messages.__all__ if name != "Message"]
NUMBERS = [0, 1, 2, 3, 4, 5, 9, 1000, (1 << 62) - 1, 1 << 62, 1 << 63, (1 << 64) - 1, 1 << 80, -1]


def garbage(chance: random.Random, kind: type[Message], terms: list[int]) -> Message:
    """Return a message of this kind with one of `terms`, and with random values in all other fields."""
    fields: dict[str, object] = {}
    for field in dataclasses.fields(kind):
        value: object
        match field.type:
            case "bool":
                value = chance.random() < 0.5
            case "tuple[Entry, ...]":
                first = chance.choice(NUMBERS)
                value = tuple(
                    Entry(first + at, chance.choice([1, 1, 2, 9]), chance.choice(list(EntryKind)), b"garbage")
                    for at in range(chance.randrange(4))
                )
            case "SnapshotMeta":
                # A plausible snapshot may rightly replace the log. So this one lists other members, and must be
                # refused.
                value = SnapshotMeta(chance.choice(NUMBERS), chance.choice(NUMBERS), ConfState((7, 8)))
            case _:
                value = chance.choice(terms if field.name == "term" else NUMBERS)
        fields[field.name] = value
    return kind(**fields)  # type: ignore[arg-type]


@pytest.mark.parametrize("role", ["leader", "follower", "candidate"])
def test_garbage(role: str) -> None:
    """A node gets 200 random messages from real and unknown senders.

    It raises nothing, and keeps what it has applied.
    """
    for seed in range(30):
        chance = random.Random(seed)
        cluster = Cluster(3, seed=seed)
        leader = cluster.elect(1)
        cluster.propose("a")
        cluster.tick(2)
        node = leader if role == "leader" else cluster[2]
        if role == "candidate":
            node.raft.become_candidate()
            cluster.work()
        state = list(node.state)
        for _ in range(200):
            # No message has a later term, which would simply make the node a follower.
            message = garbage(chance, chance.choice(KINDS), [node.raft.term, node.raft.term, 0])
            node.raft.step(chance.choice([1, 2, 3, 9, 0, -1, 1 << 64]), message)
            if chance.random() < 0.2:
                node.raft.tick()
            cluster.wire.clear()
            while node.take():
                pass
            while node.persist():
                pass
        assert node.state[: len(state)] == state


def test_terms_beyond_all_elections_are_ignored() -> None:
    """If a node adopted such a term, the next one might not fit its field, and no election could succeed any more."""
    cluster = Cluster(3)
    leader = cluster.elect(1)
    for kind in KINDS:
        leader.raft.step(2, garbage(random.Random(1), kind, [1 << 62, (1 << 64) - 1]))
        assert leader.raft.term == 1


@pytest.mark.parametrize(
    "message",
    [
        # The commit index is far beyond the log.
        Heartbeat(1, 1 << 63, 1),
        Append(1, 1, 1, (), 1 << 63),
        # The previous index cannot exist.
        Append(1, 1 << 63, 1, (), 5),
        Append(1, -1, 0, (), 5),
        # The entries leave a hole, are of a later term than their leader, or have a falling term.
        Append(1, 2, 1, (Entry(9, 1, EntryKind.NORMAL, b""),), 9),
        Append(1, 2, 1, (Entry(3, 99, EntryKind.NORMAL, b""),), 9),
        Append(1, 1, 1, (Entry(2, 1, EntryKind.NORMAL, b"x"), Entry(3, 0, EntryKind.NORMAL, b"x")), 9),
        # These refer to a log, a read or a campaign that the follower does not have.
        TimeoutNow(1, 1 << 63),
        ReadIndexReply(1, 3, 1 << 63),
        PreVoteReply(1 << 61, True),
        # The snapshot is of a later term than its sender, or has an index out of range.
        InstallSnapshot(1, SnapshotMeta(1 << 61, 99, ConfState((1, 2, 3)))),
        InstallSnapshot(1, SnapshotMeta(-1, 1, ConfState((1, 2, 3)))),
        InstallSnapshot(1, SnapshotMeta(1 << 62, 1, ConfState((1, 2, 3)))),
        InstallSnapshot(2, SnapshotMeta(1 << 62, 1, ConfState((1, 2, 3)))),
    ],
)
def test_a_follower_takes_nothing_impossible(message: Message) -> None:
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.propose("a")
    cluster.tick(2)
    before = cluster[2].log()
    cluster[2].raft.step(1, message)
    cluster.tick(3)
    assert cluster[2].log() == before
    assert cluster[2].raft.term == 1
    assert cluster[2].raft.commit == 2
    assert cluster[2].role == Role.FOLLOWER


@pytest.mark.parametrize(
    "message",
    [
        AppendReply(1, 1 << 63),
        AppendReply(1, -5),
        AppendReply(1, 1 << 63, True, 1 << 63, 1 << 63),
        AppendReply(1, 2, True, -7, 3),
        Vote(1, 1 << 63, 1 << 63),
        Heartbeat(1, 9, 9),
        TimeoutNow(1, 2),
    ],
)
def test_a_leader_takes_nothing_impossible(message: Message) -> None:
    """A follower sends impossible indexes, or messages that only a leader may send. The leader goes on as before."""
    cluster = Cluster(3)
    leader = cluster.elect(1)
    cluster.propose("a")
    leader.raft.step(2, message)
    cluster.tick(3)
    cluster.propose("b")
    cluster.tick(3)
    assert cluster.leader() is leader
    assert [node.data for node in cluster] == [[b"a", b"b"]] * 3


def test_a_field_that_is_left_out_means_the_same_as_on_the_wire() -> None:
    """Protobuf reads a missing field as 0 or False, so every default of a message must be one of those."""
    defaults = [field.default for kind in get_args(Message) for field in fields(kind) if field.default is not MISSING]
    assert set(defaults) == {0}
