"""A chaos run verifies the certificate behind each fault proxy against the host of that proxy's node."""

import asyncio
import contextlib
import dataclasses
import ssl

from raftkv import TLS
from raftkv.chaos import scenario
from raftkv.chaos.run import Run
from raftkv.cli.common.options import Settings
from raftkv.cli.common.tls import TLSSettings
from raftkv.cli.local.chaos import _remote_cluster
from raftkv.local.certificates import Authority

EMPTY_SETTINGS_FRAME = bytes.fromhex("000000040000000000")


async def accept_http2(reader, writer):
    """Stand in for a node: send the first frame of HTTP/2, which is all that a client needs to count as connected."""
    with contextlib.closing(writer), contextlib.suppress(OSError):
        writer.write(EMPTY_SETTINGS_FRAME)
        await reader.read()


async def test_workers_connect_through_proxies_to_nodes_with_different_certificates(tmp_path):
    """Two servers have certificates that are valid only for 127.0.0.1 and only for localhost.

    The scenario `bad-connections` puts a proxy before each. All workers connect, which fails if a client checks a
    certificate against the proxy's address.
    """
    authority = Authority(tmp_path)
    endpoints = []
    async with contextlib.AsyncExitStack() as servers:
        for host in ("127.0.0.1", "localhost"):
            files = authority.issue(host, hosts=[host])
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(files.cert, files.key)
            context.set_alpn_protocols(["h2"])
            server = await asyncio.start_server(accept_http2, "127.0.0.1", 0, ssl=context)
            servers.callback(server.close)
            endpoints.append(f"{host}:{server.sockets[0].getsockname()[1]}")
        tls_settings = TLSSettings(TLS(ca=files.ca), {})
        cluster = _remote_cluster(Settings(tuple(endpoints), "simple", 10, hex=False, tls_settings=tls_settings), ())
        # With four clients, each of the two nodes has a client that connects only to that node.
        run = Run(dataclasses.replace(scenario.load("bad-connections"), clients=4), cluster, 0, (), print)
        async with run._exit_stack:
            assert len(await run._connect_workers()) == 4
