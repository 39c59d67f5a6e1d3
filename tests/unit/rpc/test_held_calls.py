"""A flood of new calls begins over many rounds, loses nothing, and holds up no call that is under way."""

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

STREAMS = range(3, 203, 2)


@pytest.mark.parametrize(("limit", "is_delayed"), [("inflight_requests_max", True), ("logins", False)])
async def test_endless_overload_rejections_delay_new_calls(limit: str, is_delayed: bool) -> None:
    budgets = held_calls.CallBudgets()
    for expects_delay in (False, is_delayed):
        for _ in range(held_calls.REJECTIONS_BURST - 1):
            budgets.count_rejection([(LIMIT_TRAILER, limit)])
        assert budgets.shared.try_charge(1) != expects_delay


@pytest.mark.parametrize("oddity", ["none", "trailers", "long headers", "reset", "no room"])
async def test_a_flood_of_calls(oddity: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(held_calls, "UNITS_PER_ITERATION", 12)
    monkeypatch.setattr(held_calls, "RESERVE_PER_ITERATION", 1)
    if oddity == "no room":
        monkeypatch.setattr(held_calls, "BYTES_MAX", 500)
    async with client_of(Limits(calls_max=1000, frame_bytes=1 << 14, keepalive_s=60)) as client:
        h2, expected = client.h2, {1: message(1)}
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
        h2.send_data(1, message(1), end_stream=True)
        await client.send()
        await client.until(lambda: len(client.of(StreamEnded)) == len(expected))
    echoes = {event.stream_id: event.data for event in client.seen if isinstance(event, DataReceived)}
    assert echoes == expected
    if oddity == "none":
        assert list(echoes).index(1) < len(STREAMS) // 2


@pytest.mark.slow
@pytest.mark.parametrize(("connection_count", "calls_each"), [(1, 2000), (10, 200), (200, 24)])
@pytest.mark.parametrize("has_check", [False, True])
async def test_an_iteration_starts_few_handlers(connection_count: int, calls_each: int, has_check: bool) -> None:
    iteration, starts = 0, Counter()

    async def handler(_) -> None:
        starts[iteration] += 1

    server, client = Server({ECHO: handler}, Limits(calls_max=10_000, keepalive_s=60)), H2Connection()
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
    if has_check:  # a call is checked after its whole chunk, so the first chunk is charged only one unit per call
        del starts[0]
    overshoot = held_calls.RESERVE_PER_ITERATION + 2 * held_calls.CALLS_PER_BATCH
    assert max(starts.values()) <= held_calls.UNITS_PER_ITERATION // units + overshoot
