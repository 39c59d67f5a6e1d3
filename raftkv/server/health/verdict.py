"""Decides whether a node serves. Call dispatch, open streams, readiness and the node's status all use the result.

The *verdict* is the node's health status, which `judge` computes from the `Facts` about the node. It lists the node's
problems as *reasons*, such as "no leader".

Any reason makes a node *unready*. Clients that watch its health then switch to another node, and the node serves the
remaining clients as well as it can. Two kinds of reason have further effects:

- A node whose data must not be used is *out of service*. It rejects each call that needs more than the node can offer;
  see `Needs`.
- A follower whose own reads do not complete is *stuck*. See `raftkv.server.services.go_clients`.

Alarms are not part of the verdict. They concern the whole cluster, so switching to another node would not help.

A node that is out of service rejects even serializable reads. It still answers Status, non-linearizable MemberList,
/version and /metrics. If the reason is `DISK_FULL` or `DIFFERS`, root can also log in, with the last password that this
node has stored, and defragment the node. With `DIFFERS`, the node also answers requests for the hash of its data.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final

from raftkv.replica.admission.standing import GOOD, Standing
from raftkv.server.errors import OutOfService
from raftkv.server.health.service import STOPPING

STARTING: Final = "starting"
DISK_FULL: Final = "disk full"
DISK_STALLED: Final = "disk stalled"
DIFFERS: Final = "replica differs"
NO_STATE: Final = "no state yet"
RESTORING: Final = "restoring"
NO_LEADER: Final = "no leader"
NO_QUORUM: Final = "no quorum"
CANNOT_COMMIT: Final = "cannot commit"
UNREACHABLE: Final = "leader unreachable"
BEHIND: Final = "not catching up"


class Needs(enum.IntEnum):
    """The requirements that a node must meet to serve a call. Each level includes the lower levels."""

    NOTHING = 0
    MEMBERSHIP = 1
    """The call requires that the node belongs to this cluster and has a copy of its state, which may be stale."""
    LOG = 2
    """The call also requires that the node receives new log entries."""
    DATA = 3
    """The call also requires that the node's data is not known to differ from that of the other replicas."""


@dataclass(slots=True, kw_only=True)
class Facts:
    """What a node knows about its membership, disk, data and progress."""

    standing: Standing = GOOD
    is_stopping: bool = False
    is_left_out: bool = False
    """Whether the leader sends this node no entries because its disk is too full; see `raftkv.raft.room`."""
    is_disk_stalled: bool = False
    lacks_state: bool = False
    is_diverged: bool = False
    is_restoring: bool = False
    """Whether the node is installing a snapshot, or has more than `apply_lag_max` committed entries left to apply."""
    lacks_leader: bool = False
    follows_leader: bool = False
    cannot_commit: bool = False
    read_failure: str = ""
    """The reason why the node's own probe reads do not complete, or "". This is `ReadProbe.reason`."""
    read_delay: str = ""
    """The reason why this follower serves more slowly than other nodes, or "". This is `ReadProbe.delay`."""


@dataclass(frozen=True, slots=True)
class HealthVerdict:
    """A node's health status: why it is not ready, and which calls it can still serve.

    `out_of_service` and `stuck` each hold the reason why the node is in that state, or "" if it is not.
    """

    reasons: frozenset[str]
    """All the reasons why the node is not ready, such as "no leader". The set is empty while the node is ready."""
    out_of_service: str = ""
    offers: Needs = Needs.DATA
    stuck: str = ""

    def check(self, needs: Needs = Needs.DATA) -> None:
        """Raise `OutOfService` unless the node may serve a call with these needs."""
        if needs > self.offers:
            raise OutOfService(self.out_of_service)


def judge(facts: Facts) -> HealthVerdict:
    """Compute a node's health status from the facts about the node."""
    out_of_service, offers = _refusal(facts)
    progress = "" if facts.is_left_out else facts.read_failure or facts.read_delay
    holds = {
        STOPPING: facts.is_stopping,
        NO_LEADER: facts.lacks_leader,
        DISK_STALLED: facts.is_disk_stalled,
        RESTORING: facts.is_restoring,
        DIFFERS: facts.is_diverged,
        CANNOT_COMMIT: facts.cannot_commit and progress != NO_QUORUM,
    }
    found = {out_of_service or facts.standing.reason, progress, *(reason for reason in holds if holds[reason])}
    # A node that is `stuck` rejects some calls because its own reads do not complete. Only a follower can count as
    # stuck, so the leader still accepts calls even if the whole cluster is slow.
    stuck = facts.read_failure if facts.follows_leader and not out_of_service else ""
    return HealthVerdict(frozenset(found - {""}), out_of_service, offers, stuck)


def _refusal(facts: Facts) -> tuple[str, Needs]:
    if not facts.standing.serves:
        return facts.standing.reason, Needs.NOTHING
    if facts.is_left_out:
        return DISK_FULL, Needs.MEMBERSHIP
    if facts.lacks_state:
        return NO_STATE, Needs.NOTHING
    if facts.is_diverged:
        return DIFFERS, Needs.LOG
    return "", Needs.DATA
