"""A closed client starts no more background tasks. The client's only endpoint is a port where nobody listens."""

import asyncio

from raftkv.client import AsyncClient
from raftkv.client.connections.health import Health
from tests.support.ports import own_port


async def test_a_health_report_during_close_starts_no_task():
    """Neither a late health report nor any work that is requested in response starts a task.

    The cancellation needs several iterations to reach a health stream, and a node may report meanwhile.
    """
    client = AsyncClient(f"127.0.0.1:{own_port()}")
    pool = client._context.pool
    pool.ensure_open()
    await asyncio.sleep(0.01)
    await client.close()
    tasks = asyncio.all_tasks()
    pool.view.on_health(pool.endpoints[0], Health.NOT_SERVING)
    pool.tasks.spawn(lambda: asyncio.sleep(1), "late work")
    assert asyncio.all_tasks() <= tasks
