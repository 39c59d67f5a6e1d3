"""Which replicas are found to differ, and above all which are not."""

from __future__ import annotations

import pytest

from raftkv._pb import raft_pb2
from raftkv._pb.kv_pb2 import PutRequest
from raftkv._pb.maintenance_pb2 import CORRUPT, AlarmRequest
from raftkv.replica.corruption_check import (
    REPLY_MAX_S,
    SHORT_PAUSE_S,
    CorruptionCheck,
    Round,
    Sentence,
    StateHashReply,
    StateHashRequest,
    StateHashVerdict,
    is_wrong,
)
from raftkv.replica.scrub import ScrubReport, ScrubRequest
from raftkv.server.peers import codec
from raftkv.state.commands import Command, CommandKind, Group
from raftkv.state.hashing import HASH_FORMAT, RECENT_HASHES_MAX, RecentHashes
from raftkv.state.machine import REPLICA_DIFFERS, StateMachine
from raftkv.state.store import MemoryStore

VOTERS = (1, 2, 3)
REQUEST = StateHashRequest(term=4, round=70, index=9)


SOUND, OTHER = ScrubReport(7, b"sound"), ScrubReport(7, b"other")
DAMAGED, UNCHECKED, OLD = ScrubReport(7, is_unsound=True), ScrubReport(is_due=True, is_running=True), None


def judged(hashes, voters=VOTERS, voters_on_record=None, reports=None):
    comparison = Round(REQUEST, voters)
    for node, rolling_hash in hashes.items():
        comparison.add(node, StateHashReply(4, 70, 9, rolling_hash, SOUND if reports is None else reports[node - 1]))
    return comparison.judge(voters, voters if voters_on_record is None else voters_on_record)


@pytest.mark.parametrize("odd", VOTERS)
def test_the_one_that_differs_is_found_whoever_leads(odd):
    finding = judged({node: 5 if node == odd else 8 for node in VOTERS})
    assert (finding.right_hash, finding.wrong, finding.lacks_majority) == (8, {odd}, False)


def test_without_a_majority_of_all_voters_nobody_is_accused():
    assert judged({1: 5, 2: 8}).wrong == set()
    assert judged({1: 5, 2: 6, 3: 7}).wrong == set()
    five = judged({1: 8, 2: 8, 3: 5}, voters=(1, 2, 3, 4, 5))
    assert (five.right_hash, five.wrong, five.lacks_majority) == (None, set(), True)


@pytest.mark.parametrize(
    ("hashes", "reports", "wrong", "lacks_majority"),
    [
        ((8, 8, 8), (SOUND, SOUND, OTHER), {3}, False),
        ((8, 8, 8), (SOUND, SOUND, DAMAGED), {3}, False),
        ((8, 8, 8), (SOUND, SOUND, ScrubReport(6, b"earlier")), set(), False),
        ((8, 8, 8), (SOUND, SOUND, ScrubReport(7, b"other", format=2)), set(), False),
        ((8, 8, 8), (SOUND, OTHER, ScrubReport(7, b"third")), set(), True),
        ((8, 8, 8), (SOUND, OTHER, UNCHECKED), set(), False),
        ((8, 8, 8), (SOUND, OTHER, OLD), set(), True),
        ((8, 8, 8), (OLD, SOUND, DAMAGED), set(), False),
        ((8, 8, 5), (DAMAGED, DAMAGED, SOUND), set(), True),
        ((8, 8, 5), (UNCHECKED, UNCHECKED, SOUND), set(), False),
        ((8, 8, 5), (SOUND, OTHER, SOUND), set(), True),
        ((8, 8, 5), (SOUND, SOUND, OLD), {3}, False),
        ((8, 8, 5), (SOUND, OLD, UNCHECKED), set(), False),
        ((8, 8, 5), (OLD, OLD, SOUND), set(), False),
        ((8, 8, 5), (OLD, OLD, OLD), {3}, False),
    ],
)
def test_only_voters_that_have_passed_their_own_check_and_agree_make_a_majority(hashes, reports, wrong, lacks_majority):
    finding = judged(dict(zip(VOTERS, hashes, strict=True)), reports=reports)
    assert (finding.wrong, finding.lacks_majority) == (wrong, lacks_majority)
    is_outvoted = hashes[2] == 5 and DAMAGED not in reports
    assert finding.suspects == ({3} - wrong if is_outvoted else set())


def test_a_voter_whose_store_does_not_count_has_no_say():
    assert judged({1: 5, 2: 5, 3: 8}, voters_on_record=(1, 3)).right_hash is None


@pytest.mark.parametrize(
    "answer",
    [StateHashReply(3, 70, 9, 5), StateHashReply(4, 69, 9, 5), StateHashReply(4, 70, 8, 5)],
    ids=["term", "round", "index"],
)
def test_an_answer_to_another_question_is_passed_over(answer):
    comparison = Round(REQUEST, VOTERS)
    comparison.add(2, answer)
    assert comparison.judge(VOTERS, VOTERS).hashes == {}
    assert not comparison.is_complete


def test_a_round_is_complete_when_those_that_are_up_have_answered():
    comparison = Round(REQUEST, (1, 2))
    comparison.add(3, StateHashReply(4, 70, 9, 5))  # it was not expected
    comparison.add(1, StateHashReply(4, 70, 9, 5))
    assert not comparison.is_complete
    comparison.add(2, StateHashReply(4, 70, 9, 5))
    assert comparison.is_complete


def test_a_state_that_was_replaced_since_it_answered_is_not_accused():
    verdict = StateHashVerdict(term=4, index=9, hash=8)
    old = RecentHashes(0, 0)
    old.add((9, 5))
    assert is_wrong(old, verdict)
    assert not is_wrong(RecentHashes(12, 77), verdict)  # from a snapshot
    assert not is_wrong(RecentHashes(9, 8), verdict)


def test_a_node_that_hashes_otherwise_is_not_accused():
    memory = RecentHashes(9, 5)
    assert is_wrong(memory, StateHashVerdict(4, 9, 8))
    assert not is_wrong(memory, StateHashVerdict(4, 9, 8, HASH_FORMAT + 1))


def test_memory_is_bounded_and_knows_nothing_of_indexes_it_has_not_seen():
    memory = RecentHashes(3, 30)
    assert (memory.at(2), memory.at(3), memory.at(4)) == (None, 30, None)
    for index in range(4, 5 + RECENT_HASHES_MAX):
        memory.add((index, 10 * index))
    assert (memory.at(4), memory.at(5)) == (None, 50)


@pytest.mark.parametrize(
    "message",
    [
        StateHashRequest(1, 2, 3, 4, True, True),
        StateHashReply(1, 2, 3, (1 << 64) - 1),
        StateHashVerdict(1, 2, (1 << 64) - 1, 4, 5, Sentence.WAIT),
        StateHashReply(1, 2, 3, 4, ScrubReport(5, b"6", True, False, True, True, 7)),
        ScrubRequest(8),
    ],
)
def test_nothing_is_lost_on_the_wire(message):
    raw = codec.to_batch([message]).SerializeToString()
    assert codec.from_batch(raft_pb2.PeerBatch.FromString(raw)) == [message]


class Node:
    """One node of a cluster whose messages arrive at once."""

    def __init__(self, node_id, cluster):
        self.node_id, self.cluster = node_id, cluster
        self.machine = StateMachine(MemoryStore())
        self.term, self.is_leader = 1, node_id == 1
        self.log = []
        self.check = CorruptionCheck(self, lambda: cluster["now"], 100 * node_id)

    def members(self):
        return self.cluster["members"]

    def voters(self):
        return self.cluster["voters"]

    def joining_learners(self):
        return self.cluster["joining"]

    def has_store_records(self):
        return self.cluster.get("record", True)

    def voters_on_record(self):
        return self.cluster["voters_on_record"]

    def active_members(self):
        return self.cluster["up"]

    def learners(self):
        return set(self.members()) - set(self.voters())

    @property
    def last_index(self):
        return self.machine.applied_index

    def send(self, peer, message):
        self.cluster[peer].check.receive(self.node_id, message)

    def run_scrub(self, scrub, scrub_pass):
        while scrub_pass.step():
            pass
        scrub.end()

    def hand_over(self, successor):
        self.is_leader, self.cluster[successor].is_leader = False, True

    def propose_alarm(self, request):
        self.cluster["entries"].append(request.SerializeToString())

    def readmit(self, member):
        self.log.append(("take in", member))

    def on_no_majority(self, finding):
        self.log.append(("disagree", finding.index))

    def on_corrupt_state(self, verdict):
        self.log.append(("differ" if verdict.sentence is Sentence.REPAIR else "wait", verdict.index))

    def apply(self, kind, payload):
        self.machine.apply(self.machine.applied_index + 1, 1, (Group(1, 1, (Command(1, kind, payload),)),))
        self.check.applied()


def put(key):
    return PutRequest(key=key, value=b"v").SerializeToString()


@pytest.fixture
def cluster():
    nodes = {"now": 0.0, "voters_on_record": VOTERS, "up": VOTERS, "entries": []}
    nodes.update(members=VOTERS, voters=VOTERS, joining=())
    nodes.update({each: Node(each, nodes) for each in VOTERS})
    return nodes


def compare(cluster):
    """Let the leader make rounds until it proposes something, and all nodes apply what it proposed."""
    for _ in range(20):
        cluster["now"] += 30
        for node in VOTERS:
            if not cluster["entries"]:
                cluster[node].check.work()
    entries, cluster["entries"] = cluster["entries"], []
    for payload in entries:
        for node in VOTERS:
            cluster[node].apply(CommandKind.ALARM, payload)
    return entries


@pytest.mark.parametrize("odd", VOTERS)
def test_one_that_differs_is_told_and_marked_and_the_others_go_on(cluster, odd):
    for node in VOTERS:
        cluster[node].apply(CommandKind.PUT, put(b"odd" if node == odd else b"same"))
    assert compare(cluster)
    assert [cluster[node].machine.is_diverged for node in VOTERS] == [node == odd for node in VOTERS]
    assert not cluster[odd].is_leader
    assert [what for what, _ in cluster[odd].log] == ["wait"], "the alarm must outlast a change of leader"
    assert not compare(cluster)
    assert [what for what, _ in cluster[odd].log] == ["wait", "differ"]
    for node in VOTERS:
        machine = cluster[node].machine
        assert machine.alarms == {(odd, CORRUPT)}
        assert not machine.corrupt


def test_equal_replicas_and_a_slow_one_are_left_alone(cluster):
    for node in (1, 2):
        cluster[node].apply(CommandKind.PUT, put(b"same"))
    assert not compare(cluster)
    cluster[3].apply(CommandKind.PUT, put(b"same"))  # answers now, after its round has ended
    assert not compare(cluster)
    assert [cluster[node].log for node in VOTERS] == [[], [], []]


def test_two_that_disagree_while_the_third_is_down_change_nothing(cluster):
    cluster["up"] = (1, 2)
    for node in VOTERS:
        cluster[node].apply(CommandKind.PUT, put(b"%d" % node))
    assert not compare(cluster)
    assert ("disagree", 1) in cluster[1].log
    assert not any(cluster[node].machine.is_diverged for node in VOTERS)


def test_a_verdict_about_a_state_that_was_replaced_since_is_ignored(cluster):
    node = cluster[2]
    node.check.receive(1, StateHashRequest(1, 55, 0))
    verdict = StateHashVerdict(1, 0, node.machine.rolling_hash, round=55)
    node.check.receive(1, StateHashVerdict(1, 0, node.machine.rolling_hash, round=54))
    replaced, node.machine = node.machine, StateMachine(MemoryStore())
    node.check.receive(1, verdict)
    assert not node.log
    node.machine = replaced
    node.check.receive(1, verdict)
    assert node.log == [("differ", 0)]


def test_the_verdict_of_an_older_leader_stops_a_node_but_does_not_cost_it_its_data(cluster):
    node = cluster[2]
    node.check.receive(1, StateHashVerdict(1, 0, hash=12345))
    assert (node.log, node.machine.is_diverged, node.check.scrub.report().is_unsound) == ([("wait", 0)], True, False)


def mark_third(cluster):
    """Give node 3 the alarm of a replica that differs."""
    found = AlarmRequest(action=REPLICA_DIFFERS, memberID=3, alarm=CORRUPT).SerializeToString()
    for node in VOTERS:
        cluster[node].apply(CommandKind.ALARM, found)


def test_a_repaired_replica_is_taken_in_again_and_then_its_alarm_ends(cluster):
    mark_third(cluster)
    cluster["voters_on_record"] = (1, 2)
    assert not compare(cluster)
    assert ("take in", 3) in cluster[1].log
    cluster.update(voters=(1, 2), joining=(3,))
    assert not compare(cluster), "it is not promoted yet"
    cluster.update(voters=VOTERS, joining=(), voters_on_record=VOTERS)
    assert compare(cluster)
    assert all(not cluster[node].machine.alarms for node in VOTERS)


def test_the_alarm_of_a_learner_ends_when_its_state_is_correct(cluster):
    cluster.update(voters=(1, 2), voters_on_record=(1, 2))
    for node in VOTERS:
        cluster[node].apply(CommandKind.PUT, put(b"odd" if node == 3 else b"same"))
    (alarm,) = compare(cluster)
    assert cluster[1].machine.alarms == {(3, CORRUPT)}
    assert not compare(cluster), "it still differs"
    cluster[3].machine = StateMachine(MemoryStore())  # an operator has emptied its directory, and it gets the log again
    cluster[3].apply(CommandKind.PUT, put(b"same"))
    cluster[3].apply(CommandKind.ALARM, alarm)
    assert compare(cluster)
    assert not cluster[1].machine.alarms


def test_the_alarm_of_a_removed_member_ends(cluster):
    mark_third(cluster)
    cluster["up"] = (1, 2)
    assert not compare(cluster), "it is only down"
    cluster.update(members=(1, 2), voters=(1, 2), voters_on_record=(1, 2))
    assert compare(cluster)
    assert not cluster[1].machine.alarms


def test_a_round_waits_for_a_silent_member_but_not_forever(cluster):
    leader = cluster[1]
    leader.apply(CommandKind.PUT, put(b"a"))
    cluster[2].apply(CommandKind.PUT, put(b"b"))  # node 3 never gets that far
    for now in (100, 100 + SHORT_PAUSE_S, 100 + SHORT_PAUSE_S + REPLY_MAX_S - 0.01):
        cluster["now"] = now
        leader.check.work()
    assert leader.log == []
    cluster["now"] += 0.02
    leader.check.work()
    assert leader.log == [("disagree", 1)]


@pytest.mark.parametrize("damaged", VOTERS)
def test_damage_that_a_read_finds_does_not_wait_for_the_next_round(cluster, damaged):
    for node in VOTERS:
        cluster[node].apply(CommandKind.PUT, put(b"same"))
    assert not compare(cluster)
    cluster[1].check.work()
    cluster[damaged].machine.damage = "a block cannot be read"
    for node in VOTERS * 3:  # no time passes
        cluster[node].check.work()
    assert [node for node in VOTERS if cluster[node].machine.is_diverged] == [damaged]
