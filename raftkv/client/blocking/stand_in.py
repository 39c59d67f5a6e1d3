"""Renews a lease from another thread while the application's event loop is blocked.

Work that blocks the loop, for example by calling a blocking library, is still running. Its lease must stay alive, so
that no other worker takes over the work. The *stand-in*, which does these renewals, connects to the cluster only once
the application's loop has stopped responding.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import weakref
from typing import Final

from raftkv.client import clock
from raftkv.client.blocking.loop_thread import LoopThread
from raftkv.client.calls.retry import Retry
from raftkv.client.client import AsyncClient
from raftkv.client.connections.host_checks import has_green_threads
from raftkv.client.coordination.lease import Lease
from raftkv.client.errors import RaftkvError
from raftkv.client.options import DEFAULT

CHECK_INTERVAL_MAX_S: Final = 0.25
CHECKS_PER_TTL: Final = 10
# A renewal is overdue once this fraction of the lease's TTL has passed. The client normally renews after a third of the
# TTL.
OVERDUE_FRACTION: Final = 0.4
# These settings override those of the application's client. The stand-in must retry a renewal for as long as the lease
# lasts, even if the application uses short timeouts.
SETTINGS: Final = {"event_hooks": None, "timeout": None, "retry": Retry()}

_stand_ins: Final = weakref.WeakKeyDictionary[AsyncClient, "_StandIn | None"]()


def keep_while_blocked(client: AsyncClient, lease: Lease) -> None:
    """Keep the granted `lease` alive until it is revoked or lost, even while the running event loop is blocked."""
    root = client.root
    if root not in _stand_ins:
        _stand_ins[root] = _start(root)
    if (stand_in := _stand_ins[root]) is not None:
        stand_in.leases.add(lease)
        lease.on_lost(lambda: stand_in.leases.discard(lease))


def _start(client: AsyncClient) -> _StandIn | None:
    # Under gevent or eventlet, there is no real thread in which a second event loop could run.
    if has_green_threads():
        return None
    loop = asyncio.get_running_loop()
    other_loop = LoopThread().loop
    # A blocking client needs no stand-in, because the application's work runs in other threads and does not block this
    # loop.
    if loop is other_loop:
        return None
    stand_in = _StandIn(client, loop)
    # Start the stand-in in an empty context. It serves all later leases of the client too, so it must not inherit the
    # current caller's deadline or trace.
    contextvars.Context().run(asyncio.run_coroutine_threadsafe, stand_in.run(), other_loop)
    return stand_in


class _StandIn:
    """Renews the leases of one `AsyncClient` while that client's event loop is blocked.

    It runs in the loop thread of the blocking clients.
    """

    def __init__(self, client: AsyncClient, loop: asyncio.AbstractEventLoop) -> None:
        self.leases: Final[set[Lease]] = set()
        self._client = weakref.ref(client)
        self._loop = loop
        self._is_waiting_for_loop = False

    async def run(self) -> None:
        while (client := self._client()) is not None and not client._context.pool.closed and not self._loop.is_closed():
            if self._overdue() and self._is_loop_blocked():
                await self._renew_while_blocked(AsyncClient(**{**client._settings(), **SETTINGS}))
            del client
            await self._pause()
        self.leases.clear()

    async def _pause(self) -> None:
        await asyncio.sleep(min([CHECK_INTERVAL_MAX_S, *(each.ttl_s / CHECKS_PER_TTL for each in self.leases.copy())]))

    def _overdue(self) -> list[Lease]:
        now = clock.now()
        return [
            each
            for each in self.leases.copy()
            if each.remaining() and now > each._confirmed + each.ttl_s * OVERDUE_FRACTION
        ]

    def _is_loop_blocked(self) -> bool:
        """Return whether the application's event loop has not yet run the callback that the previous check scheduled.

        If no such callback is pending, schedule a new one and return False.
        """
        if self._is_waiting_for_loop:
            return self._loop.is_running()
        self._is_waiting_for_loop = True
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(setattr, self, "_is_waiting_for_loop", False)
        return False

    async def _renew_while_blocked(self, client: AsyncClient) -> None:
        copies: dict[Lease, Lease] = {}
        grants: list[asyncio.Task[None]] = []
        try:
            # Continue while any lease is overdue, even if the application's loop has run once. The client's own renewal
            # needs several iterations of that loop.
            while self._is_loop_blocked() or (self._overdue() and self._loop.is_running()):
                for lease in self._overdue():
                    if lease not in copies:
                        copies[lease] = Lease(client._context, lease.ttl_s, True, DEFAULT, id=lease.id)
                        grants.append(asyncio.create_task(_adopt(copies[lease])))
                await self._pause()
                for lease, copy in copies.items():
                    if not lease.remaining():
                        copy.let_run_out()
                    elif copy.remaining():
                        lease._renewed(copy._confirmed, copy.ttl_s)
        finally:
            for grant in grants:
                grant.cancel()
            await asyncio.gather(*grants, return_exceptions=True)
            for copy in copies.values():
                # Stop renewing the lease without revoking it. Closing the stand-in's client would otherwise revoke it.
                copy.let_run_out()
            await client.close()


async def _adopt(lease: Lease) -> None:
    with contextlib.suppress(RaftkvError):
        await lease.grant()
