"""The leader's handlers for membership requests: add, remove, update, promote and replace.

A new member starts as a learner, so that the quorum does not depend on it before it is running. Each request is
validated before anything is proposed. A request that fails validation or is rejected by Raft has no effect.

If a voter returns with a different data directory, its votes are ignored until MemberReplace readmits it.

A peer is `active` if it has responded within the last election timeout. An error with `executed="no"` tells the client
that its request had no effect.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Sequence
from typing import Final
from urllib.parse import urlsplit

from raftkv._pb.cluster_pb2 import (
    Member,
    MemberAddRequest,
    MemberAddResponse,
    MemberPromoteRequest,
    MemberPromoteResponse,
    MemberRemoveRequest,
    MemberRemoveResponse,
    MemberReplaceRequest,
    MemberReplaceResponse,
    MemberUpdateRequest,
    MemberUpdateResponse,
)
from raftkv._pb.state_pb2 import MemberAttributes
from raftkv.common.cluster_size import MEMBERS_MAX
from raftkv.raft.errors import InvalidConfChange, NotLeader
from raftkv.raft.types import NODE_ID_MAX, ConfChange, ConfChangeKind
from raftkv.replica.admission.standing import OTHER_LINEAGE
from raftkv.server.errors import (
    InvalidField,
    InvalidMemberUrls,
    LearnerNotReady,
    MemberNotFound,
    NoMajority,
    NotALearner,
    NotReplaceable,
    PeerUrlExists,
    RequestTimeout,
    TooManyLearners,
    Unhealthy,
    WrongVersion,
)
from raftkv.server.logs.member_names import with_names
from raftkv.server.node_api import MemberInfo, NodeApi, fill_header
from raftkv.server.settings.config import ADVERTISED_MAX, NAME_PATTERN, NodeConfig, address_of, has_port
from raftkv.state.commands import CommandKind, context_with_command
from raftkv.state.results import Refusal, Refused

LEARNERS_MAX: Final = 1
"""The maximum number of members that were explicitly added as learners. This is etcd's default.

The limit excludes *joining* members, which become voters automatically once they have caught up.
"""

PEER_URLS_MAX: Final = ADVERTISED_MAX
IN_SYNC_FRACTION: Final = 0.9
"""The fraction of the committed log that a learner must have before it can be promoted manually, as in etcd."""

# The pattern forbids a path, user info and a query. `urlsplit` alone would accept "http://host:2380?".
_PEER_URL = re.compile(r"https?://[\w.:%\[\]-]+")

ChangeHandler = Callable[[bytes, float | None], Awaitable[bytes]]
"""A function that takes a serialized request and a deadline, and returns the serialized response."""


def members_to_wire(node: NodeApi) -> list[Member]:
    """Return the members, as protobuf messages."""
    joining_ids = node.conf.joining
    return [
        Member(
            ID=member.member_id,
            name=member.name,
            peerURLs=member.peer_urls,
            clientURLs=member.client_urls,
            isLearner=member.is_learner,
            # `standing` is the reason why the member's votes are ignored, or "".
            standing=member.standing,
            joining=member.member_id in joining_ids,
        )
        for member in node.members.all()
    ]


class MemberChanges:
    """Executes membership requests on the leader."""

    def __init__(self, node: NodeApi) -> None:
        self._node = node
        # The handlers, keyed by their method name in the gRPC Cluster service.
        self.handlers_by_method: dict[str, ChangeHandler] = {
            "MemberAdd": self._with_urls_locked(self._add),
            "MemberRemove": self._remove,
            "MemberUpdate": self._with_urls_locked(self._update),
            "MemberPromote": self._promote,
            "MemberReplace": self._replace,
        }

    def _with_urls_locked(self, handler: ChangeHandler) -> ChangeHandler:
        """Wrap `handler` to hold the peer URL lock, so that concurrent requests cannot give two members one URL."""

        async def locked_handler(request_bytes: bytes, deadline: float | None) -> bytes:
            lock = self._node.members.peer_urls_lock
            try:
                async with asyncio.timeout_at(deadline):
                    await lock.acquire()
            except TimeoutError:
                raise RequestTimeout(executed="no") from None
            try:
                return await handler(request_bytes, deadline)
            finally:
                lock.release()

        return locked_handler

    async def _add(self, request_bytes: bytes, deadline: float | None) -> bytes:
        request = MemberAddRequest.FromString(request_bytes)
        urls = _normalize_peer_urls(request.peerURLs, self._node.config)
        # A node with an invalid name could not start.
        if request.name and not NAME_PATTERN.fullmatch(request.name):
            raise InvalidField("name", f"{request.name!r} must be 1 to 63 letters, digits, '.', '_' or '-'")
        node = self._node
        await self._ensure_leading(deadline)
        if not any(_share_address(member.peer_urls, urls) for member in node.members.all()):
            await self._reject_node_of_any_cluster(address_of(urls[0]))
        # Read the members again, because they may have changed during the await.
        members = node.members.all()
        if any(_share_address(member.peer_urls, urls) for member in members):
            raise PeerUrlExists
        if request.name and any(member.name == request.name for member in members):
            raise InvalidField("name", f"a member named {request.name} already exists")
        if len(members) >= MEMBERS_MAX:
            raise InvalidField(field="", problem=f"a cluster can have at most {MEMBERS_MAX} members")
        if request.isLearner and len(set(node.conf.learners) - set(node.conf.joining)) >= LEARNERS_MAX:
            raise TooManyLearners
        new_member_id = node.environment.random.randint(1, NODE_ID_MAX)
        attributes = MemberAttributes(id=new_member_id, name=request.name, peer_urls=urls)
        # With JOIN, the member is a learner until it has caught up, and is then promoted automatically.
        kind = ConfChangeKind.ADD_LEARNER if request.isLearner else ConfChangeKind.JOIN
        await self._propose(kind, new_member_id, deadline, CommandKind.MEMBER_ATTR, attributes)
        response = MemberAddResponse(members=members_to_wire(node))
        response.member.CopyFrom(next(member for member in response.members if new_member_id == member.ID))
        fill_header(node, response.header)
        return response.SerializeToString()

    async def _remove(self, request_bytes: bytes, deadline: float | None) -> bytes:
        member_id = MemberRemoveRequest.FromString(request_bytes).ID
        await self._ensure_leading(deadline)
        self._require_member(member_id)
        attributes = MemberAttributes(id=member_id)
        await self._propose(ConfChangeKind.REMOVE, member_id, deadline, CommandKind.MEMBER_GONE, attributes)
        response = MemberRemoveResponse(members=members_to_wire(self._node))
        fill_header(self._node, response.header)
        return response.SerializeToString()

    async def _update(self, request_bytes: bytes, deadline: float | None) -> bytes:
        request = MemberUpdateRequest.FromString(request_bytes)
        await self._ensure_leading(deadline)
        member = self._require_member(request.ID)
        urls = _normalize_peer_urls(request.peerURLs, self._node.config)
        if any(
            _share_address(other.peer_urls, urls) for other in self._node.members.all() if other.member_id != request.ID
        ):
            raise PeerUrlExists
        attributes = MemberAttributes(
            id=member.member_id, name=member.name, peer_urls=urls, client_urls=member.client_urls
        )
        result = await self._node.propose(
            CommandKind.MEMBER_ATTR, attributes.SerializeToString(deterministic=True), deadline
        )
        if isinstance(result, Refusal):
            # The state machine has rejected the command.
            raise Refused(result)
        response = MemberUpdateResponse(members=members_to_wire(self._node))
        fill_header(self._node, response.header)
        return response.SerializeToString()

    async def _promote(self, request_bytes: bytes, deadline: float | None) -> bytes:
        member_id = MemberPromoteRequest.FromString(request_bytes).ID
        await self._ensure_leading(deadline)
        node = self._node
        if not self._require_member(member_id).is_learner:
            raise NotALearner
        progress = node.members.peer_progress().get(member_id)
        if progress is None or not progress.active or progress.match < node.status().commit * IN_SYNC_FRACTION:
            raise LearnerNotReady
        # A promotion registers the member's current data directory. So do not promote a learner whose replica has
        # diverged, because that learner is about to replace its directory.
        if member_id in node.machine.alarms.diverged_members:
            raise LearnerNotReady
        await self._propose(ConfChangeKind.ADD_VOTER, member_id, deadline)
        response = MemberPromoteResponse(members=members_to_wire(node))
        fill_header(node, response.header)
        return response.SerializeToString()

    async def _replace(self, request_bytes: bytes, deadline: float | None) -> bytes:
        """Readmit a voter that has lost its data: demote it to a learner, to be promoted once it has caught up."""
        member_id = MemberReplaceRequest.FromString(request_bytes).ID
        await self._ensure_leading(deadline)
        node = self._node
        member = self._require_member(member_id)
        # No voter is replaced while another member is catching up to become a voter (`joining`), so find such members.
        # Ignore those that are down or were never started, because they are not catching up.
        other_joining_ids = [
            other_id
            for other_id, progress in node.members.peer_progress().items()
            if other_id in node.conf.joining and other_id != member_id and progress.active and progress.directory.id
        ]
        is_foreign_learner = member.is_learner and member.standing == OTHER_LINEAGE
        # A joining member is already waiting for its promotion, so only other members need a change.
        if member_id not in node.conf.joining and not is_foreign_learner:
            if member.is_learner:
                raise NotReplaceable(f"{_name_of(member)} is a learner, so it has no vote to restore")
            if other_joining_ids:
                raise NotReplaceable(
                    f"{_name_of(self._require_member(other_joining_ids[0]))} is still catching up: "
                    "wait until it becomes a voter, or remove it first"
                )
            progress = node.members.peer_progress().get(member_id)
            # Refuse to replace a healthy voter. `standing` is the reason why a member's votes are ignored, so it is
            # empty for a healthy voter. `progress` is None if the member is the leader itself.
            if not member.standing and (progress is None or (progress.active and progress.on_record)):
                raise NotReplaceable(
                    f"{_name_of(member)} already votes with its current data directory, so there is nothing to replace"
                )
            await self._propose(ConfChangeKind.JOIN, member_id, deadline)
        node.members.invite(member_id)
        response = MemberReplaceResponse(members=members_to_wire(node))
        fill_header(node, response.header)
        return response.SerializeToString()

    async def _ensure_leading(self, deadline: float | None) -> None:
        """Make sure that this node leads and has applied all earlier changes."""
        try:
            # The read barrier waits as a linearizable read would.
            await self._node.read_barrier(deadline)
        except RequestTimeout as error:
            raise RequestTimeout(error.kind, executed="no") from error
        if self._node.leader != self._node.node_id:
            raise NotLeader(self._node.leader)
        # `conf.founders` lists the members that bootstrap a new cluster. When bootstrapping ends, that list is cleared,
        # and `conf.directories` registers the voters' data directories. Data of log format 2 has neither, until every
        # member has reported its directory.
        if not self._node.conf.directories and not self._node.conf.founders:
            raise WrongVersion(
                "the members' data directories are not registered yet: start all members before changing members"
            )

    async def _reject_node_of_any_cluster(self, address: str) -> None:
        """Raise if the node at `address` already belongs to a cluster, because such a node cannot join."""
        remote_cluster_id = await self._node.members.cluster_id_at(address)
        if remote_cluster_id == self._node.cluster_id:
            raise InvalidField(
                "peerURLs",
                f"the node at {address} already belongs to this cluster, or was removed from it: stop it, and start it "
                "with an empty data directory after adding it",
            )
        if remote_cluster_id:
            raise InvalidField("peerURLs", f"the node at {address} belongs to another cluster, {remote_cluster_id:x}")

    def _require_member(self, member_id: int) -> MemberInfo:
        for member in self._node.members.all():
            if member.member_id == member_id:
                return member
        raise MemberNotFound

    async def _propose(
        self,
        kind: ConfChangeKind,
        member_id: int,
        deadline: float | None,
        command: CommandKind | None = None,
        attributes: MemberAttributes | None = None,
    ) -> None:
        """Propose a membership change, and wait until it is applied.

        Args:
            kind: what happens to the member.
            member_id: the member.
            deadline: when to stop waiting, as `loop.time()`.
            command: applied together with the change; sets or deletes the member's attributes.
            attributes: the payload of `command`: name and URLs of the member.
        """
        if kind in (ConfChangeKind.REMOVE, ConfChangeKind.JOIN):
            self._check_repairs_without(member_id)
        context = b""
        if command is not None and attributes is not None:
            # The command travels in the `context` field of the membership change.
            context = context_with_command(command, attributes.SerializeToString(deterministic=True))
        try:
            await self._node.members.change_conf(ConfChange(((kind, member_id),), context), deadline)
        except InvalidConfChange as error:
            raise self._no_majority_error(error) from error

    def _check_repairs_without(self, member_id: int) -> None:
        """Raise `Unhealthy` if the voters other than `member_id` need a diverged replica to form a majority.

        A voter whose replica has diverged is about to give up its data for a repair, so the majority cannot rely on it.
        """
        node = self._node
        voters = set(node.conf.voters) - {member_id}
        progress = node.members.peer_progress()
        wrong = voters & node.machine.alarms.diverged_members
        if wrong and member_id in node.conf.voters:
            away = {
                voter for voter, each in progress.items() if each.is_left_out or not (each.active and each.on_record)
            }
            if 2 * len(voters - wrong - away) <= len(voters):
                names = ", ".join(_name_of(self._require_member(voter)) for voter in sorted(wrong))
                raise Unhealthy(f"no majority would answer: {names} is being repaired")

    def _no_majority_error(self, error: InvalidConfChange) -> NoMajority:
        """Return the error for a change that would lose the quorum, naming the voters that are unavailable."""
        progress = self._node.members.peer_progress()
        unavailable_voters = [
            member
            for member in self._node.members.all()
            if (follower := progress.get(member.member_id)) is not None
            and not member.is_learner
            and (follower.is_left_out or not (follower.active and follower.on_record))
        ]
        if not unavailable_voters:
            return NoMajority(with_names(str(error), {each.member_id: each.name for each in self._node.members.all()}))
        reason = f"no majority would answer: {', '.join(map(_name_of, unavailable_voters))} cannot be counted on"
        # As in etcd, there are two errors. `Unhealthy` means that all the unavailable voters have run before, and
        # `NoMajority` means that one of them has never started. A voter has client URLs once it has started.
        return Unhealthy(reason) if all(member.client_urls for member in unavailable_voters) else NoMajority(reason)


def _name_of(member: MemberInfo) -> str:
    return member.name or f"{member.member_id:x}"


def _share_address(urls: Sequence[str], other_urls: Sequence[str]) -> bool:
    return not set(map(address_of, urls)).isdisjoint(map(address_of, other_urls))


def _normalize_peer_urls(urls: Sequence[str], config: NodeConfig) -> list[str]:
    """Validate peer URLs, and return them sorted, deduplicated and with the scheme that this cluster uses.

    As in etcd, a URL must consist of exactly a scheme, a host and a port.
    """
    if len(urls) > PEER_URLS_MAX:
        raise InvalidField("peerURLs", f"at most {PEER_URLS_MAX} URLs are allowed, not {len(urls)}")
    for url in urls:
        try:
            parts = urlsplit(url)
            is_valid = _PEER_URL.fullmatch(url) and parts.hostname and parts.port and has_port(url)
        except ValueError:
            is_valid = False
        if not is_valid:
            raise InvalidMemberUrls
        # Without a peer certificate, the connection would be plaintext even though the URL says https.
        if parts.scheme == "https" and not config.peer_cert_file:
            raise InvalidMemberUrls
    if not urls:
        raise InvalidMemberUrls
    return sorted({config.peer_url(address_of(url)) for url in urls})
