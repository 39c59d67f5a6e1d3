"""What nodes have done at some time in a run, and the invariants that relate these facts to each other.

Logs are whole: they include the entries that a snapshot has replaced. R1 and the like are in
docs/internals/invariants.md.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass

from raftkv.raft.types import ConfState, DirectoryId, Entry, NodeId, Term

Entries = tuple[Entry, ...]


@dataclass(frozen=True, slots=True)
class Elected:
    term: Term
    node: NodeId
    directory: DirectoryId
    log: Entries


@dataclass(frozen=True, slots=True)
class Held:
    """Some node's log began with these entries."""

    log: Entries


@dataclass(frozen=True, slots=True)
class Committed:
    """Some node took these entries to be committed, or applied them."""

    log: Entries


@dataclass(frozen=True, slots=True)
class Decided:
    """The leader of `term` committed these entries under `conf`, so it may have acknowledged them."""

    log: Entries
    term: Term
    conf: ConfState

    def is_safe_with(self, holders: Collection[NodeId]) -> bool:
        """Return whether `holders` are a majority of each set of voters. The core's own arithmetic is under test."""
        voter_sets = filter(None, (self.conf.voters, self.conf.outgoing))
        return all(2 * sum(voter in holders for voter in voters) > len(voters) for voters in voter_sets)


Fact = Elected | Held | Committed | Decided


def begins_with(log: Entries, prefix: Entries) -> bool:
    return log[: len(prefix)] == prefix


def contradiction(one: Fact, other: Fact) -> str:
    """Return the invariant that rules out a run with both facts, or "". The caller tries both orders."""
    match one, other:
        case Elected(), Elected() if one.term == other.term and one != other:
            return f"election safety (R1): {one.node} and {other.node} have both won term {one.term}"
        case Held(a), Held(b) if len(a) == len(b) and a[-1].term == b[-1].term and a != b:
            return f"log matching (R3): two logs differ up to entry {len(a)} of term {a[-1].term}"
        case Elected(), Decided(log) if one.term > other.term and not begins_with(one.log, log):
            return f"leader completeness (R4): {one.node} leads term {one.term} without committed entry {len(log)}"
        case Committed(a), Committed(b) if len(a) == len(b) and a != b:
            return f"state machine safety (R5): two different logs are committed up to entry {len(a)}"
    return ""
