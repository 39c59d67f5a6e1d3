"""Thrifty replication: a single small entry goes to a minimal majority first, and to the other followers later.

Every follower that gets an entry must parse it, sync it to disk and apply it, but the leader needs only a majority.
So while the leader is not busy, it sends each entry first to its *preferred* followers, which are just enough to form a
majority with the leader. The skipped followers receive the missing entries in one message: with the next heartbeat,
after a tick without new entries, or when `send_skipped` is called. If an entry is not committed within two ticks, the
leader sends it to all followers. The first followers to acknowledge that entry then become the preferred ones.

The heartbeats that confirm a linearizable read also go to the preferred followers first.

Skipping followers is safe because only the timing changes. Raft lets a leader send at any time (Ongaro 3.5), and an
entry still commits only when a majority has it.

A follower that is catching up is never skipped. Neither is a follower with a waiting client, such as a writer or a
watcher. Skipping is disabled entirely for large entries, for the first entry of a term, and for conf changes, so that a
removed node learns of its removal. It is also disabled while several entries are uncommitted, in a joint conf state,
and during a leadership transfer.

See: "thrifty" operation in Moraru et al., There Is More Consensus in Egalitarian Parliaments, 2013;
docs/internals/raft.md.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from raftkv.raft import quorum
from raftkv.raft.progress import ProgressState
from raftkv.raft.types import Index, NodeId

if TYPE_CHECKING:
    from raftkv.raft.core import Raft

CATCH_UP_TICKS = 5
"""Followers that the leader has skipped get their missing entries at least once in this many ticks. This equals the
default heartbeat interval. If heartbeats are less frequent, the followers also get their entries between heartbeats.
"""


class ThriftyReplication:
    """Chooses the followers to which the leader sends first."""

    __slots__ = (
        "_all_required",
        "_has_skipped_entries",
        "_has_skipped_heartbeats",
        "_last_at_tick",
        "_preferred",
        "_raft",
        "_required_match",
        "_required_peers",
        "last_index_sent_to_all",
    )

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        # The followers that form a majority with the leader. The tuple may be empty.
        self._preferred: tuple[NodeId, ...] = ()
        # The followers that must get the next append.
        self._required_peers: set[NodeId] = set()
        # True if the next append goes to all followers.
        self._all_required = True
        # True if some followers have not been sent the newest entry yet.
        self._has_skipped_entries = False
        # True if a heartbeat round for reads has left out some followers since the last tick.
        self._has_skipped_heartbeats = False
        self.last_index_sent_to_all: Index = 0
        """The leader's last log index at the latest broadcast to all followers. A follower that has not been sent the
        entry at this index is catching up, and is never skipped."""
        # The leader's last log index at the previous tick.
        self._last_at_tick: Index = 0
        # A follower stays in `_preferred` only if its `match` reaches this index by the next tick.
        self._required_match = 0

    def reset(self) -> None:
        """Forget which followers get new entries first. This is called when this node becomes leader."""
        self._preferred = ()
        self._required_peers.clear()
        self._all_required = True
        self._has_skipped_entries = self._has_skipped_heartbeats = False
        self._required_match = self._last_at_tick = 0
        self.last_index_sent_to_all = 0

    def include_in_next_append(self, peer: NodeId) -> None:
        """Include `peer` in the next append, because one of its clients is waiting for the newest entries."""
        # `peer` gets every append anyway, unless the leader has left followers out of an append or may do so.
        if self._has_skipped_entries or self._preferred:
            self._required_peers.add(peer)
            # Send appends with the next Ready.
            self._raft.append_due = True

    def send_next_append_to_all(self) -> None:
        """Skip no follower in the next append."""
        self._all_required = True
        self._raft.append_due = True

    def send_skipped(self) -> None:
        """Send the skipped followers their missing entries, but only if all entries are committed.

        A single message can then carry both the entries and the commit index.
        """
        raft = self._raft
        if self._has_skipped_entries and raft.log.last == raft.log.commit:
            self._has_skipped_entries = False
            self.send_next_append_to_all()

    def append_targets(self) -> Collection[NodeId] | None:
        """Return the followers to send entries to now, or None for all followers."""
        raft = self._raft
        all_required, self._all_required = self._all_required, False
        required_peers = self._required_peers
        if required_peers:
            self._required_peers = set()
        if not all_required and self._may_skip() and self._preferred_are_usable():
            self._has_skipped_entries = True
            # `wants_commit_notice`: a client of that follower is waiting for commits.
            waiting_peers = [peer for peer, progress in raft.progress.items() if progress.wants_commit_notice]
            return (
                required_peers.union(self._preferred, waiting_peers)
                if required_peers or waiting_peers
                else self._preferred
            )
        self.last_index_sent_to_all = raft.log.last
        return None

    def _may_skip(self) -> bool:
        """Return whether at most one small entry is uncommitted and no leadership transfer is in progress."""
        raft = self._raft
        return (
            raft.log.last - raft.log.commit <= 1
            and raft.uncommitted_bytes <= raft.config.thrifty_bytes_max
            and not raft.lead_transferee
        )

    def heartbeat_targets(self) -> Collection[NodeId] | None:
        """Return the followers that receive a heartbeat round for reads, or None for all followers."""
        if not self._preferred_are_usable():
            return None
        self._has_skipped_heartbeats = True
        return self._preferred

    def _preferred_are_usable(self) -> bool:
        """Return whether the preferred followers have kept up, and form a majority with the leader."""
        raft = self._raft
        if not self._preferred:
            return False
        # Skip no follower in these transitional states, because a simple majority is not enough for a commit:
        # - `outgoing`: the configuration is joint.
        # - `founders`: the cluster is new, and all its founding members must have each entry.
        # - `copies_needed`: the cluster is new and has a single voter, so learners must have each entry too.
        # - `cloned_election`: some voters run on copied data directories, so all voters must have each entry.
        if raft.conf.outgoing or raft.conf.founders or raft.conf.copies_needed or raft.cloned_election:
            return False
        commit = raft.log.commit
        voters = raft.conf.voters
        if len(self._preferred) + 1 != quorum.quorum_size(len(voters)) or raft.node_id not in voters:
            return False
        for peer in self._preferred:
            progress = raft.progress.get(peer)
            if (
                progress is None
                or peer not in voters
                or progress.match < commit
                or progress.state is not ProgressState.REPLICATE
                or progress.paused
                # If a follower's data directory was replaced, its acknowledgements do not count.
                or not progress.on_record
            ):
                return False
        return True

    def commit_advanced(self) -> None:
        """If no followers are preferred, choose voters that have the newly committed entry."""
        raft = self._raft
        # A limit of 0 disables thrifty replication.
        if self._preferred or not raft.config.thrifty_bytes_max:
            return
        progress = raft.progress
        commit = raft.log.commit
        followers_needed = quorum.quorum_size(len(raft.conf.voters)) - 1
        # Choose only voters that are `on_record`: they still use their registered data directories, so their
        # acknowledgements count.
        up_to_date_voters = [
            peer
            for peer in raft.conf.voters
            if peer in progress and progress[peer].on_record and progress[peer].match >= commit
        ]
        if len(up_to_date_voters) >= followers_needed:
            self._preferred = tuple(up_to_date_voters[:followers_needed])

    def tick(self) -> None:
        """Send skipped followers their missing entries, and stop preferring followers that have fallen behind."""
        raft = self._raft
        # Writes are flowing if entries were appended since the last tick and all earlier entries are committed. The
        # skipped followers then wait for their entries until the next heartbeat, which wakes them anyway, or for at
        # most `CATCH_UP_TICKS`.
        is_flowing = self._last_at_tick <= raft.log.commit and self._last_at_tick < raft.log.last
        is_due = (raft.heartbeat_elapsed + 1) % min(raft.config.heartbeat_ticks, CATCH_UP_TICKS) == 0
        self._last_at_tick = raft.log.last
        if self._has_skipped_entries and (is_due or not is_flowing):
            self._has_skipped_entries = False
            self.send_next_append_to_all()
        if self._has_skipped_heartbeats:
            self._has_skipped_heartbeats = False
            if raft.reads.has_rounds:
                # Reads are still unconfirmed, so send a heartbeat to all followers.
                raft.heartbeat_due = True
        progress = raft.progress
        if self._preferred and (
            len(self._preferred) + 1 != quorum.quorum_size(len(raft.conf.voters))  # the members have changed
            or any(peer not in progress or progress[peer].match < self._required_match for peer in self._preferred)
        ):
            self._preferred = ()
        # Set the index that a follower must reach by the next tick to stay in `_preferred`, the followers that get new
        # entries first. Normally this is the commit index. But if a preferred follower is dead, the commit index stops
        # advancing, and the dead follower would stay preferred. So while the other followers are skipped, require the
        # last entry instead.
        self._required_match = raft.log.last if self._has_skipped_entries else raft.log.commit
