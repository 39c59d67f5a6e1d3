"""A cluster that starts from copies skips every number that the originals may have given out."""

from __future__ import annotations

import pytest

from raftkv._pb.auth_pb2 import AuthEnableRequest, AuthUserGrantRoleRequest
from raftkv._pb.kv_pb2 import PutRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest
from raftkv._pb.maintenance_pb2 import CORRUPT, AlarmRequest
from raftkv._pb.quota_pb2 import QuotaSetRequest
from raftkv._pb.state_pb2 import AuthChange, LeaseCheckpoints, LeaseRemaining, SessionOpen, StoredUser
from raftkv.raft.types import ConfChange, Entry, EntryKind
from raftkv.state.auth import IDENTITY
from raftkv.state.commands import JUMP_CONTEXT, JUMP_SIZE, groups_in_context
from raftkv.state.leases import LeaseChange
from raftkv.state.machine import StateMachine
from raftkv.state.restoring import BUMP_MIN, convert_for_new_cluster, replay
from tests.unit.state.driver import Driver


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
        assert machine.has_had_rollback
    assert kv.values() == {b"k": b"1"}
    assert kv.apply(PutRequest(key=b"k2", value=b"2"))[0].header.revision == 3 + JUMP_SIZE


def test_sessions_end_and_their_ids_are_not_used_again(kv: Driver) -> None:
    (old,) = kv.apply(SessionOpen())
    jump(kv)
    assert not kv.machine.sessions
    restarted = Driver(kv.store.copy())
    (new,) = kv.apply(SessionOpen())
    assert restarted.apply(SessionOpen()) == [new]
    assert new.session >> 20 > (old.session >> 20) + JUMP_SIZE


def test_leases_get_their_whole_time_and_the_leader_is_told(kv: Driver) -> None:
    checkpoint = LeaseCheckpoints(proposer_term=1, leases=[LeaseRemaining(id=1, remaining_ms=5)])
    kv.apply(LeaseGrantRequest(ID=1, TTL=60), checkpoint)
    kv.machine.take_lease_events()
    jump(kv)
    assert kv.machine.leases[1] == (60_000, 0)
    assert kv.machine.take_lease_events() == [(LeaseChange.GRANTED, 1)]


def test_logins_end_and_neither_authentication_nor_an_alarm_refuses_the_jump(kv: Driver) -> None:
    kv.apply(
        AuthChange(user_add=StoredUser(name="root")),
        AuthChange(user_grant_role=AuthUserGrantRoleRequest(user="root", role="root")),
        AuthChange(enable=AuthEnableRequest()),
        AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=1, alarm=CORRUPT),
    )
    root, later = kv.machine.auth.users["root"].id, kv.machine.auth.revision + 5
    jump(kv)
    for auth in (kv.machine.auth, StateMachine(kv.store).auth):
        assert auth.rights_of(IDENTITY.pack(root, later)) is None
        assert auth.rights_of(IDENTITY.pack(root, auth.revision)) is not None


def test_a_recovery_counts_on_from_a_jump_that_was_not_applied_yet(kv: Driver) -> None:
    replay(kv.machine, [Entry(1, 1, EntryKind.CONF_CHANGE, ConfChange(context=JUMP_CONTEXT).encode())])
    assert kv.machine.revision == 1 + JUMP_SIZE


def test_a_default_restore_from_before_nine_jumps_repeats_no_number(kv: Driver) -> None:
    def numbers(node: Driver) -> tuple[int, int, int]:
        opened, put = node.apply(SessionOpen(), PutRequest(key=b"k"))
        return opened.session, put.header.revision, node.machine.auth.revision

    kv.apply(AuthChange(user_add=StoredUser(name="root")))
    backup = kv.store.copy()
    for _ in range(9):
        jump(kv)
    convert_for_new_cluster(backup, BUMP_MIN)
    for old, new in zip(numbers(kv), numbers(Driver(backup)), strict=True):
        assert new > old
