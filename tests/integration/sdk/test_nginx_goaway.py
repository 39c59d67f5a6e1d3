"""Watches keep running behind an nginx that sends GOAWAY before a connection is full."""

from __future__ import annotations

import asyncio
import contextlib

import pytest

from raftkv import AsyncClient
from tests.support.real_proxies import nginx

pytestmark = pytest.mark.system
WATCHES = 60
# The first connection has room for 12 watches, and a further one for 19. Each gets its GOAWAY at its 15th call.
LIMITS = "http2_max_concurrent_streams 20; keepalive_requests 15;"


async def assert_all_watches_open_and_report(client, writer):
    async with contextlib.AsyncExitStack() as stack:
        watches = await asyncio.gather(*(stack.enter_async_context(client.watch(f"k{n}")) for n in range(WATCHES)))
        for number, watch in enumerate(watches):
            await writer.put(f"k{number}", str(number))
            assert (await asyncio.wait_for(anext(watch), 30)).text == str(number)


@pytest.mark.parametrize("kind", ["raftkv", "etcd"])
async def test_more_watches_than_a_connection_may_have_calls(kind, cluster_of_kind, raftkv_namespace, tmp_path):
    endpoint = cluster_of_kind(kind).endpoints[0]
    with nginx(endpoint, tmp_path, LIMITS) as address:
        async with (
            AsyncClient(address, namespace=raftkv_namespace, timeout=30, discover="none") as client,
            AsyncClient(endpoint, namespace=raftkv_namespace, timeout=30) as writer,
        ):
            await assert_all_watches_open_and_report(client, writer)
