"""A server rejects a complete request on arrival if the method's overload check says so.

An overload check gets a new call and the number of accepted calls whose handlers have not started yet. It returns the
status of the rejection, or None.

`client_of` starts a real server on loopback with `echo_check` as the check for ECHO, which sends each message back. It
connects a plain h2 client. `client.until` reads until a condition holds, and `client.of` returns the events of one
kind. `head(path, *more)` returns the request headers of a call, and `message(n)` is a gRPC message of n zero bytes.
"""

from __future__ import annotations

import grpc
import pytest
from h2.events import DataReceived, ResponseReceived, StreamEnded, StreamReset

from raftkv.rpc.call import CallStatus
from raftkv.rpc.limits import Limits
from tests.unit.rpc.raw_client import ECHO, client_of, head, message

FULL = CallStatus(grpc.StatusCode.RESOURCE_EXHAUSTED, "100% full", (("grpc-retry-pushback-ms", "250"),))
# These are the headers with which `FULL` goes over the wire.
REJECTION = {
    ":status": "200",
    "content-type": "application/grpc",
    "grpc-status": "8",
    "grpc-message": "100%25 full",
    "grpc-retry-pushback-ms": "250",
}


@pytest.mark.parametrize("has_length", [False, True], ids=["light stream", "h2's stream"])
@pytest.mark.parametrize("room", [0, 3])
async def test_calls_beyond_the_room_are_rejected(room, has_length):
    """Of ten calls that arrive together, the first `room` are echoed, and the others get the status without a reset.

    A content-length header makes the server handle the stream with h2, instead of on its fast path.
    """
    streams = range(1, 21, 2)
    request = message(10)
    headers = head(ECHO, *[("content-length", str(len(request)))] * has_length)
    async with client_of(echo_check=lambda _, unstarted: FULL if unstarted >= room else None) as client:
        # Like Go's client, send the headers of all calls before their messages.
        for stream in streams:
            client.h2.send_headers(stream, headers)
        for stream in streams:
            client.h2.send_data(stream, request, end_stream=True)
        await client.send()
        await client.until(lambda: len(client.of(StreamEnded)) == len(streams))
    assert [event.stream_id for event in client.of(DataReceived)] == list(streams[:room])
    rejected = [event.stream_id for event in client.of(ResponseReceived) if dict(event.headers) == REJECTION]
    assert rejected == list(streams[room:])
    assert not client.of(StreamReset)


async def test_an_incomplete_request_goes_to_the_handler():
    """A request without END_STREAM is not rejected, because a client that is still sending could lose the status."""
    async with client_of(echo_check=lambda *_: FULL) as client:
        client.h2.send_headers(1, head(ECHO))
        client.h2.send_data(1, message(10))
        await client.send()
        await client.until(lambda: client.of(DataReceived))
    assert [event.data for event in client.of(DataReceived)] == [message(10)]


async def test_rejected_requests_return_their_flow_control_window():
    """100 rejected requests add up to six times the connection's window. h2 would raise if the window ran out."""
    limits = Limits(call_window_bytes=1 << 16, window_bytes=1 << 16, frame_bytes=1 << 14, keepalive_s=60)
    async with client_of(limits, echo_check=lambda *_: FULL) as client:
        for count in range(1, 101):
            client.h2.send_headers(2 * count - 1, head(ECHO))
            client.h2.send_data(2 * count - 1, message(4000), end_stream=True)
            await client.send()
            await client.until(lambda count=count: len(client.of(StreamEnded)) == count)
    assert not client.of(DataReceived)
