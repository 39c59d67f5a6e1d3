"""The life of one overflow connection: its dial, its probes and its draining. See `overflow` for its purpose.

An overflow connection has an `Endpoint` object, the *carrier*, but only for its channel. Its calls belong to the *main*
endpoint, so they move to another node together with that endpoint's other calls.

A load balancer may connect the carrier to another node than the main endpoint, so the main endpoint's `Watchdog` says
nothing about the carrier. The carrier is therefore probed too. It is never repaired, but closed and dialed anew.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from raftkv.client.connections import timing
from raftkv.client.connections.endpoint import REQUIRE_LEADER, Endpoint
from raftkv.client.connections.health import KV_SERVICE, Health
from raftkv.rpc.channel import READY, ChannelState

PROBE_INTERVAL_S: Final = 1.0
# A connection is closed after this many failed probes in a row. A pause of this process can fail a single probe.
FAILED_PROBES_MAX: Final = 2


async def connect(main: Endpoint, carrier: Endpoint) -> str:
    """Make one attempt to connect `carrier`. Return why it cannot be used, or "" if it can."""
    while (state := carrier.connectivity(connect=True)) in (ChannelState.IDLE, ChannelState.CONNECTING):
        await carrier.wait_for_state_change(state)
    if state is not READY:
        await carrier.fetch_connect_error()
        return carrier.connect_error or "no answer"
    # A late answer does not reject the connection, because the link may be slow and the calls are waiting.
    if await _serves_within(carrier, timing.SILENCE_S) is False and _is_known_to_serve(main):
        return "its health check has failed"
    return "" if carrier.is_ready() else "it was closed at once"


async def wait_until_useless(main: Endpoint, carrier: Endpoint) -> bool:
    """Wait until the connection takes no more calls, has failed its probes, or has had no call for `SETTLED_S`.

    Return True in the first case, in which its open calls may still finish.
    """
    ended = asyncio.create_task(carrier.wait_for_state_change(READY))
    used_at = carrier.clock()
    failures = 0
    try:
        while failures < FAILED_PROBES_MAX and carrier.clock() < used_at + timing.SETTLED_S:
            await asyncio.wait([ended], timeout=PROBE_INTERVAL_S)
            if ended.done():
                return True
            failures = failures + 1 if await _fails_probe(main, carrier) else 0
            if carrier.carried_calls:
                used_at = carrier.clock()
    finally:
        ended.cancel()
    return False


async def drain(carrier: Endpoint) -> None:
    """Wait until the calls of a connection that takes no new ones have ended. If it is broken, they fail by themselves.

    `draining` explains why they are not cancelled, and how a dead connection is noticed without probes.
    """
    # Polling is enough, because the connection closes its socket after its last call.
    while carrier.carried_calls:  # noqa: ASYNC110
        await asyncio.sleep(PROBE_INTERVAL_S)


async def _fails_probe(main: Endpoint, carrier: Endpoint) -> bool:
    """Probe `carrier`, and return whether it works worse than `main`. In an outage, a new one would be no better."""
    connection = carrier.connection
    # Without a free stream, a probe would only wait in the client's queue.
    if connection is not None and not connection.has_free_stream:
        return False
    reads = 0 if connection is None else connection.socket_read_count
    serves = await _serves_within(carrier, timing.ADAPTIVE_TIMEOUT_MAX_S + main.round_trip_s)
    # If other data has arrived, the probe's response may only be queued behind that data.
    if serves is None and connection is not None and connection.socket_read_count != reads:
        return False
    return not serves and _is_known_to_serve(main)


async def _serves_within(carrier: Endpoint, timeout_s: float) -> bool | None:
    """Return whether the carrier's node serves requests, or None if no node has answered within `timeout_s`."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            return await carrier.is_serving(KV_SERVICE, REQUIRE_LEADER)
    return None


def _is_known_to_serve(main: Endpoint) -> bool:
    # The health stays UNKNOWN behind a proxy that refuses health checks, and that proxy would fail every probe.
    return main.is_healthy() and main.health is not Health.UNKNOWN
