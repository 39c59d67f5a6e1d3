"""The one verdict on whether a node serves. Dispatch, open streams, readiness and the node's status all read it.

The *verdict* is the node's health status: the result of judging the `Facts` about it.

Any reason makes a node *unready*: clients that watch its health leave, and it answers the others as well as it can.
Two kinds of reason go further:

- A node whose data must not be used is *out of service*. It refuses calls by what they need; see `Needs`.
- A follower whose own reads do not complete is *stuck*. See `raftkv.server.services.go_clients`.

Alarms are no part of the verdict. They concern the whole cluster, so another node would answer no better.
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
    """What a call needs of its node. Each level includes those before it."""

    NOTHING = 0
    MEMBERSHIP = 1
    """The node belongs to this cluster, and has some state of it."""
    LOG = 2
    """The node gets new entries."""
    DATA = 3
    """The node's data is not known to differ."""


@dataclass(slots=True, kw_only=True)
class Facts:
    """What a node knows about its membership, disk, data and progress."""

    standing: Standing = GOOD
    is_stopping: bool = False
    is_left_out: bool = False
    """The node gets no entries until its disk has room; see `raftkv.raft.room`."""
    is_disk_stalled: bool = False
    lacks_state: bool = False
    is_diverged: bool = False
    is_restoring: bool = False
    """The node installs a snapshot, or has far too many entries left to apply."""
    lacks_leader: bool = False
    follows_leader: bool = False
    cannot_commit: bool = False
    read_failure: str = ""
    """See `ReadProbe.reason`."""
    read_delay: str = ""
    """See `ReadProbe.delay`."""


@dataclass(frozen=True, slots=True)
class Verdict:
    """Each text is a reason, or "" if there is none."""

    reasons: frozenset[str]
    """Empty while the node is ready."""
    out_of_service: str = ""
    offers: Needs = Needs.DATA
    stuck: str = ""

    def check(self, needs: Needs = Needs.DATA) -> None:
        """Raise `OutOfService` unless the node may serve a call with these needs."""
        if needs > self.offers:
            raise OutOfService(self.out_of_service)


def judge(facts: Facts) -> Verdict:
    """Return the verdict on a node."""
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
    # A leader is never stuck, so a cluster that is slow as a whole always has a node that takes calls.
    stuck = facts.read_failure if facts.follows_leader and not out_of_service else ""
    return Verdict(frozenset(found - {""}), out_of_service, offers, stuck)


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
