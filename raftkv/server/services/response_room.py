"""Makes large responses wait until the node and the caller's connection can hold them; see `raftkv.rpc.buffers`."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

from raftkv.rpc.buffers import SMALL_BYTES_MAX, HeldBytes
from raftkv.rpc.methods import Context
from raftkv.server.errors import TooManyRequests
from raftkv.server.load.pools import RETRY_AFTER_S, CallPool

WAIT_S_MAX = 60.0


class ResponseRoom:
    """Decides whether a node has enough memory for a large response, and reserves that memory.

    In the methods, a `context` of None means that the response is used within the node, and is not sent to a client.
    """

    def __init__(self, outgoing: HeldBytes, inflight_requests_max: int) -> None:
        self._outgoing = outgoing
        # A request that waits for memory counts as in flight. Allow such requests only a quarter of the in-flight
        # limit, so that clients that do not read their responses cannot use up that limit.
        self._waiting = CallPool("waiting_responses", max(1, inflight_requests_max // 4))

    def fits(self, size: int, context: Context | None) -> bool:
        """Return whether a response of this size may be sent now."""
        if context is None or size <= SMALL_BYTES_MAX:
            return True
        return not context.room.is_full and self._outgoing.make_room(size * context.response_cost)

    @contextlib.asynccontextmanager
    async def reserve(self, size: int, context: Context | None) -> AsyncIterator[None]:
        """Wait until there is memory for a response of `size` bytes, and keep that memory reserved during the block.

        Raises:
            TooManyRequests: too many responses are waiting, or this one has waited too long.
        """
        async with contextlib.AsyncExitStack() as reservation:
            with self._waiting.hold("" if context is None else context.peer_host):
                try:
                    async with asyncio.timeout(WAIT_S_MAX):
                        if context is not None:
                            await context.room.wait()
                        cost = 1 if context is None else context.response_cost
                        await reservation.enter_async_context(self._outgoing.reserve(size * cost))
                except TimeoutError:
                    raise TooManyRequests("max_response_bytes", RETRY_AFTER_S) from None
            # Count the reservation against the connection's limit too. Otherwise all calls that wait on this connection
            # would proceed before the first response is sent.
            if context is not None:
                context.room.add(size)
                reservation.callback(context.room.add, -size)
            yield
