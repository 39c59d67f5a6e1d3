"""Converts the messages between nodes to protobuf and back.

The .proto keeps some names of the first release:

    ask, answer   a request and its reply
    look          asks for the time that leases have left
    eager         `wants_commit_notice`
    copies        `copies_needed`

The fields are described in `raftkv.raft.messages` and, for the membership, in `raftkv.raft.types`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import asdict

from raftkv._pb import raft_pb2 as pb
from raftkv.raft import messages as m
from raftkv.raft.types import ConfState, Entry, EntryKind, SnapshotMeta, StoreRecord
from raftkv.replica.effects import Forward
from raftkv.replica.effects import PeerMessage as ReplicaMessage
from raftkv.replica.leases.lessor import LeaseTimeLeft
from raftkv.replica.leases.requests import LeaseReply, LeaseRequest
from raftkv.server.corruption_check import StateHashReply, StateHashRequest, StateHashVerdict
from raftkv.server.tracing import TraceReply, TraceRequest
from raftkv.state.commands import Command

PeerMessage = (
    ReplicaMessage
    | LeaseRequest
    | LeaseReply
    | StateHashRequest
    | StateHashReply
    | StateHashVerdict
    | TraceRequest
    | TraceReply
)
"""Every message that one node sends to another on its stream. `pb.PeerMessage` is the protobuf form of each."""

_NORMAL = EntryKind.NORMAL  # nearly all entries have this kind, and `EntryKind(kind)` takes longer than a constant

# Each function up to `_TO_WIRE` fills in the protobuf form (`out`) of one kind of message. The functions after it
# read the protobuf form (`p`).


def _append(out: pb.PeerMessage, message: m.Append) -> None:
    append = out.append
    append.term = message.term
    append.prev_index = message.prev_index
    append.prev_term = message.prev_term
    append.commit = message.commit
    append.entries.extend([pb.RaftEntry(index=e.index, term=e.term, kind=e.kind, data=e.data) for e in message.entries])


def _append_reply(out: pb.PeerMessage, message: m.AppendReply) -> None:
    out.append_reply.CopyFrom(
        pb.RaftAppendReply(
            term=message.term,
            index=message.index,
            rejected=message.rejected,
            hint_index=message.hint_index,
            hint_term=message.hint_term,
        )
    )


def _heartbeat(out: pb.PeerMessage, message: m.Heartbeat) -> None:
    heartbeat = out.heartbeat
    heartbeat.term = message.term
    heartbeat.commit = message.commit
    heartbeat.token = message.token


def _heartbeat_reply(out: pb.PeerMessage, message: m.HeartbeatReply) -> None:
    out.heartbeat_reply.term = message.term
    out.heartbeat_reply.token = message.token
    if message.wants_commit_notice:
        out.heartbeat_reply.eager = True
    if message.disk_ticks:
        out.heartbeat_reply.disk_ticks = message.disk_ticks


def _pre_vote(out: pb.PeerMessage, message: m.PreVote) -> None:
    out.pre_vote.CopyFrom(pb.RaftPreVote(term=message.term, last_index=message.last_index, last_term=message.last_term))


def _pre_vote_reply(out: pb.PeerMessage, message: m.PreVoteReply) -> None:
    out.pre_vote_reply.CopyFrom(
        pb.RaftPreVoteReply(
            term=message.term,
            granted=message.granted,
            commit=message.commit,
            commit_term=message.commit_term,
            disk_ticks=message.disk_ticks,
        )
    )


def _vote(out: pb.PeerMessage, message: m.Vote) -> None:
    out.vote.CopyFrom(
        pb.RaftVote(
            term=message.term,
            last_index=message.last_index,
            last_term=message.last_term,
            transfer=message.transfer,
        )
    )


def _vote_reply(out: pb.PeerMessage, message: m.VoteReply) -> None:
    out.vote_reply.CopyFrom(
        pb.RaftVoteReply(
            term=message.term, granted=message.granted, commit=message.commit, commit_term=message.commit_term
        )
    )


def _timeout_now(out: pb.PeerMessage, message: m.TimeoutNow) -> None:
    out.timeout_now.CopyFrom(pb.RaftTimeoutNow(term=message.term, last_index=message.last_index))


def _read_index(out: pb.PeerMessage, message: m.ReadIndex) -> None:
    out.read_index.CopyFrom(pb.RaftReadIndex(term=message.term, context=message.context))


def _read_index_reply(out: pb.PeerMessage, message: m.ReadIndexReply) -> None:
    out.read_index_reply.CopyFrom(
        pb.RaftReadIndexReply(term=message.term, context=message.context, index=message.index)
    )


def _forward(out: pb.PeerMessage, message: Forward) -> None:
    forward = out.forward
    forward.term = message.term
    forward.incarnation = message.incarnation
    forward.commands.extend([pb.ForwardedCommand(seq=c.seq, kind=c.kind, payload=c.payload) for c in message.commands])


def _lease_request(out: pb.PeerMessage, message: LeaseRequest) -> None:
    ask = out.lease_ask
    ask.term = message.term
    ask.context = message.context
    ask.renew.extend(message.renew)
    ask.look.extend(message.query)


def _lease_reply(out: pb.PeerMessage, message: LeaseReply) -> None:
    answer = out.lease_answer
    answer.term = message.term
    answer.context = message.context
    answer.leases.extend(
        [
            pb.LeaseLeft(id=left.lease, remaining_ms=left.remaining_ms, granted_ms=left.granted_ms)
            for left in message.leases
        ]
    )


def _hash_request(out: pb.PeerMessage, message: StateHashRequest) -> None:
    out.hash_ask.CopyFrom(
        pb.HashAsk(term=message.term, round=message.round, index=message.index, format=message.format)
    )


def _hash_reply(out: pb.PeerMessage, message: StateHashReply) -> None:
    out.hash_answer.CopyFrom(
        pb.HashAnswer(term=message.term, round=message.round, index=message.index, hash=message.hash)
    )


def _hash_verdict(out: pb.PeerMessage, message: StateHashVerdict) -> None:
    out.hash_verdict.CopyFrom(
        pb.HashVerdict(term=message.term, index=message.index, hash=message.hash, format=message.format)
    )


def _trace_request(out: pb.PeerMessage, message: TraceRequest) -> None:
    out.trace_ask.CopyFrom(pb.TraceAsk(checksum=message.checksum))


def _trace_reply(out: pb.PeerMessage, message: TraceReply) -> None:
    out.trace_answer.CopyFrom(pb.TraceAnswer(**asdict(message)))


_TO_WIRE: dict[type, Callable[..., None]] = {
    m.Append: _append,
    m.AppendReply: _append_reply,
    m.Heartbeat: _heartbeat,
    m.HeartbeatReply: _heartbeat_reply,
    m.PreVote: _pre_vote,
    m.PreVoteReply: _pre_vote_reply,
    m.Vote: _vote,
    m.VoteReply: _vote_reply,
    m.TimeoutNow: _timeout_now,
    m.ReadIndex: _read_index,
    m.ReadIndexReply: _read_index_reply,
    Forward: _forward,
    LeaseRequest: _lease_request,
    LeaseReply: _lease_reply,
    StateHashRequest: _hash_request,
    StateHashReply: _hash_reply,
    StateHashVerdict: _hash_verdict,
    TraceRequest: _trace_request,
    TraceReply: _trace_reply,
}


def to_batch(messages: Sequence[PeerMessage]) -> pb.PeerBatch:
    """All messages that go to a peer now, as one message on its stream."""
    batch = pb.PeerBatch()
    add = batch.messages.add
    for message in messages:
        _TO_WIRE[type(message)](add(), message)
    return batch


def _from_append(p: pb.RaftAppend) -> m.Append:
    entries = tuple([Entry(e.index, e.term, _NORMAL if e.kind == 0 else EntryKind(e.kind), e.data) for e in p.entries])
    return m.Append(p.term, p.prev_index, p.prev_term, entries, p.commit)


def _from_forward(p: pb.Forward) -> Forward:
    return Forward(p.term, p.incarnation, tuple([Command(c.seq, c.kind, c.payload) for c in p.commands]))


def _from_lease_reply(p: pb.LeaseAnswer) -> LeaseReply:
    leases = tuple([LeaseTimeLeft(left.id, left.remaining_ms, left.granted_ms) for left in p.leases])
    return LeaseReply(p.term, p.context, leases)


# By the field of `pb.PeerMessage` that is set.
_FROM_WIRE: dict[str, Callable[[pb.PeerMessage], PeerMessage]] = {
    "append": lambda p: _from_append(p.append),
    "append_reply": lambda p: m.AppendReply(
        p.append_reply.term,
        p.append_reply.index,
        p.append_reply.rejected,
        p.append_reply.hint_index,
        p.append_reply.hint_term,
    ),
    "heartbeat": lambda p: m.Heartbeat(p.heartbeat.term, p.heartbeat.commit, p.heartbeat.token),
    "heartbeat_reply": lambda p: m.HeartbeatReply(
        p.heartbeat_reply.term, p.heartbeat_reply.token, p.heartbeat_reply.eager, p.heartbeat_reply.disk_ticks
    ),
    "pre_vote": lambda p: m.PreVote(p.pre_vote.term, p.pre_vote.last_index, p.pre_vote.last_term),
    "pre_vote_reply": lambda p: m.PreVoteReply(
        p.pre_vote_reply.term,
        p.pre_vote_reply.granted,
        p.pre_vote_reply.commit,
        p.pre_vote_reply.commit_term,
        p.pre_vote_reply.disk_ticks,
    ),
    "vote": lambda p: m.Vote(p.vote.term, p.vote.last_index, p.vote.last_term, p.vote.transfer),
    "vote_reply": lambda p: m.VoteReply(
        p.vote_reply.term, p.vote_reply.granted, p.vote_reply.commit, p.vote_reply.commit_term
    ),
    "timeout_now": lambda p: m.TimeoutNow(p.timeout_now.term, p.timeout_now.last_index),
    "read_index": lambda p: m.ReadIndex(p.read_index.term, p.read_index.context),
    "read_index_reply": lambda p: m.ReadIndexReply(
        p.read_index_reply.term, p.read_index_reply.context, p.read_index_reply.index
    ),
    "forward": lambda p: _from_forward(p.forward),
    "lease_ask": lambda p: LeaseRequest(
        p.lease_ask.term, p.lease_ask.context, tuple(p.lease_ask.renew), tuple(p.lease_ask.look)
    ),
    "lease_answer": lambda p: _from_lease_reply(p.lease_answer),
    "hash_ask": lambda p: StateHashRequest(p.hash_ask.term, p.hash_ask.round, p.hash_ask.index, p.hash_ask.format),
    "hash_answer": lambda p: StateHashReply(
        p.hash_answer.term, p.hash_answer.round, p.hash_answer.index, p.hash_answer.hash
    ),
    "hash_verdict": lambda p: StateHashVerdict(
        p.hash_verdict.term, p.hash_verdict.index, p.hash_verdict.hash, p.hash_verdict.format
    ),
    "trace_ask": lambda p: TraceRequest(p.trace_ask.checksum),
    "trace_answer": lambda p: TraceReply(
        p.trace_answer.checksum, p.trace_answer.proposed_us, p.trace_answer.synced_us, p.trace_answer.committed_us
    ),
}


def from_batch(batch: pb.PeerBatch) -> list[PeerMessage]:
    """The messages of one batch, in order. Messages of a kind that this version does not know are left out.

    Raises:
        ValueError: a log entry has a kind that this version does not know. An entry must not be left out.
    """
    messages = []
    for message in batch.messages:
        kind = message.WhichOneof("kind")
        convert = _FROM_WIRE.get(kind) if kind else None
        if convert is not None:
            messages.append(convert(message))
    return messages


def size_hint(message: PeerMessage) -> int:
    """The approximate size of a message in bytes: its data, and a constant for all other fields."""
    if isinstance(message, m.Append):
        return 32 + sum([len(entry.data) + 16 for entry in message.entries])
    if isinstance(message, Forward):
        return 32 + sum([len(command.payload) + 16 for command in message.commands])
    if isinstance(message, LeaseRequest):
        return 32 + 10 * (len(message.renew) + len(message.query))
    if isinstance(message, LeaseReply):
        return 32 + 24 * len(message.leases)
    return 32


def conf_to_wire(conf: ConfState) -> pb.ConfState:
    return pb.ConfState(
        voters=conf.voters,
        outgoing=conf.outgoing,
        learners=conf.learners,
        learners_next=conf.learners_next,
        auto_leave=conf.auto_leave,
        joining=conf.joining,
        stores=[pb.StoreRecord(node=record.node, store=record.store, last=record.last) for record in conf.stores],
        founders=conf.founders,
        copies=conf.copies_needed,
    )


def conf_from_wire(p: pb.ConfState) -> ConfState:
    return ConfState(
        voters=tuple(p.voters),
        outgoing=tuple(p.outgoing),
        learners=tuple(p.learners),
        learners_next=tuple(p.learners_next),
        auto_leave=p.auto_leave,
        joining=tuple(p.joining),
        stores=tuple([StoreRecord(record.node, record.store, record.last) for record in p.stores]),
        founders=tuple(p.founders),
        copies_needed=p.copies,
    )


def meta_to_wire(meta: SnapshotMeta) -> pb.SnapshotMeta:
    return pb.SnapshotMeta(index=meta.index, term=meta.term, conf=conf_to_wire(meta.conf))


def meta_from_wire(p: pb.SnapshotMeta) -> SnapshotMeta:
    return SnapshotMeta(p.index, p.term, conf_from_wire(p.conf))
