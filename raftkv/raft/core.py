"""The `Raft` class: the consensus state machine of one node, without any I/O.

The code that owns a `Raft` and performs its I/O is called the *driver*. Input methods (`step`, `tick`, `propose`, ...)
change the state and queue work for the driver: disk writes, messages to send, and entries to apply. The driver fetches
a batch of this work (a *Ready*) with `ready`, and reports completion with `persisted` and `applied_to`. The output
depends only on the inputs and the injected random generator, so a run can be replayed.

This file holds the state, the handling of messages from older and newer terms, and all role changes. The message
handlers are in `election`, `replication`, `reads`, `snapshot` and `membership`.

Votes and acknowledgements count only if they come from the voter's registered data directory,
and not from a wiped disk or a copy (see `directories`).

Labels such as R1 and C2 refer to the invariants in docs/internals/invariants.md.

See: Ongaro's Raft dissertation, 3 (Figure 3.1), 4, 6.4, 9.6, 10.2.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from random import Random
from typing import Any

from raftkv.raft import (
    automatic_changes,
    conf_changes,
    directories,
    election,
    leader_tick,
    membership,
    replication,
    snapshot,
    transfer,
)
from raftkv.raft.config import RaftConfig
from raftkv.raft.disk_latencies import DiskLatencies
from raftkv.raft.election import Candidacy
from raftkv.raft.election_timeout import ElectionTimeout
from raftkv.raft.errors import NotLeader, Overloaded, TransferInProgress
from raftkv.raft.log import ENTRY_OVERHEAD_BYTES, Log
from raftkv.raft.messages import (
    Append,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    Message,
    PreVote,
    PreVoteReply,
    ReadIndex,
    ReadIndexReply,
    TimeoutNow,
    Vote,
    VoteReply,
)
from raftkv.raft.progress import Progress, ProgressState
from raftkv.raft.reads import ReadIndexQueue
from raftkv.raft.ready import EVENT_KINDS, RaftEvent, Ready
from raftkv.raft.ready_builder import ReadyBuilder
from raftkv.raft.room import Room
from raftkv.raft.slow_leader import SlowLeader
from raftkv.raft.status import RaftStatus, status_of
from raftkv.raft.thrifty import ThriftyReplication
from raftkv.raft.types import (
    INDEX_MAX,
    NODE_ID_MAX,
    TERM_MAX,
    UNKNOWN_DIRECTORY,
    ConfChange,
    ConfState,
    DirectoryId,
    DirectoryIdentity,
    DirectoryRecord,
    Entry,
    EntryKind,
    Index,
    LogReader,
    NodeId,
    Promise,
    Role,
    Term,
)

TERM_INCREMENT_FOR_COPY = 1000
"""A candidate that needs the vote of a copied data directory raises its term by this much instead of by 1.

After the copy was made, the original directory may have voted in later terms. The candidate skips those terms, so that
a second vote by the copy in one of them cannot elect a leader.
"""


class Raft:
    """The consensus state of one node. Not thread-safe: one event loop owns it."""

    def __init__(
        self,
        node_id: NodeId,
        config: RaftConfig,
        storage: LogReader,
        applied: int,
        random: Random,
        directory: DirectoryIdentity = UNKNOWN_DIRECTORY,
    ) -> None:
        """Restore a node from its stored log. The node starts as a follower.

        Args:
            node_id: this node, 1 to 2^64-1; it need not be in the conf state (yet).
            config: see `RaftConfig`.
            storage: the recovered log. Its `initial_state` returns the conf state as of the last compacted index.
            applied: the last durably applied index. It must be at least the last compacted index.
            random: the only source of randomness.
            directory: the identity of the data directory that holds `storage`.
        """
        assert 0 < node_id <= NODE_ID_MAX, f"node id {node_id} is out of range"
        hard_state, conf = storage.initial_state()
        self.node_id = node_id
        self.config = config
        self.random = random
        # The number of ticks since this process started.
        self.now = 0

        self.term: Term = hard_state.term
        # The candidate that this node has voted for in this term, or 0 if none.
        self.vote: NodeId = hard_state.vote
        self.role = Role.FOLLOWER
        # The leader of this term, or 0 if it is unknown.
        self.leader: NodeId = 0
        self.log = Log(storage, hard_state, applied, config.cache_bytes_max)
        # The past and present conf states, by log index.
        self.conf_history = conf_changes.history_from(storage, conf, applied)
        # The conf state that is in effect.
        self.conf = self.conf_history.latest_conf

        # The identity of this node's data directory. The `directories` module explains this group of fields.
        self.directory = directory
        # The sender's data directory, while a message is being handled.
        self.sender_directory = UNKNOWN_DIRECTORY
        # The records of the registered data directories in `conf.directories`, by node.
        self.directory_records: dict[NodeId, DirectoryRecord] = {}
        # True if this node's votes and acknowledgements count.
        self.on_record = True
        # For each data directory of a peer, the term and the log index that this node has seen it reach.
        self.promises: dict[DirectoryId, Promise] = {}
        # The data directories that lack the cluster's initial conf state.
        self.directories_needing_snapshot: set[DirectoryId] = set()
        # True while this node must neither lead nor campaign; see `bar`.
        self.is_barred = False
        # The term and index of the newest entry that a connected peer has reported as committed. A majority has that
        # entry unless a disk was rolled back, so a candidate that lacks it must not win.
        self.commit_floor: tuple[Term, Index] = (0, 0)
        # True if this leader won a *cloned-cluster election*: the cluster was copied to new disks, so too few data
        # directories were registered to form a majority. Copies may then vote, but the vote must be unanimous. The flag
        # is cleared once the new data directories are registered.
        self.cloned_election = False
        # Returns the `context` of the conf change that ends `is_starting`. It is called just before that is appended.
        self.start_context: Callable[[], bytes] = bytes

        # The fields in this group are used in every role but leader.
        #
        # The number of ticks since the leader's last message or the start of the last campaign.
        self.election_elapsed = 0
        self.election_timeout = 0  # ticks; drawn at random
        # The votes received, and the schedule of the next campaign.
        self.candidacy = Candidacy()
        # The adaptive timeout for detecting a failed leader.
        self.learned_timeout = ElectionTimeout(self)
        # The last index known to match the current leader's log.
        self.verified_index: Index = 0
        # True if this node asks the leader to announce each commit immediately.
        self.wants_commit_notice = False

        # The fields in this group are used only by a leader.
        #
        # The replication state of each peer. It is empty in other roles.
        self.progress: dict[NodeId, Progress] = {}
        # The index of the first entry of this term.
        self.term_start_index: Index = 0
        # The data of the first entry of this leader's term. Applying this data must have no effect.
        self.term_start_data = b""
        # The sequence number of the latest heartbeat round. The followers' replies echo this number.
        self.heartbeat_token = 0
        # The tick at which this node became leader.
        self.leader_since = 0
        # The commit index at the previous heartbeat. A learner must have reached this index to count as caught up.
        self.commit_at_last_heartbeat: Index = 0
        # No conf change may be appended until the entry at this index is applied (C2).
        self.pending_conf_index: Index = 0
        # The last index and the size in bytes of each uncommitted proposal.
        self.uncommitted: deque[tuple[Index, int]] = deque()
        # The total size of the proposals in `uncommitted`.
        self.uncommitted_bytes = 0
        # The target of the current leadership transfer, or 0 if none.
        self.lead_transferee: NodeId = 0
        # True if some follower may lack entries, so that the next Ready must send appends.
        self.append_due = False
        # The number of ticks since the leadership transfer began, or since its first `TimeoutNow` was sent.
        self.transfer_elapsed = 0
        # The number of the heartbeat round to which the target of a leadership transfer must reply before it gets
        # `TimeoutNow`. The value is 0 once `TimeoutNow` has been sent.
        self.transfer_token = 0
        # *Thrifty* replication saves work: a new entry goes to a bare majority first, and to the other followers later.
        self.thrifty = ThriftyReplication(self)
        # `SlowLeader` transfers the leadership if this node's disk slows the cluster down.
        self.slow_leader = SlowLeader(self)
        # The number of ticks since the last heartbeat was due.
        self.heartbeat_elapsed = 0
        # True if the next Ready must send heartbeats.
        self.heartbeat_due = False
        # The sequence number and the tick of the latest heartbeat round that asked all followers for a reply. See
        # `quiet`.
        self.last_full_round = (0, 0)

        # The fields in this group are used in every role.
        #
        # The disk write latencies of this node and its peers.
        self.disk_latencies = DiskLatencies(self)
        # The free space on the disks of this node and its peers.
        self.room = Room(self)
        # The linearizable reads that are not confirmed yet.
        self.reads = ReadIndexQueue(self)
        # The content of the next Ready.
        self.ready_builder = ReadyBuilder(self)

        directories.conf_changed(self)  # computes `directory_records` and `on_record`
        self._draw_election_timeout()

    # Queries.

    @property
    def commit(self) -> Index:
        """The commit index: entries up to here are final."""
        return self.log.commit

    @property
    def disk_stalled(self) -> bool:
        """Whether the current disk write is taking much longer than usual."""
        return self.disk_latencies.stalled

    @property
    def is_starting(self) -> bool:
        """Whether the cluster has yet to be formed, or to register its data directories after they were copied.

        The conf change that does so carries `start_context`, which must precede every write and linearizable read.
        """
        return bool(self.conf.founders) or self.cloned_election

    def accepts_proposals(self) -> bool:
        """Return whether a proposal is allowed now. `propose` does not check `is_starting`, so call this first."""
        return (
            self.role is Role.LEADER
            and not self.lead_transferee
            and not self.is_starting
            and self.uncommitted_bytes < self.config.uncommitted_bytes_max
        )

    def conf_at(self, index: Index) -> ConfState:
        """Return the conf state in effect at an applied index.

        For the last applied index, the result usually equals `self.conf`. The exception is while a received snapshot is
        being installed: `self.conf` then already holds the snapshot's conf state.

        Raises:
            LookupError: `index` is compacted.
        """
        return self.conf_history.at(index)

    def status(self) -> RaftStatus:
        """Return a summary of this node's current state."""
        return status_of(self)

    # Inputs: messages.

    def step(self, sender: NodeId, message: Message, directory: DirectoryIdentity = UNKNOWN_DIRECTORY) -> None:
        """Handle a message from a peer. Never raises: an invalid message is ignored and reported as an event.

        Args:
            sender: the sending node.
            message: the received message.
            directory: the identity of the sender's data directory at the time of sending.
        """
        self.sender_directory = directory
        term = message.term
        if not (0 < sender <= NODE_ID_MAX and sender != self.node_id and 0 <= term <= TERM_MAX):
            self.report_ignored(sender, f"{type(message).__name__} of term {term} from {sender:x}")
            return
        if term < self.term:
            self._step_older(sender, message)
            return
        if term > self.term and not self._step_newer(sender, message):
            return
        _HANDLERS[type(message)](self, sender, message)

    def _step_older(self, sender: NodeId, message: Message) -> None:
        """Handle a message of an earlier term. Tell a stale leader or candidate the current term (etcd #8501, #8243).

        Two kinds of old message are still useful, because committed entries stay committed in all later terms. A
        snapshot is installed as usual, and a vote rejection can advance this node's commit index.
        """
        self.learned_timeout.node_heard(sender)
        if isinstance(message, InstallSnapshot) and self.role is not Role.LEADER:
            snapshot.on_install_snapshot(self, sender, message)
        elif isinstance(message, (Append, Heartbeat, InstallSnapshot)):
            # This rejection only conveys the current term.
            self.send(sender, AppendReply(self.term, index=0, rejected=True))
        elif isinstance(message, (PreVoteReply, VoteReply)):
            election.learn_commit(self, message)
        elif isinstance(message, Vote):
            self.send(sender, VoteReply(self.term, granted=False))
        elif isinstance(message, PreVote):
            self.send(sender, PreVoteReply(self.term, granted=False))

    def _step_newer(self, sender: NodeId, message: Message) -> bool:
        """Adopt the newer term of `message` where required (Ongaro 3.3). Return whether to process the message."""
        if isinstance(message, (PreVote, Vote)) and sender == self.leader:
            election.leader_campaigns(self)
            if message.term <= self.term:
                # `leader_campaigns` has raised this node's term, because a sole voter starts its election at once. The
                # message is therefore no longer from a newer term.
                return False
        if isinstance(message, PreVote):
            # The sender has not entered the term of its pre-vote yet, so do not adopt that term.
            return True
        if isinstance(message, PreVoteReply) and message.granted:
            # A granted pre-vote only echoes the future term from this node's request, so do not adopt that term.
            return True
        # `message.transfer` marks a campaign that is part of a leadership transfer.
        if isinstance(message, Vote) and not message.transfer and election.has_live_leader(self):
            # A partitioned or removed node must not depose a live leader (Ongaro 4.2.3).
            return False
        # Only the leader of a term sends these messages.
        sender_is_leader = isinstance(message, (Append, Heartbeat))
        if isinstance(message, InstallSnapshot) and message.meta.index > INDEX_MAX:
            # No log grows beyond `INDEX_MAX`, so the message is invalid.
            return False
        was_waiting = self.role is Role.FOLLOWER and not self.leader
        waited_ticks = self.election_elapsed
        self.become_follower(message.term, sender if sender_is_leader else 0, f"{sender:x} is in term {message.term}")
        if was_waiting and isinstance(message, Vote):
            # A vote request restarts the election timer only if the vote is granted (Ongaro, figure 3.1). Otherwise a
            # candidate that cannot win, and retries within the election timeout, would keep this node from ever
            # campaigning.
            self.election_elapsed = waited_ticks
        return True

    def accept_leader(self, sender: NodeId) -> bool:
        """Follow `sender`, whose message shows that it leads this term.

        Return False if this term already has a different leader.
        """
        if sender == self.leader and self.role is Role.FOLLOWER:
            # Record the number of ticks since the leader's previous message, if it is the longest recent gap. The
            # adaptive election timeout is computed from these gaps.
            if self.election_elapsed > self.learned_timeout.longest_silence:
                self.learned_timeout.record_silence(self.election_elapsed)
            self.election_elapsed = 0
            return True
        if self.leader:
            # R1: one leader per term.
            self.report_ignored(sender, f"claims to lead term {self.term}, whose leader is {self.leader:x}")
            return False
        self.learned_timeout.node_heard(sender)
        self.become_follower(self.term, sender, f"{sender:x} leads term {self.term}")
        return True

    def leader_is_sending(self, leader: NodeId) -> None:
        """Restart the election timer because part of a large message has arrived from `leader`."""
        if leader == self.leader and self.role is Role.FOLLOWER:
            self.election_elapsed = 0

    # Inputs: time.

    def tick(self) -> None:
        """Advance the logical clock by one tick."""
        self.now += 1
        self.disk_latencies.tick()
        if self.role is Role.LEADER:
            leader_tick.tick(self)
        else:
            election.tick(self)
        self.reads.tick()

    # Inputs: proposals.

    def propose(self, data: Sequence[bytes], *, force: bool = False) -> tuple[int, int]:
        """Append one NORMAL entry for each element of `data`.

        Args:
            data: elements must not be empty, because an empty entry is a no-op.
            force: ignore the limit on uncommitted bytes. Use this if `accepts_proposals` has just checked that limit.
        Returns:
            The term and the index of the first new entry. The proposal is lost if an entry of a different term is
            eventually committed at that index.
        Raises:
            NotLeader: this node is not the leader.
            TransferInProgress: leadership is being transferred.
            Overloaded: `uncommitted_bytes_max` is reached.
        """
        self._check_proposal()
        size = sum(map(len, data)) + ENTRY_OVERHEAD_BYTES * len(data)
        limit = self.config.uncommitted_bytes_max
        # When nothing is uncommitted, accept any size. Otherwise an oversized proposal could never succeed.
        if self.uncommitted_bytes and self.uncommitted_bytes + size > limit and not force:
            raise Overloaded(self.uncommitted_bytes, limit)
        term = self.term
        first_index = self.log.last + 1
        normal = EntryKind.NORMAL
        self.append_as_leader([Entry(index, term, normal, item) for index, item in enumerate(data, first_index)])
        return term, first_index

    def propose_conf_change(self, change: ConfChange) -> tuple[int, int]:
        """Append a CONF_CHANGE entry.

        Returns:
            The term and the index of the new entry.
        Raises:
            NotLeader, TransferInProgress: as for `propose`.
            ConfChangePending: an earlier change is not applied, this term has committed nothing yet, or the cluster is
                still being formed; try again.
            InvalidConfChange: the change is invalid, or `config.strict_conf_change` is set and the change would leave
                no responsive majority.
        """
        self._check_proposal()
        return membership.propose(self, change)

    def _check_proposal(self) -> None:
        if self.role is not Role.LEADER:
            raise NotLeader(self.leader)
        if self.lead_transferee:
            raise TransferInProgress(self.lead_transferee)

    def append_as_leader(self, entries: list[Entry]) -> None:
        """Append this leader's own entries to its log."""
        assert self.role is Role.LEADER
        if not entries:
            return
        size = self.log.append(entries)
        self.uncommitted.append((entries[-1].index, size))
        self.uncommitted_bytes += size
        self.append_due = True

    # Inputs: other calls from the driver.

    def read_index(self, context: int) -> None:
        """Request a linearizable read. `context` is the caller's id for the read.

        Once the read is confirmed, `Ready.reads` contains the pair (`context`, read index). The caller must apply the
        log up to the read index before it serves the read.

        Raises:
            NoLeader: no leader is known.
        """
        self.reads.add(context)

    def include_in_next_append(self, peer: NodeId) -> None:
        """Make sure that the next append also goes to `peer`, because one of its clients is waiting.

        Does nothing if this node is not the leader.
        """
        if self.role is Role.LEADER:
            self.thrifty.include_in_next_append(peer)

    def transfer_leadership(self, target: NodeId) -> None:
        """Transfer leadership to the voter `target` once `target` has the whole log and has answered a new heartbeat.

        The target has `config.election_ticks` to meet these conditions, and the same time again to be elected. Both
        limits are somewhat longer if disks are slow. If the target exceeds a limit, the transfer is aborted.

        Raises:
            NotLeader: this node is not the leader.
            InvalidTransferee: the target is not a voter, its data directory is not registered, its disk is full, or the
                cluster is still being formed.
        """
        transfer.start(self, target)

    def campaign(self) -> None:
        """Campaign now instead of after the election timeout. The pre-vote comes first as usual."""
        election.campaign(self, election.REQUESTED)

    def peer_connected(
        self, peer: NodeId, directory: DirectoryIdentity, term: Term, last: Index, *, blank: bool = False
    ) -> None:
        """Handle a new incoming stream from `peer`, and check whether the peer has lost log entries.

        Args:
            peer: the node that opened the stream.
            directory: the identity of the peer's data directory.
            term: the peer's current term.
            last: the last index of the peer's durable log.
            blank: whether the peer is joining without the cluster's initial conf state, and therefore needs a snapshot.
        """
        directories.peer_connected(self, peer, directory, term, last, blank=blank)

    def adopt_directory(self, directory: DirectoryIdentity) -> None:
        """Give this node's data directory the new identity `directory`, because the directory has lost data.

        The membership does not list the new identity, so this node's votes stop counting.
        """
        self.directory = directory
        directories.conf_changed(self)
        reason = "its store has lost acknowledged data"
        if self.role is Role.LEADER:
            # Step down, and ask another voter to campaign.
            transfer.hand_over(self, reason)
        elif self.role is not Role.FOLLOWER:
            self.become_follower(self.term, leader=0, why=reason)

    def may_be_member(self, node: NodeId) -> bool:
        """Return whether `node` is a member, or is added by a change in the log that is not applied yet.

        The result is always True if this node knows no members, or believes that the cluster is still being formed.
        In both cases, this node may have lost its disk, and with it the real list of members.
        """
        return membership.may_be_member(self, node)

    def promise_of(self, peer: NodeId) -> Promise:
        """Return the registered data directory of `peer`, with the term and log index that it is known
        to have reached.
        """
        return directories.promise_of(self, peer)

    def bar(self, reason: str) -> None:
        """Step down, and neither lead nor campaign until this method is called again with an empty `reason`."""
        self.is_barred = bool(reason)
        if reason and self.role is not Role.FOLLOWER:
            self.become_follower(self.term, leader=0, why=reason)

    def leader_unreachable(self, leader: NodeId) -> None:
        """Handle proof that the leader's process is dead: forget the leader and campaign after a short delay.

        Does nothing if `leader` is not the current leader, or if this node leads.
        """
        election.leader_unreachable(self, leader)

    def peer_unreachable(self, peer: NodeId) -> None:
        """Go back to probing the log of `peer`, because messages to that peer may have been lost."""
        progress = self.progress.get(peer)
        if progress is not None and progress.state is ProgressState.REPLICATE:
            progress.become_probe()
            self.append_due = True

    def snapshot_sent(self, peer: NodeId, index: int, ok: bool) -> None:
        """Report the result of a snapshot transfer that `Ready.send_snapshots` requested.

        Args:
            peer: the snapshot's receiver.
            index: the last entry that the snapshot includes.
            ok: whether the snapshot was delivered.
        """
        replication.snapshot_sent(self, peer, index, ok=ok)

    def notify_commit(self, peers: Iterable[NodeId]) -> None:
        """Send the commit index to `peers` without waiting for the next heartbeat. Skip peers that already have it."""
        if self.role is Role.LEADER:
            replication.notify_commit(self, peers)

    def set_wants_commit_notice(self, wanted: bool) -> None:
        """Set whether the leader should announce each commit immediately.

        Enable this while clients read or watch on this node.

        Each heartbeat reply carries the flag to the leader. When the flag is turned on, a follower also sends an extra
        reply at once, because a client may be waiting for an entry that the leader has already committed.
        """
        was_wanted, self.wants_commit_notice = self.wants_commit_notice, wanted
        if wanted and not was_wanted and self.role is Role.FOLLOWER and self.leader:
            # No heartbeat round has the sequence number (`token`) 0, so the leader can tell that this reply is
            # unsolicited.
            self.send(self.leader, self.room.heartbeat_reply(token=0))

    def request_heartbeat(self) -> None:
        """If this node is the leader, send a heartbeat to all followers without waiting for a tick."""
        if self.role is Role.LEADER:
            self.heartbeat_due = True

    def notify_commit_to_all(self) -> None:
        """Send the commit index to all followers, along with any entries that `self.thrifty` has held back."""
        if self.role is Role.LEADER:
            self.thrifty.send_skipped()
            replication.notify_commit(self, self.progress)

    def apply_conf_change(self, entry: Entry) -> ConfState:
        """Apply a committed CONF_CHANGE entry and return the resulting conf state."""
        return membership.apply(self, entry)

    def applied_to(self, index: int) -> None:
        """Record that the state machine has applied all entries up to `index`."""
        self.log.applied_to(index)
        if self.conf.auto_leave and self.role is Role.LEADER:
            automatic_changes.leave_joint_conf(self)
        # `postponed_reason` is set while a campaign waits for entries to be applied.
        if self.candidacy.postponed_reason:
            election.resume_campaign(self)

    def compacted(self, index: int) -> None:
        """Record that the durable log has dropped the entries up to `index`."""
        self.log.compacted(index)
        self.conf_history.compacted(self.log.first - 1)

    # Output; see `ready_builder`.

    def has_ready(self) -> bool:
        """Return whether there is anything for `ready` to return."""
        return bool(
            self.append_due
            or self.heartbeat_due
            # Reads are waiting for a new heartbeat round.
            or self.reads.needs_round
            # Reads must be forwarded to the leader.
            or self.reads.needs_forward
            or self.reads.confirmed
            # Unconfirmed reads were dropped, and the next Ready must report them.
            or self.reads.dropped
            or self.ready_builder.pending
        )

    def ready(self) -> Ready:
        """Return and clear the driver's pending work. The `raftkv.raft.ready` module specifies how to process it."""
        if self.role is Role.LEADER:
            if self.heartbeat_due or self.reads.needs_round:
                replication.broadcast_heartbeat(self, to_all=self.heartbeat_due)
                self.heartbeat_due = False
            if self.append_due:
                replication.broadcast_append(self)
        elif self.reads.needs_forward:
            self.reads.forward()
        return self.ready_builder.take()

    def persisted(self, number: int) -> None:
        """Record that the writes of the Ready numbered `number`, and of all earlier Readys, are durable."""
        log_grew = self.ready_builder.persisted(number)
        if self.role is Role.LEADER:
            # `log.stable` is the last durable index.
            if log_grew and self.log.stable > self.log.commit:
                replication.maybe_commit(self)
        elif self.role is Role.CANDIDATE and self.ready_builder.durable_vote == (self.term, self.node_id):
            election.own_vote_durable(self)

    def send(self, to: NodeId, message: Message) -> None:
        """Send a message with the next Ready, in parallel with that Ready's disk write.

        The message is delayed only if the current term and vote are not durable yet.
        """
        self.ready_builder.messages.append((to, message))

    def send_when_durable(self, to: NodeId, message: Message) -> None:
        """Send a message once this node's current state and log are durable."""
        self.ready_builder.messages_when_durable.append((to, message))

    def event(self, kind: str, *, peer: NodeId = 0, detail: str = "") -> None:
        """Report an event for the driver to log. `peer` is the other node involved, if any."""
        assert kind in EVENT_KINDS, kind
        self.ready_builder.events.append(RaftEvent(kind, self.term, self.leader, peer, detail))

    def report_ignored(self, sender: NodeId, reason: str) -> None:
        """Report a message that is ignored because its content is invalid."""
        self.event("message_ignored", peer=sender, detail=reason)

    # Changes of role.

    def set_leader(self, leader: NodeId) -> None:
        """Set the known leader (0 for none). A leader change drops all unconfirmed reads."""
        if leader != self.leader:
            self.leader = leader
            if leader not in (0, self.node_id):
                # A leader sends messages only once its term is durable (R14), so record that the leader's data
                # directory has reached this term.
                directories.remember_promise(self, self.sender_directory.id, self.term, 0)
            self.reads.drop()
            self.room.leader_changed()
            self.event("leader_changed")

    def become_follower(self, term: Term, leader: NodeId, why: str) -> None:
        """Become a follower in `term`.

        Args:
            term: this node's term, or a later one.
            leader: the leader of `term`; 0 if it is not known.
            why: the reason, for the log event.
        """
        assert term >= self.term, f"the term must not decrease from {self.term} to {term}"  # R11
        old_role = self.role
        for progress in self.progress.values():
            directories.remember_progress(self, progress)
        was_campaigning = old_role in (Role.PRE_CANDIDATE, Role.CANDIDATE)
        # If the previous leader is known to be dead, waiting for it is pointless. So a failed campaign is retried soon.
        campaign_again = self.candidacy.leader_is_dead and not leader and was_campaigning
        if term > self.term:
            self.term = term
            # Only a new term clears the vote (R12).
            self.vote = 0
            self.verified_index = 0
        self.role = Role.FOLLOWER
        self.set_leader(leader)
        if old_role is Role.LEADER:
            self.reads.drop()
            self.ready_builder.send_snapshots = []
            self.progress = {}
            self.uncommitted.clear()
            self.uncommitted_bytes = 0
            self.lead_transferee = 0
            self.cloned_election = False
            self.append_due = self.heartbeat_due = False
        if old_role is not Role.FOLLOWER:
            self.event("stepped_down", detail=why)
        self._reset_election_timer()
        self.candidacy.votes.clear()
        self.candidacy.postponed_reason = ""
        if leader:
            self.candidacy.clear()
        elif campaign_again:
            election.schedule_retry(self)

    def become_pre_candidate(self) -> None:
        """Enter the pre-vote phase, which changes neither the term nor the vote (Ongaro 9.6)."""
        assert self.role is not Role.LEADER
        self.role = Role.PRE_CANDIDATE
        self.set_leader(0)
        self.candidacy.votes.clear()
        self.candidacy.campaign_delay = -1  # cancel any scheduled campaign
        self._reset_election_timer()

    def become_candidate(self, *, cloned_election: bool = False) -> None:
        """Start an election in a later term, and vote for this node.

        Args:
            cloned_election: whether the election depends on the votes of copied data directories.
        """
        assert self.role is not Role.LEADER
        self.candidacy.skipped_terms = cloned_election or not self.on_record
        self.term += TERM_INCREMENT_FOR_COPY if self.candidacy.skipped_terms else 1
        self.vote = self.node_id
        self.verified_index = 0
        self.role = Role.CANDIDATE
        self.set_leader(0)
        self.candidacy.votes.clear()
        self.candidacy.campaign_delay = -1
        self._reset_election_timer()

    def become_leader(self) -> None:
        """Become the leader of the current term after winning its election."""
        assert self.role is Role.CANDIDATE
        own_vote = (self.term, self.node_id)
        assert self.ready_builder.durable_vote == own_vote, "elected on a vote that is not durable"  # D1
        self.role = Role.LEADER
        self.set_leader(self.node_id)
        self.candidacy.clear()
        log = self.log
        self.heartbeat_token = 0
        self.last_full_round = (0, 0)
        self.heartbeat_elapsed = 0
        self.heartbeat_due = False
        self.lead_transferee = 0
        self.progress = {}
        self.leader_since = self.now
        self.commit_at_last_heartbeat = log.commit
        # Create a `Progress` for each peer.
        membership.sync_progress(self)
        # Only one conf change may be pending (C2), and the inherited log may already contain one. Instead of searching
        # the log, allow no new conf change until all inherited entries are applied.
        self.pending_conf_index = log.last
        self.term_start_index = log.last + 1
        self.thrifty.reset()
        self.slow_leader.elected(by_transfer=self.candidacy.reason == election.TRANSFER)
        self.event("became_leader")
        # Append a no-op. Inherited entries commit only together with an entry of this term (Ongaro 3.6.2). Until
        # such an entry is committed, the leader does not know the true commit index (Ongaro 6.4).
        self.append_as_leader([Entry(self.term_start_index, self.term, EntryKind.NORMAL, self.term_start_data)])

    def _reset_election_timer(self) -> None:
        self.election_elapsed = 0
        self._draw_election_timeout()

    def _draw_election_timeout(self) -> None:
        ticks = self.config.election_ticks
        self.election_timeout = self.random.randrange(ticks, 2 * ticks)


# Message type -> handler. The message parameter is typed `Any` because its type differs for each handler.
_HANDLERS: dict[type, Callable[[Raft, NodeId, Any], None]] = {
    Append: replication.on_append,
    AppendReply: replication.on_append_reply,
    Heartbeat: replication.on_heartbeat,
    HeartbeatReply: replication.on_heartbeat_reply,
    InstallSnapshot: snapshot.on_install_snapshot,
    PreVote: election.on_pre_vote,
    PreVoteReply: election.on_pre_vote_reply,
    ReadIndex: lambda raft, sender, message: raft.reads.on_read_index(sender, message),
    ReadIndexReply: lambda raft, sender, message: raft.reads.on_read_index_reply(sender, message),
    TimeoutNow: election.on_timeout_now,
    Vote: election.on_vote,
    VoteReply: election.on_vote_reply,
}
