"""The corruption check finds a replica whose state differs, and above all never accuses a healthy one.

In each *round*, the leader asks the members for their rolling hash at one log index, and for the report of their last
*scrub*, in which a node checks its stored data and computes a digest of it. A member is `wrong`, and will be repaired,
if a majority of all voters has passed its scrub and agrees on another hash or digest. It is only a *suspect* if it is
outvoted by voters that have not shown this. `lacks_majority` means that the replicas differ and nothing can show which
is right. A voter counts only while it is *on record*, that is, while it uses its registered data directory.

The first tests judge hand-made replies. The later ones run the real `CorruptionCheck` and state machine on three fake
nodes without Raft, of which node 1 leads.

The messages are `StateHashReply(term, round, index, hash, scrub)` and `StateHashVerdict(term, index, hash)`, whose hash
is the majority's. `RecentHashes(index, hash)` is a node's memory of its hashes, which begins with that pair.
"""

from __future__ import annotations

import itertools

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
from raftkv.replica.scrub import OVERDUE_S, Scrub, ScrubReport, ScrubRequest
from raftkv.server.peers import codec
from raftkv.state.commands import Command, CommandKind, Group
from raftkv.state.integrity.hashing import HASH_FORMAT, RECENT_HASHES_MAX, RecentHashes
from raftkv.state.integrity.soundness import Divergence
from raftkv.state.machine import StateMachine
from raftkv.state.records.alarms import REPLICA_DIFFERS
from raftkv.state.store import MemoryStore

VOTERS = (1, 2, 3)
REQUEST = StateHashRequest(term=4, round=70, index=9)


# The possible scrub reports. The first two are of scrubs at index 7 that passed, with different digests.
SOUND = ScrubReport(7, b"sound")
OTHER = ScrubReport(7, b"other")
DAMAGED = ScrubReport(7, is_unsound=True)
UNCHECKED = ScrubReport(is_due=True, is_running=True)


def judged(hashes, voters=VOTERS, voters_on_record=None, reports=None):
    """Return the finding of a round in which the nodes reply with `hashes`, and with `reports` or else `SOUND`."""
    comparison = Round(REQUEST, voters)
    for node, rolling_hash in hashes.items():
        comparison.add(node, StateHashReply(4, 70, 9, rolling_hash, SOUND if reports is None else reports[node - 1]))
    return comparison.judge(voters, voters if voters_on_record is None else voters_on_record)


@pytest.mark.parametrize("odd", VOTERS)
def test_the_one_that_differs_is_found_whoever_leads(odd):
    finding = judged({node: 5 if node == odd else 8 for node in VOTERS})
    assert finding.right_hash == 8
    assert finding.wrong == {odd}
    assert finding.lacks_majority is False


def test_without_a_majority_of_all_voters_nobody_is_accused():
    """Two that disagree, three that all differ, and two equal ones of five voters decide nothing."""
    assert judged({1: 5, 2: 8}).wrong == set()
    assert judged({1: 5, 2: 6, 3: 7}).wrong == set()
    five = judged({1: 8, 2: 8, 3: 5}, voters=(1, 2, 3, 4, 5))
    assert five.right_hash is None
    assert five.wrong == set()
    assert five.lacks_majority is True


@pytest.mark.parametrize(
    ("hashes", "reports", "wrong", "lacks_majority"),
    [
        # The hashes agree. A digest counts against node 3 only if it has the same index and format as the majority's.
        ((8, 8, 8), (SOUND, SOUND, OTHER), {3}, False),
        ((8, 8, 8), (SOUND, SOUND, DAMAGED), {3}, False),
        ((8, 8, 8), (SOUND, SOUND, ScrubReport(6, b"earlier")), set(), False),
        ((8, 8, 8), (SOUND, SOUND, ScrubReport(7, b"other", format=2)), set(), False),
        # No two digests agree. Only a scrub that is still running may yet decide.
        ((8, 8, 8), (SOUND, OTHER, ScrubReport(7, b"third")), set(), True),
        ((8, 8, 8), (SOUND, OTHER, UNCHECKED), set(), False),
        # Node 3 has another hash, but the two others are damaged, are unchecked, or differ in their digests.
        ((8, 8, 5), (DAMAGED, DAMAGED, SOUND), set(), True),
        ((8, 8, 5), (UNCHECKED, UNCHECKED, SOUND), set(), False),
        ((8, 8, 5), (SOUND, OTHER, SOUND), set(), True),
    ],
)
def test_only_voters_that_have_passed_their_own_check_and_agree_make_a_majority(hashes, reports, wrong, lacks_majority):
    """Nodes 1, 2 and 3 reply with `hashes` and `reports`. The last two columns are the expected finding."""
    finding = judged(dict(zip(VOTERS, hashes, strict=True)), reports=reports)
    assert finding.wrong == wrong
    assert finding.lacks_majority == lacks_majority
    # If node 3 is outvoted by undamaged voters but not found wrong, it is a suspect.
    is_outvoted = hashes[2] == 5 and DAMAGED not in reports
    assert finding.suspects == ({3} - wrong if is_outvoted else set())


def test_a_voter_whose_store_does_not_count_has_no_say():
    """Nodes 1 and 2 agree, but they are no majority, because node 2 is not on record."""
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
    # Node 3 is not among the expected members, so its reply does not count.
    comparison.add(3, StateHashReply(4, 70, 9, 5))
    comparison.add(1, StateHashReply(4, 70, 9, 5))
    assert not comparison.is_complete
    comparison.add(2, StateHashReply(4, 70, 9, 5))
    assert comparison.is_complete


def test_a_state_that_was_replaced_since_it_answered_is_not_accused():
    verdict = StateHashVerdict(term=4, index=9, hash=8)
    old = RecentHashes(0, 0)
    old.add((9, 5))
    assert is_wrong(old, verdict)
    # A snapshot has replaced the state. The node no longer knows its hash at index 9, or now has the right one.
    assert not is_wrong(RecentHashes(12, 77), verdict)
    assert not is_wrong(RecentHashes(9, 8), verdict)


def test_a_node_that_hashes_otherwise_is_not_accused():
    memory = RecentHashes(9, 5)
    assert is_wrong(memory, StateHashVerdict(4, 9, 8))
    assert not is_wrong(memory, StateHashVerdict(4, 9, 8, HASH_FORMAT + 1))


def test_memory_is_bounded_and_knows_nothing_of_indexes_it_has_not_seen():
    memory = RecentHashes(3, 30)
    assert memory.at(2) is None
    assert memory.at(3) == 30
    assert memory.at(4) is None
    for index in range(4, 5 + RECENT_HASHES_MAX):
        memory.add((index, 10 * index))
    assert memory.at(4) is None
    assert memory.at(5) == 50


@pytest.mark.parametrize(
    "message",
    [
        StateHashRequest(1, 2, 3, 4, True),
        StateHashReply(1, 2, 3, (1 << 64) - 1),
        StateHashVerdict(1, 2, (1 << 64) - 1, 4, 5, Sentence.WAIT),
        StateHashReply(1, 2, 3, 4, ScrubReport(5, b"6", True, False, True, True, 7)),
        ScrubRequest(8),
    ],
)
def test_nothing_is_lost_on_the_wire(message):
    raw = codec.to_batch([message]).SerializeToString()
    assert codec.from_batch(raft_pb2.PeerBatch.FromString(raw)) == [message]


class FakeCheckHost:
    """A real `CorruptionCheck` and state machine, with a fake host whose messages arrive at once.

    `log` records what the check has asked for: "take in" to readmit a member, "disagree" to report that no majority
    exists, "wait" to stop serving and keep the data, and "differ" to begin the repair of this node.
    """

    def __init__(self, node_id, cluster):
        self.node_id = node_id
        self.cluster = cluster
        self.machine = StateMachine(MemoryStore())
        self.term = 1
        self.is_leader = node_id == 1
        self.log = []
        self.check = CorruptionCheck(self, lambda: cluster["now"], 100 * node_id)

    def members(self):
        return self.cluster["members"]

    def voters(self):
        return self.cluster["voters"]

    def joining_learners(self):
        return self.cluster["joining"]

    def has_directory_records(self):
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
def fake_nodes():
    """Return a dictionary with the three nodes by ID, and with the state that they share, which a test may change.

    That state is the time, the membership, the members that are up, and the proposed alarms (`entries`).
    """
    nodes = {"now": 0.0, "voters_on_record": VOTERS, "up": VOTERS, "entries": []}
    nodes.update(members=VOTERS, voters=VOTERS, joining=())
    nodes.update({each: FakeCheckHost(each, nodes) for each in VOTERS})
    return nodes


def compare(fake_nodes):
    """Run rounds for up to 10 minutes, until the leader proposes an alarm. Apply and return what it has proposed."""
    for _ in range(20):
        fake_nodes["now"] += 30
        for node in VOTERS:
            if not fake_nodes["entries"]:
                fake_nodes[node].check.work()
    entries, fake_nodes["entries"] = fake_nodes["entries"], []
    for payload in entries:
        for node in VOTERS:
            fake_nodes[node].apply(CommandKind.ALARM, payload)
    return entries


@pytest.mark.parametrize("odd", VOTERS)
def test_one_that_differs_is_told_and_marked_and_the_others_go_on(fake_nodes, odd):
    """The node `odd` stops serving, gives up any leadership, and gets a CORRUPT alarm that affects only itself."""
    for node in VOTERS:
        fake_nodes[node].apply(CommandKind.PUT, put(b"odd" if node == odd else b"same"))
    assert compare(fake_nodes)
    assert [fake_nodes[node].machine.soundness.is_diverged for node in VOTERS] == [node == odd for node in VOTERS]
    assert not fake_nodes[odd].is_leader
    # The repair begins only in a later round, once the alarm is applied and so outlasts a change of leader.
    assert [what for what, _ in fake_nodes[odd].log] == ["wait"]
    assert not compare(fake_nodes)
    assert [what for what, _ in fake_nodes[odd].log] == ["wait", "differ"]
    for node in VOTERS:
        machine = fake_nodes[node].machine
        assert machine.alarms.active == {(odd, CORRUPT)}
        assert not machine.alarms.is_corrupt


def test_equal_replicas_and_a_slow_one_are_left_alone(fake_nodes):
    for node in (1, 2):
        fake_nodes[node].apply(CommandKind.PUT, put(b"same"))
    assert not compare(fake_nodes)
    # Node 3 reaches the requested index only now, and so answers after its round has ended.
    fake_nodes[3].apply(CommandKind.PUT, put(b"same"))
    assert not compare(fake_nodes)
    assert [fake_nodes[node].log for node in VOTERS] == [[], [], []]


def test_two_that_disagree_while_the_third_is_down_change_nothing(fake_nodes):
    fake_nodes["up"] = (1, 2)
    for node in VOTERS:
        fake_nodes[node].apply(CommandKind.PUT, put(b"%d" % node))
    assert not compare(fake_nodes)
    assert ("disagree", 1) in fake_nodes[1].log
    assert not any(fake_nodes[node].machine.soundness.is_diverged for node in VOTERS)


def test_a_verdict_about_a_state_that_was_replaced_since_is_ignored(fake_nodes):
    """A node obeys a verdict only if it has replied in that round, and still has the state about which it replied."""
    node = fake_nodes[2]
    node.check.receive(1, StateHashRequest(1, 55, 0))
    verdict = StateHashVerdict(1, 0, node.machine.rolling_hash, round=55)
    # The node has not replied in round 54.
    node.check.receive(1, StateHashVerdict(1, 0, node.machine.rolling_hash, round=54))
    replaced, node.machine = node.machine, StateMachine(MemoryStore())
    node.check.receive(1, verdict)
    assert not node.log
    node.machine = replaced
    node.check.receive(1, verdict)
    assert node.log == [("differ", 0)]


@pytest.mark.parametrize("later", [Sentence.SUSPECT, Sentence.CLEARED])
def test_a_node_that_was_found_wrong_is_not_cleared_by_a_later_verdict(fake_nodes, later):
    """Only a suspect can be cleared. The sentence WAIT says that the node is wrong, and waits for its repair."""
    node = fake_nodes[2]
    for round_number, sentence in [(55, Sentence.WAIT), (56, later)]:
        node.check.receive(1, StateHashRequest(1, round_number, 0))
        node.check.receive(1, StateHashVerdict(1, 0, hash=12345, round=round_number, sentence=sentence))
    assert node.machine.soundness.divergence is Divergence.CONFIRMED


def test_a_dispute_is_recorded_until_the_third_voter_decides_it(fake_nodes):
    """Nodes 1 and 2 differ while node 3 is down. When node 3 returns, it agrees with node 1."""
    fake_nodes["up"] = (1, 2)
    for node in VOTERS:
        fake_nodes[node].apply(CommandKind.PUT, put(b"odd" if node == 2 else b"same"))
    compare(fake_nodes)
    assert fake_nodes[1].machine.soundness.is_disputed
    fake_nodes["up"] = VOTERS
    compare(fake_nodes)
    assert not fake_nodes[1].machine.soundness.is_disputed


def test_scrubs_that_do_not_finish_are_requested_again_after_doubling_gaps(fake_nodes):
    """Node 3 abandons every scrub. Rounds are 20 s apart, but must come sooner if the next scrub is due before that."""
    requested_at = []

    def abandon(scrub, scrub_pass):
        requested_at.append(fake_nodes["now"])
        scrub.end()

    leader, _, third = (fake_nodes[node] for node in VOTERS)
    third.check.scrub = Scrub(lambda: third.machine, lambda: fake_nodes["now"], abandon)
    for node in VOTERS:
        fake_nodes[node].apply(CommandKind.PUT, put(b"same"))
    while len(requested_at) < 5:
        fake_nodes["now"] += 0.125
        leader.check.work()
    gaps_s = [later - earlier for earlier, later in itertools.pairwise(requested_at)]
    # A scrub is requested by the first round after its gap, and those rounds are about a second apart.
    assert gaps_s == pytest.approx([5, 10, 20, 40], abs=1.5)


@pytest.mark.parametrize(("began_at", "is_overdue"), [(OVERDUE_S - 1, False), (OVERDUE_S + 1, True)])
def test_a_running_scrub_is_overdue_if_it_has_begun_too_late(began_at, is_overdue):
    """The node starts at the time 0. Its first scrub makes progress, and still runs 100 s after it has begun."""
    machine = StateMachine(MemoryStore())
    machine.apply(1, 1, ())
    now = 0.0
    scrub = Scrub(lambda: machine, lambda: now, run=lambda *_: None)
    now = began_at
    scrub.on_request(ScrubRequest(index=1))
    now += 100
    assert scrub.goes_on()
    assert scrub.is_overdue is is_overdue


def mark_third(fake_nodes):
    """Give node 3 the alarm of a replica that differs."""
    found = AlarmRequest(action=REPLICA_DIFFERS, memberID=3, alarm=CORRUPT).SerializeToString()
    for node in VOTERS:
        fake_nodes[node].apply(CommandKind.ALARM, found)


def test_a_repaired_replica_is_taken_in_again_and_then_its_alarm_ends(fake_nodes):
    """Node 3 has the right hash in a new data directory.

    It is made a learner, and its alarm ends after its promotion.
    """
    mark_third(fake_nodes)
    fake_nodes["voters_on_record"] = (1, 2)
    assert not compare(fake_nodes)
    assert ("take in", 3) in fake_nodes[1].log
    fake_nodes.update(voters=(1, 2), joining=(3,))
    assert not compare(fake_nodes), "it is not promoted yet"
    fake_nodes.update(voters=VOTERS, joining=(), voters_on_record=VOTERS)
    assert compare(fake_nodes)
    assert all(not fake_nodes[node].machine.alarms.active for node in VOTERS)


def test_the_alarm_of_a_learner_ends_when_its_state_is_correct(fake_nodes):
    fake_nodes.update(voters=(1, 2), voters_on_record=(1, 2))
    for node in VOTERS:
        fake_nodes[node].apply(CommandKind.PUT, put(b"odd" if node == 3 else b"same"))
    (alarm,) = compare(fake_nodes)
    assert fake_nodes[1].machine.alarms.active == {(3, CORRUPT)}
    assert not compare(fake_nodes), "it still differs"
    # An operator has emptied the learner's directory, and it applies the log again.
    fake_nodes[3].machine = StateMachine(MemoryStore())
    fake_nodes[3].apply(CommandKind.PUT, put(b"same"))
    fake_nodes[3].apply(CommandKind.ALARM, alarm)
    assert compare(fake_nodes)
    assert not fake_nodes[1].machine.alarms.active


def test_the_alarm_of_a_removed_member_ends(fake_nodes):
    mark_third(fake_nodes)
    fake_nodes["up"] = (1, 2)
    assert not compare(fake_nodes), "it is only down"
    fake_nodes.update(members=(1, 2), voters=(1, 2), voters_on_record=(1, 2))
    assert compare(fake_nodes)
    assert not fake_nodes[1].machine.alarms.active


def test_a_round_waits_for_a_silent_member_but_not_forever(fake_nodes):
    """Nodes 1 and 2 differ, and node 3 never reaches the requested index. The round ends after `REPLY_MAX_S`."""
    leader = fake_nodes[1]
    leader.apply(CommandKind.PUT, put(b"a"))
    fake_nodes[2].apply(CommandKind.PUT, put(b"b"))
    # The leader starts to lead at 100, and begins its first round after a short pause.
    for now in (100, 100 + SHORT_PAUSE_S, 100 + SHORT_PAUSE_S + REPLY_MAX_S - 0.01):
        fake_nodes["now"] = now
        leader.check.work()
    assert leader.log == []
    fake_nodes["now"] += 0.02
    leader.check.work()
    assert leader.log == [("disagree", 1)]


@pytest.mark.parametrize("damaged", VOTERS)
def test_damage_that_a_read_finds_does_not_wait_for_the_next_round(fake_nodes, damaged):
    for node in VOTERS:
        fake_nodes[node].apply(CommandKind.PUT, put(b"same"))
    assert not compare(fake_nodes)
    fake_nodes[1].check.work()
    fake_nodes[damaged].machine.soundness.note_damage("a block cannot be read")
    # No time passes, so only the report of the damage can start a round.
    for node in VOTERS * 3:
        fake_nodes[node].check.work()
    assert [node for node in VOTERS if fake_nodes[node].machine.soundness.is_diverged] == [damaged]
