"""What open watches cost a node in memory: through the JSON gateway, and over gRPC.

Each watch is a stream of its own. HTTP/1.1 needs a connection for each. gRPC is measured both ways: with a connection
for each watch, as many programs would have, and with one connection for all.
"""

from __future__ import annotations

import asyncio
import contextlib
import resource
from collections.abc import Awaitable, Callable
from functools import partial

from bench.kit.clusters import make_cluster
from bench.kit.options import Option, Options, nodes
from bench.kit.report import Report, quotient
from raftkv import AsyncClient
from raftkv._pb.watch_pb2 import WatchCreateRequest, WatchRequest
from raftkv.rpc.connection import Connection
from raftkv.rpc.dialing import dial
from raftkv.rpc.limits import Limits

BODY = b'{"create_request":{"key":"YQ=="}}'
REQUEST = WatchRequest(create_request=WatchCreateRequest(key=b"a")).SerializeToString()
WAYS = GATEWAY, OWN, SHARED = "gateway", "gRPC, a connection each", "gRPC, one connection"

Read = Callable[[], Awaitable[object]]
OPTIONS = [nodes(1), Option("--watches", 10_000, "number of watches", quick=20)]


async def open_watches(way: str, address: str, count: int, stack: contextlib.ExitStack) -> list[Read]:
    """For each watch, a function that waits for its next response."""
    reads: list[Read] = []
    connection: Connection | None = None
    for _ in range(count):
        if way == GATEWAY:
            reader, writer = await asyncio.open_connection(*address.split(":"))
            stack.callback(writer.close)
            writer.write(b"POST /v3/watch HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n%b" % (len(BODY), BODY))
            reads.append(partial(reader.readuntil, b"}\n"))
        else:
            if connection is None or way == OWN:
                connection = await dial(address, 10, Limits(keepalive_s=3600))
                stack.callback(connection.abort, "done")
            call = connection.open("/etcdserverpb.Watch/Watch", ())
            call.send(REQUEST)
            reads.append(call.read)
        await reads[-1]()
    return reads


async def run(options: Options, report: Report) -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (options.watches + 1000, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    grown = {}
    for way in WAYS:
        async with make_cluster("raftkv", options) as cluster, AsyncClient(cluster.endpoints, timeout=60) as client:
            node = cluster.process("n1")
            await client.put("a", "before")
            before = node.rss_bytes()
            with contextlib.ExitStack() as stack:
                reads = await open_watches(way, cluster.endpoint("n1"), options.watches, stack)
                await client.put("a", "to all")
                for read in reads:
                    await read()
                grown[way] = (node.rss_bytes() - before) / 1e6
    report.add("megabytes", grown)
    report.add("watches", len(reads))
    for way in (OWN, SHARED):
        ratio = quotient(grown[GATEWAY], grown[way])
        report.goal(f"no more memory than {way}: {ratio:.2f} times", ratio <= 1)
