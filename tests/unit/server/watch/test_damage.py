"""Watches over a LevelDB table with a flipped bit.

A watch whose next revision is unreadable is *stuck*, and is cancelled after STUCK_S. `SteppedHub` is the real hub with
a fake loop and fake threads, which `steps.run(seconds)`, `run_job` and `settle` drive. Its argument is the largest
backlog that is read on the loop. A `CheckingStream` is a client's stream, whose watches get the IDs 0, 1, 2 and so on.
`flip_bit` finds the given bytes in a table, and flips the lowest bit of the first one.
"""

from contextlib import closing

import pytest

from raftkv._pb.kv_pb2 import PutRequest
from raftkv.server.watch.hub import STUCK_S
from raftkv.state.commands import Command, CommandKind, Group
from raftkv.state.machine import StateMachine
from raftkv.storage.state_store import StateStore
from tests.support.tables import flip_bit
from tests.unit.server.watch.stepped import CheckingStream, SteppedHub


def value_at(revision):
    """Return a recognizable value that is large enough to end a block of a table."""
    return b"<%d>" % revision * 4000


def fill(node):
    for revision in range(2, 21):
        node.put(b"%d" % revision, value_at(revision))
    return node


@pytest.fixture(params=[4, 64], ids=["thread", "loop"])
def node(request, tmp_path):
    """Revisions 2 to 20 each write a key of their own, and 10 is damaged."""
    node = SteppedHub(request.param)
    with closing(StateStore.open(tmp_path, create=True)) as state:
        node.machine = StateMachine(state)
        fill(node)
        state.compact()
        flip_bit(tmp_path, value_at(10))
        yield node


def outcome(client):
    """Return the revisions that each watch has got, and the watches that were cancelled."""
    client.node.settle()
    client.read()
    cancelled = [response.watch_id for response in client.responses if "damaged" in response.cancel_reason]
    return [[event.kv.mod_revision for event in events] for events in client.events.values()], cancelled


def test_a_watch_ends_before_the_damage_and_later_ones_go_on(node):
    client = CheckingStream(node)
    for start in (2, 10, 11):
        client.watch(b"\0", b"\0", start_revision=start)
    revisions, cancelled = outcome(client)
    # The first watch does not get revision 9, because the bad block might hold further changes of that revision.
    assert revisions == [list(range(2, 9)), [], list(range(11, 21))]
    assert sorted(cancelled) == [0, 1]


def test_a_damaged_previous_value_ends_only_the_watch_that_needs_it(node):
    client = CheckingStream(node)
    client.watch(b"10")
    client.watch(b"10", prev_kv=True)
    client.watch(b"11", prev_kv=True)
    node.apply(PutRequest(key=b"10"), PutRequest(key=b"11"))
    revisions, cancelled = outcome(client)
    assert revisions == [[21], [], [22]]
    assert cancelled == [1]


def test_a_synced_watch_does_not_skip_a_new_revision_that_is_damaged(node, tmp_path):
    """Revision 21 is damaged after it was applied, but before the hub reads it. The watch is cancelled."""
    client = CheckingStream(node)
    client.watch(b"new")
    put = Command(1, CommandKind.PUT, PutRequest(key=b"new", value=value_at(21)).SerializeToString())
    # Undo the fixture's damage, which has turned "<" into "=", because the compaction would fail on it.
    flip_bit(tmp_path, b"=" + value_at(10)[1:])
    node.machine.apply(node.machine.applied_index + 1, 1, [Group(1, 1, (put,))])
    node.machine.store.compact()
    flip_bit(tmp_path, value_at(21))
    node.hub.deliver_changes()
    assert outcome(client) == ([[]], [0])


def test_a_stuck_watch_reports_no_progress_and_goes_on_after_a_snapshot(node):
    client = CheckingStream(node)
    watch = client.watch(b"10", start_revision=10)
    node.steps.run(1)
    node.run_job()
    node.steps.run(STUCK_S / 2)
    assert not node.hub.is_up_to_date(watch)
    # A snapshot brings the same data without the damage.
    node.machine = fill(SteppedHub()).machine
    node.hub.deliver_changes()
    assert outcome(client) == ([[10]], [])


def test_a_shared_pass_ends_only_the_watches_that_must_cross_the_damage(node):
    client = CheckingStream(node)
    starts = [*range(20, 1, -2), *range(3, 20, 2)]
    for start in starts:
        client.watch(b"20", start_revision=start)
    revisions, cancelled = outcome(client)
    assert revisions == [[20] if start > 10 else [] for start in starts]
    assert sorted(starts[watch_id] for watch_id in cancelled) == list(range(2, 11))
