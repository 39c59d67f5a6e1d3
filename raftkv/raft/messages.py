"""The messages that Raft nodes exchange.

`term` is the sender's term, except in `PreVote` and a granted `PreVoteReply`. The sender and receiver ids are passed
separately from the message. A message may be lost, delayed or duplicated, or arrive after a restart of either side. A
handler must therefore rely only on the fields of the message.

Durations, such as `disk_ticks`, are measured in *ticks*: steps of Raft's logical clock.

Citations such as "Ongaro 9.6" refer to sections of Ongaro's Raft dissertation.
"""

from __future__ import annotations

from raftkv.raft.types import Entry, Index, SnapshotMeta, Term
from raftkv.raft.values import value_class

__all__ = [
    "Append",
    "AppendReply",
    "Heartbeat",
    "HeartbeatReply",
    "InstallSnapshot",
    "Message",
    "PreVote",
    "PreVoteReply",
    "ReadIndex",
    "ReadIndexReply",
    "TimeoutNow",
    "Vote",
    "VoteReply",
]


@value_class
class PreVote:
    """Asks whether the receiver would vote for the sender in `term`, the sender's next term (Ongaro 9.6).

    The last entry of the sender's log is (last_index, last_term).
    """

    term: Term
    last_index: Index
    last_term: Term


@value_class
class PreVoteReply:
    """The response to a `PreVote`. A granted reply echoes `PreVote.term`. A rejection carries the voter's own term.

    A rejection also identifies the voter's last committed entry by its index (`commit`) and term (`commit_term`). If
    the candidate has that entry too, the candidate can advance its own commit index.

    A granted reply carries the voter's disk write latency, `disk_ticks`, so that the candidate waits long enough for
    votes.
    """

    term: Term
    granted: bool
    commit: Index = 0
    commit_term: Term = 0
    disk_ticks: int = 0


@value_class
class Vote:
    """Requests a vote (Ongaro 3.4). The last entry of the sender's log is (last_index, last_term).

    `transfer` is set if the leader requested this election. Voters then consider the request even if they have a live
    leader (Ongaro 3.10).
    """

    term: Term
    last_index: Index
    last_term: Term
    transfer: bool = False


@value_class
class VoteReply:
    """The response to a `Vote`.

    A granted vote is sent only once it is durable. A rejection identifies the voter's last committed entry, as in
    `PreVoteReply`.
    """

    term: Term
    granted: bool
    commit: Index = 0
    commit_term: Term = 0


@value_class
class Append:
    """Entries that follow the entry (prev_index, prev_term), and the leader's commit index.

    An append without entries probes whether the follower has the entry (prev_index, prev_term).
    """

    term: Term
    prev_index: Index
    prev_term: Term
    entries: tuple[Entry, ...]
    commit: Index


@value_class
class AppendReply:
    """The response to an `Append`.

    Accepted: all entries up to `index` are on the follower's disk and equal the leader's.

    Rejected: the follower lacks the entry (prev_index, prev_term), and `index` echoes prev_index. `hint_index` is the
    highest index at which the logs could match, and `hint_term` is the follower's term at that index (0 if unknown).

    Rejections have two more uses:

    - A follower also sends a rejection in response to a `Heartbeat`, if it cannot confirm that the logs match up to
      `Heartbeat.commit`. In that case `index` echoes `Heartbeat.commit`.
    - A rejection with index 0 tells a stale leader about the newer term.
    """

    term: Term
    index: Index
    rejected: bool = False
    hint_index: Index = 0
    hint_term: Term = 0


@value_class
class Heartbeat:
    """The leader's periodic keepalive, with a commit index that the follower can safely adopt.

    The follower echoes `token`, the sequence number of the heartbeat round. A heartbeat with token 0 is a *commit
    notice*: the leader sends it as soon as the commit index has advanced, and expects no reply. Most heartbeats of an
    idle leader have token 0 too (see `raftkv.raft.quiet`).

    `verdict` is a `raftkv.raft.room.SpaceVerdict`, which tells the follower whether enough disks have free space for
    writes. The follower ignores `verdict` if `token` is 0.
    """

    term: Term
    commit: Index
    token: int
    verdict: int = 0


@value_class
class HeartbeatReply:
    """The response to a `Heartbeat`. It proves that the follower still accepted this leader during round `token`.

    `wants_commit_notice` is set while a client of the follower is waiting for commits. `disk_ticks` is the follower's
    disk write latency. `space` is a `raftkv.raft.room.Space`, which says how full the follower's disk is. The fields
    that end in `_mib` are those of `raftkv.raft.room.Capacity`.

    A follower may also send this message without having received a heartbeat. The token is then 0, and the message
    reports a change of `space`, or asks the leader for an immediate commit notice.
    """

    term: Term
    token: int
    wants_commit_notice: bool = False
    disk_ticks: int = 0
    space: int = 0
    backlog_mib: int = 0
    snapshot_mib: int = 0
    data_mib: int = 0


@value_class
class InstallSnapshot:
    """Reports that a snapshot has been received, verified and written to disk.

    This message is not sent between nodes. The node that received the snapshot creates the message and passes it to
    its own Raft core. `term` is the term of the leader that sent the snapshot.
    """

    term: Term
    meta: SnapshotMeta


@value_class
class TimeoutNow:
    """Asks the receiver to campaign at once (Ongaro 3.10).

    The request applies only if the receiver is still in `term` and its log ends at `last_index`.
    """

    term: Term
    last_index: Index


@value_class
class ReadIndex:
    """A follower requests a read index for a batch of reads (Ongaro 6.4). `context` identifies the batch."""

    term: Term
    context: int


@value_class
class ReadIndexReply:
    """The response to a `ReadIndex`: the reads of batch `context` may be served once `index` is applied."""

    term: Term
    context: int
    index: Index


Message = (
    PreVote
    | PreVoteReply
    | Vote
    | VoteReply
    | Append
    | AppendReply
    | Heartbeat
    | HeartbeatReply
    | InstallSnapshot
    | TimeoutNow
    | ReadIndex
    | ReadIndexReply
)
