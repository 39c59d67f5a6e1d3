"""No request makes a node propose a command above the limit on requests.

The node builds some commands itself, such as the transaction that joins a lock's queue, and those repeat the client's
lock name several times. The SDK's LeaseGrant can also join a lock's queue, if the lock's name and value fit
IN_GRANT_BYTES_MAX. Its response then has a `fence`, or else the transaction's result in `joined`.

`served` is one real node. `proposed` lists the (kind, payload) of the commands in its log, and `hold` stops its work
until `release`. `grant` grants a lease with the given ID, and `keys` lists the keys with a prefix.
"""

from __future__ import annotations

import asyncio
from typing import Any

import grpc
import pytest

from raftkv._pb import auth_pb2, election_pb2, kv_pb2, lease_pb2, lock_pb2, maintenance_pb2, session_pb2
from raftkv._pb.state_pb2 import SessionOpened
from raftkv.common.lock_keys import IN_GRANT_BYTES_MAX, contender_key
from raftkv.server.services.lock_queue import LockQueue
from raftkv.state.commands import CommandKind
from raftkv.state.validate import DEFAULT_LIMITS
from tests.support.stubs import stub
from tests.support.waiting import eventually
from tests.unit.server.lock_calls import elections, grant, keys, lock_now, locks
from tests.unit.server.served import Served, failure

LIMIT = DEFAULT_LIMITS.request_bytes_max
LONG = b"n" * (LIMIT - 100)
PADDING = b"\xfa\x7f\x00" * (LIMIT // 3 + 1000)  # an unknown field, many times


def largest_command(served: Served) -> int:
    return max(len(payload) for _, payload in served.proposed)


async def on_stream(served: Served, method: Any, payload: bytes) -> bytes:
    """Make one call on the SDK's session stream, and return the payload of its response."""
    call = served.channel.stream_stream("/raftkv.v1.Session/Stream")()
    try:
        await call.write(
            session_pb2.SessionRequests(requests=[{"id": 1, "method": method, "payload": payload}]).SerializeToString()
        )
        (response,) = session_pb2.SessionResponses.FromString(await call.read()).responses
    finally:
        call.cancel()
    assert not response.HasField("error"), response.error
    return response.payload


async def grant_with_lock(served: Served, name: bytes, value: bytes = b"") -> lease_pb2.LeaseGrantResponse:
    request = lease_pb2.LeaseGrantRequest(ID=7, TTL=60, lock_name=name, lock_value=value, lock_if_free=True)
    raw = await on_stream(served, session_pb2.SESSION_METHOD_LEASE_GRANT, request.SerializeToString())
    return lease_pb2.LeaseGrantResponse.FromString(raw)


@pytest.mark.parametrize(
    ("name", "value"),
    [(LONG, b""), (b"n", LONG), (b"n" * IN_GRANT_BYTES_MAX, b"v")],
    ids=["name", "value", "one byte too many"],
)
async def test_a_grant_with_a_long_lock_grants_only_the_lease(served: Served, name: bytes, value: bytes) -> None:
    response = await grant_with_lock(served, name, value)
    assert response.ID == 7
    assert response.fence == 0
    assert response.joined == b""
    assert [kind for kind, _ in served.proposed] == [CommandKind.LEASE_GRANT]
    assert largest_command(served) < 100


async def test_the_longest_lock_in_a_grant_counts_as_in_flight(served: Served) -> None:
    inflight = served.services.inflight
    served.hold()
    granting = asyncio.ensure_future(grant_with_lock(served, b"n" * IN_GRANT_BYTES_MAX))
    await eventually(lambda: inflight.bytes)
    counted = inflight.bytes
    served.release()
    assert (await granting).fence
    # The command was counted in full, and is at most about eleven times as large as the name of 4 KiB.
    assert largest_command(served) <= min(counted, 45 << 10)
    assert inflight.requests == 0
    assert inflight.bytes == 0


async def test_a_lock_without_room_among_the_requests_in_flight_is_left_out(served: Served) -> None:
    # This is room for the request, but not for a transaction that repeats the name.
    served.services.inflight.bytes_max = 8192
    response = await grant_with_lock(served, b"n" * 1000)
    assert response.ID == 7
    assert response.fence == 0
    assert response.joined == b""
    assert served.services.inflight.bytes == 0


async def rewritten_key(served: Served) -> lock_pb2.LockRequest:
    """Put the lock key of lease 7 twice, and return a request that waits for that key.

    Because the key was written again, the node must *claim* it, with a third write, before it reports the lock.
    """
    put = kv_pb2.PutRequest(key=contender_key(LONG, 7), value=b"mine", lease=await grant(served, 7))
    fence = (await served.kv.Put(put)).header.revision
    await served.kv.Put(put)
    return lock_pb2.LockRequest(name=LONG, lease=7, fence=fence)


async def test_a_long_key_is_claimed(served: Served) -> None:
    request = await rewritten_key(served)
    held = await locks(served).Lock(request)
    (stored,) = (await served.kv.Range(kv_pb2.RangeRequest(key=held.key))).kvs
    assert stored.create_revision == request.fence
    assert stored.mod_revision == held.header.revision
    assert stored.version == 3
    assert stored.value == b"mine"
    assert stored.lease == 7
    assert largest_command(served) <= LIMIT


@pytest.mark.parametrize("change", ["deleted", "created again", "given to another lease"])
async def test_a_long_key_that_changes_before_its_claim_is_not_held(
    served: Served, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    request = await rewritten_key(served)
    key = contender_key(LONG, 7)
    claim = LockQueue._claim
    await grant(served, 8)

    async def claim_late(*arguments: Any) -> Any:
        if change != "given to another lease":
            await served.propose(CommandKind.DELETE_RANGE, kv_pb2.DeleteRangeRequest(key=key))
        if change != "deleted":
            await served.propose(CommandKind.PUT, kv_pb2.PutRequest(key=key, lease=7 if "again" in change else 8))
        return await claim(*arguments)

    monkeypatch.setattr(LockQueue, "_claim", claim_late)
    assert (await failure(locks(served).Lock(request))).details() == "mutex: session is expired"
    assert len(keys(served, LONG + b"/")) == (change != "deleted")
    assert largest_command(served) <= LIMIT


async def test_unknown_fields_stay_out_of_the_log(served: Served) -> None:
    assert SessionOpened.FromString(await on_stream(served, session_pb2.SESSION_METHOD_OPEN, PADDING)).session
    alarm = maintenance_pb2.AlarmRequest(action="DEACTIVATE", alarm="NOSPACE")
    await served.raw("/etcdserverpb.Maintenance/Alarm", alarm.SerializeToString() + PADDING)
    assert [kind for kind, _ in served.proposed] == [CommandKind.SESSION_OPEN, CommandKind.ALARM]
    assert largest_command(served) < 100


@pytest.mark.parametrize("length", [LIMIT // 10, LIMIT // 3, LIMIT - 100])
async def test_the_other_calls_fit_or_are_refused(served: Served, length: int) -> None:
    """Each call may succeed or fail with a gRPC error, but none may put an oversized command into the log."""
    text = b"n" * length
    lease = await grant(served, 7)
    leader = {"key": text, "rev": 2, "lease": lease}
    calls = [
        lambda: lock_now(served, text, lease),
        lambda: locks(served).Unlock(lock_pb2.UnlockRequest(key=text, fence=2)),
        lambda: elections(served).Campaign(election_pb2.CampaignRequest(name=b"e", lease=lease, value=text)),
        lambda: elections(served).Proclaim(election_pb2.ProclaimRequest(leader=leader)),
        lambda: elections(served).Resign(election_pb2.ResignRequest(leader=leader)),
        lambda: served.kv.Put(kv_pb2.PutRequest(key=b"k", guards=[{"key": text, "token": 2}])),
        lambda: stub(auth_pb2, served.channel).UserDelete(auth_pb2.AuthUserDeleteRequest(name=text.decode())),
    ]
    for call in calls:
        (outcome,) = await asyncio.gather(call(), return_exceptions=True)
        assert not isinstance(outcome, Exception) or isinstance(outcome, grpc.aio.AioRpcError), outcome
    assert largest_command(served) <= LIMIT
