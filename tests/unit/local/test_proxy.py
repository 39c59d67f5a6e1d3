"""A proxy that stops listening leaves no connection hanging."""

import asyncio
import contextlib
import socket

import pytest
import uvloop

from raftkv.local.faults.proxy import Proxy
from tests.support.waiting import TIMEOUT_S


@pytest.mark.parametrize("new_loop", [asyncio.SelectorEventLoop, uvloop.new_event_loop])
@pytest.mark.parametrize("iterations", range(6))
def test_a_connection_is_closed_at_any_stage_of_being_accepted(new_loop, iterations):
    """The proxy stops 0 to 5 iterations of the event loop after a client connects. The client gets EOF or a reset."""

    async def connect_and_stop():
        with socket.create_server(("127.0.0.1", 0)) as target, socket.socket() as client:
            async with Proxy.in_front_of([f"127.0.0.1:{target.getsockname()[1]}"]) as (proxy,):
                client.connect(("127.0.0.1", proxy.port))
                for _ in range(iterations):
                    await asyncio.sleep(0)
            client.setblocking(False)
            with contextlib.suppress(ConnectionResetError):
                assert await asyncio.wait_for(asyncio.get_running_loop().sock_recv(client, 1), TIMEOUT_S) == b""

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(connect_and_stop())
