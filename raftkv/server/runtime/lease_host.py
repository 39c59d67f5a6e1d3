"""Adapts the node's future-based API for `LeaseManager`, the callback-based class that renews and expires leases."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from raftkv.raft.core import Raft
from raftkv.raft.types import NodeId
from raftkv.replica.leases.lessor import LeaseTimeLeft
from raftkv.replica.leases.requests import LeaseReply, LeaseRequest
from raftkv.server.consensus import Consensus
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.peers.links import Peers
from raftkv.server.pending_requests import PendingRequests
from raftkv.state.commands import CommandKind
from raftkv.state.machine import StateMachine
from raftkv.state.results import Result


class NodeLeaseHost:
    """Implements `LeaseHost`, the interface through which `LeaseManager` uses its node."""

    def __init__(
        self, storage: NodeStorage, raft: Raft, peers: Peers, requests: PendingRequests, consensus: Consensus
    ) -> None:
        self._storage = storage
        self._raft = raft
        self._peers = peers
        self._requests = requests
        self._consensus = consensus
        self.node_id = raft.node_id

    @property
    def machine(self) -> StateMachine:
        return self._storage.machine

    @property
    def leader(self) -> NodeId:
        return self._consensus.leader

    @property
    def term(self) -> int:
        return self._raft.term

    @property
    def cloned_election(self) -> bool:
        return self._raft.cloned_election

    def send(self, peer: NodeId, message: LeaseRequest | LeaseReply) -> None:
        self._peers.send(peer, message)

    def submit_as_leader(self, kind: CommandKind, payload: bytes, then: Callable[[Result | None], None]) -> None:
        """Propose a command, and call `then` with its result, or with None if the proposal fails."""
        future = self._consensus.submit_as_leader(kind, payload)
        future.add_done_callback(
            lambda done: self._run_callback(lambda: then(done.result() if _succeeded(done) else None))
        )

    def read_barrier(self, then: Callable[[], None]) -> None:
        """Call `then` once everything committed so far has been applied locally, or never if that wait fails."""
        future = self._consensus.submit_read(deadline=None)
        future.add_done_callback(lambda done: self._run_callback(then) if _succeeded(done) else None)

    def resolve(self, waiter: object, time_left: LeaseTimeLeft) -> None:
        """Answer a client's request with the lease's remaining time. `waiter` is the request's future."""
        self._requests.resolve(waiter, time_left)

    def _run_callback(self, callback: Callable[[], None]) -> None:
        """Run `callback`. If it raises, the lease deadlines may be left inconsistent, so stop the node."""
        try:
            callback()
        except Exception as error:  # noqa: BLE001 - any error here is fatal
            self._storage.exit_fatal(error)


def _succeeded(future: asyncio.Future[Any]) -> bool:
    return not future.cancelled() and future.exception() is None


def is_waiter_done(waiter: object) -> bool:
    """Return whether the caller has stopped waiting for a lease request. `waiter` is the request's future."""
    assert isinstance(waiter, asyncio.Future), "a lease request's waiter must be an asyncio.Future"
    return waiter.done()
