"""Lock and Election over the wire: order, fences, ending leases, cancelled calls.

`three` holds a real leader and two followers in virtual time, at revision 1. A contender for the name "l" creates the
key "l/LEASE", with the lease's ID in hexadecimal, and the oldest key holds the lock. The key's create revision is the
`fence`. Each waiting call has two watches in `services.watches`: one on its key, and one on the key before it.

`grant` grants a lease with the given ID and returns the ID. `lock_now` awaits a Lock call, and `lock` starts one in the
background. `waiting(served, name, n)` waits until n contenders are queued, and `keys` lists their keys. `hold` stops a
node's work until `release`, `failing` makes its commands and linearizable reads fail, and `barriers` counts those
reads. `failure` returns the error of a call.
"""

from __future__ import annotations

import asyncio
from typing import Any

import grpc
import pytest

from raftkv._pb import election_pb2, kv_pb2, lock_pb2
from raftkv.server.errors import RequestTimeout
from raftkv.server.services import lock_queue
from raftkv.state.commands import CommandKind
from tests.support.waiting import eventually
from tests.unit.server.lock_calls import campaign, elections, grant, keys, lock, lock_now, locks, revoke, waiting
from tests.unit.server.served import Served, failure, trailers

Code = grpc.StatusCode


@pytest.fixture
def served(three: list[Served]) -> Served:
    """A follower, which must ask a quorum before it reports a lock."""
    return three[1]


@pytest.mark.parametrize("name", ["raftkv.v1.Lock", "v3lockpb.Lock"])
async def test_a_free_lock(served: Served, name: str) -> None:
    await grant(served, 0xABC)
    raw = lock_pb2.LockRequest(name=b"l", lease=0xABC).SerializeToString()
    response = lock_pb2.LockResponse.FromString(await served.raw(f"/{name}/Lock", raw))
    assert response.key == b"l/abc"
    assert response.fence == 2
    assert response.header.revision == 2
    assert response.header.member_id == served.node.node_id
    # The lock is re-entrant for the same lease.
    again = lock_pb2.LockResponse.FromString(await served.raw(f"/{name}/Lock", raw))
    assert again.key == b"l/abc"
    assert again.fence == 2
    await served.raw(f"/{name}/Unlock", lock_pb2.UnlockRequest(key=response.key).SerializeToString())
    assert keys(served, b"l/") == []


async def test_waiters_come_in_their_order_and_fences_rise(served: Served) -> None:
    holder = await lock_now(served, b"l", await grant(served, 1))
    waiters = []
    for number in range(2, 6):
        waiters.append(lock(served, b"l", await grant(served, number)))
        await waiting(served, b"l", number)
    fences = [holder.fence]
    for position, waiter in enumerate(waiters):
        assert not any(later.done() for later in waiters[position + 1 :])
        await locks(served).Unlock(lock_pb2.UnlockRequest(key=holder.key, fence=holder.fence))
        holder = await asyncio.wait_for(waiter, 20)
        fences.append(holder.fence)
        assert holder.fence < holder.header.revision
    assert fences == sorted(set(fences))
    assert len(served.services.watches) == 0


async def test_a_waiter_in_the_middle_whose_lease_ends_fails_at_once_and_the_queue_moves_on(served: Served) -> None:
    holder = await lock_now(served, b"l", await grant(served, 1))
    second = lock(served, b"l", await grant(served, 2))
    await waiting(served, b"l", 2)
    third = lock(served, b"l", await grant(served, 3))
    await waiting(served, b"l", 3)
    await revoke(served, 2)
    error = await failure(asyncio.wait_for(second, 20))
    assert error.details() == "mutex: session is expired"
    assert trailers(error)["raftkv-error"] == "LEASE_EXPIRED"
    await asyncio.sleep(0.05)
    assert not third.done(), "the one before it has gone, but the holder has not"
    await locks(served).Unlock(lock_pb2.UnlockRequest(key=holder.key))
    assert (await asyncio.wait_for(third, 20)).key == b"l/3"


async def test_a_holder_whose_lease_ends_makes_room(served: Served) -> None:
    await lock_now(served, b"l", await grant(served, 1))
    second = lock(served, b"l", await grant(served, 2))
    await waiting(served, b"l", 2)
    await revoke(served, 1)
    assert (await asyncio.wait_for(second, 20)).key == b"l/2"


async def test_an_unlock_never_removes_a_later_holder(served: Served) -> None:
    """A repeated unlock must not release a lock that the same lease has acquired since."""
    await grant(served, 1)
    first = await lock_now(served, b"l", 1)
    await locks(served).Unlock(lock_pb2.UnlockRequest(key=first.key, fence=first.fence))
    second = await lock_now(served, b"l", 1)
    assert second.key == first.key
    assert second.fence > first.fence
    await locks(served).Unlock(lock_pb2.UnlockRequest(key=first.key, fence=first.fence))
    assert keys(served, b"l/") == [b"l/1"]
    # As in etcd, an unlock without a fence deletes the key whoever holds it, and a missing key is no error.
    await locks(served).Unlock(lock_pb2.UnlockRequest(key=first.key))
    await locks(served).Unlock(lock_pb2.UnlockRequest(key=first.key))
    assert keys(served, b"l/") == []


async def test_no_lease_and_no_such_lease(served: Served) -> None:
    """As in etcd, a call without a lease gets one of 60 s. An unknown lease and an empty key are errors."""
    response = await lock_now(served, b"l", 0)
    (lease,) = served.node.machine.leases
    assert response.key == b"l/%x" % lease
    assert served.node.machine.leases[lease].ttl_ms == 60_000
    error = await failure(lock_now(served, b"l", 12345))
    assert (error.code(), error.details()) == (Code.NOT_FOUND, "etcdserver: requested lease not found")
    error = await failure(locks(served).Unlock(lock_pb2.UnlockRequest()))
    assert error.details() == "etcdserver: key is not provided"


async def test_a_cancelled_call_withdraws_its_key(served: Served) -> None:
    await lock_now(served, b"l", await grant(served, 1))
    second = lock(served, b"l", await grant(served, 2))
    await waiting(served, b"l", 2)
    second.cancel()
    await eventually(lambda: len(served.services.watches) == 0)
    await eventually(lambda: keys(served, b"l/") == [b"l/1"])
    # A call that reaches its deadline withdraws its key too.
    late = await failure(lock_now(served, b"l", 2, timeout=0.3))
    assert late.code() is Code.DEADLINE_EXCEEDED
    await eventually(lambda: keys(served, b"l/") == [b"l/1"])


async def test_a_call_that_is_cancelled_while_its_key_is_created_withdraws_it(served: Served) -> None:
    await grant(served, 1)
    served.hold()
    call = lock(served, b"l", 1, timeout=20)
    await eventually(lambda: served.pending)
    call.cancel()
    await eventually(lambda: served.services.counts["raftkv.v1.Lock/Lock"].failed[Code.CANCELLED])
    served.release()
    # The first transaction creates the key, and the second withdraws it.
    await eventually(lambda: [kind for kind, _ in served.proposed].count(CommandKind.TXN) == 2 and not served.pending)
    assert keys(served, b"l/") == []


async def test_a_cancelled_call_leaves_the_key_to_another_call_for_it(served: Served) -> None:
    await lock_now(served, b"l", await grant(served, 1))
    await grant(served, 2)
    calls = [lock(served, b"l", 2)]
    await waiting(served, b"l", 2)
    calls.append(lock(served, b"l", 2))
    await eventually(lambda: len(served.services.watches) == 4)
    calls[0].cancel()
    await eventually(lambda: len(served.services.watches) == 2)
    assert keys(served, b"l/") == [b"l/1", b"l/2"], "the other still waits for it"
    await locks(served).Unlock(lock_pb2.UnlockRequest(key=b"l/1"))
    assert (await asyncio.wait_for(calls[1], 20)).key == b"l/2"

    # A further call for the held lock reaches the node, and is cancelled there. The lock must stay held.
    counts = served.services.counts["raftkv.v1.Lock/Lock"]
    served.hold()
    again = lock(served, b"l", 2)
    await eventually(lambda: served.pending)
    again.cancel()
    await eventually(lambda: counts.failed[Code.CANCELLED] == 2)
    served.release()
    await asyncio.sleep(0.1)
    assert keys(served, b"l/") == [b"l/2"]


async def enter(served: Served, lease: int) -> int:
    """Create a key in the queue as our SDK does by itself. Returns its create revision."""
    await grant(served, lease)
    await served.propose(CommandKind.PUT, kv_pb2.PutRequest(key=b"l/%x" % lease, lease=lease))
    return served.node.machine.revision


async def turn(served: Served, lease: int, fence: int) -> lock_pb2.LockResponse:
    """Wait for the turn of an existing key."""
    return await locks(served).Lock(lock_pb2.LockRequest(name=b"l", lease=lease, fence=fence))


async def test_a_key_that_the_client_created_keeps_its_place_when_the_call_is_cancelled(served: Served) -> None:
    first = await enter(served, 1)
    second = await enter(served, 2)
    before = served.node.machine.applied_index
    assert (await turn(served, 1, first)).fence == first
    waiter = asyncio.ensure_future(turn(served, 2, second))
    await eventually(lambda: len(served.services.watches) == 2)
    assert served.node.machine.applied_index == before, "waiting writes nothing"
    waiter.cancel()
    await eventually(lambda: len(served.services.watches) == 0)
    waiter = asyncio.ensure_future(turn(served, 2, second))
    await eventually(lambda: len(served.services.watches) == 2)
    assert keys(served, b"l/") == [b"l/1", b"l/2"]
    await revoke(served, 1)
    response = await asyncio.wait_for(waiter, 20)
    assert (response.key, response.fence) == (b"l/2", second)


async def test_a_wait_for_an_existing_key_is_refused_behind_a_nested_lock(served: Served) -> None:
    """The node waits for the holder of "l", but leaves the rest to the client once only a key of "l/inner" is older."""
    await grant(served, 9)
    await served.propose(CommandKind.PUT, kv_pb2.PutRequest(key=b"l/inner/9", lease=9))
    await enter(served, 1)
    request = lock_pb2.LockRequest(name=b"l", waiter_lease=2, fence=await enter(served, 2))
    waiter = asyncio.ensure_future(locks(served).Lock(request))
    await eventually(lambda: len(served.services.watches) == 2)
    await revoke(served, 1)
    error = await failure(asyncio.wait_for(waiter, 20))
    assert "is not that of a contender" in error.details()
    assert keys(served, b"l/") == [b"l/2", b"l/inner/9"]


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"permits": -1, "fence": 1}, "permits: -1 is not a number from 0 to 10000"),
        ({"permits": 10_001, "fence": 1}, "permits: 10001 is not a number from 0 to 10000"),
        ({"permits": 2}, "fence: must not be 0 when permits is set"),
    ],
)
async def test_a_wait_for_a_permit_needs_a_key_and_a_valid_number(served: Served, fields, message) -> None:
    error = await failure(locks(served).Lock(lock_pb2.LockRequest(name=b"l", waiter_lease=1, **fields)))
    assert message in error.details()


@pytest.mark.parametrize("off", [-1, 1, 1 << 40])
async def test_a_wait_with_another_token_finds_no_key(served: Served, off: int) -> None:
    first = await enter(served, 1)
    second = await enter(served, 2)
    assert first < second
    error = await failure(asyncio.wait_for(turn(served, 2, second + off), 20))
    assert trailers(error)["raftkv-error"] == "LEASE_EXPIRED"
    assert keys(served, b"l/") == [b"l/1", b"l/2"]


async def test_a_lock_is_reported_only_after_a_linearizable_read(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This node's state may be outdated: good enough to choose the key to wait for, but not to report the lock."""
    monkeypatch.setattr(lock_queue, "RETRY_S", 0.2)
    first = await enter(served, 1)
    with served.failing(RequestTimeout(executed="no")):
        waiter = asyncio.ensure_future(turn(served, 1, first))
        await asyncio.sleep(0.1)
    assert not waiter.done()
    # The lease ends before the waiter repeats its read.
    await revoke(served, 1)
    error = await failure(asyncio.wait_for(waiter, 20))
    assert trailers(error)["raftkv-error"] == "LEASE_EXPIRED"


async def test_a_key_that_is_not_attached_to_the_lease_is_no_lock(served: Served) -> None:
    await grant(served, 1)
    await served.propose(CommandKind.PUT, kv_pb2.PutRequest(key=b"l/1", value=b"?"))
    error = await failure(lock_now(served, b"l", 1))
    assert error.details() == "mutex: session is expired"


async def test_a_waiter_keeps_waiting_while_there_is_no_leader(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lock_queue, "RETRY_S", 0.01)
    await lock_now(served, b"l", await grant(served, 1))
    second = lock(served, b"l", await grant(served, 2))
    await waiting(served, b"l", 2)
    with served.failing(RequestTimeout(executed="no"), commands=False):
        await revoke(served, 1)
        await asyncio.sleep(0.1)
    assert not second.done()
    assert (await asyncio.wait_for(second, 20)).key == b"l/2"


async def test_on_a_leader_the_release_makes_a_quorum_unnecessary(three: list[Served]) -> None:
    """The release was appended and committed after the call began, which already proves that this node still leads."""
    served = three[0]
    await lock_now(served, b"l", await grant(served, 1))
    second = lock(served, b"l", await grant(served, 2))
    await waiting(served, b"l", 2)
    barriers = served.barriers
    await revoke(served, 1)
    assert (await asyncio.wait_for(second, 20)).key == b"l/2"
    assert served.barriers == barriers


async def test_a_follower_asks_a_quorum_before_it_reports_the_lock(served: Served) -> None:
    await lock_now(served, b"l", await grant(served, 1))
    second = lock(served, b"l", await grant(served, 2))
    await waiting(served, b"l", 2)
    barriers = served.barriers
    await revoke(served, 1)
    assert (await asyncio.wait_for(second, 20)).key == b"l/2"
    assert served.barriers == barriers + 1


async def test_a_leader_asks_a_quorum_if_the_caller_held_the_lock_already(three: list[Served]) -> None:
    """Entries applied before the call began prove nothing about the time since."""
    served = three[0]
    lease = await grant(served, 1)
    held = await lock_now(served, b"l", lease)
    barriers = served.barriers
    again = lock_pb2.LockRequest(name=b"l", lease=lease, fence=held.fence)
    assert (await locks(served).Lock(again)).fence == held.fence
    assert served.barriers == barriers + 1


async def test_waiters_are_bounded_and_end_when_the_node_stops(served: Served) -> None:
    served.services.waiters.calls.limit = 1
    await lock_now(served, b"l", await grant(served, 1))
    second = lock(served, b"l", await grant(served, 2))
    await waiting(served, b"l", 2)
    # A waiting call does not count among the requests in flight.
    assert served.services.inflight.requests == 0
    error = await failure(lock_now(served, b"l", await grant(served, 3)))
    assert error.code() is Code.RESOURCE_EXHAUSTED
    served.services.end_streams()
    error = await failure(asyncio.wait_for(second, 20))
    assert (error.code(), error.details()) == (Code.UNAVAILABLE, "etcdserver: server stopped")
    assert keys(served, b"l/") == [b"l/1", b"l/2"], "the place is kept, for another node"


@pytest.mark.parametrize("name", ["raftkv.v1.Election", "v3electionpb.Election"])
async def test_an_election(served: Served, name: str) -> None:
    async def call(method: str, request: Any) -> bytes:
        return await served.raw(f"/{name}/{method}", request.SerializeToString())

    error = await failure(call("Leader", election_pb2.LeaderRequest(name=b"e")))
    assert error.details() == "election: no leader"
    await grant(served, 0x1F)
    request = election_pb2.CampaignRequest(name=b"e", lease=0x1F, value=b"one")
    won = election_pb2.CampaignResponse.FromString(await call("Campaign", request)).leader
    assert won.name == b"e"
    assert won.key == b"e/1f"
    assert won.rev == 2
    assert won.lease == 0x1F
    await call("Proclaim", election_pb2.ProclaimRequest(leader=won, value=b"two"))
    told = election_pb2.LeaderResponse.FromString(await call("Leader", election_pb2.LeaderRequest(name=b"e")))
    assert told.kv.key == b"e/1f"
    assert told.kv.value == b"two"
    assert told.kv.lease == 0x1F
    assert told.header.revision == 3
    # A second campaign with the same lease only changes the key's value.
    request.value = b"three"
    again = election_pb2.CampaignResponse.FromString(await call("Campaign", request)).leader
    assert again == won
    told = election_pb2.LeaderResponse.FromString(await call("Leader", election_pb2.LeaderRequest(name=b"e")))
    assert told.kv.value == b"three"
    await call("Resign", election_pb2.ResignRequest(leader=won))
    await call("Resign", election_pb2.ResignRequest(leader=won))
    error = await failure(call("Proclaim", election_pb2.ProclaimRequest(leader=won, value=b"four")))
    assert error.details() == "election: not leader"
    for method, request in (("Proclaim", election_pb2.ProclaimRequest()), ("Resign", election_pb2.ResignRequest())):
        assert (await failure(call(method, request))).details() == '"leader" field must be provided'


async def test_a_proclamation_has_the_size_limit_of_any_write(served: Served) -> None:
    await grant(served, 1)
    won = await elections(served).Campaign(election_pb2.CampaignRequest(name=b"e", lease=1))
    error = await failure(
        elections(served).Proclaim(election_pb2.ProclaimRequest(leader=won.leader, value=bytes(1536 * 1024)))
    )
    assert error.details() == "etcdserver: request is too large"


async def test_a_candidate_whose_lease_ends_does_not_win(served: Served) -> None:
    """In etcd it does, because a campaign does not check its own key after waiting."""
    first = (
        await elections(served).Campaign(election_pb2.CampaignRequest(name=b"e", lease=await grant(served, 1)))
    ).leader
    second = asyncio.ensure_future(
        campaign(served, election_pb2.CampaignRequest(name=b"e", lease=await grant(served, 2), value=b"v"))
    )
    await waiting(served, b"e", 2)
    await revoke(served, 2)
    assert (await failure(asyncio.wait_for(second, 20))).details() == "election: not leader"
    await elections(served).Resign(election_pb2.ResignRequest(leader=first))
    assert keys(served, b"e/") == []


async def test_observers_see_every_leader(served: Served) -> None:
    observed = elections(served).Observe(election_pb2.LeaderRequest(name=b"e"))
    seen = aiter(observed)
    following = asyncio.ensure_future(anext(seen))
    await eventually(lambda: len(served.services.watches) == 1)
    first = await campaign(served, election_pb2.CampaignRequest(name=b"e", lease=await grant(served, 1), value=b"one"))
    assert (await asyncio.wait_for(following, 20)).kv.value == b"one"
    await elections(served).Proclaim(election_pb2.ProclaimRequest(leader=first.leader, value=b"one more"))
    told = await asyncio.wait_for(anext(seen), 20)
    assert told.kv.value == b"one more"
    assert told.header.revision == told.kv.mod_revision
    second = asyncio.ensure_future(
        campaign(served, election_pb2.CampaignRequest(name=b"e", lease=await grant(served, 2), value=b"two"))
    )
    await waiting(served, b"e", 2)
    await elections(served).Resign(election_pb2.ResignRequest(leader=first.leader))
    await asyncio.wait_for(second, 20)
    assert (await asyncio.wait_for(anext(seen), 20)).kv.value == b"two"
    observed.cancel()
    await eventually(lambda: len(served.services.watches) == 0)
    ended = elections(served).Observe(election_pb2.LeaderRequest(name=b"e"))
    assert (await asyncio.wait_for(anext(aiter(ended)), 20)).kv.value == b"two"
    served.services.end_streams()
    error = await failure(asyncio.wait_for(anext(aiter(ended)), 20))
    assert error.details() == "etcdserver: server stopped"
