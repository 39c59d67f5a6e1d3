"""`Ready`: a batch of work that the Raft core hands to its *driver*, the code that performs the I/O.

The driver calls `Raft.ready` and processes the fields of the result as follows:

    1. Persist `snapshot_to_install`, then `hard_state` and `entries`, as one atomic and synced write. The new
       entries replace any existing entries from `entries[0].index` on. The write may run in the background; meanwhile,
       the driver may take and write further Readys, in order. When the write is durable, pass this Ready's `number` to
       `Raft.persisted`.
    2. Send `messages` immediately, in parallel with the disk write.
    3. Send `messages_when_durable` once this Ready and all earlier Readys are durable. These messages are votes,
       acknowledgements, and any message whose term is not on disk yet. Even a Ready with nothing to persist can have
       such messages, which then wait for the write of an earlier Ready.
    4. Apply the entries in `committed`, in order. For a CONF_CHANGE entry, call `Raft.apply_conf_change`.
       Finally, call `Raft.applied_to`.

A new commit index is saved with the next write, because a restarted node learns it again from the leader. It causes a
write of its own only if it commits a conf change.

Step 3 upholds the invariants D1 and R14 in docs/internals/invariants.md.
"""

from __future__ import annotations

from dataclasses import dataclass

from raftkv.raft.messages import Message
from raftkv.raft.types import Entry, HardState, Index, NodeId, SnapshotMeta, Term
from raftkv.raft.values import value_class


@dataclass(frozen=True, slots=True)
class RaftEvent:
    """An event for the node's diagnostic log. `kind` is one of EVENT_KINDS."""

    kind: str
    term: Term
    leader: NodeId = 0
    """The known leader at the time of the event, or 0 if none."""
    peer: NodeId = 0
    """The other node involved. EVENT_KINDS describes its role in each kind of event."""
    detail: str = ""


EVENT_KINDS = frozenset(
    {
        # This node requests pre-votes. `detail` is the reason.
        "pre_campaign",
        # This node requests votes. `detail` is the reason.
        "campaign",
        # This node voted for node `peer`.
        "vote_granted",
        "became_leader",
        # A leader or candidate became a follower. `detail` is the reason.
        "stepped_down",
        # `leader` is the new leader, or 0 if the leader was lost.
        "leader_changed",
        # Node `peer` suspects that `leader` has failed, but this node still hears from the leader.
        # The driver should probe the leader.
        "leader_doubted",
        # The leader has lost contact with a majority.
        "quorum_lost",
        # A local disk write is stuck. `detail` gives the duration.
        "disk_stalled",
        # The leader stops sending entries to node `peer`, whose disk is full. See `raftkv.raft.room`.
        "follower_left_out",
        # The leader sends entries to node `peer` again, after it had stopped because of a full disk.
        "follower_included",
        # A leadership transfer to node `peer` started.
        "transfer_started",
        # A leadership transfer to node `peer` was aborted.
        "transfer_aborted",
        # The membership has changed. `detail` is the new membership.
        "conf_changed",
        # Node `peer` needs entries that this node has already compacted.
        "snapshot_needed",
        # A received snapshot replaces the log and the state.
        "snapshot_accepted",
        # The log already covers a received snapshot.
        "snapshot_ignored",
        # A committed entry is missing from the leader's log, which only a rolled-back disk can cause. Either this node
        # has that entry and `peer` leads, or this node leads and `peer` has it.
        "commit_conflict",
        # Node `peer` sent an invalid message. `detail` describes the problem.
        "message_ignored",
    }
)


@value_class
class Ready:
    """One batch of work for the driver. The module docstring specifies the processing order."""

    number: int
    """A sequence number that increases by one with each Ready."""
    hard_state: HardState | None
    """None if this Ready has nothing to persist, that is, if `must_sync` is false."""
    entries: tuple[Entry, ...]
    snapshot_to_install: SnapshotMeta | None
    """A received snapshot that replaces log and state."""
    messages: tuple[tuple[NodeId, Message], ...]
    """(recipient, message) pairs."""
    messages_when_durable: tuple[tuple[NodeId, Message], ...]
    committed: tuple[Entry, ...]
    reads: tuple[tuple[int, Index], ...]
    """Confirmed reads, as (context, read index) pairs. The context is the id that was passed to `Raft.read_index`.
    Serve each read once its index is applied."""
    dropped_reads: tuple[int, ...]
    """Contexts of the reads that must be retried because the leader has changed."""
    send_snapshots: tuple[tuple[NodeId, Index], ...]
    """Snapshots to send in the current term, as (peer, minimum snapshot index). Call `Raft.snapshot_sent` after
    each."""
    events: tuple[RaftEvent, ...]
    must_sync: bool
    """Whether there is anything to persist."""
