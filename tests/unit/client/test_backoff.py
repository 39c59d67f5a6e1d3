"""Every kind of call and stream pauses as the user's `Retry` says. Real nodes, virtual time."""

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

GENTLE = Retry(backoff_initial_s=60, backoff_max_s=60)
GROWING = Retry(backoff_initial_s=0.2, backoff_factor=3, backoff_max_s=4)
PAUSES = [0.1, 0.3, 0.9, 2, 2]  # of `GROWING`, if each random fraction is a half


@pytest.fixture
def refused(monkeypatch):
    """The names of the methods that all nodes refuse for overload."""
    names, serve = set(), MethodServer.serve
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


STREAMS = {"Watch": watch, "LeaseKeepAlive": renew, "Lock": wait_for_lock}
CALLS = {
    **STREAMS,
    "Stream": lambda client: client.get("k"),
    "Range": lambda client: client.range("k", prefix=True),
    "HashKV": lambda client: client.maintenance.hash_kv(),
}


@pytest.fixture(autouse=True)
def _mean_jitter(monkeypatch):
    monkeypatch.setattr("raftkv.client.calls.retry.RANDOM", SimpleNamespace(random=lambda: 0.5))


async def pauses_of(virtual, refused, method, retry):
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
    node, events = nodes_of(fake_cluster)[0], []
    node.rule = puts_only(refusal("TOO_MANY_REQUESTS", 8), times=5)
    client = make_client(node, retry=GROWING, event_hooks={"attempt_failed": events.append})
    await client.put("k", "v")
    assert [event.delay_s for event in events] == pytest.approx(PAUSES)


@pytest.mark.slow
@pytest.mark.parametrize("retry", [None, Retry(attempts_max=1)], ids=["none", "one attempt"])
@pytest.mark.parametrize("method", STREAMS)
async def test_streams_resume_although_calls_are_not_retried(virtual, refused, method, retry):
    assert (await pauses_of(virtual, refused, method, retry))[-1] == 0.5


async def test_a_long_backoff_costs_no_lease(virtual, refused):
    assert len(await pauses_of(virtual, refused, "LeaseKeepAlive", GENTLE)) < 5


@pytest.mark.slow
@pytest.mark.parametrize("end", ["crash", "stop"])
async def test_a_long_backoff_does_not_delay_a_move(virtual, end):
    members = await virtual.start(3)
    async with started(Application(virtual.client(retry=GENTLE), period_s=0.1), settle_s=2) as app:
        for member in members:
            await getattr(member, end)()
            await asyncio.sleep(0.5)
            member.start()
            await asyncio.sleep(2.5)
        assert app.longest_s() < 1


async def test_the_pauses_between_dials_grow(virtual, monkeypatch):
    virtual.add(1, 1)
    times, connect = [], redialing.connect
    monkeypatch.setattr(redialing, "connect", lambda *a, **k: times.append(running().time()) or connect(*a, **k))
    async with virtual.client() as client:
        with pytest.raises(Unavailable):
            await client.get("k", timeout=10)
    pauses = [after - before for before, after in itertools.pairwise(times)]
    assert pauses[0] < 0.15
    assert all(0.6 < each < 1 for each in pauses[5:])


async def test_a_clone_with_a_long_backoff_does_not_block_the_others(virtual, refused):
    await virtual.start(1)
    refused.add("Stream")
    async with virtual.client() as client:
        gentle = asyncio.create_task(client.with_options(retry=GENTLE, timeout=120).put("batch", "v"))
        await asyncio.sleep(1)
        refused.clear()
        await client.put("k", "v", timeout=1)
        await gentle


async def test_a_long_backoff_before_a_session_does_not_block_the_others(virtual):
    await virtual.start(3)
    async with virtual.client() as client:
        await client.get("k")
        virtual.network.drop(NODES, NODES)
        gentle = asyncio.create_task(client.with_options(retry=GENTLE, timeout=120).put("batch", "v"))
        await asyncio.sleep(16)
        gentle.cancel()
        virtual.network.dropped.clear()
        for pair in itertools.combinations(NODES, 2):
            virtual.network.reset(*pair)  # as the pings between real nodes would
        await asyncio.sleep(5)
        await client.get("k")
        await client.put("k", "v")
