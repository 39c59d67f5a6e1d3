"""What open watches cost a node in memory: through the JSON gateway, and over gRPC.

Each watch is a stream of its own. HTTP/1.1 needs a connection for each. gRPC is measured both ways: with a connection
for each watch, as many programs would have, and with one connection for all.
"""

from __future__ import annotations

import asyncio
import contextlib
import resource
import sys
from collections.abc import Awaitable, Callable
from functools import partial

import psutil
from common import Report, make_cluster, make_parser

from raftkv import AsyncClient
from raftkv._pb.watch_pb2 import WatchCreateRequest, WatchRequest
from raftkv.rpc.connection import Connection, dial
from raftkv.rpc.limits import Limits

BODY = b'{"create_request":{"key":"YQ=="}}'
REQUEST = WatchRequest(create_request=WatchCreateRequest(key=b"a")).SerializeToString()
WAYS = GATEWAY, OWN, SHARED = "gateway", "gRPC, a connection each", "gRPC, one connection"

Read = Callable[[], Awaitable[object]]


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


async def main() -> int:
    """Run the benchmark; returns the exit code."""
    parser = make_parser(__doc__.partition("\n")[0])
    parser.add_argument("--watches", type=int, default=10_000, help="number of watches")
    parser.set_defaults(nodes=1)
    options = parser.parse_args()
    resource.setrlimit(resource.RLIMIT_NOFILE, (options.watches + 1000, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
    report = Report("gateway", options)
    grown = {}
    for way in WAYS:
        async with make_cluster("raftkv", options) as cluster, AsyncClient(cluster.endpoints, timeout=60) as client:
            node = psutil.Process(cluster.process("n1").pid)
            await client.put("a", "before")
            before = node.memory_info().rss
            with contextlib.ExitStack() as stack:
                reads = await open_watches(way, cluster.endpoint("n1"), options.watches, stack)
                await client.put("a", "to all")
                for read in reads:
                    await read()
                grown[way] = (node.memory_info().rss - before) / 1e6
        report.line(f"{way}: {grown[way]:.1f} MB more")
    report.add("megabytes", grown)
    for way in (OWN, SHARED):
        report.goal(f"no more memory than {way}: {grown[GATEWAY] / grown[way]:.2f} times", grown[GATEWAY] <= grown[way])
    return report.finish()


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
