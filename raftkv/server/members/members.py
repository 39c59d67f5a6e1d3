"""`Members`: lists the cluster's members as this node knows them, and proposes or forwards membership changes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence

from raftkv.raft.core import Raft
from raftkv.raft.status import ProgressStatus
from raftkv.raft.types import ConfChange, Entry, NodeId
from raftkv.replica.admission.check import AdmissionCheck
from raftkv.server.disk.node_storage import NodeStorage
from raftkv.server.errors import RequestTimeout
from raftkv.server.members import relay
from raftkv.server.node_api import MemberInfo
from raftkv.server.peers.links import Peers
from raftkv.server.pending_requests import PendingRequests
from raftkv.server.settings.config import NodeConfig


class Members:
    """Lists and changes the cluster's members. This class implements `MembersApi`."""

    def __init__(
        self,
        *,
        config: NodeConfig,
        storage: NodeStorage,
        raft: Raft,
        admission_check: AdmissionCheck,
        peers: Peers,
        requests: PendingRequests,
        leader: Callable[[], NodeId],
        schedule_turn: Callable[[], None],
    ) -> None:
        self._config = config
        self._storage = storage
        self._raft = raft
        self._admission_check = admission_check
        self._peers = peers
        self._requests = requests
        self._leader = leader
        self._schedule_turn = schedule_turn
        self.peer_urls_lock = asyncio.Lock()
        self._conf_changes: list[tuple[int, int, asyncio.Future[bool]]] = []
        """A (term, index, future) tuple for each request that is waiting for a membership change. The future's result
        is True if the change was applied, and False if another entry replaced it in the log."""

    def all(self) -> Sequence[MemberInfo]:
        """Return all members, sorted by id."""
        conf = self._raft.conf
        # The state machine has the name and the URLs that each member has published.
        attributes_by_member = self._storage.machine.members
        member_infos = []
        for member, addresses in sorted(self._storage.peer_addresses(conf).items()):
            attributes = attributes_by_member.get(member)
            # As in etcd, a member that has never been started has no name.
            configured_name = self._storage.name_of(member) if self._admission_check.has_started(member) else ""
            member_infos.append(
                MemberInfo(
                    member_id=member,
                    name=attributes.name if attributes else configured_name,
                    peer_urls=tuple(attributes.peer_urls)
                    if attributes
                    else tuple(map(self._config.peer_url, addresses[:1])),
                    client_urls=tuple(attributes.client_urls) if attributes else (),
                    is_learner=not conf.is_voter(member),
                    # `standing` is "" if the member's votes count.
                    standing=self._admission_check.reason_votes_ignored(member),
                )
            )
        return member_infos

    def peer_progress(self) -> Mapping[NodeId, ProgressStatus]:
        """Return the replication progress of each peer. The result is empty unless this node is the leader."""
        return self._raft.status().progress

    def invite(self, member: NodeId) -> None:
        """Invite `member` to set its data aside and join this cluster, if that data belongs to another lineage.

        Data of another lineage descends from a different bootstrap, restore or recovery than this node's data.
        """
        self._admission_check.invite(member)

    async def change_conf(self, change: ConfChange, deadline: float | None) -> None:
        """Propose a membership change, and wait until this node has applied it. This node must be the leader.

        Raises:
            raftkv.raft.errors.ProposalRefused: Raft rejected the change.
            RequestTimeout: the change was not applied in time, but may still take effect.
        """
        term, index = self._raft.propose_conf_change(change)
        applied: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._conf_changes.append((term, index, applied))
        self._schedule_turn()
        try:
            async with asyncio.timeout_at(self._requests.effective_deadline(deadline)):
                was_applied = await applied
        except TimeoutError:
            raise RequestTimeout from None
        if not was_applied:
            raise RequestTimeout

    def on_applied(self, entry: Entry) -> None:
        """Resolve the waiting membership requests, now that `entry` has been applied.

        The request that proposed `entry` succeeds. Any other request with the same or a lower index fails, because its
        entry was replaced in the log.
        """
        pending_changes, self._conf_changes = self._conf_changes, []
        for term, index, applied in pending_changes:
            if index > entry.index:
                self._conf_changes.append((term, index, applied))
            elif not applied.done():
                applied.set_result((term, index) == (entry.term, entry.index))

    async def ask_leader(self, method: str, request: bytes, deadline: float) -> bytes:
        """Forward a membership request to the leader, and return the leader's response."""
        return await relay.ask_leader(self._peers, self._leader(), method, request, deadline)

    async def cluster_id_at(self, address: str) -> int:
        """Return the cluster id of the node at this peer address, or 0 if it is unreachable or has no cluster."""
        return await relay.cluster_id_at(self._peers.dial, address, self._config.election_ms)
