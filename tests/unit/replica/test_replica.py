"""What a `Replica` does, in which order, and which answers its callers get.

`Table(n)` has the real replicas 1 to n, with fake disks, a fake network and a fake state machine. Nothing happens by
itself. A node's `turn()` queues its messages in `out` and its writes in `writes`, `disk()` finishes the writes, and
`work()` does both. `deliver(kinds)` passes the queued messages on, and `settle()` repeats all this without letting time
pass. The nodes in `cut` are frozen and unreachable. A heartbeat is due on every tick, and an election after 10.

`propose(payload)` uses the payload as the caller's identity too. `answered()` lists the callers that got a result,
`unknown` those whose outcome is unknown, and `reads` those whose read may be served. `payloads()` lists the commands of
each applied entry. A follower sends its commands to the leader in a `Forward(term, incarnation, commands)`.

While a node has commands in flight, it holds new ones back to batch them, until the next tick.
"""

from __future__ import annotations

import pytest

from raftkv.raft.config import RaftConfig
from raftkv.raft.messages import Append, AppendReply, Heartbeat, InstallSnapshot, ReadIndex, Vote, VoteReply
from raftkv.raft.types import ConfState, Entry, EntryKind, Role, SnapshotMeta
from raftkv.replica.effects import Forward, PeerMessage
from raftkv.replica.replica import ENTRIES_IN_FLIGHT_MAX, FORGET_TICKS, Replica
from raftkv.state.commands import Command, decode_batch
from tests.unit.replica import nodes
from tests.unit.replica.nodes import SteppedReplica, Table


def pending_count(replica):
    """Count commands and reads, with those that are abandoned and not purged yet."""
    return len(replica._proposals) + len(replica._reads)


@pytest.fixture
def three() -> Table:
    """Three nodes, led by node 1."""
    table = Table(3)
    table.elect(1)
    return table


# Order.


def test_a_vote_leaves_only_when_it_is_durable() -> None:
    node = SteppedReplica(1, (1, 2, 3))
    node.replica.receive(2, Vote(5, 0, 0))
    (effects,) = node.turn()
    assert effects.persist is not None
    assert effects.persist.hard_state is not None
    assert effects.persist.hard_state.term == 5
    assert effects.persist.hard_state.vote == 2
    assert node.out == []
    node.disk()
    node.turn()
    assert node.out == [(2, VoteReply(5, True))]


def test_an_acknowledgement_leaves_only_when_the_entries_are_durable(three: Table) -> None:
    three[1].propose(b"a")
    three[1].turn()
    three.deliver(Append)
    three[2].turn()
    assert not [message for _, message in three[2].out if isinstance(message, AppendReply)]
    three[2].disk()
    three[2].turn()
    assert [message for _, message in three[2].out if isinstance(message, AppendReply)]


def test_acknowledgements_wait_for_their_own_write_only(three: Table) -> None:
    follower = three[2]
    term = three[1].raft.term
    last = follower.raft.log.last
    last_term = follower.raft.log.last_term
    one = Entry(last + 1, term, EntryKind.NORMAL, b"")
    two = Entry(last + 2, term, EntryKind.NORMAL, b"")
    follower.out.clear()
    follower.replica.receive(1, Append(term, last, last_term, (one,), 0))
    follower.turn()
    follower.replica.receive(1, Append(term, last + 1, term, (two,), 0))
    follower.turn()
    assert len(follower.writes) == 2
    follower.disk(1)
    follower.turn()
    assert [message.index for _, message in follower.out if isinstance(message, AppendReply)] == [last + 1]
    follower.disk(1)
    follower.turn()
    assert [message.index for _, message in follower.out if isinstance(message, AppendReply)] == [last + 1, last + 2]


def test_the_leader_sends_while_its_own_write_is_under_way(three: Table) -> None:
    leader = three[1]
    leader.propose(b"a")
    (effects,) = leader.turn()
    assert effects.persist is not None
    assert sorted(to for to, message in effects.send if isinstance(message, Append)) == [2, 3]


def test_the_leader_counts_itself_only_when_its_own_write_is_done(three: Table) -> None:
    three.cut = {3}
    leader = three[1]
    follower = three[2]
    leader.propose(b"a")
    leader.turn()
    three.deliver()
    follower.work()
    three.deliver()
    # The leader has the acknowledgement of node 2, but its own write is not finished.
    leader.turn()
    assert leader.raft.commit < leader.raft.log.last
    assert leader.answered() == []
    leader.disk()
    leader.turn()
    assert leader.answered() == [b"a"]


def test_a_single_node_applies_only_what_is_durable() -> None:
    node = SteppedReplica(1, (1,))
    # The node elects itself.
    node.replica.tick()
    node.work()
    node.replica.tick()
    node.work()
    node.propose(b"a")
    node.turn()
    assert node.answered() == []
    node.disk()
    node.turn()
    assert node.answered() == [b"a"]


# Batches.


def test_all_waiting_commands_share_one_entry(three: Table) -> None:
    for payload in (b"a", b"b"):
        three[2].propose(payload)
    three[3].propose(b"c")
    three[2].turn()
    three[3].turn()
    three.deliver(Forward)
    three[1].propose(b"d")
    three.settle()
    assert three[1].payloads() == [[b"a", b"b", b"c", b"d"]]
    assert three[2].answered() == [b"a", b"b"]
    assert three[3].answered() == [b"c"]


def test_followers_are_told_of_a_commit_within_two_ticks_unless_an_append_carries_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Heartbeats are 20 ticks apart here, but a watch on a follower must not wait that long for a single write."""
    slow_heartbeats = RaftConfig(heartbeat_ticks=20, election_ticks=100, disk_stall_ticks=1000)
    monkeypatch.setattr(nodes, "CONFIG", slow_heartbeats)
    table = Table(3)
    leader = table.elect(1)
    table.tick(3)
    leader.propose(b"a")
    table.settle()
    assert leader.payloads() == [[b"a"]]
    assert [table[id].payloads() for id in (2, 3)] == [[], []]
    table.tick(2)
    assert [table[id].payloads() for id in (2, 3)] == [[[b"a"]], [[b"a"]]]

    heartbeats: list[PeerMessage] = []
    # With one write in each tick, each append carries the previous commit, so no extra message is needed.
    for payload in (b"b", b"c", b"d", b"e"):
        leader.propose(payload)
        leader.turn()
        heartbeats += [message for _, message in leader.out if isinstance(message, Heartbeat)]
        table.settle()
        leader.replica.tick()
        leader.turn()
        heartbeats += [message for _, message in leader.out if isinstance(message, Heartbeat)]
        table.settle()
    assert heartbeats == []


def test_commands_wait_while_an_entry_is_under_way(three: Table) -> None:
    leader = three[1]
    leader.propose(b"a")
    leader.turn()
    for payload in (b"b", b"c"):
        leader.propose(payload)
        leader.turn()
    assert len(leader.writes) == 1
    three.settle()
    assert leader.payloads() == [[b"a"], [b"b", b"c"]]


def test_commands_wait_while_forwarded_ones_are_under_way(three: Table) -> None:
    follower = three[2]
    for payload in (b"a", b"b", b"c"):
        follower.propose(payload)
        follower.turn()
    assert [[c.payload for c in forward.commands] for forward in follower.forwards()] == [[b"a"]]
    three.settle()
    assert follower.payloads() == [[b"a"], [b"b", b"c"]]


@pytest.mark.parametrize("node_id", [1, 2], ids=["leader", "follower"])
def test_commands_do_not_wait_for_a_slow_round_trip(three: Table, node_id: int) -> None:
    """Nothing is delivered. A command is sent at once if it is the first, or the first after a tick."""
    node = three[node_id]
    sent_counts = []
    for number in range(5):
        node.propose(b"%d" % number)
        node.turn()
        sent_counts.append(len(node.writes if node_id == 1 else node.forwards()))
        if number % 2:
            node.replica.tick()
    assert sent_counts == [1, 1, 2, 2, 3]
    three.settle()
    assert node.answered() == [b"0", b"1", b"2", b"3", b"4"]


def test_abandoned_commands_do_not_pile_up_behind_a_leader_that_commits_nothing(three: Table) -> None:
    """A follower stops forwarding after `ENTRIES_IN_FLIGHT_MAX` messages, and starts again once entries are applied."""
    follower = three[2]

    def count_forwards_of_callers_that_time_out() -> int:
        for _ in range(FORGET_TICKS):  # only heartbeats are delivered
            follower.replica.receive(1, Heartbeat(follower.raft.term, commit=0, token=0))
            pending = follower.replica.propose(1, b"", object())
            follower.turn()
            follower.replica.abandon(pending)
            follower.replica.tick()
        return len(follower.forwards())

    assert count_forwards_of_callers_that_time_out() == ENTRIES_IN_FLIGHT_MAX
    three.settle()  # the leader commits again
    assert pending_count(follower.replica) == 0
    assert count_forwards_of_callers_that_time_out() == ENTRIES_IN_FLIGHT_MAX


def test_many_commands_do_not_wait() -> None:
    """A batch of `batch_commands_min` commands is proposed without waiting for the entries in flight."""
    table = Table(3, batch_commands_min=2, entries_in_flight_max=3)
    leader = table.elect(1)
    for number in range(8):
        leader.propose(b"%d" % number)
        leader.turn()
    # The first is proposed at once, the next ones in pairs, until three entries are under way.
    assert len(leader.writes) == 3
    table.settle()
    assert leader.payloads() == [[b"0"], [b"1", b"2"], [b"3", b"4"], [b"5", b"6", b"7"]]


def test_entries_and_forwarded_messages_are_cut_by_bytes() -> None:
    """Without a leader, any number of commands may gather. A peer would not accept all of them in one message."""
    table = Table(3, entry_bytes_max=10)
    for number in range(5):
        table[2].propose(b"x" * 4 + b"%d" % number)
    table[2].propose(b"y" * 50)
    table.elect(1)
    sizes = [[sum(len(p) for _, _, p in g.commands) for g in decode_batch(e.data)] for e in table[1].entries]
    # Two commands of 5 bytes fill an entry, and the one of 50 bytes gets an entry of its own.
    assert [sum(size) for size in sizes if size] == [10, 10, 5, 50]
    assert len(table[2].answered()) == 6


# Callers.


def test_without_a_leader_commands_wait() -> None:
    table = Table(3)
    table[2].propose(b"a")
    table.settle()
    assert table[2].out == []
    table.elect(1)
    assert table[2].answered() == [b"a"]


def test_a_command_that_is_abandoned_before_it_is_sent_never_gets_into_the_log() -> None:
    table = Table(3)
    pending = table[2].replica.propose(1, b"a", "a")
    table[2].propose(b"b")
    Replica.abandon(pending)
    table.elect(1)
    assert table[1].payloads() == [[b"b"]]


def test_a_lost_command_is_proposed_again_to_the_next_leader_once(three: Table) -> None:
    three[3].propose(b"a")
    three[3].turn()
    # The forwarded command is lost, and then the leader dies.
    three[3].out.clear()
    three.cut = {1}
    three[2].replica.peer_died(1)
    three[3].replica.peer_died(1)
    three.tick(5)
    assert three[3].payloads() == [[b"a"]]
    assert three[3].answered() == [b"a"]
    three.cut = set()
    three.tick(5)
    assert three[1].payloads() == [[b"a"]]


def test_a_command_that_the_old_leader_had_committed_is_not_proposed_again(three: Table) -> None:
    three[3].propose(b"a")
    three[3].turn()
    three.deliver(Forward)
    # The leader proposes the command, and commits it without telling the others.
    three[1].work()
    three.deliver(Append)
    three[2].work()
    three[3].work()
    three.deliver(AppendReply)
    three[1].work()
    assert three[1].payloads() == [[b"a"]]
    three[1].out.clear()
    three.cut = {1}
    three[2].replica.peer_died(1)
    three[3].replica.peer_died(1)
    three.tick(5)
    assert three[3].payloads() == [[b"a"]]
    assert three[3].answered() == [b"a"]


def test_a_command_forwarded_in_an_old_term_or_to_a_follower_is_not_proposed(three: Table) -> None:
    old = Forward(three[1].raft.term - 1, 7, (Command(1, 1, b"late"),))
    three[1].replica.receive(3, old)
    three[2].replica.receive(3, Forward(three[2].raft.term, 7, (Command(1, 1, b"astray"),)))
    three.settle()
    assert three[1].payloads() == []


def test_commands_that_a_broken_stream_has_lost_are_sent_again(three: Table) -> None:
    three[3].propose(b"a")
    three[3].turn()
    three[3].out.clear()
    three.settle()
    assert three[1].payloads() == []
    three[3].replica.connected(1)
    three.settle()
    assert three[3].answered() == [b"a"]


def test_a_command_that_is_sent_again_without_need_is_proposed_once(three: Table) -> None:
    three[3].propose(b"a")
    three[3].turn()
    three.deliver(Forward)
    three[3].replica.connected(1)
    three.settle()
    assert three[1].payloads() == [[b"a"]]


def test_a_stream_renewed_while_no_leader_is_known_is_remembered(three: Table) -> None:
    """A command is lost, and the stream is reopened while the follower takes its leader for dead.

    When the same leader is heard again, the follower must send the command again.
    """
    follower = three[3]
    follower.propose(b"a")
    follower.turn()
    follower.out.clear()
    follower.replica.peer_died(1)
    assert follower.raft.leader == 0
    follower.replica.connected(1)
    follower.turn()
    assert follower.forwards() == []
    three.tick(2)  # a heartbeat of the same leader
    assert follower.raft.leader == 1
    assert follower.answered() == [b"a"]


def test_a_caller_that_has_gone_does_not_hold_up_the_others(three: Table) -> None:
    """Commands wait for those in flight. One that was lost and abandoned is not sent again, and must not block them."""
    follower = three[3]
    pending = follower.replica.propose(1, b"a", "a")
    follower.turn()
    follower.out.clear()
    Replica.abandon(pending)
    follower.propose(b"b")
    follower.turn()
    assert follower.forwards() == []
    follower.replica.connected(1)
    three.settle()
    assert follower.answered() == [b"b"]


# What a leader proposes by itself.


def test_leader_only_commands_go_before_those_of_clients(three: Table) -> None:
    leader = three[1]
    three[2].propose(b"forwarded")
    three[2].work()
    three.deliver(Forward)
    leader.propose(b"own")
    leader.replica.propose(1, b"a lease has ended", "ended", leader_only=True)
    leader.replica.propose(1, b"and another", "another", leader_only=True)
    three.settle()
    assert leader.payloads() == [[b"a lease has ended", b"and another", b"forwarded", b"own"]]
    assert leader.answered() == ["ended", "another", b"own"]


def test_leader_only_commands_are_not_forwarded() -> None:
    """A cut-off leader has sent one command of each sort and queued another. Only the clients' reach its successor.

    Leader-only commands, such as lease expiries, are valid in one term only, so their outcome is reported as unknown.
    """
    # The longer hold keeps commands queued until the leader learns of its successor.
    three = Table(3, batch_hold_ticks=2)
    three.elect(1)
    three.cut = {1}
    three[1].replica.propose(1, b"sent", "sent", leader_only=True)
    three[1].propose(b"client's, sent")
    three[1].work()
    three[1].replica.propose(1, b"queued", "queued", leader_only=True)
    three[1].propose(b"client's, queued")
    three[1].work()
    three.tick(30)
    three.elect(2)
    three[2].propose(b"of the next leader")
    three.settle()
    three.cut = set()
    three.tick(5)
    assert three[1].raft.leader == 2
    done = [payload for payloads in three[2].payloads() for payload in payloads]
    assert sorted(done) == [b"client's, queued", b"client's, sent", b"of the next leader"]
    assert three[1].unknown == ["queued", "sent"]
    assert three[1].answered() == [b"client's, queued", b"client's, sent"]
    assert pending_count(three[1].replica) == 0
    # A follower drops a leader-only command too.
    three[1].replica.propose(1, b"by a follower", "never", leader_only=True)
    three.tick(5)
    assert three[1].forwards() == []
    assert pending_count(three[1].replica) == 0


def test_a_restarted_node_ignores_answers_to_its_earlier_process(three: Table) -> None:
    """Each process numbers its commands from 1, so the result of "a" must not be taken for that of "b"."""
    follower = three[3]
    follower.propose(b"a")
    follower.turn()
    three.deliver(Forward)
    follower.crash()
    follower.propose(b"b")
    follower.replica.connected(1)
    three.tick(2)
    assert three[1].payloads() == [[b"a"], [b"b"]]
    assert follower.answered() == [b"b"]


def test_after_a_snapshot_the_result_of_sent_commands_is_unknown(three: Table) -> None:
    """The snapshot may include "a", which was sent. "b" was still queued, so it is forwarded afterwards."""
    follower = three[3]
    term = three[1].raft.term
    follower.propose(b"a")
    follower.turn()
    follower.out.clear()
    follower.propose(b"b")
    meta = SnapshotMeta(50, term, ConfState((1, 2, 3)))
    follower.replica.receive(1, InstallSnapshot(term, meta))
    follower.turn()
    assert follower.unknown == []
    follower.disk()
    follower.turn()
    assert follower.unknown == [b"a"]
    assert [[c.payload for c in forward.commands] for forward in follower.forwards()] == [[b"b"]]


# Content.


def test_an_entry_that_is_not_a_batch_of_commands_is_skipped(three: Table) -> None:
    three[1].raft.propose([b"no batch"])
    three[2].propose(b"a")
    three.settle()
    three.tick()
    assert three[2].answered() == [b"a"]
    # All nodes have passed the leader's empty entry, the malformed one and the command.
    assert {node.raft.log.applied for node in three.nodes.values()} == {3}


def test_a_command_that_cannot_be_encoded_is_ignored(three: Table) -> None:
    """A peer forwards a command whose kind does not fit into a byte, and then an empty batch."""
    three[1].replica.receive(2, Forward(three[1].raft.term, 7, (Command(1, 256, b""),)))
    three[1].replica.receive(2, Forward(three[1].raft.term, 7, ()))
    three.settle()
    assert three[1].payloads() == []
    assert three[1].raft.role is Role.LEADER


def test_a_command_that_can_wait_is_proposed_at_the_second_tick(three: Table) -> None:
    three[1].replica.propose(1, b"patient", b"patient", can_wait=True)
    three.tick()
    assert three[1].payloads() == []
    three.tick()
    assert three[1].payloads() == [[b"patient"]]


@pytest.mark.parametrize("node", [1, 2])
def test_a_command_that_can_wait_stays_ahead_of_the_next_one_and_does_not_delay_it(three: Table, node: int) -> None:
    three[1].replica.propose(1, b"patient", b"patient", can_wait=True)
    three.settle()
    three[node].propose(b"next")
    three.settle()
    assert three[1].payloads() == [[b"patient", b"next"]]


# Reads.


def test_a_read_waits_until_its_index_is_applied(three: Table) -> None:
    """Nodes 1 and 3 commit an entry that node 2 has not written yet. A read on node 2 must wait for that write."""
    leader = three[1]
    follower = three[2]
    leader.propose(b"a")
    leader.work()
    three.deliver(Append)
    three[3].work()
    three.deliver(AppendReply)
    leader.work()
    follower.out.clear()
    follower.replica.read("r")
    follower.turn()
    assert [message for _, message in follower.out if isinstance(message, ReadIndex)]
    assert follower.reads == []
    # Messages flow until the read is confirmed, but the follower's disk finishes nothing, so it applies nothing.
    while three.deliver():
        leader.work()
        three[3].work()
        follower.turn()
    assert follower.replica.confirmed_read_round == 1
    assert follower.reads == []
    three.settle()
    assert follower.reads == ["r"]
    assert follower.payloads() == [[b"a"]]


def test_a_read_without_a_leader_waits_for_one() -> None:
    table = Table(3)
    table[2].replica.read("r")
    table.settle()
    assert table[2].reads == []
    table.elect(1)
    table.tick(2)
    assert table[2].reads == ["r"]


def test_without_a_leader_abandoned_calls_are_forgotten() -> None:
    table = Table(3)
    replica = table[2].replica
    for number in range(1000):
        replica.abandon(replica.read(number))
        replica.abandon(replica.propose(1, b"x", number))
        table[2].turn()
    replica.read("r")
    for _ in range(FORGET_TICKS):
        replica.tick()
    assert pending_count(replica) == 1
    table.elect(1)
    table.tick(2)
    assert table[2].reads == ["r"]


def test_a_leader_without_a_quorum_forgets_abandoned_reads(three: Table) -> None:
    three.cut = {2, 3}
    replica = three[1].replica
    for number in range(FORGET_TICKS):
        replica.abandon(replica.read(number))
        three[1].turn()
    for _ in range(FORGET_TICKS):
        replica.tick()
    assert pending_count(replica) == 0


def test_a_leader_that_is_cut_off_serves_no_read(three: Table) -> None:
    three.cut = {2, 3}
    three[1].replica.read("r")
    three.tick(3)
    assert three[1].reads == []
    three.cut = set()
    three.tick(3)
    assert three[1].reads == ["r"]


# Commit notices.


def test_a_follower_with_a_watch_is_told_of_a_commit_at_once(three: Table) -> None:
    """Without a tick, only the follower that asks for commit notices learns of a commit, and only while it asks."""
    three[2].raft.wants_commit_notice = True
    # The leader learns from a heartbeat reply that node 2 wants notices.
    three.tick(5)
    before = three[2].raft.commit
    three[1].propose(b"a")
    three.settle()
    assert three[2].raft.commit == before + 1
    assert three[3].raft.commit == before
    three[2].raft.wants_commit_notice = False
    three.tick(5)
    before = three[2].raft.commit
    three[1].propose(b"b")
    three.settle()
    assert three[2].raft.commit == before


def test_a_read_that_a_change_of_leader_has_dropped_goes_to_the_new_leader_at_once(three: Table) -> None:
    three[2].replica.read("r")
    three[2].turn()
    three[2].out.clear()
    three[1].raft.transfer_leadership(3)
    three.settle()
    assert three[2].raft.leader == 3
    assert three[2].reads == ["r"]


def test_a_deposed_leader_forgets_its_own_entries_when_a_snapshot_replaces_them(three: Table) -> None:
    leader = three[1]
    leader.propose(b"a")
    leader.work()
    term = leader.raft.term + 1
    leader.replica.receive(2, InstallSnapshot(term, SnapshotMeta(leader.raft.log.last, term, ConfState((1, 2, 3)))))
    leader.work()
    assert leader.unknown == [b"a"]
    assert leader.replica._proposed == {}


def test_a_forwarded_command_may_be_of_any_kind_that_fits_into_a_byte(three: Table) -> None:
    """An unknown kind may belong to a later version.

    It must reach the state machine, so that its caller is answered.
    """
    three[2].replica.propose(255, b"a", "caller")
    three.settle()
    assert three[2].answered() == ["caller"]


def test_a_confirmed_read_is_an_answer_even_if_nothing_is_left_to_apply() -> None:
    node = Table(1).elect(1)
    node.replica.read("r")
    assert not node.replica.has_answers
    while node.replica.next_effects():
        pass
    assert node.replica.has_answers
    assert node.replica.applied((), ()).reads == ["r"]
    assert not node.replica.has_answers
