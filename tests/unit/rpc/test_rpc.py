"""raftkv's own gRPC, against itself and against grpc.aio on either side. A fault ends a call, never the node.

Servers and clients are real, on loopback. Both ends see a call as a `Call`: `send` queues messages, `half_close` ends
the client's side, `read` returns the next message or None at the end, and `wait_end` returns the status. A handler ends
its call with OK by returning, and with an error by raising `CallStatus`.

`connected` dials a connection, and the handler `echo` sends each message back. By default, a call's flow-control window
is 16 MiB, and a connection pings a peer that has been silent for `keepalive_s`, and drops it after `ping_timeout_s`.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Any

import grpc
import grpc.aio
import pytest

from raftkv.rpc.call import Call, CallStatus, Metadata
from raftkv.rpc.connection import Connection
from raftkv.rpc.limits import NODE_TO_NODE_LIMITS, Limits
from raftkv.rpc.server import Handler, Server
from tests.support.ports import own_port
from tests.support.waiting import eventually
from tests.unit.rpc.raw_client import ECHO, connected, echo


@asynccontextmanager
async def serving(handlers: Mapping[str, Handler], limits: Limits = NODE_TO_NODE_LIMITS) -> AsyncIterator[str]:
    """Start a server with these handlers, by path, and yield its address."""
    server = Server(handlers, limits)
    address = f"127.0.0.1:{own_port()}"
    await server.bind(address)
    await server.start()
    try:
        yield address
    finally:
        await server.stop(0)


@asynccontextmanager
async def calling(
    handler: Handler, metadata: Metadata = (), limits: Limits = NODE_TO_NODE_LIMITS
) -> AsyncIterator[Call]:
    """Start a server with one handler, and yield the client's side of a call to it. `limits` are the client's."""
    async with serving({ECHO: handler}) as address, connected(address, limits) as connection:
        yield connection.open(ECHO, metadata)


# --- both ends ours ---------------------------------------------------------------------------------------------------


async def test_messages_come_whole_and_in_order() -> None:
    sent = [b"", b"a", b"b" * 200, b"c" * 70_000, b"d" * 5_000_000, b"e"]
    async with calling(echo) as call:
        for message in sent:
            call.send(message)
        call.half_close()
        assert [await call.read() for _ in sent] == sent
        assert await call.read() is None
        assert (await call.wait_end()).code is grpc.StatusCode.OK


async def test_more_than_a_window_waits_until_it_is_read() -> None:
    """A client that sends three windows of data is blocked until the handler reads, and is then told so."""
    parts = 3 * NODE_TO_NODE_LIMITS.call_window_bytes // (1 << 20)
    reading = asyncio.Event()
    seen = []

    async def slow(call: Call) -> None:
        call.send_response_headers()
        await reading.wait()
        while (message := await call.read()) is not None:
            seen.append(len(message))

    async with calling(slow) as call:
        for _ in range(parts):
            call.send(b"x" * (1 << 20))
        await call.wait_for_response_headers()
        assert call.blocked
        told = asyncio.Event()
        call.on_unblocked = told.set
        reading.set()
        await told.wait()
        assert not call.blocked
        call.half_close()
        assert (await call.wait_end()).code is grpc.StatusCode.OK
    assert seen == [1 << 20] * parts


async def test_messages_can_be_handed_on_as_they_arrive() -> None:
    """With `set_message_handler`, a callback gets all messages in order, and `read` only reports the end."""
    seen: list[bytes] = []

    async def direct(call: Call) -> None:
        call.send_response_headers()
        call.set_message_handler(seen.append)
        assert await call.read() is None

    async with calling(direct) as call:
        for number in range(100):
            call.send(b"%d" % number)
        call.half_close()
        await call.wait_end()
    assert seen == [b"%d" % number for number in range(100)]


@pytest.mark.parametrize("at_once", [True, False])
async def test_messages_are_fed_as_they_arrive_and_wait_in_order_behind_one_that_is_left(at_once: bool) -> None:
    """`read_until_declined` passes messages to a callback, and returns the first one that the callback declines.

    Later messages wait until the handler calls it again. With `at_once`, they are sent before the handler has started.
    """
    taken: list[bytes] = []
    left: list[bytes | None] = []
    go_on = asyncio.Event()

    def take(message: bytes) -> bool:
        if message.startswith(b"wait"):
            return False
        taken.append(message)
        return True

    async def feed(call: Call) -> None:
        call.send_response_headers()
        while (message := await call.read_until_declined(take)) is not None:
            left.append(message)
            await go_on.wait()
            taken.append(message)

    async with calling(feed) as call:
        sent = [b"1", b"2", b"wait 3", b"4", b"wait 5", b"6"]
        if not at_once:
            await call.wait_for_response_headers()
        call.send(*sent)
        await eventually(lambda: left)
        await asyncio.sleep(0.05)
        assert taken == [b"1", b"2"]
        go_on.set()
        call.send(b"7")
        call.half_close()
        assert (await call.wait_end()).code is grpc.StatusCode.OK
    assert taken == [*sent, b"7"]
    assert left == [b"wait 3", b"wait 5"]


async def test_who_leaves_what_he_is_fed_holds_the_sender_up() -> None:
    """Messages behind a declined one keep their share of the window, so 200 kB do not get through a 64 KiB window."""
    limits = Limits(call_window_bytes=1 << 16)

    async def feed(call: Call) -> None:
        call.send_response_headers()
        await call.read_until_declined(lambda message: False)
        await call.wait_end()

    async with serving({ECHO: feed}, limits) as address, connected(address) as connection:
        call = connection.open(ECHO, ())
        await call.wait_for_response_headers()
        for _ in range(20):
            call.send(bytes(10_000))
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(call.drain(), 0.2)


async def test_metadata_and_a_status_with_any_text_arrive() -> None:
    async def refuse(call: Call) -> None:
        raise CallStatus(
            grpc.StatusCode.FAILED_PRECONDITION, f"nicht für {call.headers['who']}: 100 %\n", [("why", "1")]
        )

    async with calling(refuse, [("who", "n7")]) as call:
        ended = await call.wait_end()
        assert ended.code == grpc.StatusCode.FAILED_PRECONDITION
        assert ended.reason == "nicht für n7: 100 %\n"
        assert ("why", "1") in ended.trailers
        # This also returns for a call that has ended without separate response headers.
        await call.wait_for_response_headers()
        with pytest.raises(CallStatus):
            await call.read()


async def test_only_what_must_be_is_percent_encoded(monkeypatch: pytest.MonkeyPatch) -> None:
    """A status text is encoded only at "%" and outside printable ASCII, because grpc-js shows it undecoded."""
    sent: list[tuple[str, str]] = []

    async def refuse(call: Call) -> None:
        connection = call._connection
        assert isinstance(connection, Connection)
        send = connection._h2.send_headers

        def noting(stream_id: int, headers: Any, **more: Any) -> None:
            sent.extend(headers)
            send(stream_id, headers, **more)

        monkeypatch.setattr(connection._h2, "send_headers", noting)
        raise CallStatus(grpc.StatusCode.ABORTED, "etcdserver: a/b [~] 5 %\nü\x7f")

    async with calling(refuse) as call:
        assert (await call.wait_end()).reason == "etcdserver: a/b [~] 5 %\nü\x7f"
    assert dict(sent)["grpc-message"] == "etcdserver: a/b [~] 5 %25%0A%C3%BC%7F"


async def test_a_status_fits_into_what_clients_accept() -> None:
    """A 50 kB status text is shortened, and control characters in a trailer become spaces, so grpc.aio accepts both.

    Go and Node refuse headers with line feeds, and gRPC's C core refuses long ones.
    """

    async def refuse(call: Call) -> None:
        raise CallStatus(grpc.StatusCode.ABORTED, "long " * 10_000, [("why", "a\nb\0ü")])

    async with serving({ECHO: refuse}) as address, grpc.aio.insecure_channel(address) as channel:
        call: Any = channel.unary_unary(ECHO)(b"")
        assert await call.code() is grpc.StatusCode.ABORTED
        assert str(await call.details()).startswith("long long")
        assert (await call.trailing_metadata())["why"] == "a b ü"


async def test_an_unknown_method_is_unimplemented() -> None:
    async with serving({}) as address, connected(address) as connection:
        assert (await connection.open(ECHO, ()).wait_end()).code is grpc.StatusCode.UNIMPLEMENTED


@pytest.mark.parametrize("direct", [False, True])
async def test_a_handler_that_fails_ends_its_call_and_nothing_else(direct: bool) -> None:
    """An exception in a handler, or in its message callback (`direct`), fails only that call. Its text is not sent."""

    def broken(message: bytes) -> None:
        raise ValueError("no such kind")

    async def fail(call: Call) -> None:
        call.send_response_headers()
        if direct:
            call.set_message_handler(broken)
        message = await call.read()
        if message is not None:
            broken(message)

    async with serving({ECHO: fail, "/ok": echo}) as address, connected(address) as connection:
        other = connection.open("/ok", ())
        call = connection.open(ECHO, ())
        await call.wait_for_response_headers()
        call.send(b"x")
        ended = await call.wait_end()
        assert ended.code is grpc.StatusCode.UNKNOWN
        assert ended.reason == "raftkv: internal error ValueError; see this node's log for details"
        other.send(b"still here")
        assert await other.read() == b"still here"


async def test_either_side_may_break_a_call_off() -> None:
    begun: asyncio.Queue[Call] = asyncio.Queue()

    async def wait(call: Call) -> None:
        call.send_response_headers()
        begun.put_nowait(call)
        await call.read()

    async with serving({ECHO: wait}) as address, connected(address) as connection:
        call = connection.open(ECHO, ())
        theirs = await begun.get()
        call.cancel()
        assert (await theirs.wait_end()).code is grpc.StatusCode.CANCELLED
        call = connection.open(ECHO, ())
        (await begun.get()).cancel()
        assert (await call.wait_end()).code is grpc.StatusCode.CANCELLED


async def test_a_lost_connection_ends_its_calls_on_both_sides() -> None:
    begun: asyncio.Queue[Call] = asyncio.Queue()

    async def wait(call: Call) -> None:
        call.send_response_headers()
        begun.put_nowait(call)
        await call.read()

    async with serving({ECHO: wait}) as address, connected(address) as connection:
        call = connection.open(ECHO, ())
        theirs = await begun.get()
        connection.abort("cut")
        assert (await call.wait_end()).code is grpc.StatusCode.UNAVAILABLE
        assert (await theirs.wait_end()).code is grpc.StatusCode.UNAVAILABLE
        # A call on the dead connection fails with the same reason, and sending or cancelling it raises nothing.
        late = connection.open(ECHO, ())
        late.send(b"x")
        assert (await late.wait_end()).reason == "cut"
        late.cancel()


async def test_a_caller_that_cannot_take_an_answer_ends_its_call_and_nothing_else() -> None:
    """An exception in the client's message callback fails that call, and cancels it in the server. Others go on."""

    def broken(message: bytes) -> None:
        raise ValueError("no such kind")

    left: asyncio.Queue[Call] = asyncio.Queue()

    async def answer(call: Call) -> None:
        call.send_response_headers()
        call.send(b"x")
        left.put_nowait(call)
        await call.read()

    async with serving({ECHO: answer, "/ok": echo}) as address, connected(address) as connection:
        other = connection.open("/ok", ())
        call = connection.open(ECHO, ())
        call.set_message_handler(broken)
        ended = await call.wait_end()
        assert ended.code is grpc.StatusCode.UNKNOWN
        assert ended.reason == "raftkv: internal error ValueError; see this node's log for details"
        assert (await (await left.get()).wait_end()).code is grpc.StatusCode.CANCELLED
        other.send(b"still here")
        assert await other.read() == b"still here"


# --- the other end is grpc.aio ----------------------------------------------------------------------------------------


async def test_grpc_can_call_us() -> None:
    """A grpc.aio client exchanges messages, metadata and errors with our server."""

    async def strict(call: Call) -> None:
        if call.headers.get("key") != "7":
            raise CallStatus(grpc.StatusCode.INVALID_ARGUMENT, "key: ü")
        await echo(call)

    async with serving({ECHO: strict}) as address, grpc.aio.insecure_channel(address) as channel:
        method: Any = channel.stream_stream(ECHO)
        call = method(metadata=(("key", "7"),))
        for size in (0, 10, 100_000, 3_000_000):
            await call.write(b"m" * size)
            assert await call.read() == b"m" * size
        await call.done_writing()
        assert await call.read() is grpc.aio.EOF
        assert await call.code() is grpc.StatusCode.OK
        refused = method(metadata=(("key", "8"),))
        with pytest.raises(grpc.aio.AioRpcError) as failure:
            await refused.read()
        assert failure.value.code() == grpc.StatusCode.INVALID_ARGUMENT
        assert failure.value.details() == "key: ü"
        unknown: Any = channel.unary_unary("/test.Echo/Nothing")
        with pytest.raises(grpc.aio.AioRpcError) as failure:
            await unknown(b"")
        assert failure.value.code() is grpc.StatusCode.UNIMPLEMENTED


async def test_we_can_call_grpc() -> None:
    """Our client exchanges messages, metadata and errors with a grpc.aio server."""

    async def method(request_iterator: object, context: Any) -> None:
        if dict(context.invocation_metadata())["key"] != "7":
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, "key: ü")
        while (message := await context.read()) is not grpc.aio.EOF:
            await context.write(message)

    server = grpc.aio.server()
    handlers = {"Echo": grpc.stream_stream_rpc_method_handler(method)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("test.Echo", handlers),))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    try:
        async with connected(f"127.0.0.1:{port}") as connection:
            call = connection.open(ECHO, [("key", "7")])
            for size in (0, 10, 100_000, 3_000_000):
                call.send(b"m" * size)
                assert await call.read() == b"m" * size
            call.half_close()
            assert await call.read() is None
            refused = await connection.open(ECHO, [("key", "8")]).wait_end()
            assert refused.code == grpc.StatusCode.PERMISSION_DENIED
            assert refused.reason == "key: ü"
            unknown = await connection.open("/test.Echo/Nothing", ()).wait_end()
            assert unknown.code is grpc.StatusCode.UNIMPLEMENTED
    finally:
        await server.stop(None)


# --- peers that break the rules ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "garbage",
    [
        b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes(range(256)) * 40,
        b"\0" * 1000,
    ],
)
async def test_who_does_not_speak_http2_is_sent_away_and_others_are_served(garbage: bytes) -> None:
    async with serving({ECHO: echo}) as address:
        host, port = address.split(":")
        reader, writer = await asyncio.open_connection(host, int(port))
        writer.write(garbage)
        # This loop ends when the server closes the connection.
        while await reader.read(65_536):
            pass
        writer.close()
        async with connected(address) as connection:
            call = connection.open(ECHO, ())
            call.send(b"x")
            assert await call.read() == b"x"


async def test_a_message_that_is_too_long_is_refused_by_its_length() -> None:
    async with calling(echo) as call:
        await call.wait_for_response_headers()
        # Send only the prefix of a message, which announces one byte more than is allowed.
        call.unsent += (NODE_TO_NODE_LIMITS.message_bytes_max + 1).to_bytes(5, "big")
        call._connection.send_pending(call)
        assert (await call.wait_end()).code is grpc.StatusCode.RESOURCE_EXHAUSTED


async def test_another_content_type_is_refused() -> None:
    """A request without gRPC's content type gets the HTTP status 415, and a gRPC call beside it goes on."""
    async with serving({ECHO: echo}) as address, connected(address) as connection:
        call = connection.open(ECHO, ())
        # `open` always sends the content type, so build this call by hand.
        plain = connection._h2.get_next_available_stream_id()
        headers = [(":method", "POST"), (":scheme", "http"), (":path", ECHO), (":authority", "x")]
        connection._calls[plain] = other = Call(connection, plain, {}, 1 << 20)
        connection._h2.send_headers(plain, headers)
        connection.flush()
        assert (await other.wait_end()).reason == "HTTP status 415"
        call.send(b"x")
        assert await call.read() == b"x"


async def test_who_falls_silent_is_given_up() -> None:
    impatient = Limits(keepalive_s=0.05, ping_timeout_s=0.05)
    # The kernel accepts the connection, but no process answers.
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        async with connected(f"127.0.0.1:{frozen.getsockname()[1]}", impatient) as connection:
            ended = await connection.open(ECHO, ()).wait_end()
            assert ended.code is grpc.StatusCode.UNAVAILABLE
            assert "ping" in ended.reason


async def test_checks_bring_the_ping_forward_and_do_not_postpone_its_timeout() -> None:
    """`check_alive` pings at once instead of after 1,000 s. Calling it again and again does not restart the timeout."""
    limits = Limits(keepalive_s=1000, ping_timeout_s=0.3)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        async with connected(f"127.0.0.1:{frozen.getsockname()[1]}", limits) as connection:
            call = connection.open(ECHO, ())

            def check_again() -> bool:
                connection.check_alive()
                return call.final_status is not None

            await eventually(check_again)
            assert "ping" in call.final_status.reason


async def test_a_round_trip_is_not_measured_with_the_loops_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """A ping's round trip is above zero even if the loop's clock stands still, as uvloop's does for a millisecond."""
    loop = asyncio.get_running_loop()
    async with calling(echo, limits=Limits(keepalive_s=1000)) as call:
        round_trips: asyncio.Queue[float] = asyncio.Queue()
        call._connection.on_round_trip = round_trips.put_nowait
        with monkeypatch.context() as patch:
            now = loop.time()
            patch.setattr(loop, "time", lambda: now)
            call._connection.check_alive()
            assert await round_trips.get() > 0


async def test_a_process_that_was_held_up_looks_into_its_socket_first(monkeypatch: pytest.MonkeyPatch) -> None:
    """When a ping's timeout fires, the connection waits briefly for an answer that may already be in its socket."""
    async with calling(echo, limits=Limits(keepalive_s=0.05, ping_timeout_s=30)) as call:
        await call.wait_for_response_headers()
        connection = call._connection
        sent = connection._h2.ping
        pinged = asyncio.Event()

        def noting(data: bytes) -> None:
            pinged.set()
            sent(data)

        monkeypatch.setattr(connection._h2, "ping", noting)
        await pinged.wait()
        # Fire the timeout before the answer has been read, as if this process had been frozen since the ping.
        connection._pings.check()
        assert call.final_status is None
        call.send(b"x")
        assert await call.read() == b"x"


@pytest.mark.slow
async def test_who_is_quiet_but_answers_pings_is_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    """An idle call still works after five keepalive pings."""
    async with calling(echo, limits=Limits(keepalive_s=0.02, ping_timeout_s=0.5)) as call:
        connection = call._connection
        asked: asyncio.Queue[bytes] = asyncio.Queue()
        ping = connection._h2.ping

        def noting(data: bytes) -> None:
            asked.put_nowait(data)
            ping(data)

        monkeypatch.setattr(connection._h2, "ping", noting)
        for _ in range(5):
            await asked.get()
        assert call.final_status is None
        call.send(b"x")
        assert await call.read() == b"x"
