"""Closes a blocking client that the program no longer refers to.

Every blocking object that can make a call holds the client's `LoopThread`, so the client is *dropped* once that
`LoopThread` is garbage collected. A dropped client may still work for the program: for example, it renews a lock that
nobody refers to. So it is closed about a second after it has no lease, `state` listener, unfinished release or buffered
writes left.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from raftkv.client.callbacks import LOG
from raftkv.client.coordination.lease import keepalive_of
from raftkv.client.coordination.revoker import Revoker

if TYPE_CHECKING:
    from raftkv.client.client import AsyncClient
    from raftkv.client.connections.pool import Pool

CHECK_INTERVAL_S: Final = 1.0

_tasks: Final[set[asyncio.Task[None]]] = set()


def keep_open_during(client: AsyncClient, task: asyncio.Task[None]) -> None:
    """Keep `client` from being closed automatically until `task` ends, even if the program no longer refers to it.

    Unlike `delay_close`, this does not delay an explicit call of `close`.
    """
    work = client._context.pool.shared(_work_of)
    work.add(task)
    task.add_done_callback(work.discard)


def _work_of(_: Pool) -> set[asyncio.Task[None]]:
    return set()


def close_when_idle(client: AsyncClient) -> None:
    """Close `client` once it has nothing left to do. Call this in its event loop."""
    _tasks.add(task := asyncio.create_task(_close_when_idle(client), name="raftkv-client dropped"))
    task.add_done_callback(_tasks.discard)


async def _close_when_idle(client: AsyncClient) -> None:
    # Always wait once, because the `__del__` method of an object that was garbage collected together with the client
    # may still use the client.
    await asyncio.sleep(CHECK_INTERVAL_S)
    # Poll, because a client can be busy for many reasons, and closing it a little late does no harm.
    while _is_busy(client):  # noqa: ASYNC110
        await asyncio.sleep(CHECK_INTERVAL_S)
    try:
        await client.close()
    except Exception:  # noqa: BLE001 - from a `before_close` callback
        LOG.exception("raftkv client: closing a dropped client failed")


def _is_busy(client: AsyncClient) -> bool:
    pool = client._context.pool
    return not pool.closed and bool(
        keepalive_of(client._context).has_leases
        or pool.shared(Revoker).is_busy
        or pool.shared(_work_of)
        or pool._listeners
        or pool.closing.delays
    )
