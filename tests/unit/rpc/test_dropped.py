"""A server's log names the clients whose connections broke, but no port scanner can flood it.

`DroppedConnectionLog` writes each pair of host and reason once per `PERIOD_S` (a minute), and at most `LINES_MAX` (10)
lines in that time. The other tests use real servers on loopback. `client_of` starts one, and connects a client that can
send any HTTP/2 frame. The handler `idle` keeps its call open.
"""

from __future__ import annotations

import asyncio
import logging

import pytest
from hyperframe.frame import GoAwayFrame, HeadersFrame

from raftkv.rpc.dialing import dial
from raftkv.rpc.dropped import LINES_MAX, PERIOD_S, DroppedConnectionLog
from raftkv.rpc.server import Server
from tests.support.waiting import eventually
from tests.unit.rpc.raw_client import IDLE, client_of, idle


def test_each_reason_is_logged_once_a_minute(caplog: pytest.LogCaptureFixture) -> None:
    now = 0.0
    log = DroppedConnectionLog(lambda: now)
    for port in range(100):
        log.add(f"10.0.0.1:{port}", "it speaks TLS")
    assert caplog.messages == ["raftkv: the connection from 10.0.0.1:0 was dropped: it speaks TLS"]
    # Only 9 of these 100 different reasons still fit into the period, so 91 are suppressed.
    for number in range(100):
        log.add("10.0.0.2:1", f"reason {number}")
    assert len(caplog.messages) == LINES_MAX
    now = PERIOD_S
    log.add("10.0.0.3:1", "no answer")
    assert caplog.messages[-1] == (
        "raftkv: the connection from 10.0.0.3:1 was dropped: no answer (91 similar messages suppressed)"
    )


@pytest.mark.parametrize(
    ("sent", "reason"),
    [
        (b"", None),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", None),
        (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", "it does not speak HTTP/2"),
        (b"\x16\x03\x01\x02\x00\x01\x00", "it speaks TLS, but this port does not"),
    ],
)
async def test_who_connects_and_leaves_is_not_logged(
    sent: bytes, reason: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    """A client that leaves at once, or after the HTTP/2 preface, is not logged. One that speaks another protocol is."""
    caplog.set_level(logging.DEBUG, "raftkv")
    server = Server({})
    port = await server.bind("127.0.0.1:0")
    await server.start()
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    address = "{}:{}".format(*writer.get_extra_info("sockname"))
    writer.write(sent)
    await eventually(lambda: server._connections)
    if reason is not None:
        await reader.read()
    writer.close()
    await eventually(lambda: not server._connections)
    await server.stop(0)
    expected = [] if reason is None else [f"raftkv: the connection from {address} was dropped: {reason}"]
    assert caplog.messages == expected


async def test_a_connection_that_breaks_with_calls_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    server = Server({IDLE: idle})
    port = await server.bind("127.0.0.1:0")
    await server.start()
    connection = await dial(f"127.0.0.1:{port}", 5.0)
    await connection.open(IDLE, ()).wait_for_response_headers()
    (theirs,) = server._connections
    # Make the server's socket fail, as after a TCP reset.
    theirs._transport._force_close(ConnectionResetError("reset by peer"))
    await eventually(lambda: not server._connections)
    connection.abort("the test has ended")
    await server.stop(0)
    assert caplog.messages == [f"raftkv: the connection from {theirs.peer_address} was dropped: reset by peer"]


@pytest.mark.parametrize(
    ("sent", "logged"), [(b"window", "window"), (b"a\nb\x1b[2J", "a b [2J"), (b"x" * 9000, "x" * 500)], ids=range(3)
)
async def test_an_error_that_the_client_reports_is_logged(
    sent: bytes, logged: str, caplog: pytest.LogCaptureFixture
) -> None:
    """The text of a client's GOAWAY is logged with spaces for control characters, and is cut to 500 bytes."""
    async with client_of() as client:
        await client.send(GoAwayFrame(0, last_stream_id=0, error_code=3, additional_data=sent).serialize())
        client.writer.close()
        await client.writer.wait_closed()
        await eventually(lambda: caplog.messages)
    assert caplog.messages[0].endswith(f"was dropped: the peer reported HTTP/2 error 3: {logged}")


async def test_headers_that_cannot_be_decoded_are_not_quoted(caplog: pytest.LogCaptureFixture) -> None:
    """The log omits the hpack library's error text, which may quote a secret from the header block."""
    # The block begins with a table index that is too large, and the secret follows it.
    block = b"\x7f" + b"\xff" * 12 + b"hunter2"
    async with client_of() as client:
        await client.send(HeadersFrame(1, block, flags=["END_HEADERS"]).serialize())
        await eventually(lambda: caplog.messages)
    assert "hunter2" not in caplog.text
    assert "was dropped: its headers cannot be decoded: " in caplog.messages[0]
