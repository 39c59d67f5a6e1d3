"""Detects that the leader's process has exited, so that an election can start before the election timeout.

Nodes send each other messages over long-lived streams. When a stream to or from the leader breaks, this node *probes*
the leader: it tries to connect to the leader's peer port. A refused connection shows that the process has exited. If
the process were merely frozen, the kernel would still accept the connection. A process that is just exiting may reset
the connection, so the probe then tries again.
"""

from __future__ import annotations

import asyncio
import errno
from collections.abc import Callable

import structlog

from raftkv.common.host_port import split_host_port
from raftkv.raft.core import Raft
from raftkv.raft.types import NodeId
from raftkv.rpc.resolving import resolve_host
from raftkv.server.peers.incoming import IncomingStreams
from raftkv.server.peers.links import Peers
from raftkv.server.tasks import Spawn

RETRY_PAUSES_S = (0.0, 0.005, 0.01, 0.0)
"""The pause after each connection attempt that ends in a reset. A reset usually means that the listening socket has
just closed, so the first retry is immediate. The last pause is 0 because no attempt follows it."""
PROBE_MAX_S = 0.1
"""A probe gives up after this time, leaving failure detection to the election timeout."""
STREAM_POLL_S = 0.001
"""The pause between checks of whether the leader's stream has closed."""
# These errors mean that this node cannot use an IP address, for example because it lacks IPv6. The stream to the leader
# cannot have used that address, so the probe skips it.
_NO_ROUTE_ERRNOS = (errno.ENETUNREACH, errno.EADDRNOTAVAIL)


class LeaderProbe:
    """Probes the leader's port when the leader may have exited. At most one probe runs at a time."""

    def __init__(
        self,
        raft: Raft,
        peers: Peers,
        incoming: IncomingStreams,
        spawn: Spawn,
        is_stopping: Callable[[], bool],
        on_gone: Callable[[NodeId], None],
    ) -> None:
        """
        Args:
            raft: provides the id of the current leader.
            peers: the outgoing streams to other nodes.
            incoming: the incoming streams from other nodes.
            spawn: starts a background task.
            is_stopping: whether this node is stopping; if so, it does not probe.
            on_gone: called with the leader's id once its process is known to have exited.
        """
        self._raft = raft
        self._peers = peers
        self._incoming = incoming
        self._spawn = spawn
        self._is_stopping = is_stopping
        self._on_gone = on_gone
        self._is_probing = False

    def probe_if_leader(self, peer: NodeId) -> None:
        """Probe `peer` if it is the leader.

        Call this when a stream to or from `peer` breaks, or when another node has lost contact with `peer`.

        While this node's own stream to the leader is connected, a probe is unnecessary and is skipped. A probe could
        even do harm: a firewall that rate-limits new connections might refuse the probe's connection, which would make
        a live leader appear dead.
        """
        # `leader` is 0 if no leader is known.
        leader = self._raft.leader
        if peer != leader or leader in (0, self._raft.node_id) or self._peers.is_connected(leader):
            return
        if not self._is_probing and not self._is_stopping():
            self._is_probing = True
            self._spawn(self._probe(peer), f"probe-{peer:x}")

    async def _probe(self, peer: NodeId) -> None:
        try:
            address = self._peers.address(peer)
            is_gone = address is not None and await is_process_gone(address, lambda: self._incoming.is_open(peer))
        finally:
            self._is_probing = False
        if is_gone and peer == self._raft.leader:
            structlog.get_logger().info(
                "leader_suspected", peer=f"{peer:x}", term=self._raft.term, reason="connection refused"
            )
            self._on_gone(peer)


async def is_process_gone(address: str, has_stream: Callable[[], bool]) -> bool:
    """Return True if the process at `address` has exited: its port refuses connections and its stream is closed.

    One connection is usually enough. If the process is alive, the connection stays open, and this function returns
    False after `PROBE_MAX_S`. A process that is exiting resets the connection, and a later attempt is then refused.

    Args:
        address: where the process listened for peers.
        has_stream: whether a stream from that process to this node is still open.
    """
    host, port = split_host_port(address)
    try:
        async with asyncio.timeout(PROBE_MAX_S):
            for pause_s in RETRY_PAUSES_S:
                if await _is_refused(host, int(port)):
                    # The refusal might come from a firewall. A live process would keep its existing stream open, so
                    # wait for that stream to close too.
                    while has_stream():  # noqa: ASYNC110 - the timeout ends it
                        await asyncio.sleep(STREAM_POLL_S)
                    return True
                await asyncio.sleep(pause_s)
    except TimeoutError:
        # The result is inconclusive: the process may be alive, frozen or partitioned away.
        pass
    return False


async def _is_refused(host: str, port: int) -> bool:
    """Return whether every usable IP address of `host` refuses connections. The process may listen on any of them.

    If a connection is accepted, wait until it is closed or reset, and then return False.
    """
    is_refused = False
    try:
        for ip in await resolve_host(host):
            try:
                await _connect_and_wait_for_close(ip, port)
            except ConnectionRefusedError:
                is_refused = True
            except OSError as error:
                if error.errno not in _NO_ROUTE_ERRNOS:
                    raise
            else:
                return False
    except OSError:
        # An exiting process may reset connections before it closes its listening socket.
        return False
    return is_refused


async def _connect_and_wait_for_close(ip: str, port: int) -> None:
    """Open a connection, and wait until the other side closes it."""
    reader, writer = await asyncio.open_connection(ip, port)
    try:
        while await reader.read(1024):
            pass
    finally:
        writer.transport.abort()
