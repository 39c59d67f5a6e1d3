"""The Ready: what a node may send when, and what does not count before it is on disk.

`raft.step(sender, message)` injects a message, and `raft.ready()` takes what the node wants to write, send and apply.
Its `messages` may be sent at once, and its `messages_when_durable` only after the writes so far.
`raft.persisted(ready.number)` reports such a write as done, and `log.stable` is the last durable index. `Append` takes
(term, previous index, previous term, entries, commit), `Heartbeat` takes (term, commit, round), and `Vote` takes (term,
last index, last term).

`Cluster(n)` has the real Raft nodes 1 to n, with disks and a network in memory. `settle` completes all writes and
delivers all messages without letting time pass, and `tick`, `elect` and `propose` end with it. A node with `slow_disk`
finishes a write only when the test calls `persist`. The first leader has term 1, and its empty entry has index 1. The
`data` of a node lists the commands that it has applied.
"""

from __future__ import annotations

import pytest

from raftkv.raft.messages import Append, AppendReply, Heartbeat, PreVoteReply, Vote, VoteReply
from raftkv.raft.ready import Ready
from raftkv.raft.types import Entry, EntryKind, Role
from tests.unit.raft.harness import Cluster


def entry(index: int, term: int, data: bytes = b"") -> Entry:
    return Entry(index, term, EntryKind.NORMAL, data)


def acknowledged(ready: Ready, *, after: bool) -> list[int]:
    """Return the indexes that a Ready acknowledges at once, or with `after`, those that it
    acknowledges after the write.
    """
    messages = ready.messages_when_durable if after else ready.messages
    return [message.index for _, message in messages if isinstance(message, AppendReply) and not message.rejected]


def test_a_candidate_asks_for_votes_once_its_own_is_durable() -> None:
    """Pre-votes need no write, but vote requests wait for one.

    Even with all other votes, the node leads only after it.
    """
    cluster = Cluster(3)
    raft = cluster[1].raft
    raft.campaign()
    assert [type(message).__name__ for _, message in raft.ready().messages] == ["PreVote", "PreVote"]
    raft.step(2, PreVoteReply(1, True))
    ready = raft.ready()
    assert ready.messages == ()
    assert [type(message).__name__ for _, message in ready.messages_when_durable] == ["Vote", "Vote"]
    assert ready.must_sync
    raft.step(2, VoteReply(1, True))
    raft.step(3, VoteReply(1, True))
    assert raft.role is Role.CANDIDATE
    raft.persisted(ready.number)
    assert raft.role is Role.LEADER


def test_a_single_voter_waits_for_its_disk_too() -> None:
    """A sole voter neither leads nor commits before its own write is durable (etcd #14370)."""
    cluster = Cluster(1)
    node = cluster[1]
    node.slow_disk = True
    cluster.tick()
    assert node.role is Role.CANDIDATE
    node.persist()
    cluster.settle()
    node.raft.propose([b"a"])
    cluster.settle()
    assert node.raft.commit == 0
    assert node.data == []
    node.persist()
    cluster.settle()
    node.persist()
    cluster.settle()
    assert node.raft.commit == 2
    assert node.data == [b"a"]


def test_the_leader_sends_while_its_own_disk_works() -> None:
    """Ongaro 10.2.1. The leader does not count itself before its own write is done."""
    cluster = Cluster(3)
    leader = cluster.elect(1)
    leader.slow_disk = True
    cluster[3].crash()
    cluster.propose("a")
    assert cluster[2].raft.log.stable == 2
    assert leader.raft.commit == 1
    leader.persist()
    cluster.settle()
    assert leader.raft.commit == 2


def test_an_entry_may_be_committed_before_it_is_on_the_leaders_disk_but_not_applied_there() -> None:
    """Ongaro 10.2.1: the majority need not include the leader."""
    cluster = Cluster(3)
    leader = cluster.elect(1)
    leader.slow_disk = True
    cluster.propose("a")
    assert leader.raft.commit == 2
    assert leader.data == []
    leader.persist()
    cluster.settle()
    assert leader.data == [b"a"]


def test_an_acknowledgement_waits_only_for_the_write_of_its_entries() -> None:
    cluster = Cluster(3)
    cluster.elect(1)
    raft = cluster[2].raft
    raft.step(1, Append(1, 1, 1, (entry(2, 1),), 1))
    ready = raft.ready()
    assert acknowledged(ready, after=False) == []
    assert acknowledged(ready, after=True) == [2]
    # Entry 1 is durable, so its acknowledgement and the reply to a heartbeat do not wait for the write of entry 2.
    raft.step(1, Append(1, 0, 0, (), 1))
    raft.step(1, Heartbeat(1, 1, 7))
    ready_2 = raft.ready()
    assert acknowledged(ready_2, after=False) == [1]
    assert ready_2.messages_when_durable == ()
    raft.persisted(ready.number)
    raft.step(1, Append(1, 1, 1, (entry(2, 1),), 1))
    assert acknowledged(raft.ready(), after=False) == [2]


def test_nothing_is_sent_in_a_term_that_is_not_durable() -> None:
    """Replies wait for the write of a new term, also those of a later Ready that writes nothing itself (R14)."""
    cluster = Cluster(3)
    raft = cluster[2].raft
    raft.step(1, Heartbeat(4, 0, 1))
    first = raft.ready()
    raft.step(1, Heartbeat(4, 0, 2))
    second = raft.ready()
    assert first.messages == ()
    assert second.messages == ()
    assert len(first.messages_when_durable) == len(second.messages_when_durable) == 1
    assert not second.must_sync
    raft.persisted(first.number)
    raft.step(1, Heartbeat(4, 0, 3))
    assert len(raft.ready().messages) == 1


def test_an_older_write_makes_no_replaced_entry_durable() -> None:
    """Entries 2 and 3 are written, replaced and written again, and all three writes are pending.

    The first write must not make them count as durable, because the second one removes them from the disk again.
    """
    cluster = Cluster(5)
    raft = cluster[1].raft
    raft.step(2, Append(2, 0, 0, (entry(1, 1), entry(2, 2), entry(3, 2)), 0))
    first = raft.ready()
    raft.step(3, Append(3, 1, 1, (entry(2, 3),), 0))
    second = raft.ready()
    raft.step(4, Append(4, 1, 1, (entry(2, 2), entry(3, 2), entry(4, 4)), 4))
    third = raft.ready()
    raft.persisted(first.number)
    assert raft.log.stable == 1
    raft.step(4, Append(4, 3, 2, (), 4))
    ready = raft.ready()
    assert acknowledged(ready, after=False) == []
    raft.persisted(second.number)
    assert raft.log.stable == 1
    raft.persisted(third.number)
    assert raft.log.stable == 4


def test_several_readys_may_be_reported_at_once() -> None:
    cluster = Cluster(3)
    raft = cluster[1].raft
    for index in range(1, 4):
        raft.step(2, Append(1, index - 1, 1 if index > 1 else 0, (entry(index, 1),), 0))
        last = raft.ready()
    raft.persisted(last.number)
    assert raft.log.stable == 3


def test_a_reply_does_not_wait_for_a_write_that_has_ended() -> None:
    """If the write ends before the Ready is taken, the reply need not wait."""
    cluster = Cluster(3)
    raft = cluster[1].raft
    raft.step(2, Append(1, 0, 0, (entry(1, 1),), 0))
    ready = raft.ready()
    raft.step(2, Append(1, 0, 0, (entry(1, 1),), 0))
    raft.persisted(ready.number)
    ready = raft.ready()
    assert acknowledged(ready, after=False) == [1]
    assert ready.messages_when_durable == ()


@pytest.mark.parametrize(("is_transfer", "vote"), [(True, 3), (False, 0)], ids=["granted", "ignored"])
def test_a_vote_and_the_truncation_of_a_suffix_are_one_write(is_transfer: bool, vote: int) -> None:
    """One Ready has the new term, the vote, and the entry that replaces the old suffix (rule Z4).

    The node still hears its leader, so it grants its vote only if the election belongs to a transfer.
    """
    cluster = Cluster(3)
    raft = cluster[1].raft
    raft.step(2, Append(1, 0, 0, (entry(1, 1), entry(2, 1, b"old")), 0))
    cluster.work()
    raft.step(3, Vote(2, 9, 9, transfer=is_transfer))
    raft.step(3, Append(2, 1, 1, (entry(2, 2, b"new"),), 0))
    ready = raft.ready()
    assert ready.hard_state is not None
    assert ready.hard_state.term == 2
    assert ready.hard_state.vote == vote
    assert [found.data for found in ready.entries] == [b"new"]


def test_there_is_no_ready_when_there_is_nothing_to_do() -> None:
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.tick(3)
    assert not any(node.raft.has_ready() for node in cluster)


def test_a_new_term_alone_is_reason_for_a_ready() -> None:
    raft = Cluster(3)[1].raft
    raft.step(2, VoteReply(5, granted=False))
    assert raft.has_ready()
    assert raft.ready().hard_state.term == 5


def test_a_reply_that_waits_for_an_earlier_write_alone_is_reason_for_a_ready() -> None:
    raft = Cluster(3)[1].raft
    append = Append(1, 0, 0, (Entry(1, 1, EntryKind.NORMAL, b""),), 0)
    raft.step(2, append)
    raft.ready()
    assert not raft.has_ready()
    raft.step(2, append)
    assert raft.has_ready()
    assert raft.ready().messages_when_durable == ((2, AppendReply(1, 1)),)
