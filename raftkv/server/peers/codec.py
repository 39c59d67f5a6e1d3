"""Converts the messages between nodes to protobuf and back.

Some names in the .proto file differ from the names in Python:

    .proto        Python
    ask, answer   request, reply
    look          `query`: the leases whose remaining time is requested
    eager         `wants_commit_notice`: the follower wants to be notified of each commit immediately
    copies        `copies_needed`: how many members of a new cluster must have an entry before it is committed

The fields are described in `raftkv.raft.messages` and, for the membership, in `raftkv.raft.types`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import asdict
from typing import Any

from raftkv._pb import raft_pb2 as pb
from raftkv.raft import messages as raft_messages
from raftkv.raft.types import ConfState, DirectoryRecord, Entry, EntryKind, SnapshotMeta
from raftkv.replica.corruption_check import CheckMessage, Sentence, StateHashReply, StateHashRequest, StateHashVerdict
from raftkv.replica.effects import Forward
from raftkv.replica.effects import PeerMessage as ReplicaMessage
from raftkv.replica.leases.lessor import LeaseTimeLeft
from raftkv.replica.leases.requests import LeaseReply, LeaseRequest
from raftkv.replica.scrub import ScrubReport, ScrubRequest
from raftkv.server.observe.tracing import TraceReply, TraceRequest
from raftkv.state.commands import Command

PeerMessage = ReplicaMessage | LeaseRequest | LeaseReply | CheckMessage | TraceRequest | TraceReply
"""Any message on the long-lived stream between two nodes. Its protobuf form is `pb.PeerMessage`."""

# Nearly all entries have this kind, and a constant is faster than `EntryKind(kind)`.
_NORMAL = EntryKind.NORMAL
_SENTENCES = {int(sentence): sentence for sentence in Sentence}

# Encoders. Each function copies one type of message into the protobuf message `out`.


def _encode_append(out: pb.PeerMessage, message: raft_messages.Append) -> None:
    append = out.append
    append.term = message.term
    append.prev_index = message.prev_index
    append.prev_term = message.prev_term
    append.commit = message.commit
    for entry in message.entries:
        append.entries.add(index=entry.index, term=entry.term, kind=entry.kind, data=entry.data)


def _encode_append_reply(out: pb.PeerMessage, message: raft_messages.AppendReply) -> None:
    reply = out.append_reply
    reply.term = message.term
    reply.index = message.index
    reply.rejected = message.rejected
    reply.hint_index = message.hint_index
    reply.hint_term = message.hint_term


def _encode_heartbeat(out: pb.PeerMessage, message: raft_messages.Heartbeat) -> None:
    heartbeat = out.heartbeat
    heartbeat.term = message.term
    heartbeat.commit = message.commit
    # The token is the sequence number of the heartbeat round, which the reply echoes.
    heartbeat.token = message.token
    if message.verdict:
        heartbeat.verdict = message.verdict


def _encode_heartbeat_reply(out: pb.PeerMessage, message: raft_messages.HeartbeatReply) -> None:
    reply = out.heartbeat_reply
    reply.term = message.term
    reply.token = message.token
    if message.wants_commit_notice:
        reply.eager = True
    # `disk_ticks` is the sender's disk write latency, in Raft ticks.
    if message.disk_ticks:
        reply.disk_ticks = message.disk_ticks
    if message.space:
        reply.space = message.space
    if message.backlog_mib or message.snapshot_mib or message.data_mib:
        reply.backlog_mib = message.backlog_mib
        reply.snapshot_mib = message.snapshot_mib
        reply.data_mib = message.data_mib


def _encode_pre_vote(out: pb.PeerMessage, message: raft_messages.PreVote) -> None:
    out.pre_vote.CopyFrom(pb.RaftPreVote(term=message.term, last_index=message.last_index, last_term=message.last_term))


def _encode_pre_vote_reply(out: pb.PeerMessage, message: raft_messages.PreVoteReply) -> None:
    out.pre_vote_reply.CopyFrom(
        pb.RaftPreVoteReply(
            term=message.term,
            granted=message.granted,
            # In a rejection, `commit` is the voter's commit index, and `commit_term` is the term of the entry at that
            # index.
            commit=message.commit,
            commit_term=message.commit_term,
            disk_ticks=message.disk_ticks,
        )
    )


def _encode_vote(out: pb.PeerMessage, message: raft_messages.Vote) -> None:
    out.vote.CopyFrom(
        pb.RaftVote(
            term=message.term,
            last_index=message.last_index,
            last_term=message.last_term,
            # `transfer` says whether the campaign is part of a leadership transfer.
            transfer=message.transfer,
        )
    )


def _encode_vote_reply(out: pb.PeerMessage, message: raft_messages.VoteReply) -> None:
    out.vote_reply.CopyFrom(
        pb.RaftVoteReply(
            term=message.term, granted=message.granted, commit=message.commit, commit_term=message.commit_term
        )
    )


def _encode_timeout_now(out: pb.PeerMessage, message: raft_messages.TimeoutNow) -> None:
    out.timeout_now.CopyFrom(pb.RaftTimeoutNow(term=message.term, last_index=message.last_index))


def _encode_read_index(out: pb.PeerMessage, message: raft_messages.ReadIndex) -> None:
    # `context` is a request id, which the reply echoes.
    out.read_index.CopyFrom(pb.RaftReadIndex(term=message.term, context=message.context))


def _encode_read_index_reply(out: pb.PeerMessage, message: raft_messages.ReadIndexReply) -> None:
    out.read_index_reply.CopyFrom(
        pb.RaftReadIndexReply(term=message.term, context=message.context, index=message.index)
    )


def _encode_forward(out: pb.PeerMessage, message: Forward) -> None:
    """Encode the client commands that a follower forwards to the leader.

    The follower uses a command's `seq` number to find the caller that waits for the result.
    """
    forward = out.forward
    forward.term = message.term
    # The incarnation is an id that changes whenever the sender restarts.
    forward.incarnation = message.incarnation
    forward.commands.extend(
        [
            pb.ForwardedCommand(seq=command.seq, kind=command.kind, payload=command.payload)
            for command in message.commands
        ]
    )


def _encode_lease_request(out: pb.PeerMessage, message: LeaseRequest) -> None:
    request = out.lease_ask
    request.term = message.term
    # `context` is a request id, which the reply echoes.
    request.context = message.context
    # `renew` holds the ids of the leases to renew.
    request.renew.extend(message.renew)
    request.look.extend(message.query)


def _encode_lease_reply(out: pb.PeerMessage, message: LeaseReply) -> None:
    reply = out.lease_answer
    reply.term = message.term
    reply.context = message.context
    reply.leases.extend(
        [
            pb.LeaseLeft(id=time_left.lease, remaining_ms=time_left.remaining_ms, granted_ms=time_left.granted_ms)
            for time_left in message.leases
        ]
    )


def _encode_hash_request(out: pb.PeerMessage, message: StateHashRequest) -> None:
    """Encode a request for the hash of a member's state as of log `index`. Members compare hashes to detect corruption.

    `round` is the id of the comparison, and `format` is the version of the hash format.
    """
    # A node of 0.11.0 heeds `is_disputed` only if `scrubs` is set.
    out.hash_ask.CopyFrom(pb.HashAsk(**asdict(message), scrubs=True))


def _encode_hash_reply(out: pb.PeerMessage, message: StateHashReply) -> None:
    out.hash_answer.CopyFrom(pb.HashAnswer(**asdict(message)))


def _encode_hash_verdict(out: pb.PeerMessage, message: StateHashVerdict) -> None:
    out.hash_verdict.CopyFrom(pb.HashVerdict(**asdict(message)))


def _encode_scrub_request(out: pb.PeerMessage, message: ScrubRequest) -> None:
    out.scrub_ask.CopyFrom(pb.ScrubAsk(index=message.index))


def _encode_trace_request(out: pb.PeerMessage, message: TraceRequest) -> None:
    """Encode a request for the times at which the leader proposed, synced and committed a forwarded command.

    `checksum` identifies the command.
    """
    out.trace_ask.CopyFrom(pb.TraceAsk(checksum=message.checksum))


def _encode_trace_reply(out: pb.PeerMessage, message: TraceReply) -> None:
    out.trace_answer.CopyFrom(pb.TraceAnswer(**asdict(message)))


_TO_WIRE: dict[type, Callable[..., None]] = {
    raft_messages.Append: _encode_append,
    raft_messages.AppendReply: _encode_append_reply,
    raft_messages.Heartbeat: _encode_heartbeat,
    raft_messages.HeartbeatReply: _encode_heartbeat_reply,
    raft_messages.PreVote: _encode_pre_vote,
    raft_messages.PreVoteReply: _encode_pre_vote_reply,
    raft_messages.Vote: _encode_vote,
    raft_messages.VoteReply: _encode_vote_reply,
    raft_messages.TimeoutNow: _encode_timeout_now,
    raft_messages.ReadIndex: _encode_read_index,
    raft_messages.ReadIndexReply: _encode_read_index_reply,
    Forward: _encode_forward,
    LeaseRequest: _encode_lease_request,
    LeaseReply: _encode_lease_reply,
    StateHashRequest: _encode_hash_request,
    StateHashReply: _encode_hash_reply,
    StateHashVerdict: _encode_hash_verdict,
    ScrubRequest: _encode_scrub_request,
    TraceRequest: _encode_trace_request,
    TraceReply: _encode_trace_reply,
}


def to_batch(messages: Sequence[PeerMessage]) -> pb.PeerBatch:
    """Convert a list of messages for one peer to a single protobuf batch."""
    batch = pb.PeerBatch()
    add = batch.messages.add
    for message in messages:
        _TO_WIRE[type(message)](add(), message)
    return batch


def _decode_append(proto: pb.RaftAppend) -> raft_messages.Append:
    entries = tuple(
        [
            Entry(entry.index, entry.term, _NORMAL if entry.kind == 0 else EntryKind(entry.kind), entry.data)
            for entry in proto.entries
        ]
    )
    return raft_messages.Append(proto.term, proto.prev_index, proto.prev_term, entries, proto.commit)


def _decode_forward(proto: pb.Forward) -> Forward:
    return Forward(
        proto.term,
        proto.incarnation,
        tuple([Command(command.seq, command.kind, command.payload) for command in proto.commands]),
    )


def _decode_lease_reply(proto: pb.LeaseAnswer) -> LeaseReply:
    leases = tuple(
        [LeaseTimeLeft(time_left.id, time_left.remaining_ms, time_left.granted_ms) for time_left in proto.leases]
    )
    return LeaseReply(proto.term, proto.context, leases)


def _decode_hash_reply(proto: pb.HashAnswer) -> StateHashReply:
    scrub = proto.scrub
    report = ScrubReport(
        scrub.index, scrub.digest, scrub.is_unsound, scrub.is_due, scrub.is_running, scrub.is_suspect, scrub.format
    )
    return StateHashReply(proto.term, proto.round, proto.index, proto.hash, report if proto.HasField("scrub") else None)


# Decoders, keyed by the name of the `oneof` field that is set in `pb.PeerMessage`. Each takes that field.
_FROM_WIRE: dict[str, Callable[[Any], PeerMessage]] = {
    "append": _decode_append,
    "append_reply": lambda proto: raft_messages.AppendReply(
        proto.term, proto.index, proto.rejected, proto.hint_index, proto.hint_term
    ),
    "heartbeat": lambda proto: raft_messages.Heartbeat(proto.term, proto.commit, proto.token, proto.verdict),
    "heartbeat_reply": lambda proto: raft_messages.HeartbeatReply(
        proto.term,
        proto.token,
        proto.eager,
        proto.disk_ticks,
        proto.space,
        proto.backlog_mib,
        proto.snapshot_mib,
        proto.data_mib,
    ),
    "pre_vote": lambda proto: raft_messages.PreVote(proto.term, proto.last_index, proto.last_term),
    "pre_vote_reply": lambda proto: raft_messages.PreVoteReply(
        proto.term, proto.granted, proto.commit, proto.commit_term, proto.disk_ticks
    ),
    "vote": lambda proto: raft_messages.Vote(proto.term, proto.last_index, proto.last_term, proto.transfer),
    "vote_reply": lambda proto: raft_messages.VoteReply(proto.term, proto.granted, proto.commit, proto.commit_term),
    "timeout_now": lambda proto: raft_messages.TimeoutNow(proto.term, proto.last_index),
    "read_index": lambda proto: raft_messages.ReadIndex(proto.term, proto.context),
    "read_index_reply": lambda proto: raft_messages.ReadIndexReply(proto.term, proto.context, proto.index),
    "forward": _decode_forward,
    "lease_ask": lambda proto: LeaseRequest(proto.term, proto.context, tuple(proto.renew), tuple(proto.look)),
    "lease_answer": _decode_lease_reply,
    "hash_ask": lambda proto: StateHashRequest(proto.term, proto.round, proto.index, proto.format, proto.is_disputed),
    "hash_answer": _decode_hash_reply,
    "hash_verdict": lambda proto: StateHashVerdict(
        proto.term, proto.index, proto.hash, proto.format, proto.round, _SENTENCES.get(proto.sentence, Sentence.SUSPECT)
    ),
    "scrub_ask": lambda proto: ScrubRequest(proto.index),
    "trace_ask": lambda proto: TraceRequest(proto.checksum),
    "trace_answer": lambda proto: TraceReply(proto.checksum, proto.proposed_us, proto.synced_us, proto.committed_us),
}


def from_batch(batch: pb.PeerBatch) -> list[PeerMessage]:
    """Return the messages of a batch, in order. Skip message types that this version does not know.

    Raises:
        ValueError: a log entry has an unknown kind. Unlike a message, a log entry cannot be skipped safely.
    """
    messages = []
    for message in batch.messages:
        kind = message.WhichOneof("kind")
        if kind in _FROM_WIRE:
            messages.append(_FROM_WIRE[kind](getattr(message, kind)))
    return messages


def size_hint(message: PeerMessage) -> int:
    """Estimate a message's size in bytes. The numbers are rough overheads per message and per list item."""
    if isinstance(message, raft_messages.Append):
        return 32 + sum([len(entry.data) + 16 for entry in message.entries])
    if isinstance(message, Forward):
        return 32 + sum([len(command.payload) + 16 for command in message.commands])
    if isinstance(message, LeaseRequest):
        return 32 + 10 * (len(message.renew) + len(message.query))
    if isinstance(message, LeaseReply):
        return 32 + 24 * len(message.leases)
    return 32


def conf_to_wire(conf: ConfState) -> pb.ConfState:
    # raftkv adds to etcd's fields:
    # - `joining` lists the learners that will be promoted automatically.
    # - `stores` has a record of each voter's data directory: its id (`store`), and its last log index when the record
    #   was made (`last`).
    # - `founders` lists the members that must take part in forming a new cluster.
    return pb.ConfState(
        voters=conf.voters,
        outgoing=conf.outgoing,
        learners=conf.learners,
        learners_next=conf.learners_next,
        auto_leave=conf.auto_leave,
        joining=conf.joining,
        stores=[
            pb.StoreRecord(node=record.node, store=record.directory, last=record.last) for record in conf.directories
        ],
        founders=conf.founders,
        copies=conf.copies_needed,
    )


def conf_from_wire(proto: pb.ConfState) -> ConfState:
    return ConfState(
        voters=tuple(proto.voters),
        outgoing=tuple(proto.outgoing),
        learners=tuple(proto.learners),
        learners_next=tuple(proto.learners_next),
        auto_leave=proto.auto_leave,
        joining=tuple(proto.joining),
        directories=tuple([DirectoryRecord(record.node, record.store, record.last) for record in proto.stores]),
        founders=tuple(proto.founders),
        copies_needed=proto.copies,
    )


def meta_to_wire(meta: SnapshotMeta) -> pb.SnapshotMeta:
    return pb.SnapshotMeta(index=meta.index, term=meta.term, conf=conf_to_wire(meta.conf))


def meta_from_wire(proto: pb.SnapshotMeta) -> SnapshotMeta:
    return SnapshotMeta(proto.index, proto.term, conf_from_wire(proto.conf))
