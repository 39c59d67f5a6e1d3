"""`Greeting`: what a node says of itself to one peer.

A node sends a greeting when it opens a stream, and again on that stream when its `Lineage` changes. A node
that refuses a stream responds with its own greeting, so two nodes learn of each other even if only one of them dials.
The refusal's `GreetingVerdict` tells the refused node whether it has to act on the refusal.

A greeting may arrive long after it was sent. So it never proves that its sender lacks something.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import NamedTuple

from raftkv.common.versions import OLDEST_PEER
from raftkv.raft.types import (
    UNKNOWN_DIRECTORY,
    DirectoryId,
    DirectoryIdentity,
    EntryMark,
    Index,
    NodeId,
    Promise,
    Term,
    TermStart,
)
from raftkv.replica.admission.lineage import Lineage

TOO_OLD = (
    f"a member runs a version of raftkv before {OLDEST_PEER}, which cannot share a cluster with this one: upgrade "
    f"every node to {OLDEST_PEER} first, or stop all nodes before you start them with the new version"
)
"""The reason with which a node refuses a peer of a release before `OLDEST_PEER`."""
LEVEL_TOO_LOW = (
    "a member runs raftkv 0.11.0, which cannot take part in a cluster that 0.12.0 or later has formed, restored or "
    "started from file copies: upgrade that member"
)
"""The reason with which a node refuses a peer below `Lineage.level`."""

_NO_PROMISE = Promise()
_NO_ENTRY = EntryMark()
_UNBOUND = Lineage()


@dataclass(frozen=True, slots=True, kw_only=True)
class Greeting:
    """What a node tells a peer about itself and its log."""

    cluster_id: int = 0
    address: str = ""
    """Where the sender listens for peers."""
    is_too_old: bool = False
    """Whether the sender has stated a version before `OLDEST_PEER`."""
    level: int = 0
    """The sender's feature level, which says what kinds of log entries its version understands."""
    directory: DirectoryIdentity = UNKNOWN_DIRECTORY
    term: Term = 0
    last: Index = 0
    """The last index of the sender's durable log."""
    blank: bool = False
    """Whether the sender knows no members yet."""
    yours: Promise = _NO_PROMISE
    """The receiver's data directory as registered at the sender, and the term and index that the directory reached."""

    lineage: Lineage = _UNBOUND
    applied: Index = 0
    """The log index up to which the sender has applied membership changes."""
    committed: EntryMark = _NO_ENTRY
    """The newest entry that the sender knows to be committed."""
    newest: EntryMark = _NO_ENTRY
    """The sender's last entry."""
    has_data: bool = False
    """Whether the sender's log may hold writes that clients have made since its lineage began."""
    is_formed: bool = False
    """Whether the sender has applied the conf change that completed the bootstrap of its cluster."""
    leader: NodeId = 0
    """The leader of the sender's cluster; 0 if there is none or the bootstrap is not complete.

    A leader shows that a majority of the voters survives.
    """
    invited: DirectoryId = 0
    """The id of the receiver's data directory, if an operator has told the receiver to join the sender's cluster.

    The receiver then sets aside its data, which belongs to another lineage. Otherwise the value is 0.
    """
    term_starts: tuple[TermStart, ...] = ()
    """The first entry of the sender's latest committed term.

    A greeting that accompanies a snapshot has the first entries of all terms that the sender remembers.
    """


class GreetingVerdict(enum.Enum):
    """The reasons for refusing a stream that the refused node has to act on. NONE stands for all other reasons."""

    NONE = ""
    REMOVED = "removed"
    """The refused node is not a member."""
    FORKED = "forked"
    """The two nodes have committed entries that contradict each other."""


class GreetingRefusal(NamedTuple):
    """The response to a peer whose greeting is not admitted."""

    reason: str
    verdict: GreetingVerdict = GreetingVerdict.NONE
    greeting: Greeting | None = None
    """The greeting of the refusing node; None if that node has refused the call before its admission check."""
