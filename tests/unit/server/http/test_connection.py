"""HTTP/1.1 and the JSON gateway over real sockets, with clients that are slow, gone, hasty or wrong.

`Port` is the real server with the page /version, whose body contains "etcdserver", and with two fake methods. Range
returns the request's key with a value of `limit` zero bytes. Watch answers each request with its watch ID, and fails
with "no leader" for the ID 13. A JSON body may have 200,000 bytes, which is also the buffer budget that all large
bodies share. The only allowed origin is https://app.example.

`port.open(data)` connects and sends. `port.exchange(data)` also closes the sending side, and returns all that the
server sends. `port.calls` holds the gRPC calls that have arrived.
"""

import asyncio
import contextlib
import random

import grpc
import pytest

from raftkv._pb.watch_pb2 import WatchResponse
from raftkv.rpc import opening
from raftkv.server.http import connection, gateway
from tests.support.waiting import eventually
from tests.unit.server.http.port import Port

VERSION = b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n"
WATCH = b"POST /v3/watch HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"


def post(body, headers=b"", path=b"kv/range"):
    return b"POST /v3/%b HTTP/1.1\r\nHost: a\r\n%bContent-Length: %d\r\n\r\n%b" % (path, headers, len(body), body)


def chunk(data):
    return b"%x\r\n%b\r\n" % (len(data), data)


@pytest.fixture
async def port(caplog):
    """A listening `Port`. Afterwards, every connection, task and buffer must be released, and no error logged."""
    port = Port()
    port.number = await port.server.bind("127.0.0.1:0")
    await port.server.start()
    yield port
    for writer in port.writers:
        writer.transport.abort()
    await eventually(
        lambda: (
            not port.server.connection_count and not port.server._tasks and port.gateway._free_buffer_bytes == 200_000
        )
    )
    await port.server.stop(0)
    port.gateway.close()
    assert not [record for record in caplog.get_records("call") if record.levelname == "ERROR"]


async def test_requests_sent_together_are_answered_in_order_after_the_client_has_closed_its_side(port):
    answers = await port.exchange(
        post(b'{"key":"AAAA","limit":500000}') + VERSION + post(b"{") + post(b'{"key":"BBBB"}')
    )
    places = [answers.index(part) for part in (b'"AAAA"', b"etcdserver", b"unexpected EOF", b'"BBBB"')]
    assert places == sorted(places)


async def test_a_request_may_come_byte_by_byte(port):
    reader, writer = await port.open()
    for byte in post(b'{"key":"AAAA"}'):
        writer.write(bytes([byte]))
        await asyncio.sleep(0.001)
    assert b"200 OK" in await reader.readuntil(b'"AAAA"')


async def test_a_load_balancer_may_speak_http_1_0(port):
    reader, _ = await port.open(b"GET /version HTTP/1.0\r\n\r\n")
    assert b"etcdserver" in await reader.read()


async def test_a_client_that_asks_first_is_told_to_go_on(port):
    reader, writer = await port.open(post(b"{}", b"Expect: 100-continue\r\n")[:-2])
    assert b" 100 " in await reader.readuntil(b"\r\n\r\n")
    writer.write(b"{}")
    assert b" 200 " in await reader.readline()


async def test_a_stream_takes_requests_while_it_answers_and_ends_with_its_error(port):
    # The second request is split across two chunks, in the middle of a word.
    reader, writer = await port.open(
        WATCH + chunk(b'{"create_request":{"watch_id":1}} {"create_request":{"prev_kv":tr')
    )
    await reader.readuntil(chunk(b'{"result":{"watch_id":"1"}}\n'))
    writer.write(chunk(b'ue,"watch_id":2}') + chunk(b'}\n{"create_request":{"watch_id":13}}'))
    await reader.readuntil(chunk(b'{"result":{"watch_id":"2"}}\n'))
    end = await reader.readuntil(b"\r\n0\r\n\r\n")
    assert b'{"error":{"grpc_code":14,"http_code":503,"message":"etcdserver: no leader"' in end


@pytest.mark.parametrize("padding", [0, 150_000])
async def test_a_stream_ends_when_its_client_leaves(port, padding):
    reader, writer = await port.open(post(b" " * padding + b"{}", path=b"watch"))
    await reader.readuntil(b"result")
    writer.close()
    assert (await port.calls[0].wait_end()).code is grpc.StatusCode.CANCELLED


@pytest.mark.slow
@pytest.mark.parametrize(
    ("limit", "sent", "answer"),
    [
        ((opening, "SETUP_TIMEOUT_S"), b"", b""),
        ((opening, "SETUP_TIMEOUT_S"), b"PR", b""),
        ((connection, "HEAD_TIMEOUT_S"), VERSION[:-2], b"HTTP/1.1 408"),
        ((connection, "IDLE_S"), VERSION, b"HTTP/1.1 200"),
        ((gateway, "BODY_TIMEOUT_S"), post(b"{}")[:-1], b"HTTP/1.1 408"),
        ((gateway, "BODY_TIMEOUT_S"), WATCH + chunk(b"{"), b"HTTP/1.1 408"),
    ],
)
async def test_a_client_that_falls_silent_is_dropped(port, monkeypatch, limit, sent, answer):
    """The client sends `sent` and nothing more. After the timeout `limit`, the server has sent `answer` and closes."""
    monkeypatch.setattr(*limit, 0.2)
    monkeypatch.setattr(connection, "LINGER_S", 0.01)
    reader, _ = await port.open(sent)
    try:
        received = await reader.read()
    except ConnectionResetError:
        # The time ran out before a stalled server had read what was sent.
        received = b""
    assert received[:12] == answer


async def test_a_client_that_does_not_read_gets_no_further_answers_and_is_dropped(port, monkeypatch):
    monkeypatch.setattr(connection, "WRITE_TIMEOUT_S", 0.05)
    await port.open(post(b'{"limit":10000000}') * 5)
    await eventually(lambda: port.calls and not port.server.connection_count)
    assert len(port.calls) == 1


async def test_a_stream_that_is_not_read_is_dropped(port, monkeypatch):
    monkeypatch.setattr(connection, "WRITE_TIMEOUT_S", 0.05)
    await port.open(post(b"{}", path=b"watch"))
    await eventually(lambda: port.calls)
    port.calls[0].send(WatchResponse(cancel_reason="x" * 10_000_000).SerializeToString())
    await eventually(lambda: port.calls[0].final_status)


async def test_a_last_answer_is_not_left_to_a_closed_transport(port):
    """The server closes the connection only after a large last response has been sent."""
    reader, _ = await port.open(post(b'{"limit":9000000}', b"Connection: close\r\n"))
    await reader.readline()
    (served,) = port.server._connections
    assert not served._transport.is_closing(), "TLS would cut the answer off after 30 s"
    assert (await reader.read()).endswith(b'AAAA"}]}')


async def test_the_work_of_parsing_is_bounded_for_each_message(port):
    assert b"more than 20000 JSON values" in await port.exchange(post(b'{"x":[' + b"[]," * 20_000 + b"0]}"))
    # A message of a stream may fail to parse only 16 times while it is incomplete, and each "}" is an attempt.
    reader, _ = await port.open(WATCH + chunk(b'{"x":[') + chunk(b"{},") * 20)
    assert b" 400 " in await reader.readline()
    # The limit of values applies to each message: these 101 messages together have more than 30,000.
    many = b'{"x":[%b0]}' % (b"0," * 300) * 100
    reader, _ = await port.open(post(many + b'{"create_request":{"watch_id":7}}', path=b"watch"))
    assert (await reader.readuntil(b'"7"')).count(b"result") == 101


async def test_large_bodies_share_a_budget_and_small_ones_pass(port):
    large = post(b" " * 150_000 + b"{}")
    reader, writer = await port.open(large[:-1])
    await eventually(lambda: port.gateway._free_buffer_bytes < 50_000)
    assert b"Retry-After: 1" in await port.exchange(large)
    assert b"200 OK" in await port.exchange(post(b"{}"))
    writer.write(large[-1:])
    assert b"200 OK" in await reader.readline()


async def test_a_chunked_body_has_the_limit_too(port):
    assert b"larger than max" in await port.exchange(WATCH.replace(b"watch", b"kv/range") + chunk(b" " * 300_000))


async def test_only_pages_of_a_named_origin_get_in(port):
    assert b"Access-Control" not in await port.exchange(VERSION)
    assert b" 403 " in await port.exchange(post(b"{}", b"Origin: https://other.example\r\n"))
    assert not port.calls
    allowed = post(b"{}", b"Origin: https://app.example\r\n")
    for request in (allowed, allowed.replace(b"POST", b"OPTIONS")):
        assert b"Access-Control-Allow-Origin: https://app.example" in await port.exchange(request)


async def test_a_full_port_answers_pages_only(port):
    """A port at its limit of connections still serves pages such as /version, but no API calls."""
    port.server.connections_max = 0
    assert b" 200 " in await port.exchange(VERSION)
    assert b" 503 " in await port.exchange(post(b"{}"))


async def test_a_malformed_request_is_not_quoted(port, caplog):
    answer = await port.exchange(post(b"{}", b"Authorization secret\r\n"))
    await eventually(lambda: caplog.text)
    assert answer.startswith(b"HTTP/1.1 400")
    assert "secret" not in answer.decode() + caplog.text
    # Headers that are too long get the status 431.
    assert b" 431 " in await port.exchange(VERSION[:-2] + b"Long: " + b"x" * 400_000)


async def test_damaged_requests_leave_no_error_and_nothing_open(port):
    """The server survives 300 randomly damaged inputs. The fixture checks for errors and leaks."""
    chance = random.Random(1)
    whole = [
        VERSION,
        post(b'{"key":"AAAA"}'),
        WATCH + chunk(b"{}") + chunk(b""),
        b"CONNECT a:1 HTTP/1.1\r\nHost: a\r\n\r\n",
        post(b"{}", b"Connection: Upgrade\r\nUpgrade: h2c\r\n"),
    ]
    for _ in range(300):
        data = bytearray(b"".join(chance.choices(whole, k=3)))
        for _ in range(chance.randrange(3)):
            at = chance.randrange(len(data))
            data[at : at + chance.randrange(9)] = chance.randbytes(chance.randrange(3))
        with contextlib.suppress(ConnectionError):
            await port.exchange(bytes(data))
        port.writers.pop().close()
    assert b" 200 " in await port.exchange(VERSION)


async def test_urgent_work_runs_before_a_request_is_read(port):
    """The hook `before_read`, in which a node does Raft's urgent work, runs before the request becomes a call."""
    calls_so_far = []
    port.server.before_read = lambda: calls_so_far.append(len(port.calls))
    assert b"200 OK" in await port.exchange(post(b'{"key":"AAAA"}'))
    assert calls_so_far[0] == 0
