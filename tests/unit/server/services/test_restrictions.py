"""Over the wire: rights that end during a call, nodes that lag, quotas, rates, and budgets.

`served` is one real node, and `three` holds a leader and two followers in virtual time. `hold` stops a node's work
until `release`, and `proposed` lists the (kind, payload) of the commands in its log.

A `Login` is a caller with a token, or without one. `login("Put", key=...)` starts a gRPC call, and `outcome` returns OK
or the text of the error. "Stream" is the SDK's session stream. `enable` adds root, turns authentication on, and returns
root's login. `add_user` adds a user with a role of the same name and the password "secret of NAME". `under(prefix)` is
the range of a prefix.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncIterator
from unittest import mock

import pytest

from raftkv._pb import session_pb2
from raftkv._pb.kv_pb2 import PutRequest, RangeRequest, TxnRequest
from raftkv.rpc.budget import IterationBudget
from raftkv.rpc.call import CallStatus
from raftkv.rpc.dialing import dial
from raftkv.rpc.limits import Limits
from raftkv.server.auth.access import Access, Caller
from raftkv.server.errors import TooManyRequests
from raftkv.server.load.limits import RETRY_AFTER_S, SPREAD_S_MAX, Inflight
from raftkv.server.load.token_buckets import TokenBuckets
from raftkv.state.commands import Command, CommandKind, Group
from raftkv.state.records import prefix_quotas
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
    """A user who may read and write the prefix "app/" and the key "kept"."""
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
    assert ended.watch_id == 0
    assert ended.cancel_reason == f"rpc error: code = PermissionDenied desc = {DENIED}"
    assert (await stream.read()).events[0].kv.key == b"kept"
    await root("UserDelete", name="app")
    assert (await stream.read()).cancel_reason == f"rpc error: code = Unauthenticated desc = {BAD_TOKEN}"


async def test_streams_from_before_authentication_get_nothing_more(served: Served) -> None:
    anonymous = Login(served.channel)
    watch = anonymous("Watch")
    session = anonymous("Stream")
    observe = anonymous("Observe", name=b"e")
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
    assert await app.outcome("Unlock", key=held.key) == DENIED
    assert await app.outcome("LeaseKeepAlive", ID=1) == DENIED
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
    """A follower has missed that authentication was turned on. It accepts a valid token, and refuses others."""
    leader, lagging, _ = three
    relayed = spy(lagging.node.members, "ask_leader")
    lagging.hold()
    root = await Login(leader.channel).enable()
    await root.add_user("app", under(b"app/"))
    token = (await root.log_in(user)).token if user else ""
    outcome = asyncio.create_task(Login(lagging.channel, token).outcome(method, **fields))
    await eventually(lambda: lagging.pending or outcome.done())
    assert not lagging.node.machine.has_had_users
    lagging.release()
    assert await outcome == (OK if user else NO_USER)
    assert lagging.node.machine.revision == (2 if user else 1)
    # The follower has not passed the anonymous member change on to the leader.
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
    # The mock holds the read's request for a quorum back, and the test submits it after the revocation.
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
    """A put that root's certificate has authorized before AuthEnable still succeeds if it is applied afterwards."""
    node = served.node
    caller = Login(served.channel)
    monkeypatch.setattr(Access, "caller", lambda *_: Caller(node, common_name="root"))
    await caller.add_user("root")
    assert await caller.outcome("Stream", requests=PUT) == OK
    # The test proposes the same command again, as if it had been delayed. It writes revision 3.
    put = served.proposed[-1]
    await caller("AuthEnable")
    assert await node.propose(*put, None) == PutDone(3)


async def test_no_password_enters_the_log_and_http_clients_name_their_token(served: Served, app: Login) -> None:
    assert not any(b"secret" in payload for _, payload in served.proposed)
    for value in (app.token, f"Bearer {app.token}"):
        await served.kv.Put(PutRequest(key=b"app/k"), metadata=[("authorization", value)])


async def test_quotas(root: Login, app: Login, monkeypatch: pytest.MonkeyPatch) -> None:
    # The existing keys are counted in several steps.
    monkeypatch.setattr(prefix_quotas, "STEP_KEYS", 1)
    for number in range(3):
        await app("Put", key=b"app/%d" % number, value=b"12345")
    quota = (await root("QuotaSet", prefix=b"app/", max_keys=3, max_bytes=31)).quota
    # Each of the three keys has five bytes, and so has its value.
    assert quota.used_keys == 3
    assert quota.used_bytes == 30
    await root("QuotaSet", prefix=b"other/", max_keys=1)
    # A user sees only the quotas of prefixes to which it has access.
    assert list((await app("QuotaList")).quotas) == [quota]
    assert "max_keys" in await root.outcome("Put", key=b"app/3")
    assert "max_bytes" in await app.outcome("Put", key=b"app/0", value=b"1234567")
    assert "prefix: must be 1 to 1024 bytes long, got 0" in await root.outcome("QuotaSet", max_keys=1)
    assert "must be positive" in await root.outcome("QuotaSet", prefix=b"app/")
    assert [(await root("QuotaDelete", prefix=b"app/")).deleted for _ in range(2)] == [True, False]
    await app("Put", key=b"app/3")


async def test_quotas_show_no_part_of_a_command(served: Served) -> None:
    """While a transaction is applied in several steps, the reported usage includes none of its three keys."""
    anybody = Login(served.channel)
    machine = served.node.machine
    await anybody("QuotaSet", prefix=b"app/", max_keys=9)
    txn = TxnRequest(success=[{"request_put": {"key": b"app/%d" % number}} for number in range(3)])
    group = Group(1, 1, (Command(1, CommandKind.TXN, txn.SerializeToString()),))
    machine.step_cost = 1
    # The test applies the command itself, so that it can stop at each pause.
    served.hold()
    # The reads act as if a quorum had confirmed them before the command began.
    served.node.read_barrier = mock.AsyncMock()
    during_pauses = set()
    for _ in machine.apply_steps([(machine.applied_index + 1, 3, [group])], None, must_pause=lambda: True):
        during_pauses.add((await anybody("QuotaList")).quotas[0].used_keys)
    assert during_pauses == {0}
    assert (await anybody("QuotaList")).quotas[0].used_keys == 3


@pytest.mark.slow
@pytest.mark.parametrize("served", [{"client_bytes_per_s": 10_000}], indirect=True)
async def test_a_watch_beyond_its_rate_is_slowed_and_loses_nothing(root: Login, app: Login) -> None:
    stream = app("Watch")
    loop = asyncio.get_running_loop()
    for _ in range(5):
        await stream.write({"create_request": {"key": b"app/k"}})
        await stream.read()
    began = loop.time()
    await root("Put", key=b"app/k", value=bytes(4_100))
    assert {(await stream.read()).watch_id for _ in range(5)} == set(range(5))
    assert loop.time() - began > 0.5, "four events overdraw the bucket by 6,400 bytes"


@pytest.mark.parametrize("served", [{"client_bytes_per_s": 100}], indirect=True)
async def test_a_user_beyond_its_bytes_is_refused_but_keeps_its_leases(root: Login, app: Login) -> None:
    """Each user has a token bucket of 100 bytes a second, which one large message may overdraw."""
    await root("Put", key=b"app/k", value=bytes(100_000))
    assert await root.outcome("Put", key=b"app/k") == TOO_MANY
    # This user has a bucket of its own, which the response overdraws.
    await app("Range", key=b"app/k")
    said = trailers(await failure(app("Range", key=b"app/k")))
    assert said["raftkv-limit"] == "client_bytes_per_s"
    assert said["raftkv-executed"] == "no"
    # Repaying 100,000 bytes takes 1000 s.
    assert 900_000 < int(said["grpc-retry-pushback-ms"]) < 1_001_000
    assert await app.outcome("Stream", requests=PUT) == TOO_MANY
    assert await app.outcome("Lock", name=b"app/l") == TOO_MANY
    assert await app.outcome("Stream", requests=KEEP_ALIVE) == OK
    assert await app.outcome("LeaseKeepAlive") == OK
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
    """Reads may take three of the four places for requests in flight, and a renewal takes none."""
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
    """A budget of 10 per iteration of the loop starts five tasks that cost 2. A cancelled task is skipped."""
    budget = IterationBudget(10)
    begun = []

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
    """A limit of 0 refuses every request. The suggested delays grow, and are equal for consecutive requests."""
    full = Inflight(0, 0, time.monotonic, random.uniform)
    waits = []
    for _ in range(10_000):
        try:
            full.enter(0)
        except TooManyRequests as fault:
            waits.append(fault.retry_after_s)
    assert waits[0] == RETRY_AFTER_S < max(waits) <= RETRY_AFTER_S + SPREAD_S_MAX
    assert len(set(waits)) < len(waits) / 10, "neighbours return together"


def test_buckets_fill_at_their_rate_and_full_ones_are_forgotten() -> None:
    now = 0.0
    # Each bucket holds two tokens and gains four a second. `wait_s` is the time until it has one.
    buckets = TokenBuckets(4, 2, lambda: now)
    for expected in (0.0, 0.25, 0.5):
        buckets.take("a")
        assert buckets.wait_s("a") == expected
        assert buckets.wait_s("b") == 0.0
    # Each of these buckets is full again a second later, so only a bounded number is kept.
    for key in range(5_000):
        now += 1
        buckets.take(key)
    assert len(buckets) <= 1024
