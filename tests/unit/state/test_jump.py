"""A cluster that starts from file copies with a voter of 0.11.0 skips every number that the originals may have used.

For that purpose it applies a *jump*, a command that travels in the context of a membership change. The jump adds
`JUMP_SIZE` to the revision, and also advances the session ids and the auth revision.

A `Driver` applies the requests of each `apply` as one log entry to a real state machine, which starts at revision 1. A
new `StateMachine` or `Driver` on the same store stands for a restart.
"""

from __future__ import annotations

import pytest

from raftkv._pb.auth_pb2 import AuthEnableRequest, AuthUserGrantRoleRequest
from raftkv._pb.kv_pb2 import PutRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest
from raftkv._pb.maintenance_pb2 import CORRUPT, AlarmRequest
from raftkv._pb.quota_pb2 import QuotaSetRequest
from raftkv._pb.state_pb2 import AuthChange, LeaseCheckpoints, LeaseRemaining, SessionOpen, StoredUser
from raftkv.raft.types import ConfChange, Entry, EntryKind
from raftkv.state.backups.restoring import convert_for_new_cluster, replay
from raftkv.state.commands import JUMP_CONTEXT, JUMP_SIZE, groups_in_context
from raftkv.state.machine import StateMachine
from raftkv.state.records.auth import IDENTITY
from raftkv.state.records.leases import LeaseChange
from tests.unit.state.driver import Driver
from tests.unit.state.starts import start


@pytest.fixture
def kv() -> Driver:
    return Driver()


def jump(kv: Driver) -> None:
    kv.machine.apply(kv.machine.applied_index + 1, 1, groups_in_context(JUMP_CONTEXT))


def test_keys_stay_and_their_history_is_compacted(kv: Driver) -> None:
    kv.apply(QuotaSetRequest(prefix=b"k", max_keys=5), PutRequest(key=b"k", value=b"1"))
    jump(kv)
    for machine in (kv.machine, StateMachine(kv.store)):
        assert machine.revision == machine.compact_revision == 2 + JUMP_SIZE
    assert kv.values() == {b"k": b"1"}
    assert kv.apply(PutRequest(key=b"k2", value=b"2"))[0].header.revision == 3 + JUMP_SIZE


def test_sessions_end_and_their_ids_are_not_used_again(kv: Driver) -> None:
    (old,) = kv.apply(SessionOpen())
    jump(kv)
    assert not kv.machine.sessions
    restarted = Driver(kv.store.copy())
    (new,) = kv.apply(SessionOpen())
    assert restarted.apply(SessionOpen()) == [new]
    # Above its low 20 bits, a session id holds a log index, to which the jump adds an offset.
    assert new.session >> 20 > (old.session >> 20) + JUMP_SIZE


def test_leases_get_their_whole_time_and_the_leader_is_told(kv: Driver) -> None:
    checkpoint = LeaseCheckpoints(proposer_term=1, leases=[LeaseRemaining(id=1, remaining_ms=5)])
    kv.apply(LeaseGrantRequest(ID=1, TTL=60), checkpoint)
    kv.machine.take_lease_events()
    jump(kv)
    # The lease has a TTL of 60 s, and a remaining time of 0 means the whole TTL.
    assert kv.machine.leases[1] == (60_000, 0)
    assert kv.machine.take_lease_events() == [(LeaseChange.GRANTED, 1)]


@pytest.mark.parametrize("skip", [jump, start])
def test_logins_end_and_neither_authentication_nor_an_alarm_refuses_the_jump(kv: Driver, skip) -> None:
    """An identity is a user's id and the auth revision at login. A login from the original's future becomes invalid."""
    kv.apply(
        AuthChange(user_add=StoredUser(name="root")),
        AuthChange(user_grant_role=AuthUserGrantRoleRequest(user="root", role="root")),
        AuthChange(enable=AuthEnableRequest()),
        AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=1, alarm=CORRUPT),
    )
    root = kv.machine.auth.users["root"].id
    later = kv.machine.auth.revision + 5
    skip(kv)
    for auth in (kv.machine.auth, StateMachine(kv.store).auth):
        assert auth.rights_of(IDENTITY.pack(root, later)) is None
        assert auth.rights_of(IDENTITY.pack(root, auth.revision)) is not None


def test_a_recovery_counts_on_from_a_jump_that_was_not_applied_yet(kv: Driver) -> None:
    """A recovery replays the rest of the log offline, and must also apply the jump within a membership change."""
    replay(kv.machine, [Entry(1, 1, EntryKind.CONF_CHANGE, ConfChange(context=JUMP_CONTEXT).encode())])
    assert kv.machine.revision == 1 + JUMP_SIZE


def test_a_default_restore_from_before_nine_jumps_repeats_no_number(kv: Driver) -> None:
    """A restore adds at least `BUMP_MIN` to its numbers, which is ten times `JUMP_SIZE`."""

    def numbers(node: Driver) -> tuple[int, int, int]:
        opened, put = node.apply(SessionOpen(), PutRequest(key=b"k"))
        return opened.session, put.header.revision, node.machine.auth.revision

    kv.apply(AuthChange(user_add=StoredUser(name="root")))
    backup = kv.store.copy()
    for _ in range(9):
        jump(kv)
    convert_for_new_cluster(backup)
    restored = Driver(backup)
    # The first leader's clock is stuck in 1970, so only the bump counts.
    start(restored, clock_us=0)
    for old, new in zip(numbers(kv), numbers(restored), strict=True):
        assert new > old
