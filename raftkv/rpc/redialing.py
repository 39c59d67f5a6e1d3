"""`Redialer`: repeats the attempts to connect to one server, with backoff, until one succeeds.

An attempt that times out counts as failed, but it may keep running alongside the later attempts. Only one attempt at a
time may do so. This lets a client connect to a server that has a long queue of handshakes. Such a server would
otherwise only work on handshakes that their clients have already abandoned.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from raftkv.common.backoff import Backoff
from raftkv.rpc.connection import Connection
from raftkv.rpc.dialing import ClientTls, HttpProxy, connect, connect_error_text
from raftkv.rpc.limits import Limits

LOG: Final = logging.getLogger("raftkv")
CONNECT_TIMEOUT_S: Final = 5.0
"""The timeout for each step of a connection attempt: name lookup, TCP, TLS and HTTP/2."""
# The factor and the jitter are the same as in gRPC's own reconnection backoff.
RECONNECT_BACKOFF: Final = Backoff(0.12, 0.96, jitter=1 / 3, factor=1.6)


@dataclass(frozen=True, slots=True)
class Redialer:
    """Connects to one server, and retries with backoff.

    `before_attempt` is awaited before each attempt, and `on_failure` is called with the reason for each failure.
    """

    address: str
    limits: Limits
    tls: ClientTls | None
    proxy: HttpProxy | None
    before_attempt: Callable[[], Awaitable[None]]
    on_failure: Callable[[str], None]

    async def connect(self) -> Connection:
        """Try to connect until an attempt succeeds, and return the resulting connection."""
        connected: asyncio.Future[Connection] = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.TaskGroup() as group:
                attempts = group.create_task(self._keep_trying(connected))
                # A TaskGroup ignores the cancellation of one of its tasks, so this wait would otherwise never end.
                attempts.add_done_callback(lambda _: connected.cancel())
                await connected
                attempts.cancel()
        except BaseException:
            if connected.done() and not connected.cancelled():
                connected.result().abort("the connection attempt was abandoned")
            raise
        return connected.result()

    async def _keep_trying(self, connected: asyncio.Future[Connection]) -> None:
        loop = asyncio.get_running_loop()
        failures = 0
        patient: asyncio.Task[None] | None = None
        async with asyncio.TaskGroup() as group:
            while True:
                await self.before_attempt()
                started_at = loop.time()
                failed = loop.create_future()
                if patient is None or patient.done():
                    patient = group.create_task(self._attempt(connected, failed, is_patient=True))
                    patient.add_done_callback(partial(_fail_if_cancelled, failed))
                else:
                    await self._attempt(connected, failed, is_patient=False)
                self.on_failure(await failed)
                # As in gRPC, the backoff counts from the start of the attempt.
                await asyncio.sleep(started_at + RECONNECT_BACKOFF.pause_s(failures) - loop.time())
                failures += 1

    async def _attempt(
        self, connected: asyncio.Future[Connection], failed: asyncio.Future[str], *, is_patient: bool
    ) -> None:
        def fail(error: OSError | ValueError) -> None:
            if not failed.done():
                failed.set_result(connect_error_text(error, uses_tls=self.tls is not None))

        try:
            connection = await connect(
                self.address, CONNECT_TIMEOUT_S, self.limits, self.tls, self.proxy, on_slow=fail if is_patient else None
            )
        except (OSError, ValueError) as error:
            # The ssl module raises `ValueError` for an invalid host name.
            fail(error)
        except Exception as error:
            LOG.exception("raftkv: an attempt to connect to %s failed unexpectedly", self.address)
            fail(OSError(repr(error)))
        else:
            if connected.done():
                connection.abort("the connection attempt was abandoned")
            else:
                connected.set_result(connection)


def _fail_if_cancelled(failed: asyncio.Future[str], attempt: asyncio.Task[None]) -> None:
    if attempt.cancelled() and not failed.done():
        failed.set_result("the connection attempt was cancelled")
