"""`Greeting`: what a node says of itself to one peer.

A node sends a greeting when it opens a stream, and again on that stream when its history changes. A node that refuses a
stream answers with its own greeting, so two nodes learn of each other even if only one of them dials. The
refusal's *verdict* is its reason, as far as the refused node has to act on it.

A greeting may arrive long after it was sent. So it never proves that its sender lacks something.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import NamedTuple

from raftkv.raft.types import UNKNOWN_STORE, EntryMark, Index, NodeId, Promise, Store, StoreId, Term, TermStart
from raftkv.replica.admission.history import History

_NO_PROMISE = Promise()
_NO_ENTRY = EntryMark()


@dataclass(frozen=True, slots=True, kw_only=True)
class Greeting:
    """The defaults stand for what older versions do not say."""

    cluster_id: int = 0
    address: str = ""
    """Where the sender listens for peers."""
    level: int = 0
    """The sender's feature level."""
    store: Store = UNKNOWN_STORE
    term: Term = 0
    last: Index = 0
    """The last index of the sender's durable log."""
    blank: bool = False
    """Whether the sender knows no members yet."""
    yours: Promise = _NO_PROMISE
    """The receiver's store according to the sender's membership, and the least that this store must hold."""

    history: History | None = None
    applied: Index = 0
    """The index as of which the sender knows the members."""
    committed: EntryMark = _NO_ENTRY
    """The newest entry that the sender knows to be committed."""
    newest: EntryMark = _NO_ENTRY
    """The sender's last entry."""
    has_data: bool = False
    """Whether the sender's log may hold writes that clients made in its history."""
    is_formed: bool = False
    """Whether the sender has applied the change that formed its cluster."""
    leader: NodeId = 0
    """The leader of the sender's cluster, if that is formed. It shows that a majority of the voters survives."""
    invited: StoreId = 0
    """A store of another history whose node an operator has told to join the sender's cluster."""
    term_starts: tuple[TermStart, ...] = ()
    """The first entry of the latest committed term; with a snapshot, those of all terms that the sender remembers."""


class Verdict(enum.Enum):
    """Why a stream is refused, as far as the refused node has to act on it."""

    NONE = ""
    REMOVED = "removed"
    """The refused node is not a member."""
    FORKED = "forked"
    """The two nodes have committed entries that exclude each other."""


class GreetingRefusal(NamedTuple):
    """The answer to a greeting that is not admitted."""

    reason: str
    verdict: Verdict = Verdict.NONE
    greeting: Greeting | None = None
    """That of the refusing node; None from an older version."""
