"""Decides whether a node that cannot run because of damage may give up its data, and rejoin as after a lost disk.

While the node is down, it asks the other voters for the member list with a linearizable read. A member that has
responded has applied every committed write. Once a majority of the voters has responded, no acknowledged write depends
on the damaged node.
"""

from __future__ import annotations

from typing import NamedTuple

from raftkv._pb.cluster_pb2 import Member, MemberListResponse
from raftkv.raft.types import NodeId
from raftkv.replica.admission.lineage import LEGACY_ID


class DamagedMember(NamedTuple):
    """What a damaged node still knows about itself."""

    cluster_id: int
    node_id: NodeId
    name: str
    """The node's name, from its settings. In contrast, `cluster_id` and `node_id` come from its data directory, which
    may belong to another node.
    """
    lineage_id: int
    """The id of the node's lineage; 0 if it cannot be read."""

    def objection_to(self, answer: MemberListResponse) -> str:
        """Return why a voter's member list does not count as a confirmation that the data may be given up, or ""."""
        if answer.header.cluster_id != self.cluster_id:
            return f"it is in cluster {answer.header.cluster_id:x}, and the data is of cluster {self.cluster_id:x}"
        if self.can_compare_lineage(answer) and answer.history != self.lineage_id:
            return "its data comes from another bootstrap, restore or recovery"
        names = {member.ID: member.name for member in answer.members}
        if self.node_id not in names:
            return f"its cluster has no member {self.node_id:x}"
        if names[self.node_id] != self.name:
            return f"in its cluster, the data belongs to {names[self.node_id] or 'a member without a name'}"
        return "its own data is damaged or differs" if answer.is_unsound else ""

    def can_compare_lineage(self, answer: MemberListResponse) -> bool:
        """Return whether the lineage ids of both this node and the responding member are known."""
        return min(self.lineage_id, answer.history) > LEGACY_ID

    def witnesses(self, answer: MemberListResponse) -> tuple[list[Member], int]:
        """Return the other voters, which are to be asked, and the number of confirmations that is needed from them."""
        voters = [member for member in answer.members if not member.isLearner]
        return [member for member in voters if self.node_id != member.ID], len(voters) // 2 + 1
