"""What happens to an endpoint's open calls after a GOAWAY on its own connection.

The connection then *drains*: it takes no new calls, and its open calls may finish (RFC 9113, section 6.8). A proxy
sends GOAWAY routinely, as nginx does after a fixed number of calls. If the client reopened its watches then, they could
use up the next connection too, and so on for ever.

A node that is stopping sends the same frame, and etcd then waits for its streams to end before it hands over its
leadership. The two cases differ in that only the proxy accepts a new connection.

No health check can be sent on a draining connection. Its keepalive pings show whether it is dead, and behind a proxy
each watch and each wait for a lock is monitored separately; see `silence`. Session streams and lease renewals
move to the new connection as soon as a response is late.
"""

from __future__ import annotations

import asyncio
import contextlib

from raftkv.client.connections import timing
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.view import ClusterView
from raftkv.rpc.channel import CONNECTING, IDLE


async def must_leave(view: ClusterView[Endpoint], endpoint: Endpoint) -> bool:
    """Dial an endpoint whose connection is draining, and return whether its streams must move to another node.

    They must if the address accepts no new connection while another node is connected.
    """
    if not _has_streams(endpoint):
        return False
    state = endpoint.connectivity(connect=True)
    # The limit is for a frozen node, at which the dial hangs.
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timing.ADAPTIVE_TIMEOUT_MAX_S + endpoint.round_trip_s):
            while state in (IDLE, CONNECTING):
                await endpoint.wait_for_state_change(state)
                state = endpoint.connectivity(connect=True)
    while not endpoint.is_ready() and _has_streams(endpoint):
        if view.any_ready():
            return True
        await asyncio.sleep(timing.SILENCE_S)
    return False


def _has_streams(endpoint: Endpoint) -> bool:
    """Return whether the endpoint has calls that rely on its watchdog, which has ended with the connection."""
    return any(endpoint.open_streams.values())
