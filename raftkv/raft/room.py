"""Keeps a full disk from stopping the cluster while a majority has room.

*Room* is free disk space. A node *has room* if its disk has enough of it for writes, and is *short* otherwise.

Followers report their `Space` in heartbeat replies, and the leader answers with a `Verdict` in its heartbeats. The
*verdict* tells a follower whether enough disks have room for writes, and whether it still gets entries.

- While a majority has room, the leader *leaves out* the short followers: it sends them neither entries nor snapshots.
  They still vote, confirm reads, and acknowledge what they have stored.
- Without such a majority, writes that need space must stop. The short followers then get entries again, because deletes
  and compactions are what frees their disks. One that has no room for a backlog stays out, unless a commit needs it
  and the backlog or a snapshot is within the `Capacity` that it reports.
- If that majority only lacks a voter that is briefly away, those writes wait instead of failing.
- A follower that is left out misses the deletes that would free its disk. So once the data has shrunk enough, the
  leader brings it up to date, if that is within its capacity.
- A short leader transfers its leadership to a voter with room.

This only changes when the leader sends and when it transfers, so no rule of Raft's safety depends on it. A node of an
older version reports nothing and counts as having room. As a leader it leaves nobody out, and gives no verdict.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from raftkv.raft import quorum, replication, stores, transfer
from raftkv.raft.log import entry_bytes
from raftkv.raft.messages import HeartbeatReply
from raftkv.raft.progress import ProgressState
from raftkv.raft.types import UNKNOWN_STORE, Index, NodeId, Role

if TYPE_CHECKING:
    from raftkv.raft.core import Raft

TRANSFER_PAUSE_FACTOR = 5
"""Transfers begin at least this many election timeouts apart, because no command is proposed during one."""
ABSENCE_FACTOR = 25
"""Writes wait this many election timeouts for a voter that has room, which is enough for a restart."""
SNAPSHOT_PAUSE_FACTOR = 25
"""Snapshots for a full follower are at least this many election timeouts apart, in which it frees its old data."""
SMALL_BACKLOG_BYTES = 8 << 20
"""What a full follower is taken to have room for, if it reports no capacity."""


class Space(enum.IntEnum):
    """How much of a node's disk is free. The numbers are sent to peers."""

    AMPLE = 0
    LOW = 1
    """No room to send a snapshot."""
    SHORT = 2
    """No room for writes, except those that make room."""
    EXHAUSTED = 3
    """No room for a backlog of entries either."""


class Capacity(NamedTuple):
    """What a full disk can still take. More could stop the node, whose vote the cluster would then lose too."""

    backlog_mib: int = 0
    snapshot_mib: int = 0
    data_mib: int = 0
    """The disk would have room again if the data were smaller than this."""


UNREPORTED = Capacity()


class Verdict(enum.IntEnum):
    """What the leader tells a follower. The numbers are sent to peers."""

    NONE = 0
    ENOUGH = 1
    """This follower is short and still gets entries, but a majority has room."""
    LEFT_OUT = 2
    LACKING = 3
    """No majority has room, or the leader has none and stays."""
    WAITING = 4
    """A majority has room, but cannot commit at the moment."""


class _Backlog:
    """Measures the entries after an index. It reads each only once, and few at a time, as they may be on disk."""

    def __init__(self, raft: Raft, after: Index) -> None:
        self._raft = raft
        self.after = self._measured_to = after
        self._bytes: float = 0

    def fits(self, end: Index, bytes_max: int) -> bool | None:
        """Return whether the log has the entries up to `end` within `bytes_max`, or None if that takes another call."""
        if self._bytes <= bytes_max:
            entries = self._raft.log.slice(self._measured_to + 1, end + 1, SMALL_BACKLOG_BYTES)
            self._measured_to += len(entries or ())
            self._bytes += math.inf if entries is None else sum(map(entry_bytes, entries))
        if self._bytes > bytes_max:
            return False
        return True if self._measured_to >= end else None


@dataclass(slots=True)
class _CatchUp:
    """How a leader brings one full follower up to date."""

    capacity: Capacity = UNREPORTED
    backlog: _Backlog | None = None
    fits_to: Index = 0  # the end of the backlog that was found to fit
    relieved_bytes: float = math.inf  # the size of the data when a backlog was last sent to free the disk
    snapshot_at: float = -math.inf  # the last tick at which one was under way
    snapshots: int = 0

    def has_approved(self, end: Index) -> bool:
        """Return whether the backlog was found to fit. On a disk that is nearly used up, that must be checked again."""
        return self.fits_to >= end and not 0 < self.capacity.backlog_mib << 20 < SMALL_BACKLOG_BYTES


class Room:
    """What one node knows about the free space of the cluster's disks."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        self.own = Space.AMPLE
        self.verdict: int = Verdict.NONE
        """The latest verdict on this node. A leader's own is LACKING, WAITING or NONE."""
        self.has_alarm = False
        """Whether an alarm stops the writes that need space. The driver keeps this current."""
        self.snapshot_bytes = 0
        """The size of a snapshot of this node's data. The driver keeps this current."""
        self._capacity = UNREPORTED
        self._reported_at = 0  # the tick at which this follower last had news for its leader

        # Used only by a leader.
        self.left_out: frozenset[NodeId] = frozenset()
        self._peers: dict[NodeId, int] = {}  # the reports other than AMPLE
        self._stopped_at: Index | None = None  # the end of the log when writes stopped
        self._catch_ups: dict[NodeId, _CatchUp] = {}  # for each short follower
        self._relieved: frozenset[NodeId] = frozenset()  # those that get a backlog, but stay out of service
        self._wait: tuple[int, _Backlog] | None = None  # the tick at which writes stopped, and the entries since
        # The end of the log one to two election timeouts ago, and the sample that will replace it.
        self._due_index: Index = 0
        self._next_due_index: Index = 0
        self._next_sample_at = self._next_transfer_at = 0
        self._last_successor: NodeId = 0

    # Queries.

    @property
    def is_left_out(self) -> bool:
        """Whether this node gets no entries, so that its data is stale and its commands have no result."""
        return self.verdict == Verdict.LEFT_OUT and self.own >= Space.SHORT

    @property
    def is_lacking(self) -> bool:
        """Whether the writes that need space must stop."""
        raft = self._raft
        if self.verdict == Verdict.NONE and self.own >= Space.SHORT and raft.leader not in (0, raft.node_id):
            return raft.now - self._reported_at >= raft.config.election_ticks  # an older leader would fill this disk
        return self.verdict == Verdict.LACKING

    @property
    def is_waiting(self) -> bool:
        """Whether the writes that need space must wait for the next verdict."""
        return self.verdict == Verdict.WAITING

    @property
    def is_enough(self) -> bool:
        """Whether writes may go on, as far as this node knows."""
        if not self._raft.leader or self.verdict in (Verdict.LACKING, Verdict.WAITING):
            return False
        return self.own < Space.SHORT or self.verdict != Verdict.NONE

    def verdict_for(self, peer: NodeId) -> int:
        """Return the verdict for the next heartbeat to `peer`."""
        if not self._peers:
            return self.verdict
        if peer in self.left_out or peer in self._relieved:
            return Verdict.LEFT_OUT
        return self.verdict or (Verdict.ENOUGH if self._peers.get(peer, 0) >= Space.SHORT else Verdict.NONE)

    # Inputs.

    def set_own(self, space: Space, capacity: Capacity = UNREPORTED) -> None:
        """Record the state of this node's disk."""
        if (space, capacity) != (self.own, self._capacity):
            if self.own < Space.SHORT:
                self._reported_at = self._raft.now
            self.own = space
            self._capacity = capacity
            self._announce()

    def leader_changed(self) -> None:
        """Start afresh as a leader, or report to a new leader before it sends a backlog."""
        raft = self._raft
        self.left_out = frozenset()
        self._peers = {}
        self._stopped_at = None
        self._wait = None
        self._catch_ups = {}
        self._relieved = frozenset()
        self._due_index = self._next_due_index = self._next_sample_at = self._next_transfer_at = 0
        self._reported_at = raft.now
        if raft.role is Role.LEADER:
            self.verdict = Verdict.NONE
        elif self.own:
            self._announce()

    def record_peer(self, peer: NodeId, reply: HeartbeatReply) -> None:
        """Record a follower's report."""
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
        """Review the verdicts. A leader calls this once per heartbeat interval."""
        raft = self._raft
        if raft.now >= self._next_sample_at:
            self._next_sample_at = raft.now + raft.config.election_ticks
            self._due_index, self._next_due_index = self._next_due_index, raft.log.last
        if self.own or self._peers or self.verdict or self._stopped_at is not None:
            self._review()

    def cannot_send_snapshot(self) -> None:
        """Leave a snapshot for which this leader has no room to a voter that has."""
        if self._raft.role is Role.LEADER:
            self._transfer(Space.AMPLE)

    def _announce(self) -> None:
        raft = self._raft
        if raft.role is Role.LEADER:
            self._review()
        elif raft.leader:
            raft.send(raft.leader, self.heartbeat_reply(token=0))

    def heartbeat_reply(self, token: int) -> HeartbeatReply:
        """Return this follower's reply to a heartbeat. With the token 0, it answers none."""
        raft = self._raft
        return HeartbeatReply(
            raft.term, token, raft.wants_commit_notice, raft.disk_latencies.write_ticks, self.own, *self._capacity
        )

    # The leader's decisions.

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
            # 0.6.0 takes WAITING for room, and would end its alarm.
            verdict = Verdict.WAITING if self._expects_majority(short) and not self.has_alarm else Verdict.LACKING
        else:
            verdict = Verdict.NONE
            self._wait = None
        if (left_out, relieved, verdict) != (self.left_out, self._relieved, self.verdict):
            self._tell_followers()
        for peer in sorted(left_out ^ self.left_out):
            raft.event("follower_left_out" if peer in left_out else "follower_included", peer=peer)
            raft.append_due = True
        self.left_out = left_out
        self._relieved = relieved
        self.verdict = verdict

    def _expects_majority(self, short: Collection[NodeId]) -> bool:
        """Return whether a majority has room, counting the voters that have not been away for long."""
        raft = self._raft
        began_at, written = self._wait = self._wait or (raft.now, _Backlog(raft, raft.log.last))
        long_ago = raft.now - ABSENCE_FACTOR * raft.config.election_ticks
        has_room = {peer: peer not in short and each.last_reply_tick > long_ago for peer, each in raft.progress.items()}
        return (
            began_at > long_ago
            and quorum.has_quorum(raft.conf, {**has_room, raft.node_id: self.own < Space.SHORT})
            and written.fits(raft.log.last, SMALL_BACKLOG_BYTES) is True  # an older node holds no writes back
        )

    def _tell_followers(self) -> None:
        self._raft.heartbeat_due = True
        self._raft.last_full_round = (0, 0)  # a quiet heartbeat carries no verdict

    def _short_peers(self) -> frozenset[NodeId]:
        progress = self._raft.progress
        return frozenset(peer for peer, space in self._peers.items() if space >= Space.SHORT and peer in progress)

    def _stand_in(self, peer: NodeId, end: Index) -> bool:
        """Return whether a follower that the quorum needs gets the entries up to `end`. If not, try a snapshot."""
        fits = self._catch_ups[peer].has_approved(end) or self._backlog_fits(peer, end)
        if fits is False:
            self._offer_snapshot(peer, SNAPSHOT_PAUSE_FACTOR)
        return bool(fits)

    def _relieve(self, peer: NodeId) -> bool:
        """Bring a follower up to date if that would free its disk. Return whether it gets entries for that."""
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
        if self._offer_snapshot(peer, SNAPSHOT_PAUSE_FACTOR << catch_up.snapshots):  # in case they do not help
            return False
        # Unlike a snapshot, a backlog keeps its space if it does not help, so another needs data that has shrunk again.
        is_due = self._peers[peer] == Space.SHORT and self.snapshot_bytes < catch_up.relieved_bytes
        if is_due and progress.match < raft.log.last and self._backlog_fits(peer, raft.log.last):
            catch_up.relieved_bytes = self.snapshot_bytes
            return True
        return False

    def _backlog_fits(self, peer: NodeId, end: Index) -> bool | None:
        """Return whether a follower has room for the entries up to `end`, or None if that is not known yet."""
        raft = self._raft
        catch_up = self._catch_ups[peer]
        progress = raft.progress[peer]
        if raft.log.term(progress.next - 1) is None:
            return False
        if raft.now - progress.last_reply_tick >= raft.config.election_ticks:
            return None  # its report may be outdated
        if catch_up.backlog is None or catch_up.backlog.after != progress.match:
            catch_up.backlog = _Backlog(raft, progress.match)
        if fits := catch_up.backlog.fits(end, catch_up.capacity.backlog_mib << 20 or SMALL_BACKLOG_BYTES):
            catch_up.fits_to = end
        return fits

    def _offer_snapshot(self, peer: NodeId, pause_factor: int) -> bool:
        """Return whether a follower has room for a snapshot, and send one if that is due."""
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
        """Return whether a follower replies, and stores entries. A stalled disk does not keep it from replying."""
        raft = self._raft
        progress = raft.progress[peer]
        return raft.now - progress.last_reply_tick < raft.config.election_ticks and progress.match >= self._due_index

    def _can_commit_without(self, peers: Collection[NodeId], *, counts_itself: bool) -> bool:
        raft = self._raft
        if raft.conf.copies_needed:
            return False
        flags = {peer: peer not in peers and self._keeps_up(peer) for peer in raft.progress}
        if stores.value_reached_by_quorum(raft, counts_itself, flags):
            return True
        # A voter is not on record before its first reply, for which a new leader waits one election timeout.
        expected = {
            peer: flags[peer] and (progress.on_record or progress.store == UNKNOWN_STORE)
            for peer, progress in raft.progress.items()
        }
        return quorum.has_quorum(raft.conf, {**expected, raft.node_id: counts_itself and raft.on_record})

    def _awaits_reports(self) -> bool:
        """Return whether this leader is too new to know its possible successors."""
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
            and progress.acked_token  # it has reported
            and self._peers.get(peer, 0) <= space_max
            and peer not in self.left_out
            and progress.state is ProgressState.REPLICATE
            and self._keeps_up(peer)
        ]
        if successors:
            self._last_successor = min(successors)[-1]
            self._next_transfer_at = raft.now + TRANSFER_PAUSE_FACTOR * raft.config.election_ticks
            transfer.start(raft, self._last_successor)
