"""The scrub on real nodes in virtual time: it accuses no healthy replica, and repairs only from a sound majority.

The *scrub* is a background check of stored data. In a *pass*, a node checks its records against each other and hashes
them. It runs one after each start, and then one per hour. The leader compares these digests, and also the *rolling
hashes*, which cover only the applied changes. To be *repaired*, a node sets its data aside and receives a snapshot.

A node reports these conditions, and logs events with the same names:

    replica_damaged     its own pass has found records that contradict each other
    replica_differs     it has stopped serving, because it differs from the others or a sound voter can serve instead
    replicas_disagree   it leads, and no sound majority shows which replica is right

The tests damage a state by writing one database entry behind the node's back. `gone` revives a deleted key, which the
node's own pass finds. `A_ROLE` contradicts nothing, so only the comparison finds it. Clearing `scrub._last` makes a
node forget its last pass, so that the next is due at once.

The nodes and the SDK are real. The network, the disks and the clocks are simulated, so a sleep costs no real time. The
members are called n1, n2 and so on. RAFTKV_SIM_SEEDS=N runs N seeds, and RAFTKV_SIM_FROM=M starts with seed M.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
from dataclasses import replace

import pytest

import raftkv
from raftkv._pb.auth_pb2 import Role
from raftkv.replica import corruption_check, scrub
from raftkv.server.disk import scrubber
from raftkv.server.runtime import runtime
from raftkv.server.snapshots.checked import CheckedRecords
from raftkv.state import machine
from raftkv.state.integrity import consistency
from raftkv.state.layout import keys
from tests.support.virtual.cluster import Cluster, Member
from tests.support.virtual.disk import Sender

SEEDS = int(os.environ.get("RAFTKV_SIM_SEEDS", "4"))
FIRST = int(os.environ.get("RAFTKV_SIM_FROM", "0"))
ACCUSATIONS = ("replica_differs", "replica_damaged", "replicas_disagree")


class TracedMember(Member):
    """A member that adds "set aside" to the trace when it gives up its data."""

    def set_data_aside(self, facts):
        self.cluster.scheduler.note(self.name, "set aside", {})
        super().set_data_aside(facts)


@contextlib.contextmanager
def cluster_of(seed=0):
    with Cluster(seed) as cluster:
        cluster.member_class = TracedMember
        yield cluster


def logged(cluster, *events):
    """Return the name of the member for each time that one of `events` was logged, in order."""
    return [line[1] for line in cluster.scheduler.trace if len(line) == 4 and line[2] in events]


def conditions(member):
    return {each.name for each in member.node.api.conditions()}


async def until(condition, seconds=120):
    """Wait until `condition` holds, and fail after `seconds` of virtual time."""
    async with asyncio.timeout(seconds):
        while not condition():  # noqa: ASYNC110 - in virtual time
            await asyncio.sleep(0.05)


def is_settled(cluster):
    """Return whether all members serve without problems, and their last passes agree."""
    if not all(each.is_up and not conditions(each) - {"learner"} for each in cluster.members):
        return False
    reports = {(report.index, report.digest) for report in (each.node.api.scrub.report() for each in cluster.members)}
    return len(reports) == 1 and all(digest for _, digest in reports)


async def start(cluster, voters, learners=0, **settings):
    """Start a cluster, put and delete the key `gone`, and wait until it is settled. Return the key's old entry."""
    await cluster.start(voters, **settings)
    async with cluster.client() as client:
        for number in range(voters + 1, voters + learners + 1):
            await client.cluster.add(f"127.0.0.{number}:2380", learner=True)
            cluster.add(number, join="127.0.0.1:2380", **settings).start()
        await client.put("gone", "old")
        await asyncio.sleep(1)
        # The database stores a live key's metadata under the prefix `c`.
        entry = (b"cgone", cluster.members[0].node.storage.state.get(b"cgone"))
        await client.delete("gone")
    await until(lambda: is_settled(cluster))
    return entry


async def damage(members, entry):
    """Restart the members at once, with one more entry in their states."""
    for member in members:
        await member.crash()
    for member in members:
        member.disk.state.write([entry], ())
        member.start()


A_ROLE = (keys.ROLE_PREFIX + b"ghost", Role(name=b"ghost").SerializeToString())
"""An entry that contradicts no other, so that only the comparison finds it."""


async def work(cluster):
    """Send random puts, transactions, deletes and compactions until cancelled, and ignore their errors."""
    random = cluster.random
    async with cluster.client(timeout=3) as client:
        while True:
            with contextlib.suppress(raftkv.RaftkvError):
                key, choice = f"{random.choice('ab')}/{random.randrange(30)}", random.random()
                if choice < 0.5:
                    await client.put(key, "v" * random.choice((1, 400)), prev=random.random() < 0.3)
                elif choice < 0.65:
                    await client.put(key, "leased", ttl=2)
                elif choice < 0.8:
                    await client.txn().then(*[raftkv.Put(f"{key}/{number}", "v") for number in range(8)]).commit()
                elif choice < 0.9:
                    await client.delete(key[:3], prefix=True)
                else:
                    await client.compact(max(1, (await client.range(key)).revision - random.randrange(10)))
            await asyncio.sleep(random.uniform(0, 0.3))


async def disturb(cluster, seconds):
    """Freeze, stop and crash random members for `seconds`."""
    random, end = cluster.random, cluster.scheduler.now + seconds
    while cluster.scheduler.now < end:
        await asyncio.sleep(random.uniform(0.5, 4))
        member = random.choice(cluster.members)
        if random.random() < 0.3:
            member.loop.stall(random.uniform(0.1, 2))
            continue
        await (member.stop() if random.random() < 0.3 else member.crash(keeps_state=random.random() < 0.5))
        await asyncio.sleep(random.choice((0, 0.5, 4)))
        member.start()


async def simulate(cluster):
    """Check that faults alone get nobody accused. Then damage a minority, and check that only it is repaired."""
    random = cluster.random
    voters = random.choice((3, 3, 5))
    gone = await start(cluster, voters, random.choice((0, 1)), snapshot_entries=10, snapshot_catchup_entries=3)
    cluster.network.delay_s = random.choice((0.001, 0.005, 0.02))
    workers = [asyncio.create_task(work(cluster)) for _ in range(3)]
    await disturb(cluster, 25)
    await until(lambda: logged(cluster, *ACCUSATIONS) or is_settled(cluster))
    assert not logged(cluster, *ACCUSATIONS), "a healthy replica is accused"

    # The victims are a minority of the voters, and the learner if there is one.
    victims = random.sample(cluster.members[:voters], random.randint(1, voters // 2)) + cluster.members[voters:]
    await damage(victims, random.choice((gone, A_ROLE)))

    def is_repaired():
        # A voter is not `on_record` from the moment that it sets its data aside until its repair is complete.
        lacking = [each for each in cluster.members[:voters] if each.is_up and not each.node.raft.on_record]
        assert len(lacking) <= 1, "two voters are repaired at once"
        return is_settled(cluster)

    await until(is_repaired)
    for worker in workers:
        was_running = worker.cancel()
        assert was_running, worker.exception()
    accused = set(logged(cluster, "set aside", "replica_differs"))
    assert accused <= {each.name for each in victims}, "a healthy replica is accused"
    for member in cluster.members:
        assert member.node.storage.state.get(gone[0]) is None
        assert member.node.storage.state.get(A_ROLE[0]) is None
        # A repair makes a voter a learner for a while, and must restore each member's role.
        assert member.node.api.status().is_learner == (member in cluster.members[voters:])


def run_seed(seed, patch):
    """Run `simulate` with settings that make races likely, and return the cluster.

    Passes follow each other at once and take many steps. Commands pause and write to disk after every few changes.
    """
    for module, name, value in (
        (scrub, "INTERVAL_S", 0.5),
        (scrub, "STEP_COST", 30),
        (corruption_check, "PASS_GAP_S", 0.5),
        (corruption_check, "ROUND_PAUSE_S", 1.0),
        (corruption_check, "SHORT_PAUSE_S", 0.3),
        (machine, "STEP_COST", 4),
        (machine, "SPILL_CHANGES", 4),
        (runtime, "APPLY_STEP_S", 0.0),
    ):
        patch.setattr(module, name, value)
    with cluster_of(seed) as cluster:
        cluster.run(simulate(cluster))
        return cluster


@pytest.mark.slow
@pytest.mark.parametrize("seed", [FIRST, *(pytest.param(FIRST + n, marks=pytest.mark.full) for n in range(1, SEEDS))])
def test_only_damaged_replicas_are_repaired(seed, monkeypatch):
    """The checks of `simulate` pass, in a run that has many passes, a snapshot and compactions of the history."""
    cluster = run_seed(seed, monkeypatch)
    assert len(logged(cluster, "scrub_finished")) > 20
    assert logged(cluster, "snapshot_installed")
    assert cluster.members[0].node.api.machine.compact_revision > 100


def counts_compacted_entries(patch):
    """The digest includes compacted entries that are not deleted yet, which differ between healthy replicas."""
    add = consistency.StateCheck.add
    patch.setattr(consistency.StateCheck, "add", lambda *arguments: add(*arguments) or True)
    # Slow deletion makes such entries last.
    patch.setattr(runtime, "CHANGES_PER_SWEEP_STEP", 1)
    sweep = machine.StateMachine.sweep
    patch.setattr(machine.StateMachine, "sweep", lambda *arguments: sweep(*arguments) and False)


def reads_at_any_index(patch):
    """A node begins a pass at whatever index it has applied, but reports the index that the leader has asked for."""

    def begin_now(self, request):
        self._begin()
        self.running.index = request.index

    patch.setattr(scrub.Scrub, "on_request", begin_now)


@pytest.mark.full
@pytest.mark.parametrize("mutant", [counts_compacted_entries, reads_at_any_index])
def test_the_simulation_finds_a_false_alarm(mutant, monkeypatch):
    mutant(monkeypatch)
    with pytest.raises(AssertionError, match="a healthy replica is accused"):
        [run_seed(seed, monkeypatch) for seed in range(20)]


async def start_with_one_behind(cluster):
    """Start three members. Return the leader, a follower, and a member that is down and needs a snapshot."""
    await start(cluster, 3, snapshot_entries=10, snapshot_catchup_entries=3)
    *others, late = cluster.members
    await late.stop()
    async with cluster.client(*others) as client:
        for _ in range(150):
            await client.put("k", "v")
    # Restart the other two. Otherwise the entries that they keep in memory would make the snapshot unnecessary.
    for member in others:
        await member.stop()
    for member in others:
        member.start()
    await asyncio.sleep(30)
    return *sorted(others, key=lambda member: member not in cluster.leaders()), late


async def checked_snapshot_file(sender, index, original=Sender._snapshot_file):
    """Like a real sender, check the state while writing the file."""
    file = await original(sender, index)
    list(CheckedRecords(file.view).iterate(b"", None))
    return file


@pytest.fixture
def virtual():
    with cluster_of() as cluster:
        yield cluster


@pytest.mark.parametrize("is_contradiction", [True, False])
async def test_a_wrong_leader_hands_over_before_it_is_repaired(virtual, is_contradiction):
    """A damaged leader is the only member to be repaired, and never sends its state to another."""
    gone = await start(virtual, 3)
    [leader] = virtual.leaders()
    leader.node.storage.state.write([gone if is_contradiction else A_ROLE], ())
    leader.node.api.scrub._last = None
    await until(lambda: logged(virtual, "set aside") and is_settled(virtual))
    assert logged(virtual, "set aside") == [leader.name]
    assert leader.name not in logged(virtual, "snapshot_sending")


@pytest.mark.slow
async def test_two_with_the_same_damage_do_not_outvote_the_sound_one(virtual):
    """Two voters that fail their own check form no majority. The sound one leads, and nobody loses data.

    An operator can then replace the two disks, one after the other.
    """
    gone = await start(virtual, 3)
    *damaged, sound = virtual.members
    await sound.crash()
    await damage(damaged, gone)
    async with virtual.client(*damaged) as client:
        # Both delete the revived key, so their rolling hashes are equal too, and wrong.
        deletion = await client.delete("gone")
        assert deletion.deleted == 1
    sound.start()
    await asyncio.sleep(120)
    assert not logged(virtual, "set aside")
    assert virtual.leaders() == [sound]
    assert conditions(sound) == {"replicas_disagree"}
    assert all(conditions(member) == {"replica_damaged", "replica_differs"} for member in damaged)
    async with virtual.client(sound) as client:
        # Let each damaged member rejoin with an empty disk, as the manual advises.
        for member in damaged:
            await member.stop()
            member.disk = member.new_disk()
            member.config = replace(member.config, initial_cluster_state="existing", rejoin=True)
            member.start()
            await asyncio.sleep(10)
        await until(lambda: is_settled(virtual))
        assert await client.get("gone") is None


@pytest.mark.slow
@pytest.mark.parametrize("voters", [1, 3])
async def test_without_any_sound_replica_the_cluster_serves_on_and_says_so(virtual, voters):
    """If all members are damaged, they report it and accept writes, but refuse to make a backup."""
    await damage(virtual.members, await start(virtual, voters))
    await asyncio.sleep(60)
    assert all(conditions(member) == {"replica_damaged"} for member in virtual.members)
    async with virtual.client() as client:
        await client.put("k", "v")
        with pytest.raises(raftkv.Unavailable, match="damaged"):
            [chunk async for chunk in client.maintenance.snapshot()]


@pytest.mark.slow
async def test_a_leader_that_has_not_found_its_damage_yet_sends_no_snapshot(virtual, monkeypatch):
    """A leader finds its damage while it writes a snapshot for a follower. It sends nothing, and is repaired."""
    monkeypatch.setattr(Sender, "_snapshot_file", checked_snapshot_file)
    leader, _, late = await start_with_one_behind(virtual)
    # Give the deleted key `gone` the metadata of the key `k`, which contradicts the other records.
    leader.node.storage.state.write([(b"cgone", leader.node.storage.state.get(b"ck"))], ())
    late.start()
    await until(lambda: logged(virtual, "set aside") and is_settled(virtual))
    # The leader has logged each of the two events once, and no other member has logged either.
    assert logged(virtual, "set aside", "replica_damaged") == [leader.name] * 2
    assert leader.name not in logged(virtual, "snapshot_sent")


async def test_a_learner_is_not_promoted_while_its_repair_is_under_way(virtual):
    """A promotion is refused while the learner is marked as diverged, and the repair then finishes."""
    await start(virtual, 1, learners=1)
    voter, learner = virtual.members
    await damage([learner], A_ROLE)
    await until(lambda: voter.node.api.machine.alarms.diverged_members)
    async with virtual.client(voter, retry=None) as client:
        with pytest.raises(raftkv.RaftkvError, match="in sync"):
            await client.cluster.promote(learner.node.api.node_id)
    await until(lambda: is_settled(virtual))
    assert logged(virtual, "set aside") == [learner.name]


async def test_three_different_contents_are_all_kept(virtual):
    """Two members get different extra roles, so no two of the three agree. Nobody is accused or repaired."""
    await start(virtual, 3)
    await damage(virtual.members[:1], A_ROLE)
    await damage(virtual.members[1:2], (keys.ROLE_PREFIX + b"other", Role(name=b"other").SerializeToString()))
    await asyncio.sleep(60)
    assert "replicas_disagree" in conditions(*virtual.leaders())
    assert not logged(virtual, "set aside", "replica_differs")


async def test_a_node_without_a_leader_checks_itself(virtual):
    """A node waits `ASK_WAIT_S` for a leader to request a pass, and then runs one by itself."""
    gone = await start(virtual, 3)
    for member in virtual.members[1:]:
        await member.crash()
    await damage(virtual.members[:1], gone)
    await until(lambda: "replica_damaged" in conditions(virtual.members[0]), scrub.ASK_WAIT_S + 5)


async def test_passes_repeat_and_are_preempted_by_defragmentation_until_that_is_reported(virtual, monkeypatch):
    """Constant defragmentation interrupts every pass, so the node reports `scrub_overdue` until a pass finishes."""
    monkeypatch.setattr(scrub, "INTERVAL_S", 60)
    monkeypatch.setattr(scrub, "OVERDUE_S", 180)
    [member] = await virtual.start(1)
    # Passes finish at about 0, 60, 120 and 180 s.
    await asyncio.sleep(200)
    assert len(logged(virtual, "scrub_finished")) == 4
    assert conditions(member) == set()
    # With tiny steps and 50 keys, a pass takes longer than the 2 s between two defragmentations. They go on for 180 s.
    monkeypatch.setattr(scrub, "STEP_COST", 1)
    async with virtual.client() as client:
        await asyncio.gather(*(client.put(f"k{number}", "v") for number in range(50)))
        for _ in range(90):
            await client.maintenance.defragment()
            await asyncio.sleep(2)
    assert conditions(member) == {"scrub_overdue"}
    assert logged(virtual, "scrub_postponed")
    await until(lambda: not conditions(member), 20)


async def test_a_pass_is_preempted_if_the_tables_that_it_keeps_fill_the_disk(virtual, monkeypatch):
    """On a full disk, a pass is interrupted only once its view of the state keeps replaced files from being deleted."""
    # With tiny steps and 100 keys, the node's first pass is still running at the end of the test.
    monkeypatch.setattr(scrub, "STEP_COST", 1)
    [member] = await virtual.start(1)
    async with virtual.client() as client:
        await asyncio.gather(*(client.put(f"k{number}", "v") for number in range(100)))
    # The disk has 100 MiB free, and counts as full below 128 MiB.
    member.node.storage.disk_space = lambda: (100 << 20, 1 << 40)
    await asyncio.sleep(6)
    assert member.node.api.scrub.running
    assert not logged(virtual, "scrub_postponed"), "it keeps nothing yet"
    # Now the pass keeps 80 MiB, whose release would end the shortage.
    member.node.storage.state.replaced_bytes = lambda: 80 << 20
    await until(lambda: logged(virtual, "scrub_postponed"), 1)


@pytest.mark.slow
async def test_a_slow_pass_outlasts_its_leader_and_is_not_overdue(virtual, monkeypatch):
    """A pass of 40 s finds n1's damage, although the leader changes every 3 s.

    The pass takes longer than `OVERDUE_S`, but does not count as overdue, because it makes progress.
    """
    await start(virtual, 3)
    async with virtual.client() as client:
        await asyncio.gather(*(client.put(f"k{number}", "v") for number in range(300)))
        monkeypatch.setattr(scrub, "STEP_COST", 1)
        # With these pauses between its steps, a pass takes 40 s.
        monkeypatch.setattr(scrubber, "PAUSE_FACTOR", 43)
        monkeypatch.setattr(scrub, "OVERDUE_S", 20)
        await damage(virtual.members[:1], A_ROLE)
        for _ in range(10):
            await asyncio.sleep(3)
            successor = next(each for each in virtual.members if each not in virtual.leaders())
            await client.cluster.move_leader(successor.node.api.node_id)
            assert not any("scrub_overdue" in conditions(member) for member in virtual.members)
    await until(lambda: logged(virtual, "set aside"), 20)
    assert logged(virtual, "set aside") == ["n1"]


async def slow_down(virtual, monkeypatch):
    """Make all further passes take about a minute, with more keys, tiny steps and long pauses."""
    async with virtual.client() as client:
        await asyncio.gather(*(client.put(f"k{number}", "v") for number in range(30)))
    monkeypatch.setattr(scrub, "STEP_COST", 1)
    monkeypatch.setattr(scrubber, "PAUSE_FACTOR", 1000)


@pytest.mark.slow
@pytest.mark.parametrize("damaged_count", [1, 2])
async def test_an_outvoted_replica_stops_at_once_and_the_scrub_then_decides(virtual, monkeypatch, damaged_count):
    """The member whose rolling hash is outvoted stops serving, but keeps its data until the slow passes finish.

    With one damaged member, that member is the odd one, and is repaired. With two, the odd one is the sound member, and
    serves again.
    """
    gone = await start(virtual, 3)
    await slow_down(virtual, monkeypatch)
    damaged = virtual.members[:damaged_count]
    odd = virtual.members[0 if damaged_count == 1 else 2]
    for member in virtual.members:
        await member.crash()
        member.disk.state.write([gone] * (member in damaged), ())
    for member in virtual.members:
        member.start()
    async with virtual.client() as client:
        # This delete changes only the damaged states, so the rolling hashes differ from here on.
        await client.delete("gone")
    await until(lambda: "replica_differs" in conditions(odd), 5)
    await asyncio.sleep(20)
    assert not logged(virtual, "set aside")
    await until(lambda: not conditions(odd) - {"replicas_disagree"})
    assert logged(virtual, "set aside") == ([odd.name] if damaged_count == 1 else [])


@pytest.mark.slow
@pytest.mark.parametrize("event", ["the next pass", "the healthy voter is away", "all restart"])
async def test_a_leader_whose_data_is_disputed_does_not_copy_it(virtual, monkeypatch, event):
    """The leader and its only running follower differ, so the leader must send no snapshot to the third member.

    The dispute outlasts `event`, and ends only when the operator removes the other members.
    """
    leader, healthy, late = await start_with_one_behind(virtual)
    leader.node.storage.state.write([A_ROLE], ())
    leader.node.api.scrub._last = None
    await until(lambda: "replicas_disagree" in conditions(leader))
    late.start()
    await asyncio.sleep(10)
    if event == "the next pass":
        await slow_down(virtual, monkeypatch)
        monkeypatch.setattr(scrub, "INTERVAL_S", 10)
    else:
        away = [healthy] if "away" in event else virtual.members
        for member in away:
            await member.crash()
        await asyncio.sleep(30)
        for member in away:
            member.start()
        await asyncio.sleep(10)
    for _ in range(100):
        await asyncio.sleep(1)
        assert "replicas_disagree" in conditions(*virtual.leaders())
    assert logged(virtual, "snapshot_failed")
    assert not logged(virtual, "set aside", "snapshot_installed")

    async with virtual.client(healthy, timeout=20) as client:
        await client.cluster.remove(late.node.api.node_id)
        await client.cluster.remove(leader.node.api.node_id)
    await until(lambda: not healthy.node.api.machine.soundness.is_disputed)


@pytest.mark.slow
async def test_a_much_slower_member_is_compared_too(virtual, monkeypatch):
    """The others keep their results until a slow member finishes the same pass, although their next pass is due."""
    await start(virtual, 3)
    await slow_down(virtual, monkeypatch)
    monkeypatch.setattr(scrubber, "PAUSE_FACTOR", 100)
    monkeypatch.setattr(scrub, "INTERVAL_S", 5)
    slow = next(each for each in virtual.members if each not in virtual.leaders())
    slow.node.storage.state.write([A_ROLE], ())
    # Each step seems to take this member 15 ms instead of 1 ms, so it pauses 15 times as long.
    slow.node._scrubber._thread_clock = itertools.count(0.0, 0.015).__next__
    async with virtual.client() as client, asyncio.timeout(200):
        while not logged(virtual, "set aside"):
            # Each delete adds a log entry, so that a new pass would be at another index, and could not be compared.
            await client.delete("none")
            await asyncio.sleep(5)
    assert logged(virtual, "set aside") == [slow.name]


@pytest.mark.slow
async def test_a_member_that_finishes_no_pass_does_not_keep_the_others_busy(virtual):
    """The leader asks for passes ever more rarely while one member abandons each of them."""
    await start(virtual, 3)
    own = next(each for each in virtual.members if each not in virtual.leaders()).node.api.scrub
    # The follower forgets its last pass, and ends each new one at once without a result.
    own._last = None
    own._run = lambda *_: own.end()
    await asyncio.sleep(300)
    # With the initial gap of 5 s between requests, the other two members would finish about 120 passes.
    assert len(logged(virtual, "scrub_finished")) < 30


async def test_a_repair_is_finished_although_a_second_voter_is_found_damaged_meanwhile(virtual):
    """Both followers are repaired, one after the other, although the second is damaged during the first's repair."""
    gone = await start(virtual, 3)
    first, second = [each for each in virtual.members if each not in virtual.leaders()]
    await damage([first], A_ROLE)
    await until(lambda: logged(virtual, "set aside"))
    second.node.storage.state.write([gone], ())
    scrubber.note_damage(second.node.api.machine, "found by a backup")
    await until(lambda: logged(virtual, "set aside") == [first.name, second.name] and is_settled(virtual))


async def test_a_voter_that_a_repair_needs_is_not_removed(virtual):
    """While one follower is being repaired, the leader refuses to remove the other, which it needs for a quorum."""
    await start(virtual, 3)
    [leader] = virtual.leaders()
    wrong, needed = [each for each in virtual.members if each is not leader]
    await damage([wrong], A_ROLE)
    # The damaged member stops its process in order to set its data aside.
    await until(lambda: wrong.node.tasks.stopping)
    async with virtual.client(leader, retry=None) as client:
        with pytest.raises(raftkv.RaftkvError, match=f"{wrong.name} is being repaired"):
            await client.cluster.remove(needed.node.api.node_id)
    await until(lambda: is_settled(virtual))


async def test_of_two_voters_the_damaged_one_is_removed_as_the_manual_says(virtual):
    """One sound voter of two is no majority for a repair. But it leads, and can remove the other and go on alone."""
    gone = await start(virtual, 2)
    damaged, sound = virtual.members
    await damage([damaged], gone)
    await until(lambda: "replica_differs" in conditions(damaged) and virtual.leaders() == [sound])
    async with virtual.client(sound) as client:
        await client.cluster.remove(damaged.node.api.node_id)
        await client.put("k", "v")
