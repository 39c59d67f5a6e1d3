"""A flood of new calls starts over many iterations of the event loop, loses nothing, and delays no running call.

A server has a budget of `UNITS_PER_ITERATION` for starting calls, and a small reserve for quiet connections. It holds
back the frames of the calls that exceed the budget, up to `BYTES_MAX` per connection. A call costs one unit, and some
more depending on whether its method has an overload check.

`client_of` starts a real server on loopback whose method ECHO sends each message back, and connects a plain h2 client.
`message(n)` is a gRPC message of n zero bytes. `Wire` is a fake transport without a socket.
"""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest
from h2.connection import H2Connection
from h2.events import DataReceived, ResponseReceived, StreamEnded

from raftkv.rpc import held_calls
from raftkv.rpc.limits import Limits
from raftkv.rpc.server import Server
from raftkv.rpc.trailers import LIMIT_TRAILER
from tests.unit.rpc.raw_client import ECHO, Wire, client_of, head, message

# These are the ids of 100 streams that follow stream 1.
STREAMS = range(3, 203, 2)


@pytest.mark.parametrize(("limit", "is_delayed"), [("inflight_requests_max", True), ("logins", False)])
async def test_endless_overload_rejections_delay_new_calls(limit: str, is_delayed: bool) -> None:
    """A burst of rejections is free. A second burst uses up the budget, if a limit on requests in flight caused it."""
    budgets = held_calls.CallBudgets()
    for expects_delay in (False, is_delayed):
        for _ in range(held_calls.REJECTIONS_BURST - 1):
            budgets.count_rejection([(LIMIT_TRAILER, limit)])
        may_start = budgets.shared.try_charge(1)
        assert may_start != expects_delay


@pytest.mark.parametrize("oddity", ["none", "trailers", "long headers", "reset", "no room"])
async def test_a_flood_of_calls(oddity: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """100 calls arrive at once, far beyond the budget. Each gets its own echo, whose size is its stream id.

    The call on stream 101 may be odd: it has request trailers, has headers that span frames, or is reset. With "no
    room", the server can hold only 500 bytes, and must start calls early.
    """
    monkeypatch.setattr(held_calls, "UNITS_PER_ITERATION", 12)
    monkeypatch.setattr(held_calls, "RESERVE_PER_ITERATION", 1)
    if oddity == "no room":
        monkeypatch.setattr(held_calls, "BYTES_MAX", 500)
    async with client_of(Limits(calls_max=1000, frame_bytes=1 << 14, keepalive_s=60)) as client:
        h2 = client.h2
        expected = {1: message(1)}
        h2.send_headers(1, head(ECHO))
        await client.send()
        await client.until(lambda: client.of(ResponseReceived))
        for stream in STREAMS:
            odd = oddity if stream == 101 else "none"
            # Each block adds a header to the table of the compression, so a wrong order would garble later ones.
            h2.send_headers(stream, head(ECHO, ("own", "x" * 30_000 if odd == "long headers" else str(stream))))
            h2.send_data(stream, message(stream)[:4])
            if odd == "reset":
                h2.reset_stream(stream)
                continue
            expected[stream] = message(stream)
            h2.send_data(stream, message(stream)[4:], end_stream=odd != "trailers")
            if odd == "trailers":
                h2.send_headers(stream, [("last", "word")], end_stream=True)
        # The message of the call that was already running comes last.
        h2.send_data(1, message(1), end_stream=True)
        await client.send()
        await client.until(lambda: len(client.of(StreamEnded)) == len(expected))
    echoes = {event.stream_id: event.data for event in client.seen if isinstance(event, DataReceived)}
    assert echoes == expected
    if oddity == "none":
        # The running call has overtaken more than half of the flood.
        assert list(echoes).index(1) < len(STREAMS) // 2


@pytest.mark.slow
@pytest.mark.parametrize(("connection_count", "calls_each"), [(1, 2000), (10, 200), (200, 24)])
@pytest.mark.parametrize("has_check", [False, True])
async def test_an_iteration_starts_few_handlers(connection_count: int, calls_each: int, has_check: bool) -> None:
    """Thousands of calls arrive at once, on few or many connections. No iteration exceeds its budget by much."""
    iteration = 0
    starts = Counter()

    async def handler(_) -> None:
        starts[iteration] += 1

    server = Server({ECHO: handler}, Limits(calls_max=10_000, keepalive_s=60))
    client = H2Connection()
    if has_check:
        server.overload_checks[ECHO] = lambda *_: None
    client.initiate_connection()
    for stream in range(1, 2 * calls_each, 2):
        client.send_headers(stream, head(ECHO))
        client.send_data(stream, message(0), end_stream=True)
    data = client.data_to_send()
    connections = [server._create_http2_connection(is_excess=False) for _ in range(connection_count)]
    for connection in connections:
        connection.connection_made(Wire())
        connection.data_received(data)
    while starts.total() < connection_count * calls_each:
        assert iteration < 1000, "some calls never start"
        await asyncio.sleep(0)
        iteration += 1
    for connection in connections:
        connection.abort("the test is over")
    units = 1 + (held_calls.CHECKED_CALL_UNITS if has_check else held_calls.UNCHECKED_CALL_UNITS)
    # The server checks calls only after a whole chunk of data, so the first iteration charges just one unit for each.
    if has_check:
        del starts[0]
    # Beyond the budget, the reserve may start calls, and held calls start in whole batches.
    overshoot = held_calls.RESERVE_PER_ITERATION + 2 * held_calls.CALLS_PER_BATCH
    assert max(starts.values()) <= held_calls.UNITS_PER_ITERATION // units + overshoot
