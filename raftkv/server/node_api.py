"""`NodeApi`: the interface through which the gRPC services access their node.

`runtime.Runtime` is the real implementation, and the tests have a fake. Call all methods on the node's event loop
unless their documentation says otherwise.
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
from raftkv.server.freshness import Freshness
from raftkv.server.observe.measures import Measures
from raftkv.server.peers.commit_notices import LocalReaders
from raftkv.server.pending_requests import Waiter
from raftkv.server.settings.config import NodeConfig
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
    """The reason why Raft ignores this member's votes and acknowledgements, or "" in the normal case."""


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
    state_bytes_in_use: int  # the estimated size after a defragmentation


class AppendMark(NamedTuple):
    """The end of the leader's log at some moment, typically when a read arrives.

    A mark can make a read linearizable without a round of heartbeats. Suppose that the leader's log ends at index 7
    when the read arrives. The leader then appends entry 8 in the same term, and entry 8 is committed. That commit
    proves that no later leader had committed anything when the read arrived. Any write that was committed by then
    therefore has an index below 8 (Ongaro's thesis, section 3.6.3). So once entry 8 has been applied, the state
    contains every write that the read must see.
    """

    term: int  # 0 if this node was not the leader, in which case `NodeApi.has_applied_past` is always false
    last: int  # the index of the last entry in the log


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
        """Release the file."""
        ...


class MembersApi(Protocol):
    """The cluster's members. `members.Members` is the real implementation."""

    peer_urls_lock: asyncio.Lock
    """Keeps peer URLs unique. Hold this lock while checking and storing a new URL."""

    def all(self) -> Sequence[MemberInfo]:
        """Return all members, in the order of their ids."""
        ...

    def invite(self, member: int) -> None:
        """If `member` runs in another history, tell it to preserve its data and join this one."""
        ...

    def peer_progress(self) -> Mapping[int, ProgressStatus]:
        """Return the replication progress of each peer by id. The result is empty unless this node is the leader."""
        ...

    async def change_conf(self, change: ConfChange, deadline: float | None) -> None:
        """Propose a membership change as the leader, and wait until this node has applied it."""
        ...

    async def ask_leader(self, method: str, request: bytes, deadline: float) -> bytes:
        """Forward a membership RPC, such as "MemberAdd", to the leader, and return the serialized response."""
        ...

    async def cluster_id_at(self, address: str) -> int:
        """Return the cluster id of the node at this peer address, or 0 if it is unreachable or has no cluster."""
        ...


class SpaceApi(Protocol):
    """The node's disk space. `SpaceManager` is the real implementation."""

    @property
    def disk_is_full(self) -> bool:
        """Whether disk space is so low that a disk write might fail. A failed disk write terminates the node."""
        ...

    def used_bytes(self) -> int:
        """Return the size of the state, excluding disk space that is waiting to be reclaimed."""
        ...

    async def make_room(self, limit: int) -> None:
        """Compact old revisions until the state is smaller than `limit` bytes, or there are none left to compact."""
        ...

    async def defragment(self) -> None:
        """Reclaim the disk space of compacted and deleted keys. The node keeps serving meanwhile."""
        ...


class NodeApi(Protocol):
    """The node operations that are available to services. See `Runtime` for details on arguments and exceptions.

    Every `deadline` is an absolute `loop.time()` value. A request times out at its deadline or after
    `config.request_timeout_s`, whichever comes first.
    """

    on_applied: Callable[[], None]
    """Called after entries were applied or a snapshot has replaced the state machine, before any other task runs."""

    out_of_service: str
    """Why this node must serve no data, such as "not a member". Normally "", and it may become "" again."""

    on_out_of_service: Callable[[str], None]
    """Called with the reason when `out_of_service` is set."""

    measures: Measures

    @property
    def members(self) -> MembersApi: ...

    @property
    def space(self) -> SpaceApi: ...

    @property
    def config(self) -> NodeConfig: ...

    @property
    def node_id(self) -> int: ...

    @property
    def cluster_id(self) -> int: ...

    @property
    def history_id(self) -> int:
        """Identifies the bootstrap, restore or recovery from which the node's data stems; 0 if that is unknown."""
        ...

    @property
    def machine(self) -> StateMachine:
        """The state machine. Installing a snapshot replaces it, so do not keep a reference across an `await`."""
        ...

    @property
    def leader(self) -> int:
        """The id of the current leader, or 0 if unknown."""
        ...

    @property
    def leaderless_s(self) -> float:
        """How long this node has been without a leader, accurate to about 0.1 s. 0 while it has a leader."""
        ...

    @property
    def term(self) -> int: ...

    async def propose(self, kind: CommandKind, payload: bytes, deadline: float | None) -> Result:
        """Propose a command, and return its result once this node has applied it."""
        ...

    def submit_with_waiter(self, waiter: Waiter, kind: CommandKind, payload: bytes, deadline: float | None) -> None:
        """Like `propose`, but deliver the result to the future-like `waiter`. Use `abandon` to cancel."""
        ...

    def submit_read_with_waiter(self, waiter: Waiter, deadline: float | None) -> None:
        """Like `read_barrier`, but notify `waiter`. Call `abandon` if the read is no longer needed."""
        ...

    def submit_read(self, deadline: float | None) -> asyncio.Future[object]:
        """Like `read_barrier`, but return a future. Use `abandon` to cancel."""
        ...

    @property
    def local_readers(self) -> LocalReaders:
        """The tracker to which services report that clients are reading or watching on this node.

        If a follower has such readers, the leader announces each new commit index to that follower without delay.
        """
        ...

    @property
    def freshness(self) -> Freshness:
        """The tracker that bounds how stale this node's state can be."""
        ...

    def mark_log_end(self) -> AppendMark:
        """Return a mark for the current end of the log, to be passed to `has_applied_past`."""
        ...

    def has_applied_past(self, mark: AppendMark) -> bool:
        """Return whether this node has applied an entry that was appended after `mark`, in the same term."""
        ...

    def ask_lease(self, lease: int, *, renew: bool, deadline: float | None) -> asyncio.Future[LeaseTimeLeft]:
        """Ask the leader for a lease's remaining time. If `renew` is true, the leader renews the lease first."""
        ...

    def abandon(self, waiter: Waiter) -> None:
        """Cancel a request, given its waiter or future. A command not yet sent to the leader is dropped."""
        ...

    @property
    def is_applying_long(self) -> bool:
        """Whether one batch of entries is taking long to apply."""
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
        """The reasons why this node is not serving clients. Empty if it is serving."""
        ...

    @property
    def conf(self) -> ConfState:
        """The members of the cluster, as of the last entry that this node has applied."""
        ...

    @property
    def feature_level(self) -> int:
        """The newest version of the log entry format that all members are known to support.

        This node's own version is `raftkv.replica.levels.FEATURE_LEVEL`.
        """
        ...

    async def spool_snapshot(self) -> SpooledSnapshot:
        """Return a copy of the current state in a file, for a backup."""
        ...

    def exit_fatal(self, error: BaseException) -> None:
        """Exit the process and send no more responses. Call this when the disk or the state cannot be trusted.

        docs/internals/invariants.md describes this fail-stop behaviour as invariant Z1.
        """
        ...


def fill_header(node: NodeApi, header: ResponseHeader) -> None:
    """Fill in everything but the revision."""
    header.cluster_id = node.cluster_id
    header.member_id = node.node_id
    header.raft_term = node.term
    header.leader = node.leader


class _ResponseWithHeader(Protocol):
    @property
    def header(self) -> ResponseHeader: ...

    def SerializeToString(self) -> bytes: ...


def encode_response(node: NodeApi, response: _ResponseWithHeader) -> bytes:
    """Fill in the header of `response`, including the current revision, and return the serialized response."""
    response.header.revision = node.machine.revision
    fill_header(node, response.header)
    return response.SerializeToString()
