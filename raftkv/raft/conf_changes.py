"""Pure functions that compute the conf state (the membership) after a change. `ConfHistory` keeps past conf states.

A new cluster is *forming* until its first conf change. This *founding change* decides which initial members vote (see
the module `automatic_changes`). A *plain* conf state has one set of voters. A *joint* conf state needs majorities of
both the old voters (`conf.outgoing`) and the new voters.

A `ConfChange` lists its `changes` as (kind, node) pairs. These are the transitions:

    forming -> plain    the founding change
    plain   -> plain    a change of one node
    plain   -> joint    a change of several nodes
    joint   -> plain    an empty change, which the leader proposes automatically (`auto_leave`)

Each voter's *directory record* holds the id and last log index of its data directory, so that a replaced disk or lost
entries can be detected. A change that lists no nodes but has directory records only replaces the records.

The functions here depend only on the log, so all nodes compute the same conf states (invariant C3). The `membership`
module proposes and applies the changes.

See: Ongaro 4.2, 4.3; `confchange` in etcd's raft; docs/internals/invariants.md for C3.
"""

from __future__ import annotations

from dataclasses import replace

from raftkv.raft import quorum
from raftkv.raft.errors import InvalidConfChange
from raftkv.raft.types import (
    NODE_ID_MAX,
    ConfChange,
    ConfChangeKind,
    ConfState,
    DirectoryRecord,
    Entry,
    EntryKind,
    Index,
    LogReader,
    NodeId,
    ids_text,
)


def conf_after(conf: ConfState, change: ConfChange) -> ConfState:
    """Return the conf state that results from applying `change` to `conf`.

    Raises:
        InvalidConfChange: `conf` does not allow this change.
    """
    if conf.founders:
        # The cluster is still being formed, so this is its first conf change.
        return _conf_after_founding(conf, change)
    if not change.changes:
        # A change that lists no nodes either replaces the records of the voters' data directories, or ends the joint
        # conf state.
        if change.directories:
            return _with_new_records(conf, change)
        if not conf.joint:
            raise InvalidConfChange("not in a joint conf state, so there is nothing to leave")
        return replace(
            conf,
            outgoing=(),
            learners=_sorted({*conf.learners, *conf.learners_next}),
            learners_next=(),
            auto_leave=False,
            directories=tuple([record for record in conf.directories if record.node in conf.voters]),
        )
    if conf.joint:
        raise InvalidConfChange("a joint conf state must be left before the next change")
    nodes = [node for _, node in change.changes]
    if len(set(nodes)) != len(nodes):
        raise InvalidConfChange("the change lists the same node twice")
    joint = len(nodes) > 1
    voters = set(conf.voters)
    learners = set(conf.learners)
    joining = set(conf.joining)
    # The voters that become learners when the joint conf state ends.
    learners_next: set[NodeId] = set()
    for kind, node in change.changes:
        if not 0 < node <= NODE_ID_MAX:
            raise InvalidConfChange(f"{node} is not a valid node id")
        # JOIN adds a learner that is promoted once it has caught up. `joining` lists such learners.
        becomes_learner = kind in (ConfChangeKind.ADD_LEARNER, ConfChangeKind.JOIN)
        if becomes_learner and node not in learners:
            # A demoted voter keeps its vote in the joint conf state and becomes a learner only afterwards.
            (learners_next if joint and node in conf.voters else learners).add(node)
        elif not becomes_learner:
            learners.discard(node)
        if kind is ConfChangeKind.ADD_VOTER:
            voters.add(node)
        else:
            voters.discard(node)
        if kind is ConfChangeKind.JOIN:
            joining.add(node)
        else:
            joining.discard(node)
    if not voters:
        raise InvalidConfChange("no voter would be left")
    # A new cluster may start with a single voter. An entry then commits only when `copies_needed` nodes have it,
    # counting learners. This requirement ends once there are several voters or no learners.
    copies_needed = conf.copies_needed if not joint and len(voters) == 1 and learners else 0
    return ConfState(
        voters=_sorted(voters),
        outgoing=conf.voters if joint else (),
        learners=_sorted(learners),
        learners_next=_sorted(learners_next),
        auto_leave=joint,
        joining=_sorted(joining),
        directories=_directories_after(conf, change, voters.union(conf.voters) if joint else voters),
        copies_needed=copies_needed,
    )


def _directories_after(conf: ConfState, change: ConfChange, voters: set[NodeId]) -> tuple[DirectoryRecord, ...]:
    """Return the records of the data directories of `voters` after `change`.

    The change cannot replace the registered data directory of a voter. To vote with a different data directory, the
    node must become a learner first.
    """
    if not conf.directories:
        # The cluster was formed in log format 2, and has not registered its data directories yet.
        return ()
    records = {record.node: record for record in conf.directories}
    for record in change.directories:
        old_record = records.get(record.node)
        if old_record is None:
            records[record.node] = record
        elif old_record.directory == record.directory:
            # Both records describe the same data directory. Keep the record with the higher last index.
            records[record.node] = max(old_record, record)
    unrecorded_voters = sorted(voters - records.keys())
    if unrecorded_voters:
        raise InvalidConfChange(
            f"the stores of {ids_text(unrecorded_voters)} are not known; these nodes must connect before they can vote"
        )
    return tuple([records[voter] for voter in sorted(voters)])


def _with_new_records(conf: ConfState, change: ConfChange) -> ConfState:
    """Return `conf` with the records of all voters' data directories replaced by the records in `change`."""
    if conf.joint or tuple([record.node for record in change.directories]) != conf.voters:
        raise InvalidConfChange("the change must have a store record for each voter")
    return replace(conf, directories=change.directories)


def _conf_after_founding(conf: ConfState, change: ConfChange) -> ConfState:
    """Return the conf state after a new cluster's first conf change, which decides which initial members vote."""
    if sorted([node for _, node in change.changes]) != sorted(conf.voters):
        raise InvalidConfChange("the cluster is still being formed")
    voters = _sorted({node for kind, node in change.changes if kind is ConfChangeKind.ADD_VOTER})
    joining = _sorted(set(conf.voters) - set(voters))
    if not voters or tuple([record.node for record in change.directories]) != voters:
        raise InvalidConfChange("the founding change needs at least one voter, and a store record for each voter")
    copies_needed = quorum.quorum_size(len(conf.voters)) if len(voters) == 1 and joining else 0
    return ConfState(
        voters, learners=joining, joining=joining, directories=change.directories, copies_needed=copies_needed
    )


def _sorted(nodes: set[NodeId]) -> tuple[NodeId, ...]:
    return tuple(sorted(nodes))


class ConfHistory:
    """All conf states since the last compacted entry, each with the index at which it took effect."""

    __slots__ = ("_states",)

    def __init__(self, index: Index, conf: ConfState) -> None:
        self._states = [(index, conf)]

    def add(self, index: Index, conf: ConfState) -> None:
        """Record that `conf` takes effect at `index`."""
        assert index > self.latest_index, f"conf change index {index} must exceed {self.latest_index}"
        self._states.append((index, conf))

    @property
    def latest_index(self) -> Index:
        """The index at which the newest conf state took effect."""
        index, _ = self._states[-1]
        return index

    @property
    def latest_conf(self) -> ConfState:
        """The newest conf state."""
        _, conf = self._states[-1]
        return conf

    def at(self, index: Index) -> ConfState:
        """Return the conf state in effect at `index`.

        Raises:
            LookupError: `index` is compacted.
        """
        for start, conf in reversed(self._states):
            if start <= index:
                return conf
        raise LookupError(f"the conf state as of {index} is compacted")

    def compacted(self, index: Index) -> None:
        """Discard the conf states that are no longer needed after the log was compacted up to `index`."""
        # The oldest conf state is obsolete if the second oldest took effect at or before `index`.
        while len(self._states) > 1 and self._states[1][0] <= index:
            del self._states[0]


def history_from(storage: LogReader, conf: ConfState, applied: Index) -> ConfHistory:
    """Rebuild the history by replaying the applied conf changes in the log.

    Args:
        storage: the durable log.
        conf: the conf state at the end of the compacted prefix.
        applied: the last applied index; later changes are not in effect yet.
    """
    next_index = storage.first_index()
    history = ConfHistory(next_index - 1, conf)
    while next_index <= applied:
        # Read 1 MiB at a time.
        entries = storage.entries(next_index, applied + 1, 1 << 20)
        for entry in entries:
            if entry.kind is EntryKind.CONF_CHANGE:
                new_conf = conf_after_entry(history.latest_conf, entry)
                if new_conf is not None:
                    history.add(entry.index, new_conf)
        next_index += len(entries)
    return history


def conf_after_entry(conf: ConfState, entry: Entry) -> ConfState | None:
    """Return the conf state after applying `entry` to `conf`, or None if the change is malformed or not allowed."""
    try:
        return conf_after(conf, ConfChange.decode(entry.data))
    except ValueError, InvalidConfChange:
        return None
