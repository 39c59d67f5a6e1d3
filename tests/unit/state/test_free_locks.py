"""The fast path for a free lock equals the general path to the byte, and does handle the real clients' requests."""

from __future__ import annotations

from functools import partial
from unittest.mock import patch

import pytest

from raftkv._pb.kv_pb2 import Compare, DeleteRangeRequest, Guard, PutRequest, RangeRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest, LeaseRevokeRequest
from raftkv._pb.quota_pb2 import QuotaDeleteRequest, QuotaSetRequest
from raftkv._pb.state_pb2 import SessionOpen
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.methods import TXN
from raftkv.server.services.lock_queue import _create_txn
from raftkv.state import free_locks, listing_cache, ranges, txn
from raftkv.state.commands import CommandKind, Group, encode_session_call
from raftkv.state.machine import StateMachine
from raftkv.state.store import MemoryStore
from tests.unit.state.driver import command, op
from tests.unit.state.ops import Chooser

NAMES = (b"a", b"b", b"a/b", b"d/a", b"d/b", b"d/c")
LEASES = (1, 2, 3, 4)


def set_in(position, field, value, request):
    operation = request.success[position]
    setattr(getattr(operation, operation.WhichOneof("request")), field, value)


DETAILS = (
    lambda request: setattr(request.compare[0], "result", Compare.GREATER),
    lambda request: setattr(request.compare[0], "create_revision", 3),
    lambda request: setattr(request.compare[0], "key", b"a/1"),
    lambda request: setattr(request.compare[0], "range_end", b"z"),
    lambda request: request.compare.add(key=b"none", target=Compare.VALUE),
    lambda request: request.guards.append(Guard(key=b"none", token=1)),
    lambda request: request.success.append(op(DeleteRangeRequest(key=b"b/1"))),
    *(partial(set_in, 0, *each) for each in (("key", b"z"), ("lease", 0), ("prev_kv", True), ("ignore_value", True))),
    *(partial(set_in, 1, *each) for each in (("range_end", b"z"), ("keys_only", True), ("revision", 1))),
)


def random_command(choose, machine, seq):
    name, lease = choose.pick(NAMES), choose.pick(LEASES)
    if choose.chance(3):
        quota = QuotaSetRequest(prefix=b"d/", max_keys=1)
        return command(QuotaDeleteRequest(prefix=b"d/") if machine.quotas.prefixes else quota)
    if choose.chance(55):
        revoke, grant = LeaseRevokeRequest(ID=lease), LeaseGrantRequest(ID=lease, TTL=9)
        data, delete = PutRequest(key=name + b"/data", value=b"v"), DeleteRangeRequest(key=b"a", range_end=b"z")
        return command(choose.pick((revoke, grant, grant, grant, data, delete)))
    request = _create_txn(name, lease, choose.pick((b"", b"owner", b"owner", b"v" * 2000)))
    if choose.chance(40):
        choose.pick(DETAILS)(request)
    if choose.chance(30):
        return command(request)
    seq -= choose.number(0, 1)  # sometimes a retry
    call = encode_session_call(min(machine.sessions), seq, 0, CommandKind.TXN, request.SerializeToString())
    return 1, CommandKind.SESSION_CALL, call


def observe(machine):
    listed = [machine.range(RangeRequest(key=name + b"/", range_end=name + b"0")) for name in NAMES[::2]]
    return list(machine.store.iterate(b"", None)), machine.operations, list(map(machine.lease_keys, LEASES)), listed


@pytest.mark.parametrize("seed", range(25))
def test_the_same_as_the_general_path(seed, monkeypatch):
    choose, fast, general = Chooser(seed), StateMachine(MemoryStore()), StateMachine(MemoryStore())
    fast.spill_changes = general.spill_changes = choose.pick((1, 1000))
    monkeypatch.setattr(listing_cache, "DIRECTORIES_MAX", choose.pick((1, 256)))
    monkeypatch.setattr(ranges, "LISTING_KEYS_MAX", choose.pick((1, 128)))  # beyond it, a lock is crowded
    commands = (command(SessionOpen()),)
    for index in range(1, 60):
        results = fast.apply(index, 1, [Group(1, 1, commands)])
        with patch.object(free_locks, "acquire", return_value=None):
            assert results == general.apply(index, 1, [Group(1, 1, commands)])
        assert observe(fast) == observe(general)
        commands = tuple(random_command(choose, fast, 10 * index + each) for each in range(choose.number(1, 6)))


async def test_the_sdk_and_the_lock_service_take_it(virtual, monkeypatch):
    await virtual.start()
    monkeypatch.setattr(txn, "apply_txn", None)
    async with virtual.client() as client:
        async with client.lock("sdk") as lock:
            assert (await lock.holder()).key == lock.key
        lease = await client.grant_lease(10)
        assert (await client._context.call(TXN, _create_txn(b"a", lease.id, None), RoutingPurpose.WRITE, 5)).succeeded
