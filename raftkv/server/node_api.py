"""`NodeApi`: what the services need of their node. `runtime.Runtime` implements it, and a fake one in the tests does.

Use it on the node's event loop, unless a method says otherwise.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from raftkv._pb.common_pb2 import ResponseHeader
from raftkv.raft.status import ProgressStatus
from raftkv.raft.types import ConfChange, ConfState
from raftkv.replica.leases.lessor import LeaseTimeLeft
from raftkv.server.config import NodeConfig
from raftkv.server.freshness import Freshness
from raftkv.server.peers.commit_notices import LocalReaders
from raftkv.server.pending_requests import Waiter
from raftkv.state.commands import CommandKind
from raftkv.state.machine import StateMachine
from raftkv.state.results import Result


@dataclass(frozen=True, slots=True)
class MemberInfo:
    """One member of the cluster, as of the last entry that this node has applied."""

    member_id: int
    name: str  # empty until the member has started once
    peer_urls: tuple[str, ...]
    client_urls: tuple[str, ...]  # empty until the member has started once
    is_learner: bool = False
    standing: str = ""
    """Why the member's votes and acknowledgements do not count; empty while they do."""


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """The state of a node at one moment."""

    term: int
    leader: int  # 0 if none is known
    commit: int
    applied: int  # applied <= commit
    last_index: int  # of the log; commit <= last_index
    is_learner: bool
    state_bytes: int  # on disk
    state_bytes_in_use: int  # about what a defragmentation would leave of them


class AppendMark(NamedTuple):
    """A moment in time, described by the last entry that this node had appended as the leader.

    Suppose that a read arrives at that moment, and that a later entry of the same term is applied. Everything that was
    committed when the read arrived precedes this entry in the log (Ongaro 3.6.3). So the state has all of it, and the
    read is linearizable without a round of heartbeats.
    """

    term: int  # 0 if this node did not lead; then no state is known to be newer
    last: int  # index of the entry


class SpooledSnapshot(Protocol):
    """A consistent copy of the state, in a file. One reader may use it, in any thread."""

    @property
    def size_bytes(self) -> int:
        """The length of the file."""
        ...

    def read(self, offset: int, length: int) -> bytes:
        """Read exactly `length` bytes."""
        ...

    def close(self) -> None:
        """The reader no longer needs the file."""
        ...


class NodeApi(Protocol):
    """A node, as its services see it. `Runtime` describes arguments and exceptions.

    A `deadline` is a time of the clock `loop.time()`. Without a deadline, or with a later one, a request ends after
    `request_timeout_s`.
    """

    on_applied: Callable[[], None]
    """Called after entries were applied or `machine` was replaced, before any other task runs."""

    peer_urls_lock: asyncio.Lock
    """Held from the check that no other member has a peer URL until the URL is stored."""

    @property
    def disk_is_full(self) -> bool:
        """Whether so little disk space is left that a write might fail, which would end the node."""
        ...

    @property
    def config(self) -> NodeConfig: ...

    @property
    def node_id(self) -> int: ...

    @property
    def cluster_id(self) -> int: ...

    @property
    def machine(self) -> StateMachine:
        """The state. An installed snapshot replaces it, so do not keep it across an `await`."""
        ...

    @property
    def leader(self) -> int:
        """The leader that this node knows of; 0 if it knows of none."""
        ...

    @property
    def leaderless_s(self) -> float:
        """For how long this node has known of no leader, accurate to about 0.1 s; 0 while it knows of one."""
        ...

    @property
    def term(self) -> int: ...

    async def propose(self, kind: CommandKind, payload: bytes, deadline: float | None) -> Result:
        """Have a command committed and applied here."""
        ...

    def submit_for(self, waiter: Waiter, kind: CommandKind, payload: bytes, deadline: float | None) -> None:
        """As `propose`, but `waiter` gets the result. Call `abandon` if it no longer wants it."""
        ...

    def submit_read(self, deadline: float | None) -> asyncio.Future[object]:
        """As `read_barrier`, but returns a future. Call `abandon` if it is no longer wanted."""
        ...

    @property
    def local_readers(self) -> LocalReaders:
        """Services report each read and watch of this node's state here. While there are any, the leader notifies this
        node of commits at once."""
        ...

    @property
    def freshness(self) -> Freshness:
        """How old this node's state may be."""
        ...

    def mark(self) -> AppendMark:
        """The present moment, for `is_after`."""
        ...

    def is_after(self, mark: AppendMark) -> bool:
        """Whether the state is certainly newer than the moment of `mark`."""
        ...

    def ask_lease(self, lease: int, *, renew: bool, deadline: float | None) -> asyncio.Future[LeaseTimeLeft]:
        """Ask the leader how long a lease has left, and with `renew` have it renewed first."""
        ...

    def abandon(self, waiter: Waiter) -> None:
        """Forget a waiter or a returned future. A command that was not sent yet is dropped."""
        ...

    async def read_barrier(self, deadline: float | None) -> None:
        """Wait until everything that was committed at the time of this call is applied here."""
        ...

    async def transfer_leadership(self, target: int, deadline: float | None) -> None:
        """Transfer leadership to `target`, and wait until it leads."""
        ...

    def status(self) -> NodeStatus: ...

    @property
    def not_serving_reasons(self) -> frozenset[str]:
        """The reasons why this node does not serve; empty while it does."""
        ...

    def members(self) -> Sequence[MemberInfo]:
        """All members, in the order of their ids."""
        ...

    @property
    def conf(self) -> ConfState:
        """The members of the cluster, as of the last entry that this node has applied."""
        ...

    @property
    def feature_level(self) -> int:
        """The newest feature level that all members understand, as far as this node knows; see `greeting.LEVEL`."""
        ...

    def peer_progress(self) -> Mapping[int, ProgressStatus]:
        """How far each other member has replicated the log; empty unless this node leads."""
        ...

    async def change_conf(self, change: ConfChange, deadline: float | None) -> None:
        """Change the members of the cluster as its leader, and wait until the change is applied here."""
        ...

    async def ask_leader(self, method: str, request: bytes, deadline: float) -> bytes:
        """Send a change of the members to the leader. Returns its reply. `deadline` is as `loop.time()`."""
        ...

    async def cluster_at(self, address: str) -> int:
        """The cluster id of the node at this peer address; 0 if no node answers, or it has no cluster."""
        ...

    def used_bytes(self) -> int:
        """The size of the state, without disk space that is not freed yet."""
        ...

    async def make_room(self, limit: int) -> None:
        """Compact old revisions until the state is smaller than `limit` bytes, or there are none left to compact."""
        ...

    async def defragment(self) -> None:
        """Free the disk space of compacted and deleted keys. The node goes on serving meanwhile."""
        ...

    async def spool_snapshot(self) -> SpooledSnapshot:
        """A copy of the present state, for a backup."""
        ...

    def fatal(self, fault: BaseException) -> None:
        """End the process without any further answer, because its disk or its state cannot be trusted.

        See rule Z1 in docs/invariants.md.
        """
        ...


def fill_header(node: NodeApi, header: ResponseHeader) -> None:
    """Fill in everything but the revision."""
    header.cluster_id = node.cluster_id
    header.member_id = node.node_id
    header.raft_term = node.term
    header.leader = node.leader


class _Response(Protocol):
    @property
    def header(self) -> ResponseHeader: ...

    def SerializeToString(self) -> bytes: ...


def encode_response(node: NodeApi, response: _Response) -> bytes:
    """The bytes of a response, with a header that has the present revision."""
    response.header.revision = node.machine.revision
    fill_header(node, response.header)
    return response.SerializeToString()
