"""CLUSTER_START keeps a cluster from repeating the revisions, sessions and logins of any earlier start.

The first leader sends the command in the context of a membership change, with a random start id and its clock in
microseconds. A `Driver` applies the requests of each `apply` as one log entry to a real state machine, which starts at
revision 1. A new `Driver` on a copy of the store stands for a restart.
"""

import random

import pytest

from raftkv._pb.kv_pb2 import PutRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest
from raftkv._pb.quota_pb2 import QuotaSetRequest
from raftkv._pb.state_pb2 import LeaseCheckpoints, LeaseRemaining, SessionOpen
from raftkv.raft.types import ConfChange, Entry, EntryKind
from raftkv.state.backups.restoring import convert_for_new_cluster, replay
from raftkv.state.commands import BUMP_MIN, JUMP_SIZE
from raftkv.state.raised_revision import raised_revision
from tests.unit.state.driver import Driver
from tests.unit.state.starts import NOW_US, context, start

SECOND = 1_000_000


@pytest.mark.parametrize(
    ("revision", "clock_us", "raised"),
    [
        pytest.param(5000, NOW_US, NOW_US, id="the first restore"),
        pytest.param(NOW_US + 5000, NOW_US + 10 * SECOND, NOW_US + 10 * SECOND, id="ten seconds after the last"),
        pytest.param(5000, 10 * SECOND, 5000 + BUMP_MIN, id="a clock that has started in 1970"),
        pytest.param(NOW_US + 5000, NOW_US - 60 * SECOND, NOW_US + 5000 + BUMP_MIN, id="a clock behind the data"),
        pytest.param(NOW_US, NOW_US, NOW_US + BUMP_MIN, id="a clock that stands still"),
    ],
)
def test_the_revision_comes_from_the_clock_and_from_the_bump_if_the_clock_is_of_no_use(revision, clock_us, raised):
    assert raised_revision(revision, clock_us, BUMP_MIN) == raised


def test_no_order_of_restores_and_copies_repeats_a_revision():
    """Every second, the cluster starts again from any earlier state, which may be the one of a second ago."""
    rng = random.Random(1)
    kv = Driver()
    kv.put(b"k")
    saved = [kv.store.copy()]
    highest = kv.put(b"k").header.revision
    for number in range(1, 100):
        store = rng.choice([saved[-1], rng.choice(saved)]).copy()
        if is_restore := rng.random() < 0.5:
            convert_for_new_cluster(store)
        kv = start(Driver(store), number, NOW_US + number * SECOND, BUMP_MIN if is_restore else JUMP_SIZE)
        assert kv.put(b"k").header.revision > highest
        saved.append(kv.store.copy())
        highest = kv.put(b"k").header.revision


def test_a_start_keeps_the_keys_and_ends_history_sessions_and_checkpoints():
    kv = Driver()
    checkpoint = LeaseCheckpoints(proposer_term=1, leases=[LeaseRemaining(id=1, remaining_ms=5)])
    kv.apply(QuotaSetRequest(prefix=b"k", max_keys=5), PutRequest(key=b"k", value=b"1"))
    kv.apply(SessionOpen(), LeaseGrantRequest(ID=1, TTL=60), checkpoint)
    start(kv)
    for each in (kv, Driver(kv.store.copy())):
        assert each.machine.revision == each.machine.compact_revision == NOW_US
        assert each.machine.applied_index == 3
        assert each.machine.state_format == 5
        assert each.values() == {b"k": b"1"}
        assert not each.machine.sessions
        # A remaining time of 0 means the whole TTL.
        assert each.machine.leases[1] == (60_000, 0)


def test_a_start_without_a_bump_keeps_the_revision_and_the_history():
    kv = Driver()
    kv.put(b"k", b"1")
    start(kv, bump=0)
    assert (kv.machine.revision, kv.machine.compact_revision) == (2, -1)
    assert kv.machine.auth.revision == 1


def test_two_starts_from_the_same_data_give_different_session_ids_and_a_restart_gives_the_same():
    first, second = start(Driver(), start_id=1 << 40), start(Driver(), start_id=2 << 40)
    restarted = Driver(first.store.copy())
    ids = [kv.apply(SessionOpen())[0].session for kv in (first, second, restarted)]
    assert ids[0] != ids[1]
    assert ids[0] == ids[2]


def test_a_recovery_applies_a_start_that_the_survivor_has_not_applied_yet():
    kv = Driver()
    replay(kv.machine, [Entry(1, 1, EntryKind.CONF_CHANGE, ConfChange(context=context(1, NOW_US, BUMP_MIN)).encode())])
    assert kv.machine.revision == NOW_US
