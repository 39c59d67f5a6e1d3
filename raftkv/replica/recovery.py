"""The rules of `raftkv recover`, which begins a new cluster with the data directories (*survivors*) of a lost one."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from raftkv.raft import quorum
from raftkv.raft.types import ConfState, Index, NodeId, StoreId, Term


@dataclass(frozen=True, slots=True, kw_only=True)
class SurvivorFacts:
    """What the rules need to know of one survivor. If its log cannot be read, the numbers are 0."""

    cluster: int = 0
    node: NodeId = 0
    history: int = 0
    """The bootstrap, restore or recovery that the data stems from; 0 if unknown."""
    store: StoreId = 0
    """The id with which its node would vote; 0 if that would be a new one, as for a copy."""
    last_term: Term = 0
    last_index: Index = 0
    is_damaged: bool = False


@dataclass(frozen=True, slots=True)
class Conflict:
    """Why the survivor at `position` cannot be compared with the one at `other`."""

    reason: str  # "damaged", "cluster" or "history"
    position: int
    other: int


def find_conflict(survivors: Sequence[SurvivorFacts]) -> Conflict | None:
    """Return why the logs of `survivors` cannot be compared, or None if they can."""
    for position, survivor in enumerate(survivors):
        # Leaving out a damaged survivor could lose data: its state may have writes that no other one has.
        if survivor.is_damaged and len(survivors) > 1:
            return Conflict("damaged", position, other=0 if position else 1)
        for other, earlier in enumerate(survivors[:position]):
            if survivor.cluster != earlier.cluster:
                return Conflict("cluster", position, other)
            # Terms and indexes of two histories say nothing about which has more.
            if survivor.history and earlier.history and survivor.history != earlier.history:
                return Conflict("history", position, other)
    return None


def furthest(survivors: Sequence[SurvivorFacts]) -> int:
    """Return the position of the survivor to use. As in an election, its log has all that any other has committed."""
    return max(range(len(survivors)), key=lambda n: (survivors[n].last_term, survivors[n].last_index))


def is_on_record(survivor: SurvivorFacts, conf: ConfState) -> bool:
    """Return whether `survivor` is known to have all that its member has acknowledged as a voter of `conf`."""
    return not survivor.is_damaged and any(
        (record.node, record.store) == (survivor.node, survivor.store) and survivor.last_index >= record.last
        for record in conf.stores
    )


def has_every_write(survivors: Sequence[SurvivorFacts], conf: ConfState, *, conf_changes_follow: bool) -> bool:
    """Return whether the furthest survivor must have every acknowledged write.

    That takes a majority of stores that are on record. Without records, an emptied directory cannot be told from one
    that merely lags.

    Args:
        conf: the membership that the furthest survivor has applied.
        conf_changes_follow: whether its log has later conf changes. Another majority may then have taken writes.
    """
    on_record = {survivor.node: True for survivor in survivors if is_on_record(survivor, conf)}
    return bool(on_record) and not conf_changes_follow and quorum.has_quorum(conf, on_record)
