"""Every kind of call and stream pauses as the user's `Retry` says.

The tests run on real nodes in virtual time, except for the one with `table`, whose fake raftkv nodes refuse single
puts. A pause is a random fraction of a limit, which begins at `backoff_initial_s` and grows up to `backoff_max_s`. The
fixture `mean_jitter` makes that fraction a half.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from types import SimpleNamespace

import grpc
import pytest

from raftkv import Retry, Unavailable
from raftkv.rpc import redialing
from raftkv.rpc.call import CallStatus
from raftkv.rpc.methods import MethodServer
from tests.support.virtual.loop import running
from tests.unit.client.application import NODES, Application, started
from tests.unit.client.session_nodes import nodes_of, puts_only, refusal

pytestmark = pytest.mark.usefixtures("mean_jitter")

GENTLE = Retry(backoff_initial_s=60, backoff_max_s=60)
GROWING = Retry(backoff_initial_s=0.2, backoff_factor=3, backoff_max_s=4)
# These are the halves of the first five limits of `GROWING`.
PAUSES = [0.1, 0.3, 0.9, 2, 2]


@pytest.fixture
def refused(monkeypatch):
    """Return a set of method names. All nodes refuse the methods in it, as if they were overloaded."""
    names = set()
    serve = MethodServer.serve
    trailers = (("raftkv-error", "TOO_MANY_REQUESTS"), ("raftkv-executed", "no"))

    def serve_or_refuse(server, call):
        if call.headers[":path"].rpartition("/")[2] in names and "Health" not in call.headers[":path"]:
            call.close(CallStatus(grpc.StatusCode.RESOURCE_EXHAUSTED, "busy", trailers))
        else:
            serve(server, call)

    monkeypatch.setattr(MethodServer, "serve", serve_or_refuse)
    return names


async def watch(client):
    async with client.watch("k"):
        pass


async def renew(client):
    async with client.lease(30) as lease:
        await asyncio.sleep(35)
        assert not lease.why_lost


async def wait_for_lock(client):
    await client.lock("lock", ttl=600).acquire()
    with contextlib.suppress(Unavailable):
        await client.lock("lock", ttl=600).acquire(timeout=25)


# Each function makes the client call the RPC that its key names. "Stream" is the session stream.
STREAMS = {"Watch": watch, "LeaseKeepAlive": renew, "Lock": wait_for_lock}
CALLS = {
    **STREAMS,
    "Stream": lambda client: client.get("k"),
    "Range": lambda client: client.range("k", prefix=True),
    "HashKV": lambda client: client.maintenance.hash_kv(),
}


@pytest.fixture
def mean_jitter(monkeypatch):
    monkeypatch.setattr("raftkv.client.calls.retry.RANDOM", SimpleNamespace(random=lambda: 0.5))


async def pauses_of(virtual, refused, method, retry):
    """Refuse a method for 20 s, and return the pauses that the client reports. Check that it really pauses so long."""
    await virtual.start(1)
    events = []

    def note(event):
        events.append((running().time(), event.delay_s))

    async with virtual.client(retry=retry, timeout=60, event_hooks={"attempt_failed": note}) as client:
        refused.add(method)
        running().call_later(20, refused.clear)
        await CALLS[method](client)
    for (before, pause_s), (after, _) in itertools.pairwise(events):
        assert after - before == pytest.approx(pause_s, abs=0.07)
    return [pause_s for _, pause_s in events if pause_s]


@pytest.mark.parametrize("method", CALLS)
async def test_pauses_grow_as_the_settings_say(virtual, refused, method):
    assert (await pauses_of(virtual, refused, method, GROWING))[:5] == pytest.approx(PAUSES)


async def test_the_pauses_of_a_rejected_put_grow(fake_cluster, table, make_client):
    node = nodes_of(fake_cluster)[0]
    events = []
    node.rule = puts_only(refusal("TOO_MANY_REQUESTS", 8), times=5)
    client = make_client(node, retry=GROWING, event_hooks={"attempt_failed": events.append})
    await client.put("k", "v")
    assert [event.delay_s for event in events] == pytest.approx(PAUSES)


@pytest.mark.slow
@pytest.mark.parametrize("retry", [None, Retry(attempts_max=1)], ids=["none", "one attempt"])
@pytest.mark.parametrize("method", STREAMS)
async def test_streams_resume_although_calls_are_not_retried(virtual, refused, method, retry):
    """Streams then use the default backoff, whose limit grows to 1 s."""
    assert (await pauses_of(virtual, refused, method, retry))[-1] == 0.5


async def test_a_long_backoff_costs_no_lease(virtual, refused):
    """A pause of 30 s would end the lease, which `renew` checks.

    The client shortens it, but still tries only a few times.
    """
    assert len(await pauses_of(virtual, refused, "LeaseKeepAlive", GENTLE)) < 5


@pytest.mark.slow
@pytest.mark.parametrize("end", ["crash", "stop"])
async def test_a_long_backoff_does_not_delay_a_move(virtual, end):
    """Each node goes down in turn while an application makes calls every 0.1 s. None of its calls takes a second."""
    members = await virtual.start(3)
    async with started(Application(virtual.client(retry=GENTLE), period_s=0.1), settle_s=2) as app:
        for member in members:
            await getattr(member, end)()
            await asyncio.sleep(0.5)
            member.start()
            await asyncio.sleep(2.5)
        assert app.longest_s() < 1


async def test_the_pauses_between_dials_grow(virtual, monkeypatch):
    """The only node is never started. The pauses between the client's dials grow from about 0.1 s to about 0.8 s."""
    virtual.add(1, 1)
    times = []
    connect = redialing.connect
    monkeypatch.setattr(redialing, "connect", lambda *a, **k: times.append(running().time()) or connect(*a, **k))
    async with virtual.client() as client:
        with pytest.raises(Unavailable):
            await client.get("k", timeout=10)
    pauses = [after - before for before, after in itertools.pairwise(times)]
    assert pauses[0] < 0.15
    assert len(pauses) > 5
    assert all(0.6 < each < 1 for each in pauses[5:])


async def test_a_clone_with_a_long_backoff_does_not_block_the_others(virtual, refused):
    """A clone shares the session stream. Its refused put must not make the stream pause for 30 s."""
    await virtual.start(1)
    refused.add("Stream")
    async with virtual.client() as client:
        gentle = asyncio.create_task(client.with_options(retry=GENTLE, timeout=120).put("batch", "v"))
        await asyncio.sleep(1)
        refused.clear()
        await client.put("k", "v", timeout=1)
        await gentle


async def test_a_long_backoff_before_a_session_does_not_block_the_others(virtual):
    """The nodes are cut off from each other, so the clone's put cannot open a session.

    Later calls must not inherit its pause.
    """
    await virtual.start(3)
    async with virtual.client() as client:
        await client.get("k")
        virtual.network.drop(NODES, NODES)
        gentle = asyncio.create_task(client.with_options(retry=GENTLE, timeout=120).put("batch", "v"))
        await asyncio.sleep(16)
        gentle.cancel()
        virtual.network.dropped.clear()
        for pair in itertools.combinations(NODES, 2):
            # The pings between real nodes would likewise break these connections.
            virtual.network.reset(*pair)
        await asyncio.sleep(5)
        await client.get("k")
        await client.put("k", "v")
