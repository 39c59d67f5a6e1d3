"""An operator who adds and removes members and replaces disks as the manual says, while faults go on.

One change follows the other. The simulation of the core has an operator who takes no such care.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from raftkv._pb.cluster_pb2 import MemberAddRequest, MemberPromoteRequest, MemberRemoveRequest, MemberReplaceRequest
from raftkv.raft.types import ConfState
from tests.soak.services.client import AUTH_ERRORS, UNAVAILABLE
from tests.soak.services.keys import KeyClient

if TYPE_CHECKING:
    from tests.support.virtual.cluster import Member

NOT_NOW = ("UNHEALTHY", "NO_MAJORITY", "LEARNER_NOT_READY", "LEADER_CHANGED", "NOT_LEADER")
DONE_ALREADY = ("PEER_URL_EXISTS", "MEMBER_NOT_FOUND", "NOT_A_LEARNER", "NOT_REPLACEABLE")
"""What a repeated request may get, if an earlier one has taken effect."""


class MemberOperator(KeyClient):
    async def run(self) -> None:
        world = self.world
        while True:
            await self.pause(1.5)
            await self._until("every member to vote", self._is_whole)
            if not world.is_busy:
                return
            size = len(world.members)
            changes = [self._add] * (size < 5) + [self._remove] * (size > 1) + [self._replace_disk] * 2 * (size > 2)
            await self.random.choice(changes)()

    @property
    def _conf(self) -> ConfState:
        return self.ledger.conf

    def _is_whole(self) -> bool:
        members, conf = self.world.members, self._conf
        if conf.outgoing or conf.learners or not conf.directories or self.world.nodes != members:
            return False
        directories = {(member.node.api.node_id, member.disk.id.id) for member in members}
        return directories == {record[:2] for record in conf.directories} and all(
            m.node.api.conf == conf for m in members
        )

    async def _until(self, goal: str, is_reached: Callable[[], object], method: str = "", message: Any = None) -> None:
        while not is_reached():
            self.world.waits_for = goal
            if method:
                request = await self.call(method, message, 1)
                assert request.error in ("", *UNAVAILABLE, *AUTH_ERRORS, *NOT_NOW, *DONE_ALREADY), request
                assert request.error or method == "MemberReplace" or is_reached(), f"acknowledged early: {request}"
            await asyncio.sleep(0.1)

    def _note(self, change: str, member: Member) -> None:
        self.world.scheduler.note("CHANGE", change, member.name)
        self.counts[change] += 1

    async def _add(self) -> None:
        world, known = self.world, set(self._conf.members())
        member = world.add_node(join=self._addresses())
        self._note("added members", member)
        is_learner = self.chance(0.3)
        if is_learner or "users" in world.features or self.chance(0.5):  # otherwise the node asks for itself
            add = MemberAddRequest(peerURLs=member.config.peer_urls, name=member.name, isLearner=is_learner)
            await self._until("a member to be added", lambda: set(self._conf.members()) - known, "MemberAdd", add)
        member.start()
        if is_learner:
            [learner] = self._conf.learners
            promote = MemberPromoteRequest(ID=learner)
            await self._until("a promotion", lambda: self._conf.is_voter(learner), "MemberPromote", promote)

    def _addresses(self, but: Member | None = None) -> str:
        return ",".join(each.config.listen_client for each in self.world.members if each is not but)

    def _pick(self) -> Member:
        return self.random.choice((self.chance(0.4) and self.world.leaders()) or self.world.members)

    async def _remove(self) -> None:
        member = self._pick()
        self._note("removed members", member)
        gone = MemberRemoveRequest(ID=member.node.api.node_id)
        await self._until("a removal", lambda: gone.ID not in self._conf.members(), "MemberRemove", gone)
        await self.pause(2)  # clients still call it
        await self._until("the others to learn of the removal", lambda: self._knows_of_removal(member))
        await _shut_down(member)
        self.world.members.remove(member)

    def _knows_of_removal(self, removed: Member) -> bool:
        others = [each for each in self.world.members if each is not removed]
        return all(each.is_up and each.node.api.conf == self._conf for each in others)

    async def _replace_disk(self) -> None:
        member = self._pick()
        self._note("replaced disks", member)
        request, rejoin = MemberReplaceRequest(ID=member.node.api.node_id), self.chance(0.5)
        await _shut_down(member)
        member.disk = member.new_disk()
        object.__setattr__(member.config, "rejoin", rejoin)
        if not member.config.peers or member.config.join:  # a sole founder would bootstrap another cluster
            object.__setattr__(member.config, "join", self._addresses(but=member))
        member.start()
        await self._until("a readmission", self._is_whole, "" if rejoin else "MemberReplace", request)


async def _shut_down(member: Member) -> None:
    while member.is_up or member._storage:  # a fault may start it again
        await member.crash()
