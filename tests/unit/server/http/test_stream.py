"""The HTTP pages and the JSON gateway over HTTP/2, against the h2 library as the client.

`Port` is the real server with the page /version, whose body contains "etcdserver", and with two fake methods. Range
returns the request's key with a value of `limit` zero bytes, which base64 makes a third longer. Watch answers each
request with its watch ID, and fails with "no leader" for the ID 13. The gateway's buffer budget is 200,000 bytes. The
flow-control window of a stream starts at HTTP/2's 65,535 bytes.
"""

import asyncio
import json
from collections import defaultdict

import pytest
from h2 import events
from h2.connection import H2Connection

from raftkv.rpc.buffers import Buffers
from raftkv.server.http import probes
from raftkv.server.http.router import HttpRouter
from tests.support.waiting import eventually
from tests.unit.server.http.port import Port


class Client:
    """An HTTP/2 client that records each stream's headers, body and end. It reads only during `until`."""

    def __init__(self, port, reader, writer):
        self.port = port
        self.reader = reader
        self.writer = writer
        self.h2 = H2Connection()
        self.headers = {}
        self.bodies = defaultdict(bytes)
        self.ended = set()
        self.h2.initiate_connection()
        self.h2.increment_flow_control_window(1 << 30)
        self.unread = set()  # the streams whose windows stay closed

    def request(self, method, path, body=b"", *, end=True, headers=()):
        """Queue a request, and return its stream ID. Unless `end` is set, the request's body stays open."""
        stream = self.h2.get_next_available_stream_id()
        fields = [(":method", method), (":path", path), (":scheme", "http"), (":authority", "a"), *headers]
        self.h2.send_headers(stream, fields, end_stream=end and not body)
        if body:
            self.h2.send_data(stream, body, end_stream=end)
        return stream

    async def until(self, condition):
        """Send what is queued, and process the server's frames until `condition` holds."""
        self.writer.write(self.h2.data_to_send())
        while not condition():
            data = await asyncio.wait_for(self.reader.read(1 << 16), 30)
            assert data, "the connection was closed"
            for event in self.h2.receive_data(data):
                if isinstance(event, events.ResponseReceived | events.InformationalResponseReceived):
                    self.headers[event.stream_id] = dict(event.headers)
                elif isinstance(event, events.DataReceived):
                    self.bodies[event.stream_id] += event.data
                    if event.stream_id not in self.unread:
                        self.h2.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
                elif isinstance(event, events.StreamEnded):
                    self.ended.add(event.stream_id)
            self.writer.write(self.h2.data_to_send())

    async def response(self, stream):
        """Wait for the end of the stream, and return its status and body."""
        await self.until(lambda: stream in self.ended)
        return int(self.headers[stream][b":status"]), self.bodies[stream]


async def fail(connection, request):
    raise RuntimeError("a bug")


@pytest.fixture
async def client():
    """A client of a `Port` that also has the broken page /fail. Afterwards, all buffers must be released."""
    port = Port()
    HttpRouter({"/version": probes.version, "/fail": fail}, port.gateway, ["https://app.example"]).attach(port.server)
    buffers = port.server.buffers = port.gateway.buffers = Buffers(1 << 30, 1 << 30, 0)
    port.number = await port.server.bind("127.0.0.1:0")
    await port.server.start()
    client = Client(port, *await port.open())
    yield client
    client.writer.transport.abort()
    await eventually(lambda: not port.server.connection_count and not port.server._tasks)
    assert port.gateway._free_buffer_bytes == 200_000
    assert buffers.incoming.bytes == 0
    assert buffers.outgoing.bytes == 0
    await port.server.stop(0)
    port.gateway.close()


async def test_requests_share_a_connection_and_fail_alone(client):
    streams = {
        client.request("GET", "/fail"): (500, b"internal error"),
        client.request("GET", "//[bad"): (400, b"no valid URL"),
        client.request("GET", "/none"): (404, b"not found"),
        client.request("HEAD", "/version"): (405, b""),
        client.request("POST", "/none", b"{", end=False): (404, b"not found"),
        client.request("POST", "/v3/kv/range", b"{"): (400, b"unexpected EOF"),
        client.request("POST", "/v3/kv/range", b"{}", headers=[("origin", "https://other.example")]): (403, b"--cors"),
        client.request("POST", "/v3/kv/range", b'{"key":"AAAA"}', headers=[("content-length", "14")]): (200, b"AAAA"),
        client.request("GET", "/version?x=1"): (200, b"etcdserver"),
    }
    for stream, (status, text) in streams.items():
        actual_status, body = await client.response(stream)
        assert actual_status == status, body
        assert text in body


async def test_a_client_that_waits_for_100_continue_gets_it(client):
    stream = client.request("POST", "/v3/kv/range", end=False, headers=[("expect", "100-continue")])
    await client.until(lambda: stream in client.headers)
    assert client.headers[stream][b":status"] == b"100"
    client.h2.send_data(stream, b"{}", end_stream=True)
    assert (await client.response(stream))[0] == 200


@pytest.mark.slow
async def test_an_upload_that_goes_on_after_its_response_is_reset(client):
    stream = client.request("POST", "/none", b"{", end=False)
    assert (await client.response(stream))[0] == 404
    await client.until(lambda: stream not in client.h2.streams or client.h2.streams[stream].closed)


async def test_a_response_that_is_not_read_waits_and_holds_up_no_other(client):
    slow = client.request("POST", "/v3/kv/range", b'{"limit":3000000}')
    client.unread.add(slow)
    await client.until(lambda: len(client.bodies[slow]) == 65_535)
    assert (await client.response(client.request("GET", "/version")))[0] == 200
    assert client.port.server.buffers.outgoing.bytes > 3_000_000
    client.unread.clear()
    client.h2.acknowledge_received_data(65_535, slow)
    assert len(json.loads((await client.response(slow))[1])["kvs"][0]["value"]) == 4_000_000


async def test_the_oldest_unread_response_is_preempted(client):
    outgoing = client.port.server.buffers.outgoing
    slow = client.request("POST", "/v3/kv/range", b'{"limit":300000}')
    client.unread.add(slow)
    await client.until(lambda: len(client.bodies[slow]) == 65_535)
    # The memory for responses is now used up, so the next response displaces the unread one.
    outgoing.bytes_max = outgoing.bytes
    assert (await client.response(client.request("POST", "/v3/kv/range", b'{"limit":300000}')))[0] == 200
    await client.until(lambda: slow not in client.h2.streams or client.h2.streams[slow].closed)
    # The stream is reset and not ended, because the client must not take a part of the body for the whole.
    assert slow not in client.ended


async def test_a_stream_goes_both_ways_until_it_fails(client):
    stream = client.request("POST", "/v3/watch", b'{"create_request":{"watch_id":1}}', end=False)
    await client.until(lambda: b'"watch_id":"1"' in client.bodies[stream])
    client.h2.send_data(stream, b'{"create_request":{"watch_id":13}}')
    status, body = await client.response(stream)
    assert status == 200
    assert b"no leader" in body.splitlines()[-1]


async def test_a_blocked_stream_resumes_and_a_reset_ends_its_call(client):
    stream = client.request("POST", "/v3/watch", b'{"create_request":{"watch_id":1}}')
    await client.until(lambda: client.bodies[stream])
    (call,) = client.port.calls
    # Each message is a response with the watch ID 7. As JSON, they fill several windows.
    call.send(*[b"\x10\x07"] * 10_000)
    assert call.blocked
    await client.until(lambda: client.bodies[stream].count(b"\n") == 10_001)
    client.h2.reset_stream(stream)
    # This only sends the reset.
    await client.until(lambda: True)
    await eventually(lambda: call.final_status is not None)


async def test_a_client_may_leave_in_the_middle(client):
    client.request("POST", "/v3/kv/range", b'{"key":', end=False)
    client.h2.reset_stream(client.request("GET", "/version"))
    client.unread.add(slow := client.request("POST", "/v3/kv/range", b'{"limit":3000000}'))
    await client.until(lambda: client.bodies[slow])
    # Buffers are in use now. The fixture drops the connection, and checks that they are released.
    assert client.port.gateway._free_buffer_bytes < 200_000
