"""Keeps a full disk from stopping the cluster while a majority of the disks has free space.

*Room* is free disk space. A node *has room* if its disk has enough free space for writes, and is *short* otherwise. A
follower's *backlog* is the entries that it has not received yet.

Followers report their `Space` in heartbeat replies, and the leader responds with a `SpaceVerdict` in its heartbeats.
The *verdict* tells a follower whether enough disks have room for writes, and whether the follower still gets entries.

- While a majority has room, the leader *leaves out* the short followers: it sends them neither entries nor snapshots.
  They still vote, confirm reads, and acknowledge what they have stored.
- Without such a majority, writes that need space must stop. The short followers then get entries again, because only
  deletes and compactions can free their disks. A follower that has no room for its backlog is still left out, unless a
  commit needs that follower and the backlog or a snapshot fits the `Capacity` that it reports.
- If a majority with room depends on a voter that is briefly unreachable, writes that need space wait and do not fail.
- A follower that is left out misses the deletes that would free its disk. So once the data has shrunk enough, the
  leader sends the follower a snapshot or its backlog, if that fits the follower's capacity.
- A short leader transfers its leadership to a voter with room.

These rules change only when the leader sends entries and when it transfers its leadership, so Raft's safety does not
depend on them.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from raftkv.raft import directories, quorum, replication, transfer
from raftkv.raft.log import entry_bytes
from raftkv.raft.messages import HeartbeatReply
from raftkv.raft.progress import ProgressState
from raftkv.raft.types import UNKNOWN_DIRECTORY, Index, NodeId, Role

if TYPE_CHECKING:
    from raftkv.raft.core import Raft

TRANSFER_PAUSE_FACTOR = 5
"""Leadership transfers for lack of disk space begin at least this many election timeouts apart, because the leader
proposes no commands during a transfer.
"""
ABSENCE_FACTOR = 25
"""If a majority with free disk space depends on an unreachable voter, writes wait for this many election timeouts
before they fail. That is enough for the voter to restart.
"""
SNAPSHOT_PAUSE_FACTOR = 25
"""Snapshots for a follower with a full disk are at least this many election timeouts apart, so that the follower has
time to free its old data.
"""
SMALL_BACKLOG_BYTES = 8 << 20
"""The size of the entries that a follower with a full disk is assumed to be able to store, if it
reports no capacity.
"""


class Space(enum.IntEnum):
    """How much of a node's disk is free. The numbers are sent to peers."""

    AMPLE = 0
    LOW = 1
    """The disk has too little free space for the node to send a snapshot."""
    SHORT = 2
    """The disk has too little free space for writes, except for writes that free space."""
    EXHAUSTED = 3
    """The disk has too little free space for writes, and also for the entries that the node has missed."""


class Capacity(NamedTuple):
    """The amounts of data that a node with a full disk can still store.

    Sending it more could stop the node, and the cluster would then lose the node's vote too.
    """

    backlog_mib: int = 0
    snapshot_mib: int = 0
    data_mib: int = 0
    """The disk would have enough free space again if the stored data were smaller than this."""


UNREPORTED = Capacity()


class SpaceVerdict(enum.IntEnum):
    """The leader's decision on whether full disks stop writes, as sent to one follower. The numbers are
    sent to peers.
    """

    NONE = 0
    ENOUGH = 1
    """This follower's disk is full and it still gets entries, but a majority has enough free space for writes."""
    LEFT_OUT = 2
    LACKING = 3
    """No majority has enough free space for writes, or the leader's disk is full and it is not transferring its
    leadership.
    """
    WAITING = 4
    """A majority has enough free space but cannot commit now, for example because one of its voters is unreachable.
    Writes that need space wait.
    """


class _Backlog:
    """Measures the total size of the log entries after an index.

    The entries may be on disk, so each entry is read only once, and each call of `fits` reads only a limited amount.
    """

    def __init__(self, raft: Raft, after: Index) -> None:
        self._raft = raft
        self.after = self._measured_to = after
        self._bytes: float = 0

    def fits(self, end: Index, bytes_max: int) -> bool | None:
        """Return whether the entries up to `end` are all still in the log and total at most `bytes_max`.

        Return None if the measurement is not finished, so that another call is needed.
        """
        if self._bytes <= bytes_max:
            entries = self._raft.log.slice(self._measured_to + 1, end + 1, SMALL_BACKLOG_BYTES)
            self._measured_to += len(entries or ())
            self._bytes += math.inf if entries is None else sum(map(entry_bytes, entries))
        if self._bytes > bytes_max:
            return False
        return True if self._measured_to >= end else None


@dataclass(slots=True)
class _CatchUp:
    """The leader's state for bringing one follower with a full disk up to date."""

    capacity: Capacity = UNREPORTED
    backlog: _Backlog | None = None
    # The entries up to this index were found to fit on the follower's disk.
    fits_to: Index = 0
    # The size of the leader's data when the follower was last sent its missing entries so that the deletes among them
    # would free its disk.
    relieved_bytes: float = math.inf
    # The last tick at which a snapshot for this follower was under way.
    snapshot_at: float = -math.inf
    snapshots: int = 0

    def has_approved(self, end: Index) -> bool:
        """Return whether the entries up to `end` were already found to fit on the follower's disk.

        Return False if the follower reports a capacity below `SMALL_BACKLOG_BYTES`. Its disk is then nearly used up, so
        the caller must check again.
        """
        return self.fits_to >= end and not 0 < self.capacity.backlog_mib << 20 < SMALL_BACKLOG_BYTES


class Room:
    """What one node knows about the free space of the cluster's disks."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self.own = Space.AMPLE
        self.verdict: int = SpaceVerdict.NONE
        """The latest `SpaceVerdict` that this node has received from the leader. On the leader itself, this is LACKING,
        WAITING or NONE.
        """
        self.has_alarm = False
        """Whether the NOSPACE alarm stops the writes that need space. The server keeps this field up to date."""
        self.snapshot_bytes = 0
        """The size of a snapshot of this node's data. The server keeps this field up to date."""
        self._capacity = UNREPORTED

        # The fields in this group are used only by a leader.
        self.left_out: frozenset[NodeId] = frozenset()
        # The `Space` that each follower has reported, unless it is AMPLE.
        self._peers: dict[NodeId, int] = {}
        # The last log index when writes were stopped for lack of space, or None while they are allowed.
        self._stopped_at: Index | None = None
        # The progress of bringing each follower with a full disk up to date.
        self._catch_ups: dict[NodeId, _CatchUp] = {}
        # The followers with full disks that get their missing entries, because the deletes among those entries should
        # free enough space. Their `SpaceVerdict` stays LEFT_OUT, so they remain out of service.
        self._relieved: frozenset[NodeId] = frozenset()
        # The tick at which writes were stopped for lack of space.
        self._waiting_since: int | None = None
        # `_due_index` is the leader's last log index of one to two election timeouts ago, which a follower must have
        # reached to count as keeping up. `_next_due_index` is the sample that will replace it.
        self._due_index: Index = 0
        self._next_due_index: Index = 0
        self._next_sample_at = self._next_transfer_at = 0
        self._last_successor: NodeId = 0

    # Queries.

    @property
    def is_left_out(self) -> bool:
        """Whether the leader sends this node no entries because this node's disk is full.

        The node's data is then stale, and the node does not learn the results of the commands that it submits.
        """
        return self.verdict == SpaceVerdict.LEFT_OUT and self.own >= Space.SHORT

    @property
    def is_lacking(self) -> bool:
        """Whether the writes that need disk space must stop, because too few disks have free space."""
        return self.verdict == SpaceVerdict.LACKING

    @property
    def is_waiting(self) -> bool:
        """Whether the writes that need disk space must wait until the leader sends another `SpaceVerdict`."""
        return self.verdict == SpaceVerdict.WAITING

    @property
    def is_enough(self) -> bool:
        """Whether enough disks have free space for writes to continue, as far as this node knows."""
        if not self._raft.leader or self.verdict in (SpaceVerdict.LACKING, SpaceVerdict.WAITING):
            return False
        return self.own < Space.SHORT or self.verdict != SpaceVerdict.NONE

    def verdict_for(self, peer: NodeId) -> int:
        """Return the `SpaceVerdict` on free disk space that the leader's next heartbeat to `peer` carries."""
        if not self._peers:
            return self.verdict
        if peer in self.left_out or peer in self._relieved:
            return SpaceVerdict.LEFT_OUT
        return self.verdict or (SpaceVerdict.ENOUGH if self._peers.get(peer, 0) >= Space.SHORT else SpaceVerdict.NONE)

    # Inputs: calls from the Raft core and the server.

    def set_own(self, space: Space, capacity: Capacity = UNREPORTED) -> None:
        """Record the state of this node's disk."""
        if (space, capacity) != (self.own, self._capacity):
            self.own = space
            self._capacity = capacity
            self._announce()

    def leader_changed(self) -> None:
        """Reset the leader's bookkeeping after a change of leader.

        A follower that is low on disk space also reports that to the new leader at once, before the leader sends it the
        entries that it has missed.
        """
        raft = self._raft
        self.left_out = frozenset()
        self._peers = {}
        self._stopped_at = None
        self._waiting_since = None
        self._catch_ups = {}
        self._relieved = frozenset()
        self._due_index = self._next_due_index = self._next_sample_at = self._next_transfer_at = 0
        if raft.role is Role.LEADER:
            self.verdict = SpaceVerdict.NONE
        elif self.own:
            self._announce()

    def record_peer(self, peer: NodeId, reply: HeartbeatReply) -> None:
        """Record the free disk space that a follower has reported in a heartbeat reply."""
        space = reply.space
        if space >= Space.SHORT:
            capacity = Capacity(reply.backlog_mib, reply.snapshot_mib, reply.data_mib)
            self._catch_ups.setdefault(peer, _CatchUp()).capacity = capacity
        elif self._catch_ups:
            self._catch_ups.pop(peer, None)
        if space != self._peers.get(peer, 0):
            if space:
                self._peers[peer] = space
            else:
                del self._peers[peer]
            self._tell_followers()
            self._review()

    def tick(self) -> None:
        """Decide again whether writes may continue and which followers get entries.

        A leader calls this once per heartbeat interval.
        """
        raft = self._raft
        if raft.now >= self._next_sample_at:
            self._next_sample_at = raft.now + raft.config.election_ticks
            self._due_index, self._next_due_index = self._next_due_index, raft.log.last
        if self.own or self._peers or self.verdict or self._stopped_at is not None:
            self._review()

    def cannot_send_snapshot(self) -> None:
        """Transfer the leadership to a voter with ample disk space, if there is one.

        Call this when the leader has too little free space to send a snapshot.
        """
        if self._raft.role is Role.LEADER:
            self._transfer(Space.AMPLE)

    def _announce(self) -> None:
        raft = self._raft
        if raft.role is Role.LEADER:
            self._review()
        elif raft.leader:
            raft.send(raft.leader, self.heartbeat_reply(token=0))

    def heartbeat_reply(self, token: int) -> HeartbeatReply:
        """Return this follower's reply to the heartbeat round `token`. Pass 0 for a reply that no heartbeat has asked
        for.
        """
        raft = self._raft
        return HeartbeatReply(
            raft.term, token, raft.wants_commit_notice, raft.disk_latencies.write_ticks, self.own, *self._capacity
        )

    # The methods below make the leader's decisions.

    def _review(self) -> None:
        raft = self._raft
        short = self._short_peers()
        is_short = self.own >= Space.SHORT
        if is_short:
            self._transfer(Space.LOW)
        counted = frozenset(peer for peer in short if raft.conf.is_voter(peer) or raft.conf.copies_needed)
        is_lacking = (is_short or bool(counted)) and not self._can_commit_without(short, counts_itself=not is_short)
        is_lacking |= is_short and not raft.lead_transferee and not self._awaits_reports()
        left_out = short
        needed = frozenset[NodeId]()
        if is_lacking or self.has_alarm:
            if self._stopped_at is None:
                self._stopped_at = raft.log.last
            left_out = frozenset(
                peer
                for peer in short
                if self._peers[peer] >= Space.EXHAUSTED and raft.progress[peer].next <= self._stopped_at
            )
            if left_out and not self._can_commit_without(left_out, counts_itself=True):
                needed = left_out & counted
                left_out -= {peer for peer in sorted(needed) if self._stand_in(peer, self._stopped_at)}
        else:
            self._stopped_at = None
        relieved = frozenset(peer for peer in sorted(left_out - needed) if self._relieve(peer))
        left_out -= relieved
        if is_lacking:
            # An alarm already refuses the writes that need space, so they must not wait instead.
            verdict = (
                SpaceVerdict.WAITING if self._expects_majority(short) and not self.has_alarm else SpaceVerdict.LACKING
            )
        else:
            verdict = SpaceVerdict.NONE
            self._waiting_since = None
        if (left_out, relieved, verdict) != (self.left_out, self._relieved, self.verdict):
            self._tell_followers()
        for peer in sorted(left_out ^ self.left_out):
            raft.event("follower_left_out" if peer in left_out else "follower_included", peer=peer)
            raft.append_due = True
        self.left_out = left_out
        self._relieved = relieved
        self.verdict = verdict

    def _expects_majority(self, short: Collection[NodeId]) -> bool:
        """Return whether writes should wait, because a majority has free space if recently seen voters are counted."""
        raft = self._raft
        if self._waiting_since is None:
            self._waiting_since = raft.now
        long_ago = raft.now - ABSENCE_FACTOR * raft.config.election_ticks
        has_room = {peer: peer not in short and each.last_reply_tick > long_ago for peer, each in raft.progress.items()}
        has_room[raft.node_id] = self.own < Space.SHORT
        return self._waiting_since > long_ago and quorum.has_quorum(raft.conf, has_room)

    def _tell_followers(self) -> None:
        self._raft.heartbeat_due = True
        # Force a normal heartbeat round, because the heartbeats of an idle leader (see `quiet`) carry no
        # `SpaceVerdict`.
        self._raft.last_full_round = (0, 0)

    def _short_peers(self) -> frozenset[NodeId]:
        progress = self._raft.progress
        return frozenset(peer for peer, space in self._peers.items() if space >= Space.SHORT and peer in progress)

    def _stand_in(self, peer: NodeId, end: Index) -> bool:
        """Return whether to send the entries up to `end` to a follower whose disk is full but which the quorum needs.

        If the entries do not fit on the follower's disk, try to send a snapshot instead.
        """
        fits = self._catch_ups[peer].has_approved(end) or self._backlog_fits(peer, end)
        if fits is False:
            self._offer_snapshot(peer, SNAPSHOT_PAUSE_FACTOR)
        return bool(fits)

    def _relieve(self, peer: NodeId) -> bool:
        """Send a snapshot or the missing entries to a follower with a full disk, if the data has shrunk enough to fit.

        The follower frees space by installing the smaller snapshot, or by applying the deletes among the entries.
        Return whether the follower should get entries for this purpose.
        """
        raft = self._raft
        catch_up = self._catch_ups[peer]
        progress = raft.progress[peer]
        if peer in self._relieved:
            is_replying = raft.now - progress.last_reply_tick < raft.config.election_ticks
            end = catch_up.fits_to
            if not is_replying or progress.match >= end:
                return False
            return catch_up.has_approved(end) or bool(self._backlog_fits(peer, end))
        if self.snapshot_bytes >= catch_up.capacity.data_mib << 20:
            return False
        # The pause between snapshots doubles with each snapshot, in case the snapshots do not free the follower's disk.
        if self._offer_snapshot(peer, SNAPSHOT_PAUSE_FACTOR << catch_up.snapshots):
            return False
        # Unlike a snapshot, entries stay on the follower's full disk even if the deletes among them do not free enough
        # space. So send entries again only if the data has shrunk since the last attempt.
        is_due = self._peers[peer] == Space.SHORT and self.snapshot_bytes < catch_up.relieved_bytes
        if is_due and progress.match < raft.log.last and self._backlog_fits(peer, raft.log.last):
            catch_up.relieved_bytes = self.snapshot_bytes
            return True
        return False

    def _backlog_fits(self, peer: NodeId, end: Index) -> bool | None:
        """Return whether the entries up to `end` fit on a follower's disk, or None if that is not known yet."""
        raft = self._raft
        catch_up = self._catch_ups[peer]
        progress = raft.progress[peer]
        if raft.log.term(progress.next - 1) is None:
            return False
        if raft.now - progress.last_reply_tick >= raft.config.election_ticks:
            # The follower has not replied recently, so the capacity that it has reported may be outdated.
            return None
        if catch_up.backlog is None or catch_up.backlog.after != progress.match:
            catch_up.backlog = _Backlog(raft, progress.match)
        if fits := catch_up.backlog.fits(end, catch_up.capacity.backlog_mib << 20 or SMALL_BACKLOG_BYTES):
            catch_up.fits_to = end
        return fits

    def _offer_snapshot(self, peer: NodeId, pause_factor: int) -> bool:
        """Return whether a snapshot fits on a follower's disk. If it fits and a snapshot is due,
        request the transfer.
        """
        raft = self._raft
        catch_up = self._catch_ups[peer]
        progress = raft.progress[peer]
        if progress.state is not ProgressState.SNAPSHOT:
            if self.snapshot_bytes >= catch_up.capacity.snapshot_mib << 20:
                return False
            is_probing = progress.state is ProgressState.PROBE and raft.log.term(progress.next - 1) is not None
            is_early = raft.now - catch_up.snapshot_at < pause_factor * raft.config.election_ticks
            if is_probing or is_early or progress.next > raft.log.applied:
                return True
            if not replication.request_snapshot(raft, peer, progress, raft.log.applied):
                return True
            catch_up.snapshots += 1
        catch_up.snapshot_at = raft.now
        return True

    def _keeps_up(self, peer: NodeId) -> bool:
        """Return whether a follower has replied recently and has stored the entries up to `_due_index`.

        Replies alone are not enough, because a follower with a stalled disk still replies.
        """
        raft = self._raft
        progress = raft.progress[peer]
        return raft.now - progress.last_reply_tick < raft.config.election_ticks and progress.match >= self._due_index

    def _can_commit_without(self, peers: Collection[NodeId], *, counts_itself: bool) -> bool:
        raft = self._raft
        if raft.conf.copies_needed:
            return False
        flags = {peer: peer not in peers and self._keeps_up(peer) for peer in raft.progress}
        if directories.value_reached_by_quorum(raft, counts_itself, flags):
            return True
        # The leader does not know a voter's data directory before the voter's first reply, so `on_record` may still be
        # False. A new leader counts such a voter for one election timeout.
        expected = {
            peer: flags[peer] and (progress.on_record or progress.directory == UNKNOWN_DIRECTORY)
            for peer, progress in raft.progress.items()
        }
        return quorum.has_quorum(raft.conf, {**expected, raft.node_id: counts_itself and raft.on_record})

    def _awaits_reports(self) -> bool:
        """Return whether this leader was just elected, and some followers have yet to report their disk space and log.

        Until then, the leader cannot tell which voters could take over from it.
        """
        raft = self._raft
        is_new = raft.now - raft.leader_since < raft.config.election_ticks
        return is_new and not all(progress.acked_token and progress.match for progress in raft.progress.values())

    def _transfer(self, space_max: Space) -> None:
        raft = self._raft
        if raft.lead_transferee or raft.conf.founders or raft.now < self._next_transfer_at:
            return
        successors = [
            (peer == self._last_successor, self._peers.get(peer, 0), -progress.match, peer)
            for peer, progress in raft.progress.items()
            if peer in raft.conf.voters
            and progress.on_record
            # The voter must have replied to a heartbeat, because the reply reports its free disk space.
            and progress.acked_token
            and self._peers.get(peer, 0) <= space_max
            and peer not in self.left_out
            and progress.state is ProgressState.REPLICATE
            and self._keeps_up(peer)
        ]
        if successors:
            self._last_successor = min(successors)[-1]
            self._next_transfer_at = raft.now + TRANSFER_PAUSE_FACTOR * raft.config.election_ticks
            transfer.start(raft, self._last_successor)
