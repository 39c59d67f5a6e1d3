"""The simulator's disk, network and clocks behave as the simulations assume. No Raft node takes part.

Time passes only in `run`, and is counted in ticks of 100 units. A seed decides all delays and losses.

A write to `SimDisk` takes 0.1 ticks on average. Its log `visible` has all completed writes, and `durable` has only the
synced ones. After `crash`, both have what has survived.

`Network` has one ordered stream, like a TCP connection, from each node to each other node. A message takes up to 0.2
ticks by default. A stream on a cut link breaks within 20 ticks, and the sender tries to reopen a broken stream at least
every 3 ticks. A pair such as (1, 2) means the direction from node 1 to node 2.
"""

from __future__ import annotations

from random import Random

import pytest

from raftkv.raft.messages import Append, Heartbeat
from raftkv.raft.types import ConfState, DirectoryIdentity, Entry, EntryKind, HardState
from raftkv.replica.effects import Forward, PeerMessage
from raftkv.sim.clock import UNITS_PER_TICK, NodeClock, Scheduler
from raftkv.sim.disk import SimDisk, SimLog, SimState
from raftkv.sim.network import Network, NetworkConditions
from raftkv.state.commands import Command
from raftkv.state.store import MemoryStore

CONF = ConfState((1, 2))


def run(scheduler: Scheduler, ticks: float) -> None:
    """Run the events of the next `ticks` ticks."""
    until = scheduler.now + int(ticks * UNITS_PER_TICK)
    while scheduler.step(until):
        pass


# The disk.


def write(disk: SimDisk, index: int, done: list[int], *, sync: bool = True) -> None:
    """Queue a write, which adds `index` to `done` when it completes.

    A synced write appends the entry `index`. An unsynced write only sets the commit index to `index`.
    """

    def change(log: SimLog) -> None:
        if sync:
            log.append(HardState(1, 0, 0), [Entry(index, 1, EntryKind.NORMAL, b"")])
        else:
            log.append(HardState(1, 0, index), (), sync=False)

    disk.write(change, lambda: done.append(index), sync=sync)


@pytest.mark.parametrize("seed", range(20))
def test_a_crash_keeps_synced_writes_and_a_prefix_of_the_others(seed: int) -> None:
    """The disk crashes after 0.2 ticks, when typically only some of eight queued writes have completed."""
    scheduler = Scheduler()
    done = list[int]()
    disk = SimDisk(scheduler, Random(seed), CONF)
    for index in range(1, 9):
        write(disk, index, done)
    run(scheduler, 0.2)
    count = len(done)
    assert done == list(range(1, count + 1))
    assert disk.durable.last_index() == disk.visible.last_index() == count
    disk.crash()
    kept = disk.visible.last_index()
    assert count <= kept <= 8
    run(scheduler, 100)
    # Writes that were still queued at the crash are never reported as complete.
    assert len(done) == count


def test_each_prefix_is_kept_with_some_seed() -> None:
    """A crash with three queued writes may keep none, one, two or all of them."""
    kept = set()
    for seed in range(200):
        disk = SimDisk(Scheduler(), Random(seed), CONF)
        for index in (1, 2, 3):
            write(disk, index, [])
        disk.crash()
        kept.add(disk.visible.last_index())
    assert kept == {0, 1, 2, 3}


def test_an_unsynced_write_is_visible_but_may_be_lost_until_the_next_sync() -> None:
    outcomes = set()
    for seed in range(50):
        scheduler = Scheduler()
        done = list[int]()
        disk = SimDisk(scheduler, Random(seed), CONF)
        write(disk, 1, done)
        run(scheduler, 10)
        write(disk, 1, done, sync=False)
        run(scheduler, 10)
        assert disk.visible.hard_state.commit == 1
        assert disk.durable.hard_state.commit == 0
        disk.crash()
        outcomes.add(disk.visible.hard_state.commit)
    assert outcomes == {0, 1}

    # The next synced write, even an empty one, makes the unsynced write durable.
    scheduler = Scheduler()
    disk = SimDisk(scheduler, Random(0), CONF)
    write(disk, 1, [])
    run(scheduler, 10)
    write(disk, 1, [], sync=False)
    run(scheduler, 10)
    disk.write(lambda log: None, lambda: None, sync=True)
    run(scheduler, 10)
    assert disk.durable.hard_state.commit == 1


def test_a_stalled_disk_completes_no_writes() -> None:
    scheduler = Scheduler()
    done = list[int]()
    disk = SimDisk(scheduler, Random(0), CONF)
    write(disk, 1, done)
    disk.set_stalled(True)
    run(scheduler, 100)
    assert done == []
    assert disk.pending == 1
    disk.set_stalled(False)
    run(scheduler, 10)
    assert done == [1]


def test_the_state_goes_back_to_a_whole_write_not_before_the_last_sync() -> None:
    """The state machine's store gets the values 0 to 9, and is synced after 4. A crash leaves one of 4 to 9."""
    found = set()
    for seed in range(100):
        state = SimState(Random(seed), MemoryStore())
        for number in range(10):
            state.store.write([(b"n", b"%d" % number)], ())
            state.after_write()
            if number == 4:
                state.finish_sync(state.begin_sync())
        after = state.crash().store.get(b"n")
        assert after is not None
        found.add(int(after))
    assert min(found) == 4
    assert max(found) == 9
    # Values between the two extremes occur too.
    assert len(found) > 3


# The network.


class Ends:
    """Stands for the nodes: records what the network reports to them. The nodes in `down` refuse connections."""

    def __init__(self) -> None:
        self.arrivals: list[PeerMessage] = []
        self.connections: list[tuple[int, int]] = []
        self.breaks: list[tuple[int, int]] = []
        self.refusals: list[tuple[int, int]] = []
        self.down: set[int] = set()

    def is_up(self, node: int) -> bool:
        return node not in self.down

    def on_message(self, sender: int, receiver: int, message: PeerMessage, store: DirectoryIdentity) -> None:
        self.arrivals.append(message)

    def on_connected(self, node: int, peer: int) -> None:
        self.connections.append((node, peer))

    def on_stream_broken(self, node: int, peer: int) -> None:
        self.breaks.append((node, peer))

    def on_connection_refused(self, node: int, peer: int) -> None:
        self.refusals.append((node, peer))


class Wire:
    """A network of the nodes 1 and 2, in which each direction has already connected once."""

    def __init__(self, seed: int = 0) -> None:
        self.scheduler = Scheduler()
        self.ends = Ends()
        self.network = Network(self.scheduler, Random(seed), (1, 2), self.ends)
        for node in (1, 2):
            self.network.node_up(node)
        self.run(10)

    def run(self, ticks: float) -> None:
        run(self.scheduler, ticks)

    def send(self, *numbers: int) -> None:
        """Send one message for each number from node 1 to node 2. A `Forward` always travels in the stream."""
        for number in numbers:
            self.network.send(1, 2, Forward(1, 1, (Command(number, 1, b""),)))

    def numbers(self) -> list[int]:
        """Return the numbers from `send` that have arrived, in order of arrival."""
        return [message.commands[0].seq for message in self.ends.arrivals if isinstance(message, Forward)]


def test_a_stream_keeps_its_order() -> None:
    """Neither long random delays nor the faults of messages outside the stream affect messages in the stream."""
    wire = Wire()
    wire.network.conditions = NetworkConditions(
        delay=5 * UNITS_PER_TICK, outside_stream_chance=1.0, loss_chance=0.5, outside_stream_delay_ticks=50
    )
    wire.send(*range(50))
    wire.run(100)
    assert wire.numbers() == list(range(50))


@pytest.mark.parametrize("seed", range(20))
def test_a_broken_stream_loses_its_last_messages_and_opens_again(seed: int) -> None:
    wire = Wire(seed)
    wire.send(*range(10))
    wire.network.break_stream(1, 2)
    assert wire.ends.connections.count((1, 2)) == 1
    wire.run(100)
    # The messages that have arrived are a prefix of those that were sent.
    assert wire.numbers() == list(range(len(wire.numbers())))
    assert wire.ends.connections.count((1, 2)) == 2
    # Both nodes are told that the stream has broken.
    assert sorted(wire.ends.breaks) == [(1, 2), (2, 1)]


def test_a_broken_stream_loses_all_some_or_none_of_its_messages() -> None:
    arrived_counts = set()
    for seed in range(50):
        wire = Wire(seed)
        wire.send(1, 2)
        wire.network.break_stream(1, 2)
        wire.run(100)
        arrived_counts.add(len(wire.numbers()))
    assert arrived_counts == {0, 1, 2}


def test_without_a_stream_nothing_is_sent() -> None:
    wire = Wire()
    wire.network.break_stream(1, 2)
    wire.send(1)
    wire.run(100)
    assert wire.numbers() == []


def test_a_short_cut_holds_messages_back_and_a_long_one_breaks_the_stream() -> None:
    wire = Wire()
    wire.network.set_cut({(1, 2)})
    wire.send(1, 2)
    wire.run(0.5)
    assert wire.numbers() == []
    wire.network.set_cut(())
    wire.run(1)
    assert wire.numbers() == [1, 2]
    # This cut lasts for more than 20 ticks, so the stream breaks. It cannot reopen until the link is healed.
    wire.network.set_cut({(1, 2), (2, 1)})
    wire.run(50)
    assert (1, 2) in wire.ends.breaks
    assert wire.ends.connections.count((1, 2)) == 1
    wire.network.set_cut(())
    wire.run(10)
    assert wire.ends.connections.count((1, 2)) == 2


@pytest.mark.parametrize("units", range(1, 40))
def test_messages_keep_their_order_behind_a_cut_link(units: int) -> None:
    """Messages take up to 40 units, so the cut ends while some are held back and others are still in flight."""
    wire = Wire()
    wire.network.conditions = NetworkConditions(delay=20)
    wire.network.set_cut({(1, 2)})
    wire.send(*range(20))
    wire.run(units / UNITS_PER_TICK)
    wire.network.set_cut(())
    wire.run(1)
    assert wire.numbers() == list(range(20))


def test_a_crashed_node_refuses_streams_and_gets_no_earlier_messages() -> None:
    wire = Wire()
    wire.send(1, 2, 3)
    wire.ends.down = {2}
    wire.network.node_down(2)
    wire.run(20)
    assert wire.numbers() == []
    assert (1, 2) in wire.ends.refusals
    wire.ends.down = set()
    wire.network.node_up(2)
    wire.run(20)
    assert wire.ends.connections.count((1, 2)) == wire.ends.connections.count((2, 1)) == 2


def test_a_firewall_refuses_new_streams_and_keeps_the_open_ones() -> None:
    wire = Wire()
    wire.network.firewalled.add(2)
    wire.send(1)
    wire.run(20)
    assert wire.numbers() == [1]
    wire.network.break_stream(1, 2)
    wire.run(20)
    assert (1, 2) in wire.ends.refusals
    assert wire.network.is_connected(1, 2), "the other stream is whole"
    wire.network.break_stream(2, 1)
    assert not wire.network.is_connected(1, 2)
    wire.network.firewalled.clear()
    wire.run(20)
    assert wire.ends.connections.count((1, 2)) == 2


def test_on_a_limited_link_entries_delay_later_messages() -> None:
    """Each append occupies the link for 5 ticks. So the appends arrive after 5 and 10 ticks, the heartbeat last."""
    wire = Wire()
    wire.network.append_delays[1, 2] = 5 * UNITS_PER_TICK
    for index in (1, 2):
        wire.network.send(1, 2, Append(1, index - 1, 1, (Entry(index, 1, EntryKind.NORMAL, b""),), 0))
    wire.network.send(1, 2, Heartbeat(1, 0, 1))
    wire.run(4)
    assert wire.ends.arrivals == []
    wire.run(4)
    assert len(wire.ends.arrivals) == 1
    wire.run(4)
    assert [type(message) for message in wire.ends.arrivals] == [Append, Append, Heartbeat]


def test_messages_outside_the_stream_are_lost_repeated_and_reordered() -> None:
    """Of 100 numbered heartbeats, about 30% are lost, and about 30% of the others arrive twice."""
    wire = Wire()
    wire.network.conditions = NetworkConditions(
        outside_stream_chance=1.0, loss_chance=0.3, duplicate_chance=0.3, outside_stream_delay_ticks=20
    )
    for number in range(1, 101):
        wire.network.send(1, 2, Heartbeat(1, 0, number))
    wire.run(100)
    tokens = [message.token for message in wire.ends.arrivals if isinstance(message, Heartbeat)]
    assert 40 < len(set(tokens)) < 100
    assert len(tokens) > len(set(tokens))
    assert tokens != sorted(tokens)


# Time.


def test_clocks_run_at_their_own_rate_and_stop() -> None:
    """A clock with the rate 2.0 beats twice per tick, and one with the rate 0.5 beats every second tick."""
    scheduler = Scheduler()
    beats = list[str]()
    fast = NodeClock(scheduler, lambda: beats.append("fast"), 2.0)
    slow = NodeClock(scheduler, lambda: beats.append("slow"), 0.5)
    fast.start()
    slow.start()
    run(scheduler, 10)
    assert beats.count("fast") == 20
    assert beats.count("slow") == 5
    fast.stop()
    run(scheduler, 10)
    assert beats.count("fast") == 20
    assert beats.count("slow") == 10
    fast.start()
    run(scheduler, 1)
    assert beats.count("fast") == 22
