"""Logins and pauses at moments that only scripted nodes can choose. The tests run in virtual time.

`make_client` connects to a fake etcd without authentication. `with_sessions` replaces its members with fake raftkv
nodes, and returns a table whose `executed` lists the keys that were really put. On those nodes, the verdict "break"
executes a put and then breaks the stream, and a `refusal` (with a reason and a gRPC code) rejects it. Tests with
`virtual` use real nodes.
"""

from __future__ import annotations

import asyncio
import time

import pytest

from raftkv._pb import maintenance_pb2, session_pb2
from raftkv.cli import run
from raftkv.client import AsyncClient, Closed, ConfigError, DeadlineExceeded, OutcomeUnknown, Unauthenticated
from raftkv.rpc.methods import MethodServer
from tests.support.virtual.loop import running
from tests.support.waiting import eventually
from tests.unit.client.application import count_traffic
from tests.unit.client.fake_cluster import FakeNode
from tests.unit.client.session_nodes import nodes_of, puts_only, refusal, with_sessions

USER = {"user": "web", "password": "secret", "timeout": 20}
BAD_TOKEN = refusal("INVALID_AUTH_TOKEN", 16)


class FakeLogins:
    """Stands for the call Authenticate. It counts the logins, and can hold them up or refuse them."""

    def __init__(self):
        self.count = 0
        self.refused_after = float("inf")
        self.answers = asyncio.Event()
        self.answers.set()

    async def __call__(self, credentials, pool):
        self.count += 1
        await self.answers.wait()
        if self.count > self.refused_after:
            raise Unauthenticated("wrong password", code="AUTH_FAILED")
        return f"token{self.count}"


@pytest.fixture
def logins(monkeypatch):
    monkeypatch.setattr("raftkv.client.client.authenticate", made := FakeLogins())
    return made


def script(fake_cluster, *verdicts):
    """Have the nodes treat the next puts in these ways, one after the other."""
    left = iter(verdicts)
    for node in nodes_of(fake_cluster):
        node.rule = lambda request: next(left, None) if request.method == session_pb2.SESSION_METHOD_PUT else None


@pytest.mark.parametrize(
    ("settings", "field"),
    [
        ({"user": "web:secret"}, "password"),
        ({"password": "secret"}, "user"),
        ({"user": "web", "password": b"secret"}, "password"),
        ({"user": "web", "password": ""}, "password"),
        ({"endpoints": "https://web:secret,x@h:1"}, "endpoints"),
        ({"endpoints": ["http://web:secret@h:1"]}, "endpoints"),
    ],
)
def test_bad_credentials_are_named_and_not_shown(settings, field):
    with pytest.raises(ConfigError) as caught:
        AsyncClient(**settings)
    assert caught.value.field == field
    assert "secret" not in str(caught.value)


async def test_nodes_without_the_auth_service_need_no_token(make_client):
    assert (await make_client(**USER).put("k", "v")).revision


async def test_refused_writes_share_one_login_and_keep_their_order(fake_cluster, make_client, logins):
    """All 30 writes are refused for their token. One login follows the first one, and serves them all."""
    table = await with_sessions(fake_cluster)
    keys = [b"%d" % number for number in range(30)]
    script(fake_cluster, *[BAD_TOKEN] * len(keys))
    client = make_client(fake_cluster.nodes[0], **USER)
    await asyncio.gather(*(client.put(key, "") for key in keys))
    assert table.executed == keys
    assert logins.count == 2


async def test_a_write_whose_answer_was_lost_is_done_once_across_a_login(fake_cluster, make_client, logins):
    table = await with_sessions(fake_cluster)
    script(fake_cluster, "break", BAD_TOKEN)
    await make_client(**USER).put("k", "")
    assert table.executed == [b"k"]
    assert logins.count == 2


@pytest.mark.parametrize(
    ("verdicts", "error"),
    [
        ((BAD_TOKEN,), Unauthenticated),
        (("break", BAD_TOKEN), OutcomeUnknown),
        (("break", refusal("PERMISSION_DENIED", 7)), OutcomeUnknown),
    ],
)
async def test_a_refusal_does_not_hide_an_earlier_attempt(fake_cluster, make_client, logins, verdicts, error):
    """The second login fails. If the first attempt may have been executed, the error must be OutcomeUnknown."""
    await with_sessions(fake_cluster)
    script(fake_cluster, *verdicts)
    logins.refused_after = 1
    with pytest.raises(error):
        await make_client(**USER).put("k", "")


async def test_a_node_that_refuses_every_token_is_not_flooded_with_logins(fake_cluster, make_client, logins):
    await with_sessions(fake_cluster)
    for node in nodes_of(fake_cluster):
        node.rule = puts_only(BAD_TOKEN, 10_000)
    with pytest.raises((DeadlineExceeded, OutcomeUnknown)):
        await make_client(**USER).put("k", "", timeout=0.5)
    assert logins.count < 15


async def test_a_login_outlives_impatient_callers(make_client, logins):
    """Three calls time out while they wait for the same login. It goes on, and serves the fourth."""
    logins.answers.clear()
    client = make_client(**USER)
    with pytest.raises(DeadlineExceeded):
        await client.connect(timeout=0.01)
    await eventually(lambda: client.state.current.value == "connected")
    for call in (client.put("k", "", timeout=0.05), client.range("k", prefix=True, timeout=0.05)):
        with pytest.raises(DeadlineExceeded, match="login"):
            await call
    logins.answers.set()
    await client.put("k", "")
    assert logins.count == 1


async def test_close_ends_the_calls_that_wait_for_a_login(make_client, logins):
    logins.answers.clear()
    client = make_client(**USER)
    calls = asyncio.gather(client.put("k", ""), client.range("k", prefix=True), return_exceptions=True)
    await eventually(lambda: logins.count and client.state.current.value == "connected")
    await client.close()
    assert [type(error) for error in await calls] == [Closed, Closed]


async def test_a_slow_login_is_not_repeated(virtual, monkeypatch):
    """The nodes take 25 s to serve Authenticate. `count_traffic` counts the client's RPCs by name."""
    await virtual.start(3)
    sent = count_traffic(monkeypatch)
    serve = MethodServer.serve

    def serve_slowly(server, call):
        running().call_later(25 * call.headers[":path"].endswith("/Authenticate"), serve, server, call)

    monkeypatch.setattr(MethodServer, "serve", serve_slowly)
    async with virtual.client(**USER) as client:
        await client.connect(timeout=30)
    assert sent["Authenticate"] == 1


async def test_a_login_passes_a_minority_that_freezes(virtual, monkeypatch):
    """The first two nodes that get the login freeze for 100 s. The third attempt succeeds."""
    await virtual.start(5)
    serve = MethodServer.serve
    frozen = []

    def freeze_twice(server, call):
        if len(frozen) == 2 or not call.headers[":path"].endswith("/Authenticate"):
            return serve(server, call)
        frozen.append(server)
        return running().stall(100)

    monkeypatch.setattr(MethodServer, "serve", freeze_twice)
    async with virtual.client(**USER) as client:
        await client.connect(timeout=5)
        assert client.stats().retries == 2


async def test_an_overloaded_node_is_left_alone_as_long_as_it_says(fake_cluster, make_client):
    await with_sessions(fake_cluster)
    client = make_client(timeout=20)
    script(fake_cluster, refusal("TOO_MANY_REQUESTS", 8, retry_after_ms=300))
    began = time.monotonic()
    await client.put("k", "")
    assert time.monotonic() - began >= 0.3
    script(fake_cluster, refusal("TOO_MANY_REQUESTS", 8, retry_after_ms=3_600_000))
    with pytest.raises(DeadlineExceeded) as caught:
        await client.put("k", "", timeout=1.5)
    assert caught.value.code == "TOO_MANY_REQUESTS"
    assert caught.value.retry_after_s == 3600


@pytest.mark.real_time
async def test_status_passes_on_the_warning_of_an_exposed_node(fake_cluster, make_client, monkeypatch, capsys):
    monkeypatch.setattr(FakeNode, "_status", lambda *_: maintenance_pb2.StatusResponse(exposure="open to all"))
    # These new nodes give the patched status.
    await with_sessions(fake_cluster)
    (found,) = await make_client(fake_cluster.nodes[0], timeout=20).cluster.status()
    assert found.status.exposure == "open to all"
    assert await asyncio.to_thread(run, ["status", "--endpoints", found.endpoint, "--timeout", "20"]) == 0
    assert capsys.readouterr().err == f"Warning: {found.endpoint}: open to all\n"
