"""Changes of the cluster's members, as the leader carries them out.

A new member starts as a learner, so that the cluster does not depend on it before it is up. Every request is checked
before anything is proposed. If Raft then refuses the change, nothing has changed either.

The membership records the *store* of each voter: the identity of its data directory. The votes of a member with another
store do not count until the member is replaced.
"""

from __future__ import annotations

import asyncio
import re
import secrets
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
from raftkv.cluster_size import MEMBERS_MAX
from raftkv.raft.errors import InvalidConfChange, NotLeader
from raftkv.raft.types import NODE_ID_MAX, ConfChange, ConfChangeKind
from raftkv.server.config import NAME_PATTERN, NodeConfig, address_of, has_port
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
from raftkv.server.node_api import MemberInfo, NodeApi, fill_header
from raftkv.state.commands import CommandKind, context_with_command
from raftkv.state.results import Refusal, Refused

LEARNERS_MAX: Final = 1
"""How many members may have been added as learners; etcd's default. A member that was added as a voter also begins as a
learner, but is *joining*: it becomes a voter by itself once it has caught up. Joining members do not count here."""

IN_SYNC_SHARE: Final = 0.9
"""A learner must have this part of the committed log to be promoted by hand; as in etcd."""

_PEER_URL = re.compile(
    r"https?://[\w.:%\[\]-]+"
)  # without a path, a user, and an empty query, which `urlsplit` would hide

Change = Callable[[bytes, float | None], Awaitable[bytes]]
"""Carries out a request: takes its serialized bytes and the deadline, and returns the serialized response."""


def members_to_wire(node: NodeApi) -> list[Member]:
    """The members, as protobuf messages."""
    joining = node.conf.joining
    return [
        Member(
            ID=member.member_id,
            name=member.name,
            peerURLs=member.peer_urls,
            clientURLs=member.client_urls,
            isLearner=member.is_learner,
            standing=member.standing,  # why its votes do not count, if so
            joining=member.member_id in joining,
        )
        for member in node.members()
    ]


class MemberChanges:
    """The methods that change the members, at the leader."""

    def __init__(self, node: NodeApi) -> None:
        self._node = node
        # by the name of the method in the gRPC service Cluster
        self.by_name: dict[str, Change] = {
            "MemberAdd": self._with_urls_locked(self._add),
            "MemberRemove": self._remove,
            "MemberUpdate": self._with_urls_locked(self._update),
            "MemberPromote": self._promote,
            "MemberReplace": self._replace,
        }

    def _with_urls_locked(self, change: Change) -> Change:
        """Have `change` wait for other changes of peer URLs. Otherwise two members could get the same URL."""

        async def locked(raw: bytes, deadline: float | None) -> bytes:
            lock = self._node.peer_urls_lock
            try:
                async with asyncio.timeout_at(deadline):
                    await lock.acquire()
            except TimeoutError:
                raise RequestTimeout(executed="no") from None
            try:
                return await change(raw, deadline)
            finally:
                lock.release()

        return locked

    async def _add(self, raw: bytes, deadline: float | None) -> bytes:
        request = MemberAddRequest.FromString(raw)
        urls = _checked_urls(request.peerURLs, self._node.config)
        if request.name and not NAME_PATTERN.fullmatch(request.name):  # no node could start with this name
            raise InvalidField("name", f"{request.name!r} must be 1 to 63 letters, digits, '.', '_' or '-'")
        node = self._node
        await self._ensure_leading(deadline)
        if not any(_share_address(member.peer_urls, urls) for member in node.members()):
            await self._refuse_used_node(address_of(urls[0]))
        members = node.members()  # read again, because they may have changed meanwhile
        if any(_share_address(member.peer_urls, urls) for member in members):
            raise PeerUrlExists
        if request.name and any(member.name == request.name for member in members):
            raise InvalidField("name", f"there is a member {request.name} already")
        if len(members) >= MEMBERS_MAX:
            raise InvalidField("", f"a cluster has at most {MEMBERS_MAX} members")
        if request.isLearner and len(set(node.conf.learners) - set(node.conf.joining)) >= LEARNERS_MAX:
            raise TooManyLearners
        new = secrets.randbelow(NODE_ID_MAX) + 1
        attributes = MemberAttributes(id=new, name=request.name, peer_urls=urls)
        # With JOIN, the member is a learner until it has caught up, and then becomes a voter by itself.
        kind = ConfChangeKind.ADD_LEARNER if request.isLearner else ConfChangeKind.JOIN
        await self._propose(kind, new, deadline, CommandKind.MEMBER_ATTR, attributes)
        response = MemberAddResponse(members=members_to_wire(node))
        response.member.CopyFrom(next(member for member in response.members if new == member.ID))
        fill_header(node, response.header)
        return response.SerializeToString()

    async def _remove(self, raw: bytes, deadline: float | None) -> bytes:
        member_id = MemberRemoveRequest.FromString(raw).ID
        await self._ensure_leading(deadline)
        self._find(member_id)
        attributes = MemberAttributes(id=member_id)
        await self._propose(ConfChangeKind.REMOVE, member_id, deadline, CommandKind.MEMBER_GONE, attributes)
        response = MemberRemoveResponse(members=members_to_wire(self._node))
        fill_header(self._node, response.header)
        return response.SerializeToString()

    async def _update(self, raw: bytes, deadline: float | None) -> bytes:
        request = MemberUpdateRequest.FromString(raw)
        await self._ensure_leading(deadline)
        member = self._find(request.ID)
        urls = _checked_urls(request.peerURLs, self._node.config)
        if any(_share_address(each.peer_urls, urls) for each in self._node.members() if each.member_id != request.ID):
            raise PeerUrlExists
        attributes = MemberAttributes(
            id=member.member_id, name=member.name, peer_urls=urls, client_urls=member.client_urls
        )
        result = await self._node.propose(
            CommandKind.MEMBER_ATTR, attributes.SerializeToString(deterministic=True), deadline
        )
        if isinstance(result, Refusal):
            raise Refused(result)
        response = MemberUpdateResponse(members=members_to_wire(self._node))
        fill_header(self._node, response.header)
        return response.SerializeToString()

    async def _promote(self, raw: bytes, deadline: float | None) -> bytes:
        member_id = MemberPromoteRequest.FromString(raw).ID
        await self._ensure_leading(deadline)
        node = self._node
        if not self._find(member_id).is_learner:
            raise NotALearner
        progress = node.peer_progress().get(member_id)
        if progress is None or not progress.active or progress.match < node.status().commit * IN_SYNC_SHARE:
            raise LearnerNotReady
        await self._propose(ConfChangeKind.ADD_VOTER, member_id, deadline)
        response = MemberPromoteResponse(members=members_to_wire(node))
        fill_header(node, response.header)
        return response.SerializeToString()

    async def _replace(self, raw: bytes, deadline: float | None) -> bytes:
        member_id = MemberReplaceRequest.FromString(raw).ID
        await self._ensure_leading(deadline)
        node = self._node
        member = self._find(member_id)
        joining = [each for each in node.conf.joining if each != member_id]
        if member_id not in node.conf.joining:  # otherwise it is being replaced already
            if member.is_learner:
                raise NotReplaceable(f"{_name_of(member)} is a learner: it has no vote that would have to be restored")
            if joining:
                raise NotReplaceable(
                    f"{_name_of(self._find(joining[0]))} is still catching up: wait until it votes, or remove it first"
                )
            progress = node.peer_progress().get(member_id)
            # `standing` says why the member's votes do not count. `on_record`: it uses the store that is on record.
            if not member.standing and (progress is None or (progress.active and progress.on_record)):
                raise NotReplaceable(f"{_name_of(member)} votes with the store on record: there is nothing to replace")
            await self._propose(ConfChangeKind.JOIN, member_id, deadline)
        response = MemberReplaceResponse(members=members_to_wire(node))
        fill_header(node, response.header)
        return response.SerializeToString()

    async def _ensure_leading(self, deadline: float | None) -> None:
        """Make sure that this node leads and has applied all earlier changes."""
        try:
            await self._node.read_barrier(deadline)
        except RequestTimeout as fault:
            raise RequestTimeout(fault.kind, executed="no") from fault
        if self._node.leader != self._node.node_id:
            raise NotLeader(self._node.leader)
        # `stores` is the record of the members' stores. It is empty while a member runs a version without such records,
        # and while the cluster is being formed. In the latter case the membership has `founders`.
        if not self._node.conf.stores and not self._node.conf.founders:
            raise WrongVersion("a member runs an older version of raftkv: upgrade all nodes before members are changed")

    async def _refuse_used_node(self, address: str) -> None:
        """Refuse a node that has data already: it could never catch up with this cluster."""
        found = await self._node.cluster_at(address)
        if found == self._node.cluster_id:
            raise InvalidField(
                "peerURLs",
                f"the node at {address} belongs to this cluster already, or was removed from it: stop it, and start it "
                "with an empty data directory once it is added",
            )
        if found:
            raise InvalidField("peerURLs", f"the node at {address} belongs to another cluster, {found:x}")

    def _find(self, member_id: int) -> MemberInfo:
        for member in self._node.members():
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
        """Make a change of the membership.

        Args:
            kind: what happens to the member.
            member_id: the member.
            deadline: when to stop waiting, as `loop.time()`.
            command: applied together with the change; sets or deletes the member's attributes.
            attributes: the payload of `command`: name and URLs of the member.
        """
        context = b""
        if command is not None and attributes is not None:
            context = context_with_command(command, attributes.SerializeToString(deterministic=True))
        try:
            await self._node.change_conf(ConfChange(((kind, member_id),), context), deadline)
        except InvalidConfChange as fault:
            raise self._no_majority(fault) from fault

    def _no_majority(self, fault: InvalidConfChange) -> NoMajority:
        """The error for a change after which no majority would answer. It names the voters that do not count now."""
        progress = self._node.peer_progress()
        silent = [
            member
            for member in self._node.members()
            if (follower := progress.get(member.member_id)) is not None
            and not member.is_learner
            and not (follower.active and follower.on_record)
        ]
        if not silent:
            return NoMajority(str(fault))
        reason = f"no majority would answer: {', '.join(map(_name_of, silent))} cannot be counted on"
        return Unhealthy(reason) if all(member.client_urls for member in silent) else NoMajority(reason)


def _name_of(member: MemberInfo) -> str:
    return member.name or f"{member.member_id:x}"


def _share_address(urls: Sequence[str], others: Sequence[str]) -> bool:
    return not set(map(address_of, urls)).isdisjoint(map(address_of, others))


def _checked_urls(urls: Sequence[str], config: NodeConfig) -> list[str]:
    """The URLs, sorted, with the scheme that nodes speak. As in etcd, each has a scheme, a host and a port only."""
    for url in urls:
        try:
            parts = urlsplit(url)
            is_valid = _PEER_URL.fullmatch(url) and parts.hostname and parts.port and has_port(url)
        except ValueError:
            is_valid = False
        if not is_valid:
            raise InvalidMemberUrls
        if parts.scheme == "https" and not config.peer_cert_file:  # the member would be called in plain text
            raise InvalidMemberUrls
    if not urls:
        raise InvalidMemberUrls
    return sorted({config.peer_url(address_of(url)) for url in urls})
