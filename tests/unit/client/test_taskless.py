"""Blocking calls that start without a task, and get one only if they need it."""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from raftkv.client import AsyncClient, DeadlineExceeded, OutcomeUnknown, Retry
from raftkv.client.calls import pipeline
from raftkv.client.calls.taskless import Taskless, ensure_task
from raftkv.client.deadline_scope import TimeIsUp
from raftkv.recipes import deadline
from tests.support.waiting import eventually
from tests.unit.client.fake_cluster import FakeCluster
from tests.unit.client.session_nodes import SessionNode, Table, nodes_of, puts_only, refusal

MakeClient = Callable[..., AsyncClient]


class Started:
    """Starts a coroutine as the loop thread does. `outcome` gets its result or its exception."""

    def __init__(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        loop = asyncio.get_running_loop()
        self.outcome = loop.create_future()
        self.driver = Taskless(loop, self._run(coroutine))
        loop.call_soon(self.driver.step)

    async def _run(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        try:
            self.outcome.set_result(await coroutine)
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001
            self.outcome.set_result(error)
        self.had_task = asyncio.current_task() is not None


@pytest.fixture
def leader(cluster: FakeCluster, table: Table) -> SessionNode:
    return nodes_of(cluster)[0]


async def test_a_lone_call_leaves_at_once_and_needs_no_task(leader: SessionNode, make_client: MakeClient) -> None:
    client = make_client(leader)
    await client.put("k", "1")
    await asyncio.sleep(0.1)
    traffic = client._context.pool.endpoints[0].connection.traffic
    sent, call = traffic.sent, Started(client.get("k"))
    await asyncio.sleep(0)
    assert traffic.sent > sent
    assert (await call.outcome).text == "1"
    assert not call.had_task


async def test_concurrent_calls_still_leave_together(leader: SessionNode, make_client: MakeClient) -> None:
    client = make_client(leader)
    await client.put("k", "1")
    leader.batches.clear()
    for _ in range(2):
        results = await asyncio.gather(*(Started(client.put("k", "v")).outcome for _ in range(20)))
        assert len({result.revision for result in results}) == 20
    assert leader.batches == [1, 19, 20]


@pytest.mark.parametrize("how", ["break", "break-before", refusal("SESSION_EXPIRED", 9)])
async def test_a_put_is_retried_and_done_once(leader: SessionNode, make_client: MakeClient, how: Any) -> None:
    client = make_client(leader)
    await Started(client.put("first", "v")).outcome
    leader.rule = puts_only(how, 1)
    assert (await Started(client.put("k", "v")).outcome).revision
    assert leader.table.executed == [b"first", b"k"]


async def test_a_cancellation_reaches_the_node(leader: SessionNode, make_client: MakeClient) -> None:
    leader.rule = puts_only("mute", 1)
    call = Started(make_client(leader).put("k", "v"))
    await eventually(lambda: leader.table.executed)
    call.driver.cancel()
    assert isinstance(await call.outcome, asyncio.CancelledError)
    await eventually(lambda: leader.cancelled)


async def test_timeouts_hold_in_flight_and_in_the_wait_for_a_slot(
    leader: SessionNode, make_client: MakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pipeline, "CALLS_MAX", 1)
    leader.rule, client = puts_only("mute", 100), make_client(leader)
    sent, waiting = Started(client.put("k", "v", timeout=2)), Started(client.put("k", "v", timeout=1))
    assert isinstance(await waiting.outcome, DeadlineExceeded)
    assert isinstance(await sent.outcome, OutcomeUnknown)


@pytest.mark.parametrize("ttl", [None, 60])
async def test_a_deadline_holds(leader: SessionNode, make_client: MakeClient, ttl: int | None) -> None:
    leader.rule = lambda _: refusal("NO_LEADER", 14)
    with deadline(0.1, interrupt=True):
        assert isinstance(await Started(make_client(leader).put("k", "v", ttl=ttl)).outcome, TimeIsUp)


async def test_a_unary_call_gets_a_task(make_client: MakeClient) -> None:
    call = Started(make_client().put("k", "v"))
    assert (await call.outcome).revision
    assert call.had_task


@pytest.mark.parametrize("iterations", range(1, 5))
async def test_a_cancellation_at_any_step_arrives_in_the_callers_context(iterations: int) -> None:
    loop, variable, seen = asyncio.get_running_loop(), contextvars.ContextVar[str]("variable"), []

    async def work() -> None:
        token = variable.set("inner")
        try:
            future = loop.create_future()
            loop.call_soon(lambda: future.done() or future.set_result(None))
            await future
            await ensure_task()
            await asyncio.sleep(60)
        finally:
            variable.reset(token)
            seen.append(variable.get())

    variable.set("outer")
    call = Started(work())
    for _ in range(iterations):
        await asyncio.sleep(0)
    call.driver.cancel()
    assert isinstance(await call.outcome, asyncio.CancelledError)
    assert seen == ["outer"]


async def test_a_put_after_a_pause_is_not_sent_on_a_stream_whose_end_is_unread(
    leader: SessionNode, make_client: MakeClient
) -> None:
    client = make_client(leader, retry=Retry(attempts_max=1))
    await client.put("k", "1")
    await asyncio.sleep(0.3)
    call = Started(client.put("k", "2"))
    # The loop runs the callbacks of other threads before those of its sockets.
    asyncio.get_running_loop().call_soon(client._context.pool.shared(pipeline.Pipeline)._stream.close)
    assert (await call.outcome).revision


async def test_a_timeout_may_exceed_what_a_request_can_state(leader: SessionNode, make_client: MakeClient) -> None:
    client = make_client(leader, timeout=365 * 86_400)
    await client.put("k", "1")
    assert (await Started(client.get("k")).outcome).text == "1"
