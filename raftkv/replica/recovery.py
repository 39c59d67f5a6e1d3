"""The rules of `raftkv recover`, which begins a new cluster with the data directories (*survivors*) of a lost one."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from raftkv.raft import quorum
from raftkv.raft.types import ConfState, DirectoryId, Index, NodeId, Term


@dataclass(frozen=True, slots=True, kw_only=True)
class SurvivorFacts:
    """The facts about one surviving data directory that `raftkv recover` needs.

    If the directory's log cannot be read, the numbers are 0.
    """

    cluster: int = 0
    node: NodeId = 0
    lineage: int = 0
    """The id of the bootstrap, restore or recovery that the data stems from; 0 if unknown."""
    directory: DirectoryId = 0
    """The directory ID with which a node would vote from this directory.

    It is 0 if the node would draw a new ID, as it does for a copied directory.
    """
    last_term: Term = 0
    last_index: Index = 0
    is_damaged: bool = False


@dataclass(frozen=True, slots=True)
class Conflict:
    """The reason why two surviving data directories cannot be compared. `position` and `other` are list indexes."""

    reason: str  # "damaged", "cluster" or "history"
    position: int
    other: int


def find_conflict(survivors: Sequence[SurvivorFacts]) -> Conflict | None:
    """Return why the logs of `survivors` cannot be compared, or None if they can."""
    for position, survivor in enumerate(survivors):
        # Ignoring a damaged directory could lose data, because its state may have writes that no other directory has.
        if survivor.is_damaged and len(survivors) > 1:
            return Conflict("damaged", position, other=0 if position else 1)
        for other, earlier in enumerate(survivors[:position]):
            if survivor.cluster != earlier.cluster:
                return Conflict("cluster", position, other)
            # If two logs belong to different lineages, their terms and indexes do not show which log has more writes.
            if survivor.lineage and earlier.lineage and survivor.lineage != earlier.lineage:
                return Conflict("history", position, other)
    return None


def furthest(survivors: Sequence[SurvivorFacts]) -> int:
    """Return the position of the surviving data directory with the most up-to-date log.

    As in a Raft election, that log has every entry that any of the others has committed.
    """
    return max(range(len(survivors)), key=lambda n: (survivors[n].last_term, survivors[n].last_index))


def is_on_record(survivor: SurvivorFacts, conf: ConfState) -> bool:
    """Return whether the data directory `survivor` is known to hold all that its member has acknowledged.

    The directory must be undamaged, be registered in `conf`, and reach the log index that is recorded there.

    A log in format 2 has no registrations, so a directory with such a log never qualifies.
    """
    return not survivor.is_damaged and any(
        (record.node, record.directory) == (survivor.node, survivor.directory) and survivor.last_index >= record.last
        for record in conf.directories
    )


def has_every_write(survivors: Sequence[SurvivorFacts], conf: ConfState, *, conf_changes_follow: bool) -> bool:
    """Return whether the most up-to-date surviving data directory is certain to have every acknowledged write.

    That requires the registered directories of a majority of the voters. Without the registrations, an emptied
    directory cannot be distinguished from one that merely lags.

    Args:
        conf: the membership that the most up-to-date directory has applied.
        conf_changes_follow: whether that directory's log has later conf changes. A different majority may then have
            accepted writes.
    """
    on_record = {survivor.node: True for survivor in survivors if is_on_record(survivor, conf)}
    return bool(on_record) and not conf_changes_follow and quorum.has_quorum(conf, on_record)
