"""A client port with the real RPC server, HTTP router and JSON gateway, but with two fake gRPC methods."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

import grpc

from raftkv._pb.common_pb2 import KeyValue
from raftkv._pb.kv_pb2 import RangeRequest, RangeResponse
from raftkv._pb.watch_pb2 import WatchRequest, WatchResponse
from raftkv.rpc.call import CallStatus
from raftkv.rpc.server import Server
from raftkv.server.http import gateway, probes
from raftkv.server.http.router import HttpRouter


class Port:
    """A port that serves the page /version, and the fake methods Range and Watch.

    Range returns the request's key, with a value of `limit` zero bytes. Watch answers each request with its watch ID,
    and fails with "no leader" for the ID 13. The gateway accepts messages of 100,000 bytes, or twice that as JSON. The
    only allowed origin is https://app.example. `calls` holds the gRPC calls that have arrived.
    """

    def __init__(self):
        self.server = Server({"/raftkv.v1.KV/Range": self.range, "/raftkv.v1.Watch/Watch": self.watch})
        self.gateway = gateway.Gateway(self.server.serve, 100_000, 0, 128, ThreadPoolExecutor)
        self.server.http1_factory = HttpRouter(
            {"/version": probes.version}, self.gateway, ["https://app.example"]
        ).create_connection
        self.calls = []
        self.writers = []

    async def range(self, call):
        self.calls.append(call)
        request = RangeRequest.FromString(await call.read())
        call.send(RangeResponse(kvs=[KeyValue(key=request.key, value=bytes(request.limit))]).SerializeToString())

    async def watch(self, call):
        self.calls.append(call)
        while (raw := await call.read()) is not None:
            if (number := WatchRequest.FromString(raw).create_request.watch_id) == 13:
                raise CallStatus(grpc.StatusCode.UNAVAILABLE, "etcdserver: no leader")
            call.send(WatchResponse(watch_id=number).SerializeToString())
        await call.wait_end()

    async def open(self, data=b""):
        """Connect to the port, send `data`, and return the reader and the writer."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.number)
        self.writers.append(writer)
        writer.write(data)
        return reader, writer

    async def exchange(self, data):
        """Send `data` on a new connection, close the sending side, and return all that the server sends."""
        reader, writer = await self.open(data)
        writer.write_eof()
        return await reader.read()
