"""Decides which votes and acknowledgements count, based on the sender's data directory.

Each data directory is identified by a random id. Votes and acknowledgements are promises that are saved in the
directory. A node whose data directory was emptied, or replaced by an older copy, has forgotten its promises, so its
replies must not count. The conf state (the cluster membership) records the directory of each voter; that directory is
*on record*. The manual calls it a registered data directory. Votes and acknowledgements from any other directory are
ignored.

A disk that is rolled back as a whole keeps its id. So each node remembers the acknowledged position of each other
directory: the term and the log index that it has seen the directory reach. That position is the directory's *promise*
(`Promise`). When two nodes connect, each sends the other the promise that it remembers for the other's directory. A
directory that falls short of a promise is *lost*. The node with a lost directory is not admitted until it has given the
directory a new id.

To see why this is safe, treat each (node, directory) pair as a separate server in Raft's safety proof. A lost directory
is then a permanently failed server. The same node with a different directory is a new server. Like any new server, the
node joins as a learner and catches up. When it is promoted, its new directory goes on record.

A node whose directory is not on record still receives the log, serves reads, and may be asked for its vote.

A node checks the sender's directory when it receives a reply, but not when it receives a request. A node that was
offline may have outdated records. A check of requests could make it reject a legitimate leader or candidate (Ongaro
4.1).

A node that finds its directory to be a copy gives the directory a new id. So when a whole cluster is copied to new
disks, too few directories are on record to form a majority. The voters may then still elect a leader, on two
conditions: the vote is unanimous, and each voter uses its recorded directory or a copy of that directory. Such an
election is called a *cloned-cluster election*. Since every voter takes part, the leader has every entry that still
exists on any voter's disk. The leader records the new directories in an entry that all voters must acknowledge. Until
then, `Raft.cloned_election` is True on the leader, which takes no proposals. The copies may be older than the
originals, so the entry also carries `Raft.start_context`, which makes the state machine avoid the revisions and ids
that the originals may have used.

`docs/internals/membership.md` has the full argument, including how a cluster is formed.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from raftkv.raft import conf_changes, quorum
from raftkv.raft.progress import Inflights, Progress
from raftkv.raft.quorum import VoteResult
from raftkv.raft.types import (
    UNKNOWN_DIRECTORY,
    ConfChange,
    ConfChangeKind,
    ConfState,
    DirectoryId,
    DirectoryIdentity,
    DirectoryRecord,
    EntryKind,
    Index,
    NodeId,
    Promise,
    Role,
    Term,
)

if TYPE_CHECKING:
    from raftkv.raft.core import Raft


def is_on_record(raft: Raft, node: NodeId, directory: DirectoryIdentity) -> bool:
    """Return whether votes and acknowledgements of `node` count if it uses `directory`."""
    if not raft.directory_records:
        # The cluster is still being formed, or its data dates from log format 2.
        return True
    record = raft.directory_records.get(node)
    return record is not None and record.directory == directory.id


def is_recorded_or_copy(raft: Raft, node: NodeId, directory: DirectoryIdentity) -> bool:
    """Return whether `directory` is the registered data directory of `node`, or a copy of that directory."""
    record = raft.directory_records.get(node)
    return record is not None and _descends_from(directory, record.directory)


def _descends_from(directory: DirectoryIdentity, origin: DirectoryId) -> bool:
    """Return whether `origin` is the id of `directory`, or one of its earlier ids (`directory.origins`)."""
    return origin in (directory.id, *directory.origins)


def conf_changed(raft: Raft) -> None:
    """Recompute which members use their registered data directories, after the conf state has changed."""
    raft.directory_records = {record.node: record for record in raft.conf.directories}
    raft.on_record = is_on_record(raft, raft.node_id, raft.directory)
    if raft.on_record:
        # A cluster that was copied to new disks returns to the usual quorum rules once the data directories of all
        # voters are registered.
        raft.cloned_election = raft.cloned_election and not all(
            is_on_record(raft, peer, progress.directory)
            for peer, progress in raft.progress.items()
            if raft.conf.is_voter(peer)
        )
    for peer, progress in raft.progress.items():
        progress.on_record = is_on_record(raft, peer, progress.directory)


def progress_of_sender(raft: Raft, sender: NodeId) -> Progress | None:
    """Return the progress of a reply's `sender`. Reset the progress if the sender's data directory has changed.

    Return None if this node is not the leader, or if `sender` is not a member.
    """
    progress = raft.progress.get(sender)
    if raft.role is not Role.LEADER or progress is None:
        return None
    # This is the data directory from which the reply comes.
    directory = raft.sender_directory
    if progress.directory != directory:
        if progress.directory == UNKNOWN_DIRECTORY:
            progress.directory = directory
            progress.on_record = is_on_record(raft, sender, directory)
        else:
            progress = reset_progress(raft, sender, directory)
    return progress


def reset_progress(raft: Raft, peer: NodeId, directory: DirectoryIdentity) -> Progress:
    """Reset and return the progress of `peer`, which has switched to another data directory or has lost entries."""
    remember_progress(raft, raft.progress[peer])
    config = raft.config
    inflights = Inflights(config.inflight_appends_max, config.inflight_bytes_max)
    progress = Progress(next_index=raft.log.last + 1, tick=raft.now, inflights=inflights)
    progress.directory = directory
    progress.on_record = is_on_record(raft, peer, directory)
    raft.progress[peer] = progress
    # Send appends with the next Ready.
    raft.append_due = True
    return progress


def value_reached_by_quorum(raft: Raft, own: int, values: Mapping[NodeId, int]) -> int:
    """Return the greatest value that a quorum has reached, counting only nodes with a registered data directory.

    After the cluster was copied to new disks (`raft.cloned_election`), the copied data directories count too, but only
    for a value that every voter has reached.

    The values can be match indexes, heartbeat rounds, or activity flags (1 if the node responded recently).

    Args:
        own: the value of this node.
        values: the values of all other members, including those whose data directory does not count.
    """
    counted_values = {peer: value for peer, value in values.items() if raft.progress[peer].on_record}
    if raft.on_record:
        counted_values[raft.node_id] = own
    quorum_value = quorum.value_reached_by_quorum(raft.conf, counted_values)
    if raft.cloned_election:
        voter_values = [
            value if is_recorded_or_copy(raft, peer, raft.progress[peer].directory) else 0
            for peer, value in values.items()
            if raft.conf.is_voter(peer)
        ]
        quorum_value = max(quorum_value, min([own, *voter_values]))
    return quorum_value


def vote_result(raft: Raft) -> tuple[VoteResult, bool]:
    """Return the current result of the election, and whether it is a unanimous win that needs
    copied data directories.
    """
    candidacy = raft.candidacy
    if raft.directory_records:
        result, cloned_election = _result_on_record(raft, raft.conf, on_record=raft.on_record)
    else:
        result = quorum.vote_result(raft.conf, candidacy.votes)
        cloned_election = False
    # The candidate must win under both the current and the uncommitted conf state. The function `uncommitted_conf`
    # explains why.
    if candidacy.uncommitted_conf is not None:
        # `on_record=True` allows a win by majority even if this node's data directory is not registered. Each vote
        # still counts only if `uncommitted_conf` registers the voter's data directory.
        uncommitted_result, _ = _result_on_record(raft, candidacy.uncommitted_conf, on_record=True)
        result = quorum.joint_result(result, uncommitted_result)
    return result, cloned_election


def _result_on_record(raft: Raft, conf: ConfState, *, on_record: bool) -> tuple[VoteResult, bool]:
    """Return the election result, given the data directories that `conf` registers.

    The second value is True for a *cloned-cluster election*: a unanimous win that needs the votes of copied data
    directories.

    Args:
        on_record: whether this node's data directory is the registered one. If not, only a cloned-cluster election can
            elect this node.
    """
    votes = raft.candidacy.votes
    voter_directories = raft.candidacy.directories
    records = {record.node: record.directory for record in conf.directories}
    result = VoteResult.PENDING
    if on_record:
        counted_votes = {
            voter: granted for voter, granted in votes.items() if records.get(voter) == voter_directories[voter].id
        }
        result = quorum.vote_result(conf, counted_votes)
    if result is not VoteResult.WON:
        votes_including_copies = {
            voter: granted
            for voter, granted in votes.items()
            # For a voter without a record, the lookup gives the id 0, which stands for an unknown data directory.
            if _descends_from(voter_directories[voter], records.get(voter, 0))
        }
        # `outgoing` holds the old voters during joint consensus.
        if quorum.unanimous({*conf.voters, *conf.outgoing}, votes_including_copies) is VoteResult.WON:
            return VoteResult.WON, True
    return result, False


def uncommitted_conf(raft: Raft) -> ConfState | None:
    """Return the conf state after an uncommitted change that registers a new data directory for a voter, or None.

    A restart can lower this node's commit index. A change that looks uncommitted here may therefore be committed and
    already in use on other nodes. A candidate must then also win a majority under the new conf state. Otherwise, it
    could win with the vote of a data directory that has been replaced.
    """
    log = raft.log
    records = raft.directory_records
    next_index = log.commit + 1
    while next_index <= log.last:
        entries = log.slice(next_index, log.last + 1, bytes_max=1 << 20)
        if not entries:
            break
        for entry in entries:
            new_conf = conf_changes.conf_after_entry(raft.conf, entry) if entry.kind is EntryKind.CONF_CHANGE else None
            if new_conf is None:
                continue
            if any(
                not records or records.get(record.node, record).directory != record.directory
                for record in new_conf.directories
            ):
                return new_conf
        next_index += len(entries)
    return None


def records_for_change(raft: Raft, change: ConfChange) -> tuple[DirectoryRecord, ...]:
    """Return the records of data directories to attach to `change`: one per voter and per promoted learner."""
    nodes = {*raft.conf.voters, *(node for kind, node in change.changes if kind is ConfChangeKind.ADD_VOTER)}
    return tuple([record for node in sorted(nodes) if (record := current_record(raft, node)) is not None])


def current_record(raft: Raft, node: NodeId) -> DirectoryRecord | None:
    """Return the leader's up-to-date record of the data directory of `node`, or None if the directory is unknown.

    A record consists of the node's id, the directory's id, and the last committed index known to be durable in that
    directory. Later entries do not count, because another leader may remove them before the record is committed.
    """
    if node == raft.node_id:
        return (
            DirectoryRecord(node, raft.directory.id, min(raft.log.stable, raft.log.commit))
            if raft.directory.id
            else None
        )
    progress = raft.progress.get(node)
    if progress is None or not progress.directory.id:
        return None
    return DirectoryRecord(node, progress.directory.id, min(progress.match, raft.log.commit))


def remember_promise(raft: Raft, directory: DirectoryId, term: Term, last: Index) -> None:
    """Remember that `directory` has durably reached `term` and the committed entries up to `last`."""
    known = raft.promises.get(directory, Promise())
    raft.promises[directory] = Promise(directory, max(known.term, term), max(known.last, last))


def remember_progress(raft: Raft, progress: Progress) -> None:
    """Remember the term and the log index that a follower has acknowledged to this leader.

    Only committed entries count, because a later leader may truncate the others.
    """
    if progress.match:
        remember_promise(raft, progress.directory.id, raft.term, min(progress.match, raft.log.commit))


def promise_of(raft: Raft, peer: NodeId) -> Promise:
    """Return the registered data directory of `peer`, with the term and log index that it is known to have reached.

    If `peer` has no registered data directory, the result has the directory id 0.
    """
    record = raft.directory_records.get(peer)
    if record is None:
        return Promise()
    if peer in raft.progress:
        remember_progress(raft, raft.progress[peer])
    remember_promise(raft, record.directory, 0, record.last)
    return raft.promises[record.directory]


def peer_connected(
    raft: Raft, peer: NodeId, directory: DirectoryIdentity, term: Term, last: Index, *, blank: bool
) -> None:
    """Check whether a newly connected peer needs a snapshot or lacks entries that it had acknowledged.

    `directory`, `term` and `last` (the last durable index) are reported by the peer. `blank` means that the peer is
    joining without knowing the cluster's initial conf state.
    """
    # A peer can replay the log from index 1 only if its initial conf state equals the cluster's. If a peer starts with
    # an empty data directory, its initial conf state lists `founders` (the members that must agree to form a new
    # cluster). But if this cluster was formed in log format 2, its initial conf state lists no founders.
    # In such a cluster, a peer with an empty log therefore needs a snapshot.
    was_formed_without_founders = raft.log.first == 1 and raft.log.commit and not raft.conf_at(0).founders
    if blank or (last == 0 and was_formed_without_founders):
        raft.directories_needing_snapshot.add(directory.id)
    else:
        raft.directories_needing_snapshot.discard(directory.id)
    progress = raft.progress.get(peer)
    if progress is None:
        return
    # A peer that reports fewer entries than it has acknowledged has its progress reset. A peer in a later term is
    # exempt, because it may have truncated uncommitted entries for a newer leader. The peer's report may also be an old
    # one that was delayed. The reset is then unnecessary, but costs only one probe.
    lacks_entries = progress.directory.id == directory.id and term <= raft.term and last < progress.match
    if lacks_entries or progress.directory.id not in (0, directory.id):
        reset_progress(raft, peer, directory)
