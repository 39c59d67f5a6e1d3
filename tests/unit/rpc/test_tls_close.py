"""A TLS connection that has two reasons to close can still be aborted.

A second `close()` detaches asyncio's TLS transport, whose `abort()` then does nothing. So
`Connection` must close its transport only once.
"""

import asyncio
import socket
import ssl

import pytest
from h2.errors import ErrorCodes

from raftkv.local.certificates import cluster_certificates
from raftkv.rpc.connection import Connection, Limits
from tests.support.waiting import eventually


def fail(connection):
    """Close the connection as after a protocol error."""
    connection._close_with_error(ErrorCodes.PROTOCOL_ERROR, "a bad frame")


@pytest.mark.parametrize("steps", [(fail, Connection.go_away), (Connection.go_away, fail)])
async def test_a_connection_that_closes_for_two_reasons_can_be_aborted(tmp_path, steps):
    """After an error and a graceful close in either order, `abort` closes the socket.

    The peer never answers the TLS shutdown, which would otherwise keep the socket open for an hour.
    """
    files, _ = cluster_certificates(tmp_path, "127.0.0.1")
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    calling = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    serving.load_cert_chain(files.cert, files.key)
    calling.load_verify_locations(files.ca)
    loop = asyncio.get_running_loop()
    (ours, theirs) = socket.socketpair()
    connection = Connection(Limits(), on_call=lambda call: None)
    _, silent_peer = await asyncio.gather(
        loop.connect_accepted_socket(lambda: connection, ours, ssl=serving, ssl_shutdown_timeout=3600),
        asyncio.to_thread(calling.wrap_socket, theirs, server_hostname="127.0.0.1"),
    )
    with silent_peer:
        for step in steps:
            step(connection)
        connection.abort("the server stops")
        # A closed socket has the descriptor -1.
        await eventually(lambda: ours.fileno() == -1)
