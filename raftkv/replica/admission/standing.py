"""`Standing`: what is wrong with a node, and what the operator can do about it.

A node's *standing* is its admission status, the result of the admission check. It says whether the node may serve its
data, and if something is wrong, the reason and the remedy.

In the messages, NAME stands for the node's name. The simulator carries out each `Remedy`, and expects the cluster to be
healthy afterwards.
"""

from __future__ import annotations

import enum
from typing import NamedTuple

# These strings are shown in the member list, the status and the health checks.
NOT_ON_RECORD = "store not on record"
NOT_A_MEMBER = "not a member"
OTHER_LINEAGE = "another history"
LOST_WRITES = "has writes that the cluster lacks"


class Remedy(enum.Enum):
    """What an operator has to do about a node that has a problem with its admission to the cluster."""

    NONE = ""
    REPLACE = "run `raftkv member replace NAME` against a node of the running cluster, or start this node with --rejoin"
    GIVE_WAY = (
        "to join the running cluster, run `raftkv member replace NAME` against one of its nodes; this node then keeps "
        "its present data in preserved-*. If it is not a member there, start it with an empty data directory, and with "
        "--join in place of --initial-cluster. To go on with this node's data instead, stop all nodes and run "
        "`raftkv recover` on its data directory"
    )
    JOIN = (
        "stop the node; to reuse the machine, empty the data directory except for any preserved-*, and restart with "
        "--join in place of --initial-cluster"
    )
    START_OR_RECOVER = (
        "start the members that are down. If their data is lost for good, stop all nodes and run `raftkv recover` on "
        "the data directories that are left"
    )
    CHOOSE = (
        "if a node was left out of a restore or recovery, stop that node and restore it like the others; "
        "`raftkv doctor` names it. If not, start the members that are down: "
        "the cluster resumes if a majority of its voters still has its data. "
        "Otherwise stop all nodes, and give all of them the same data, with `raftkv recover` "
        "or with `raftkv snapshot restore` of one backup"
    )


class Standing(NamedTuple):
    """A node's admission status: what is wrong, and the remedy. The defaults describe a node with nothing wrong."""

    reason: str = ""
    event: str = "store_on_record"
    """The name of the log event."""
    detail: str = ""
    remedy: Remedy = Remedy.NONE

    @property
    def serves(self) -> bool:
        """Whether the node may answer clients."""
        return self.reason in ("", NOT_ON_RECORD)


GOOD = Standing()
REMOVED = Standing(
    NOT_A_MEMBER, "not_a_member", "this node was removed from the cluster, or was never added", Remedy.JOIN
)
UNRECORDED = Standing(
    NOT_ON_RECORD,
    "store_not_on_record",
    "the data directory is not registered for this member: it is new, a copy, or has been rolled back. The node "
    "still replicates the log, but its votes and acknowledgements do not count",
    Remedy.REPLACE,
)
UNRECORDED_WITHOUT_LEADER = UNRECORDED._replace(
    detail=f"{UNRECORDED.detail}. The cluster has no leader that could readmit it",
    remedy=Remedy.START_OR_RECOVER,
)
WITHHOLDS_VOTE = Standing(
    "",
    "election_withheld",
    "a running member has committed entries that this node lacks, so this node votes only for a candidate "
    "that has them",
    Remedy.START_OR_RECOVER,
)
BESIDE_RUNNING_CLUSTER = Standing(
    OTHER_LINEAGE,
    "other_history",
    "this node's data comes from another bootstrap, restore or recovery than the cluster that runs at its members' "
    "addresses. The node does not serve clients, and keeps its data",
    Remedy.GIVE_WAY,
)
BESIDE_OTHER_DATA = Standing(
    OTHER_LINEAGE,
    "other_history",
    "another member has data of another bootstrap, restore or recovery, or has committed other entries, because a disk "
    "was rolled back, and neither side has a leader. This node does not serve clients, and keeps its data",
    Remedy.CHOOSE,
)
AHEAD_OF_CLUSTER = Standing(
    LOST_WRITES,
    "cluster_lacks_writes",
    "this node has committed entries that the leader lacks, because another member's disk was rolled back. It keeps "
    "its data in preserved-*, joins again, and raises the alarm LOST_WRITES",
)
