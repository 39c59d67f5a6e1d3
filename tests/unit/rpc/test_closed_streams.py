"""What a server's connection remembers of the calls that have ended.

The h2 library would record every closed stream in `_closed_streams`. raftkv's server records only streams that were
reset, at most `SERVER_RESETS_KEPT` (200). It removes closed streams in batches, when it has more than
`CLEANUP_THRESHOLD_MIN` (100). The server and the client are real, on loopback.
"""

from __future__ import annotations

import grpc
import pytest

from raftkv.rpc.call import Call, CallStatus
from raftkv.rpc.http2 import CLEANUP_THRESHOLD_MIN, SERVER_RESETS_KEPT
from raftkv.rpc.limits import Limits
from raftkv.rpc.server import Server
from tests.unit.rpc.raw_client import connected


@pytest.mark.slow
@pytest.mark.parametrize("end", ["respond", "refuse", "stream", "cancel"])
async def test_memory_does_not_grow_with_the_number_of_calls(end: str) -> None:
    """After 600 calls, the server remembers no finished call, and only the latest 200 cancelled ones.

    Each call ends with a unary response, an error, a streamed response, or a cancellation by the client.
    """
    served = []

    async def serve(call: Call) -> None:
        served[:] = [call]
        if end in ("stream", "cancel"):
            call.send_response_headers()
            call.send(b"x")
        while await call.read() is not None:
            pass
        if end == "respond":
            call.respond(b"x")
        elif end == "refuse":
            raise CallStatus(grpc.StatusCode.NOT_FOUND)

    server = Server({"/T/Call": serve}, Limits(calls_max=1000))
    port = await server.bind("127.0.0.1:0")
    await server.start()
    try:
        async with connected(f"127.0.0.1:{port}") as connection:
            for _ in range(3):
                calls = [connection.open("/T/Call", ()) for _ in range(2 * CLEANUP_THRESHOLD_MIN)]
                for call in calls:
                    if end == "cancel":
                        assert await call.read() == b"x"
                        call.cancel()
                    else:
                        call.send_last(b"")
                        assert (await call.wait_end()).code.name == ("NOT_FOUND" if end == "refuse" else "OK")
            remembered = len(served[0]._connection._h2._closed_streams)
            assert remembered == (SERVER_RESETS_KEPT if end == "cancel" else 0)
    finally:
        await server.stop(0)
