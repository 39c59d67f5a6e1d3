"""Work that blocks its event loop for longer than `ttl` is still running, so it keeps its claim.

A thread renews the leases of `once`, sagas, queue items and a cache's writers while the loop is blocked. The tests run
on three real raftkv nodes, and again on real etcd. `PREFIX` is the prefix that the user on etcd may use.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import time
import uuid

import grpc
import pytest

from raftkv import AsyncClient, Client, LockLost, Retry
from raftkv.recipes import Cache, Queue, Saga, Step, current_attempt, deadline, once
from tests.support.etcd_user import PREFIX

pytestmark = pytest.mark.integration
TTL_S = 6


async def test_claims_outlast_a_blocked_loop_and_a_plain_lock_does_not(endpoints: str) -> None:
    """A step blocks the loop for two TTLs, and then writes under the guards of its saga, `once` call and item."""
    namespace, runs = f"{PREFIX}{uuid.uuid4()}/", []
    async with AsyncClient(endpoints, namespace=namespace, timeout=30) as client:

        async def step(attempt) -> None:
            runs.append(attempt.id)
            time.sleep(2 * TTL_S)  # noqa: ASYNC251
            with Client(endpoints, namespace=namespace, timeout=30) as other:
                other.put("written", "", guards=[attempt.guard(), current_attempt().guard(), claim.guard()])

        @once(client, key="request", name="once", ttl=TTL_S)
        async def work(request: str) -> str:
            return (await Saga(client, "saga", [Step(step, attempts=1)], ttl=TTL_S).run(request)).status

        queue, lock = Queue(client, "queue"), client.lock("lock", ttl=TTL_S)
        await queue.put("item")
        async with queue.take(ttl=TTL_S) as claim:
            await lock.acquire()
            await work("id")
            # The claim lasts for another TTL, so the client's own renewals have taken over again.
            await asyncio.sleep(TTL_S)
        assert len(runs) == 1
        assert await client.get("written") is not None
        with pytest.raises(LockLost):
            lock.check()


async def test_a_clients_own_settings_do_not_stop_the_renewals(endpoints: str, caplog) -> None:
    """Three clients each hold a cache's marker under a lease, while the loop is blocked for longer than the TTL.

    The renewing thread must ignore the first client's tiny timeout, the second one's asyncio interceptor, and the
    deadline inside which the third has made its claim.
    """
    limits = {
        "timeout": {"timeout": 1e-6, "retry": None},
        "interceptors": {"interceptors": [Passing()]},
        "deadline": {},
    }
    clients, block = {}, deadline(3600, interrupt=True)
    async with contextlib.AsyncExitStack() as stack:
        for limit, settings in limits.items():
            root = AsyncClient(endpoints, namespace=f"{PREFIX}{uuid.uuid4()}/", **settings)
            clients[limit] = (await stack.enter_async_context(root)).with_options(timeout=30, retry=Retry())
            if limit == "deadline":
                stack.enter_context(block)
            cache = Cache(clients[limit], "cache", asyncio.sleep, writer_ttl=TTL_S)
            await stack.enter_async_context(cache.changing("key"))
        # The deadline has passed while the loop is blocked.
        block._ends_at = 0
        time.sleep(1.5 * TTL_S)  # noqa: ASYNC251
        block._ends_at = math.inf
        # The markers must also stay once the loop runs again.
        for _ in range(200):
            for limit, client in clients.items():
                assert await client.range("cache/.cache/changing/", prefix=True), limit
    errors = [record for record in caplog.records if record.levelname == "ERROR"]
    assert [each.getMessage() for each in errors if not is_about_an_earlier_channel(each)] == []


def is_about_an_earlier_channel(record: logging.LogRecord) -> bool:
    """grpc.aio keeps an earlier test's channel until its calls are collected, and then notifies that test's loop."""
    return "PollerCompletionQueue" in record.getMessage() and "Event loop is closed" in str(record.exc_info)


class Passing(grpc.aio.UnaryUnaryClientInterceptor):
    """An interceptor that changes nothing."""

    async def intercept_unary_unary(self, continuation, details, request):
        return await continuation(details, request)
