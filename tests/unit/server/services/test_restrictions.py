"""Over the wire: rights that end during a call, nodes that lag, quotas, rates, and budgets."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncIterator
from unittest import mock

import pytest

from raftkv._pb import session_pb2
from raftkv._pb.kv_pb2 import PutRequest, RangeRequest, TxnRequest
from raftkv.rpc.budget import Budget
from raftkv.rpc.call import CallStatus
from raftkv.rpc.dialing import dial
from raftkv.rpc.limits import Limits
from raftkv.server.auth.access import Access, Caller
from raftkv.server.errors import TooManyRequests
from raftkv.server.load.limits import RETRY_AFTER_S, SPREAD_S_MAX, Inflight
from raftkv.server.load.token_buckets import TokenBuckets
from raftkv.server.node_api import NodeApi
from raftkv.server.services import restrictions
from raftkv.state import prefix_quotas
from raftkv.state.commands import Command, CommandKind, Group
from raftkv.state.results import PutDone
from tests.compat.logins import BAD_TOKEN, DENIED, NO_USER, OK, Login, under
from tests.support.waiting import eventually
from tests.unit.server.served import Served, failure, serve, spy, trailers

TOO_MANY = "etcdserver: too many requests"
KEEP_ALIVE = [{"method": session_pb2.SESSION_METHOD_LEASE_KEEP_ALIVE}]
PUT = [{"method": session_pb2.SESSION_METHOD_PUT, "payload": PutRequest(key=b"app/k").SerializeToString()}]


@pytest.fixture
async def served(request: pytest.FixtureRequest) -> AsyncIterator[Served]:
    async with serve(bcrypt_cost=4, **getattr(request, "param", {})) as running:
        yield running


@pytest.fixture
async def root(served: Served) -> Login:
    return await Login(served.channel).enable()


@pytest.fixture
async def app(root: Login) -> Login:
    await root.add_user("app", under(b"app/"), {"key": b"kept"})
    return await root.log_in("app")


async def test_a_watch_ends_with_its_right_and_others_go_on(root: Login, app: Login) -> None:
    stream = app("Watch")
    for key in (b"app/k", b"kept"):
        await stream.write({"create_request": {"key": key}})
        assert not (await stream.read()).canceled
    await root("RoleRevokePermission", role="app", **under(b"app/"))
    await root("Put", key=b"app/k")
    await root("Put", key=b"kept")
    ended = await stream.read()
    assert (ended.watch_id, ended.cancel_reason) == (0, f"rpc error: code = PermissionDenied desc = {DENIED}")
    assert (await stream.read()).events[0].kv.key == b"kept"
    await root("UserDelete", name="app")
    assert (await stream.read()).cancel_reason == f"rpc error: code = Unauthenticated desc = {BAD_TOKEN}"


async def test_streams_from_before_authentication_get_nothing_more(served: Served) -> None:
    anonymous = Login(served.channel)
    watch, session, observe = anonymous("Watch"), anonymous("Stream"), anonymous("Observe", name=b"e")
    await watch.write({"create_request": {"key": b"k"}})
    await session.write({"requests": PUT})
    await asyncio.gather(watch.read(), session.read(), eventually(lambda: len(served.services.watches) == 2))
    await anonymous.enable()
    assert (await watch.read()).cancel_reason.endswith(NO_USER)
    assert (await failure(observe.read())).details() == NO_USER
    for requests in (PUT, KEEP_ALIVE, [{**PUT[0], "method": session_pb2.SESSION_METHOD_RANGE}]):
        await session.write({"requests": requests})
        assert (await session.read()).responses[0].error.message == NO_USER


async def test_a_role_disappears_under_a_holder_and_a_waiter(served: Served, root: Login, app: Login) -> None:
    for lease in (1, 2):
        await app("LeaseGrant", ID=lease, TTL=60)
    held = await app("Lock", name=b"app/l", lease=1)
    waiter = app("Lock", name=b"app/l", lease=2)
    await eventually(lambda: len(served.services.watches))
    await root("RoleDelete", role="app")
    assert (await failure(waiter)).details() == DENIED
    await eventually(lambda: not served.node.machine.lease_keys(2))
    assert await app.outcome("Unlock", key=held.key) == await app.outcome("LeaseKeepAlive", ID=1) == DENIED
    assert served.node.machine.lease_keys(1) == [held.key], "the holder relies on it until the lease ends"


@pytest.mark.parametrize(
    ("user", "method", "fields"),
    [
        ("app", "Put", {"key": b"app/k"}),
        ("", "MemberRemove", {"ID": 77}),
        ("", "Range", {"key": b"app/k"}),
        ("", "UserList", {}),
        ("", "Compact", {"revision": 1}),
        ("", "Alarm", {"action": "ACTIVATE", "memberID": 77, "alarm": "CORRUPT"}),
    ],
)
async def test_a_node_that_lags_catches_up_before_it_decides(
    three: list[Served], user: str, method: str, fields: dict[str, object]
) -> None:
    leader, lagging, _ = three
    relayed = spy(lagging.node.members, "ask_leader")
    lagging.hold()
    root = await Login(leader.channel).enable()
    await root.add_user("app", under(b"app/"))
    token = (await root.log_in(user)).token if user else ""
    outcome = asyncio.create_task(Login(lagging.channel, token).outcome(method, **fields))
    await eventually(lambda: lagging.pending or outcome.done())
    assert not lagging.node.machine.has_had_restrictions
    lagging.release()
    assert (await outcome, lagging.node.machine.revision) == ((OK, 2) if user else (NO_USER, 1))
    assert not relayed


def read_in_stream(**fields: bytes) -> list[dict[str, object]]:
    return [{"method": session_pb2.SESSION_METHOD_RANGE, "payload": RangeRequest(**fields).SerializeToString()}]


@pytest.mark.parametrize(
    ("method", "fields"),
    [
        ("Range", {"key": b"app/k"}),
        ("Txn", {"success": [{"request_range": {"key": b"app/k"}}]}),
        ("Stream", {"requests": read_in_stream(key=b"app/k")}),
        ("Stream", {"requests": read_in_stream(**under(b"app/"))}),
    ],
    ids=["Range", "Txn", "a key in the SDK's stream", "a range in the SDK's stream"],
)
async def test_a_read_is_refused_if_its_permission_ends_while_it_waits_for_a_quorum(
    served: Served, root: Login, app: Login, method: str, fields: dict[str, object]
) -> None:
    """Rule A2. A check on arrival would show the user a value that was written after the revocation."""
    assert await app.outcome(method, **fields) == OK
    with mock.patch.object(served.parts.requests, "read_with_waiter") as barrier:
        outcome = asyncio.create_task(app.outcome(method, **fields))
        await eventually(lambda: barrier.called)
    await root("RoleRevokePermission", role="app", **under(b"app/"))
    await root("Put", key=b"app/k", value=b"not for app")
    served.node.submit_read_with_waiter(*barrier.call_args.args)
    assert await outcome == DENIED


async def test_a_write_by_certificate_may_be_overtaken_by_auth_enable(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    node, caller = served.node, Login(served.channel)
    monkeypatch.setattr(Access, "caller", lambda *_: Caller(node, common_name="root"))
    await caller.add_user("root")
    assert await caller.outcome("Stream", requests=PUT) == OK
    put = served.proposed[-1]
    await caller("AuthEnable")
    assert await node.propose(*put, None) == PutDone(3)


async def test_no_password_enters_the_log_and_http_clients_name_their_token(served: Served, app: Login) -> None:
    assert not any(b"secret" in payload for _, payload in served.proposed)
    for value in (app.token, f"Bearer {app.token}"):
        await served.kv.Put(PutRequest(key=b"app/k"), metadata=[("authorization", value)])


async def test_the_first_restriction_waits_for_all_members(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restrictions, "GREETING_POLL_S", 0.0)
    monkeypatch.setattr(NodeApi, "feature_level", 2)
    caller = Login(served.channel)
    assert "older version" in await caller.outcome("RoleAdd", name="r")
    assert "older version" in await caller.outcome("QuotaSet", prefix=b"a", max_keys=1)
    for level in (2, 3):
        monkeypatch.setattr(NodeApi, "feature_level", level)
        assert await caller.outcome("AuthDisable") == OK
        assert await caller.outcome("UserDelete", name="u") == "etcdserver: user name not found"
    assert not served.proposed, "an older version may still return"
    await caller("RoleAdd", name="r")
    monkeypatch.setattr(NodeApi, "feature_level", 0)  # as after a restart while a member is down
    await caller("RoleDelete", role="r")


async def test_quotas(root: Login, app: Login, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(prefix_quotas, "STEP_KEYS", 1)
    for number in range(3):
        await app("Put", key=b"app/%d" % number, value=b"12345")
    quota = (await root("QuotaSet", prefix=b"app/", max_keys=3, max_bytes=31)).quota
    assert (quota.used_keys, quota.used_bytes) == (3, 30)
    await root("QuotaSet", prefix=b"other/", max_keys=1)
    assert list((await app("QuotaList")).quotas) == [quota]
    assert "max_keys" in await root.outcome("Put", key=b"app/3")
    assert "max_bytes" in await app.outcome("Put", key=b"app/0", value=b"1234567")
    assert "prefix: must be 1 to 1024 bytes long, got 0" in await root.outcome("QuotaSet", max_keys=1)
    assert "must be positive" in await root.outcome("QuotaSet", prefix=b"app/")
    assert [(await root("QuotaDelete", prefix=b"app/")).deleted for _ in range(2)] == [True, False]
    await app("Put", key=b"app/3")


async def test_quotas_show_no_part_of_a_command(served: Served) -> None:
    anybody, machine = Login(served.channel), served.node.machine
    await anybody("QuotaSet", prefix=b"app/", max_keys=9)
    txn = TxnRequest(success=[{"request_put": {"key": b"app/%d" % number}} for number in range(3)])
    group = Group(1, 1, (Command(1, CommandKind.TXN, txn.SerializeToString()),))
    machine.step_cost = 1
    served.hold()  # the test applies the command itself, to stop at each pause
    served.node.read_barrier = mock.AsyncMock()  # as for a read that was confirmed before the command began
    during_pauses = set()
    for _ in machine.apply_steps([(machine.applied_index + 1, 3, [group])], None, must_pause=lambda: True):
        during_pauses.add((await anybody("QuotaList")).quotas[0].used_keys)
    assert during_pauses == {0}
    assert (await anybody("QuotaList")).quotas[0].used_keys == 3


@pytest.mark.slow
@pytest.mark.parametrize("served", [{"client_bytes_per_s": 10_000}], indirect=True)
async def test_a_watch_beyond_its_rate_is_slowed_and_loses_nothing(root: Login, app: Login) -> None:
    stream, loop = app("Watch"), asyncio.get_running_loop()
    for _ in range(5):
        await stream.write({"create_request": {"key": b"app/k"}})
        await stream.read()
    began = loop.time()
    await root("Put", key=b"app/k", value=bytes(4_100))
    assert {(await stream.read()).watch_id for _ in range(5)} == set(range(5))
    assert loop.time() - began > 0.5, "four events overdraw the bucket by 6,400 bytes"


@pytest.mark.parametrize("served", [{"client_bytes_per_s": 100}], indirect=True)
async def test_a_user_beyond_its_bytes_is_refused_but_keeps_its_leases(root: Login, app: Login) -> None:
    await root("Put", key=b"app/k", value=bytes(100_000))
    assert await root.outcome("Put", key=b"app/k") == TOO_MANY
    await app("Range", key=b"app/k")  # it has a bucket of its own, which the answer overdraws
    said = trailers(await failure(app("Range", key=b"app/k")))
    assert (said["raftkv-limit"], said["raftkv-executed"]) == ("client_bytes_per_s", "no")
    assert 900_000 < int(said["grpc-retry-pushback-ms"]) < 1_001_000
    assert await app.outcome("Stream", requests=PUT) == await app.outcome("Lock", name=b"app/l") == TOO_MANY
    assert await app.outcome("Stream", requests=KEEP_ALIVE) == await app.outcome("LeaseKeepAlive") == OK
    assert await root.outcome("UserList") == OK


@pytest.mark.slow
@pytest.mark.parametrize("served", [{"client_requests_per_s": 2}], indirect=True)
async def test_an_address_is_served_again_after_the_time_it_was_told(served: Served) -> None:
    stream = Login(served.channel)("Stream")
    await stream.write({"requests": [{**PUT[0], "id": number} for number in range(100)]})
    error = [each.error for each in (await stream.read()).responses if each.error.reason][-1]
    assert error.more["raftkv-limit"] == "client_requests_per_s"
    await asyncio.sleep(error.retry_after_ms / 1000)
    assert await Login(served.channel).outcome("Put", key=b"k") == OK
    counts = served.services.counts["raftkv.v1.KV/Put"]
    assert counts.started == counts.ok + counts.reasons["TOO_MANY_REQUESTS"] == 101


@pytest.mark.parametrize("served", [{"inflight_requests_max": 4}], indirect=True)
async def test_reads_leave_room_for_writes_and_keepalives_need_none(served: Served) -> None:
    caller = Login(served.channel)
    served.hold()
    calls = [caller("Range", key=b"k") for _ in range(3)]
    await eventually(lambda: served.services.inflight.requests == 3)
    assert await caller.outcome("Range", key=b"k") == TOO_MANY
    calls.append(caller("Put", key=b"k"))
    await eventually(lambda: served.services.inflight.requests == 4)
    renewal = asyncio.create_task(caller.outcome("Stream", requests=KEEP_ALIVE))
    await eventually(lambda: served.services.counts["raftkv.v1.Lease/LeaseKeepAlive"].started)
    served.release()
    assert (await asyncio.gather(renewal, *calls))[0] == OK
    assert served.services.inflight.requests == 0


@pytest.mark.parametrize("served", [{"inflight_requests_max": 300}], indirect=True)
async def test_a_flood_of_unary_calls_reaches_the_limit_instead_of_queueing(served: Served) -> None:
    connections = [await dial(served.address, 10.0, Limits(keepalive_s=60.0, ping_timeout_s=60.0)) for _ in range(20)]
    calls = [connection.open("/etcdserverpb.KV/Put", ()) for connection in connections for _ in range(50)]
    for call in calls:
        call.send_last(PutRequest(key=b"k").SerializeToString())
    outcomes = await asyncio.gather(*(call.read() for call in calls), return_exceptions=True)
    for connection in connections:
        connection.abort("the test is over")
    assert {each.reason for each in outcomes if isinstance(each, CallStatus)} == {TOO_MANY}


async def test_a_budget_spreads_work_over_rounds_in_order() -> None:
    budget, begun = Budget(10), []

    async def work(number: int) -> None:
        await budget.wait(2)
        begun.append(number)

    tasks = [asyncio.create_task(work(number)) for number in range(50)]
    for _ in range(20):
        before = len(begun)
        await asyncio.sleep(0)
        tasks[30].cancel()
        assert len(begun) - before <= 5
    assert begun == [number for number in range(50) if number != 30]


def test_many_refused_callers_are_spread() -> None:
    full, waits = Inflight(0, 0, time.monotonic, random.uniform), []
    for _ in range(10_000):
        try:
            full.enter(0)
        except TooManyRequests as fault:
            waits.append(fault.retry_after_s)
    assert waits[0] == RETRY_AFTER_S < max(waits) <= RETRY_AFTER_S + SPREAD_S_MAX
    assert len(set(waits)) < len(waits) / 10, "neighbours return together"


def test_buckets_fill_at_their_rate_and_full_ones_are_forgotten() -> None:
    now = 0.0
    buckets = TokenBuckets(4, 2, lambda: now)
    for expected in (0.0, 0.25, 0.5):
        buckets.take("a")
        assert (buckets.wait_s("a"), buckets.wait_s("b")) == (expected, 0.0)
    for key in range(5_000):
        now += 1
        buckets.take(key)
    assert len(buckets) <= 1024
