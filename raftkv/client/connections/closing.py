"""`Closing` takes the steps of a client's `close`, which the module `participants` lists.

The caller's task takes the steps. If it is cancelled, a background job takes the remaining ones, so the cancellation
ends the call at once, and the client still disconnects. A shutdown treats that job like the release of a lock: it
restarts the job, and keeps the event loop running until the job has ended.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, Protocol

from raftkv.client.connections.grace import Grace
from raftkv.client.connections.lifecycle import Access, Lifecycle
from raftkv.client.connections.participants import Participants
from raftkv.client.connections.shutdown import Shutdown
from raftkv.client.connections.shutdown_timing import CLOSE_WAIT_S
from raftkv.client.connections.tasks import Tasks
from raftkv.client.errors import ConfigError
from raftkv.common.shield import shield

LOG: Final = logging.getLogger("raftkv")
# After a cancellation, the remaining `before_close` callbacks and `delay_close` tasks get this long. They may have
# writes to flush, but they must not keep the locks from being released.
CANCELLED_WORK_S: Final = 1.0
# The background job writes its releases to the socket within this many iterations of the event loop.
SENDING_TURNS: Final = 8


class ClosingPool(Protocol):
    """The parts of `Pool` that `Closing` uses."""

    loop: asyncio.AbstractEventLoop | None
    tasks: Tasks
    shutdown: Shutdown

    @property
    def grace(self) -> Grace: ...
    @property
    def participants(self) -> Participants: ...
    @property
    def is_open_in_this_process(self) -> bool: ...
    def disconnect(self) -> None: ...


class Closing:
    """Closes one `Pool`.

    Attributes:
        callbacks: the `before_close` callbacks that have not run yet, as an ordered set.
        delays: the unfinished `delay_close` tasks, each with its timeout in seconds.
        has_begun: whether the program has called `close`.
    """

    def __init__(self, pool: ClosingPool, lifecycle: Lifecycle) -> None:
        self._pool: Final = pool
        self._lifecycle: Final = lifecycle
        self.callbacks: Final[dict[Callable[[], Awaitable[object]], None]] = {}
        self.delays: Final[dict[asyncio.Task[Any], float]] = {}
        self.has_begun = False
        # The end of the background job, or None unless a cancelled `close` has started one.
        self._job: asyncio.Future[None] | None = None

    async def close(self, grace_s: float = 0.0) -> None:
        """Take all steps, and wait until the client's tasks have ended. Raise the error of a failed callback."""
        pool = self._pool
        self.has_begun = True
        if self._job is not None and pool.loop is asyncio.get_running_loop():
            await shield(self._job)
            if self._lifecycle.is_closed:
                await pool.shutdown.close()
                return
        try:
            try:
                await self._finish_work(grace_s)
            except Exception:
                await self._close_pool(grace_s)
                raise
            await self._close_pool(grace_s)
        except asyncio.CancelledError:
            self._hand_over()
            # A program that runs its own event loop may close it as soon as this call ends. So let the job send the
            # releases first, which needs no timer and no response. anyio repeats its cancellation at each turn.
            for _ in range(SENDING_TURNS if self._job is not None else 0):
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.sleep(0)
            raise
        except KeyboardInterrupt, SystemExit:
            self._hand_over()
            raise

    async def _finish_work(self, grace_s: float) -> None:
        pool = self._pool
        loop = asyncio.get_running_loop()
        if self.callbacks and pool.loop is loop:
            # In an anyio scope that is already cancelled, the cancellation must arrive before a callback has begun.
            await asyncio.sleep(0)
        if pool.loop in (None, loop):
            await self._run_callbacks()
        if grace_s:
            # Let the tasks that the program has just created begin their calls, even on an unused client.
            await asyncio.sleep(0)
        if pool.loop is loop:
            # A task that was just cancelled may call `delay_close` as it cleans up. Let such tasks run first.
            await asyncio.sleep(0)
            if self.delays:
                await asyncio.wait(self.delays, timeout=max(self.delays.values()))

    async def _run_callbacks(self) -> None:
        while self.callbacks:
            callback, _ = self.callbacks.popitem()
            try:
                await callback()
            except Exception:
                # Run the remaining callbacks before raising, because they may have writes to flush.
                await self._run_callbacks()
                raise

    async def _close_pool(self, grace_s: float) -> None:
        pool = self._pool
        if self._lifecycle.is_closed:
            await pool.shutdown.settle()
            return
        if not pool.is_open_in_this_process:
            self._lifecycle.close()
            return
        loop = asyncio.get_running_loop()
        if pool.loop is not loop:
            raise ConfigError("event loop", "a client must be closed in the event loop where it was used")
        if grace_s:
            await pool.grace.wait(grace_s)
        await self._release(loop.time() + CLOSE_WAIT_S)
        if await self._disconnect():
            await pool.shutdown.close()
        else:
            await pool.shutdown.settle()

    async def _release(self, deadline: float) -> None:
        """Release the client's locks and leases, and wait for that until `deadline`."""
        pool = self._pool
        if self._lifecycle.access is Access.OPEN:
            pool.participants.on_close_started()
        clock = asyncio.get_running_loop().time
        # Further releases may begin during the wait. For example, a lease whose grant was in flight is revoked again
        # when the grant is answered.
        while (releases := pool.tasks.awaited_by_close - {self._job}) and (left_s := deadline - clock()) > 0:
            await asyncio.wait(releases, timeout=left_s)
        pool.shutdown.leave_client_block()

    async def _disconnect(self) -> bool:
        """Reject calls and disconnect. Return False if another task or `give_up` has closed the pool meanwhile."""
        if self._lifecycle.is_closed:
            return False
        self._lifecycle.close()
        try:
            await self._pool.participants.disconnect()
        finally:
            self._pool.disconnect()
        return True

    def _hand_over(self) -> None:
        """Make sure that an interrupted `close` finishes without its caller."""
        pool = self._pool
        if self._lifecycle.is_closed or self._job is not None:
            return
        if not pool.is_open_in_this_process:
            self._lifecycle.close()
        elif self._lifecycle.access is Access.FAILED:
            # A failed client runs no jobs, and has nothing to release.
            self._lifecycle.close()
            pool.disconnect()
        elif pool.loop is (loop := asyncio.get_running_loop()):
            self._job = pool.tasks.spawn_awaited_by_close(partial(self._finish_alone, loop.time()), "close")

    async def _finish_alone(self, cancelled_at: float) -> None:
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(cancelled_at + CANCELLED_WORK_S):
                    await self._finish_work(grace_s=0.0)
        except Exception:
            LOG.exception("raftkv client: a `before_close` callback has failed")
        await self._release(asyncio.get_running_loop().time() + CLOSE_WAIT_S)
        await self._disconnect()
