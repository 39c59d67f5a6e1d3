"""Log replication: appends, heartbeats, and the commit index.

Appends are built only when the code that drives Raft fetches its next batch of work (a Ready). Until then,
`raft.append_due` only notes that there is something to send. So all proposals since the previous Ready travel in one
message, and all followers with the same `next` index share one message object.

To save work, the leader may send an entry to a minimal majority first and skip the other followers for a tick. This is
*thrifty replication*, and `raft.thrifty` selects the followers.

A follower whose data directory was replaced may lack entries that it has acknowledged. The `directories` module
therefore ignores the acknowledgements of such a follower.

Each heartbeat round has a sequence number, its *token*. A heartbeat with token 0 is a *commit notice*, which only
announces the commit index and needs no reply.

See: Ongaro 3.5, 3.6, 10.2.2; docs/internals/invariants.md for R2, R8, R9 and R15.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from raftkv.raft import directories, quiet, transfer
from raftkv.raft.log import entry_bytes
from raftkv.raft.messages import Append, AppendReply, Heartbeat, HeartbeatReply
from raftkv.raft.progress import Progress, ProgressState
from raftkv.raft.types import Entry, Index, NodeId, Role

if TYPE_CHECKING:
    from raftkv.raft.core import Raft

# Caches the appends of one broadcast for reuse across followers: (next index, byte limit) -> (append, size in bytes).
_AppendCache = dict[tuple[Index, int], tuple[Append, int]]


REJECTIONS_OF_ACKED_MAX = 3
"""A follower may reject entries that it has already acknowledged. A few such rejections may be delayed messages.
This many in a row mean that the follower has lost the entries."""


# The leader's side.


def broadcast_append(raft: Raft) -> None:
    """Send followers the entries they lack, within the in-flight limits. `raft.thrifty` may skip some followers."""
    raft.append_due = False
    append_cache: _AppendCache = {}
    log = raft.log
    target_peers = raft.thrifty.append_targets()
    for peer, progress in raft.progress.items():
        # If `target_peers` is None, the append goes to all followers.
        may_skip = target_peers is not None and peer not in target_peers
        if may_skip and progress.next > raft.thrifty.last_index_sent_to_all:
            # This follower lacks only entries that were appended after the last broadcast to all followers. So it is
            # not catching up, and can get those entries later.
            continue
        while progress.next <= log.last and not progress.paused:
            is_in_memory = log.in_memory(progress.next)
            if not send_append(raft, peer, progress, shared=append_cache) or not is_in_memory:
                # Old entries are read from disk. Send only one such append per acknowledgement, or a lagging follower
                # would block the event loop.
                break


def send_append(
    raft: Raft, peer: NodeId, progress: Progress, *, even_empty: bool = False, shared: _AppendCache | None = None
) -> bool:
    """Send one append, or a snapshot if the follower needs compacted entries. Return whether anything was sent.

    Args:
        raft: the leader.
        peer: the follower.
        progress: the follower's progress.
        even_empty: send an append even if there are no entries to send.
        shared: the cache of appends already built in the current broadcast.
    """
    if progress.paused or progress.state is ProgressState.SNAPSHOT:
        return False
    if progress.next == 1 and progress.directory.id in raft.directories_needing_snapshot:
        # The peer's data directory lacks the cluster's initial membership. No log entry holds that membership, so the
        # peer needs a snapshot.
        return _send_snapshot(raft, peer, progress)
    log = raft.log
    config = raft.config
    inflights = progress.inflights
    assert progress.match < progress.next <= log.last + 1  # R15
    if inflights.full or peer in raft.room.left_out:
        # The in-flight window or the follower's disk is full, so only an empty append is allowed.
        bytes_max = 0
    else:
        bytes_max = min(config.append_bytes_max, config.inflight_bytes_max - inflights.bytes)
    append, size = shared.get((progress.next, bytes_max), (None, 0)) if shared is not None else (None, 0)
    if append is None:
        prev_index = progress.next - 1
        prev_term = log.term(prev_index)
        entries: tuple[Entry, ...] | None = log.slice(progress.next, log.last + 1, bytes_max) if bytes_max else ()
        if prev_term is None or entries is None:
            return _send_snapshot(raft, peer, progress)
        if not entries and not even_empty:
            return False
        size = sum(map(entry_bytes, entries))
        append = Append(raft.term, prev_index, prev_term, entries, log.commit)
        if shared is not None:
            shared[progress.next, bytes_max] = (append, size)
    last = append.prev_index + len(append.entries)
    progress.record_sent(last, size)
    if progress.state is ProgressState.REPLICATE:
        progress.commit_sent = max(progress.commit_sent, min(append.commit, last))
    raft.send(peer, append)
    return True


def _send_snapshot(raft: Raft, peer: NodeId, progress: Progress) -> bool:
    return peer not in raft.room.left_out and request_snapshot(raft, peer, progress, raft.log.first - 1)


def request_snapshot(raft: Raft, peer: NodeId, progress: Progress, index_min: Index) -> bool:
    """Request a snapshot transfer to `peer` in the next Ready. Return whether the transfer was requested."""
    if raft.now - progress.last_reply_tick >= raft.config.election_ticks:
        return False  # the follower is unresponsive
    # The snapshot must include the latest conf change. An older snapshot might not list this follower as a member.
    index = max(index_min, raft.conf_history.latest_index)
    progress.become_snapshot(index)
    raft.ready_builder.send_snapshots.append((peer, index))
    raft.event("snapshot_needed", peer=peer)
    return True


def broadcast_heartbeat(raft: Raft, *, to_all: bool) -> None:
    """Start a heartbeat round with a new sequence number. The replies also confirm the waiting linearizable reads.

    Args:
        to_all: send to all followers, to keep them from campaigning. If False, the round only confirms reads, so it
            goes only to the voters that `raft.thrifty` selects.
    """
    if to_all and raft.config.quiet_heartbeats and quiet.replace_round(raft):
        return
    raft.heartbeat_token += 1
    target_peers = None if to_all else raft.thrifty.heartbeat_targets()
    for peer, progress in raft.progress.items():
        if target_peers is not None and peer not in target_peers:
            continue
        if to_all or raft.conf.is_voter(peer):
            # Cap the commit index at `match`, because the follower's log is known to equal ours only up to there (R9).
            commit = min(progress.match, raft.log.commit)
            progress.commit_sent = max(progress.commit_sent, commit)
            raft.send(peer, Heartbeat(raft.term, commit, raft.heartbeat_token, raft.room.verdict_for(peer)))
    raft.reads.begin_round(raft.heartbeat_token)


def notify_commit(raft: Raft, peers: Iterable[NodeId]) -> None:
    """Send the commit index to those `peers` that lack it. A lagging follower is notified once it has caught up."""
    for peer in peers:
        progress = raft.progress.get(peer)
        if progress is not None:
            # `_send_commit_notice` resets this field to 0 once it has announced this commit index to the follower.
            progress.commit_to_announce = raft.log.commit
            _send_commit_notice(raft, peer, progress)


def _send_commit_notice(raft: Raft, peer: NodeId, progress: Progress) -> None:
    """Send the commit index to a follower, capped at the last entry that was sent to that follower."""
    # The announced index may cover entries that are still in flight. Those entries normally arrive before this notice,
    # because they were sent earlier. If they were lost, the follower rejects the notice (see `on_heartbeat`).
    last_sent_index = progress.next - 1 if progress.state is ProgressState.REPLICATE else progress.match
    commit = min(last_sent_index, raft.log.commit)
    if commit >= progress.commit_to_announce:
        progress.commit_to_announce = 0
    if commit > progress.commit_sent:
        progress.commit_sent = commit
        raft.send(peer, Heartbeat(raft.term, commit, token=0))


def maybe_commit(raft: Raft) -> bool:
    """Advance the commit index to the last entry that a majority has on disk. Return whether it advanced."""
    log = raft.log
    matches = {peer: progress.match for peer, progress in raft.progress.items()}
    # The leader's own match index is `log.stable`, the last entry that is durable on its disk.
    index = directories.value_reached_by_quorum(raft, log.stable, matches)
    # `copies_needed` is set only in a new cluster that has a single voter so far. An entry then commits only when that
    # many nodes have it, counting learners, so that the entry does not depend on one disk.
    if raft.conf.copies_needed:
        highest_matches = sorted([log.stable, *matches.values()], reverse=True)[: raft.conf.copies_needed]
        index = min(index, highest_matches[-1]) if len(highest_matches) == raft.conf.copies_needed else 0
    # An entry of an earlier term can be overwritten even though a majority has it (Ongaro 3.6.2). So the leader commits
    # only up to an entry of its own term, which commits all earlier entries too.
    if index <= log.commit or index < raft.term_start_index:
        return False
    assert log.term(index) == raft.term, (
        f"cannot commit entry {index} of term {log.term(index)} in term {raft.term}"
    )  # R8
    log.commit_to(index)
    raft.thrifty.commit_advanced()
    # Each item holds the last index and the size in bytes of one proposal.
    uncommitted = raft.uncommitted
    while uncommitted and uncommitted[0][0] <= index:
        _, size = uncommitted.popleft()
        raft.uncommitted_bytes -= size
    return True


def on_append_reply(raft: Raft, sender: NodeId, message: AppendReply) -> None:
    """Handle a follower's acknowledgement or rejection of an append."""
    # The result is None unless this node leads and `sender` is a member.
    progress = directories.progress_of_sender(raft, sender)
    if progress is None:
        return
    log = raft.log
    progress.last_reply_tick = raft.now
    if message.rejected:
        match_hint = message.hint_index
        if message.hint_term > 0:
            # None of the follower's entries up to `hint_index` has a term above `hint_term`. So our entries with higher
            # terms cannot match, and we skip them (fast backtracking).
            match_hint, _ = log.find_conflict_by_term(match_hint, message.hint_term)
        if progress.record_rejected(message.index, match_hint):
            send_append(raft, sender, progress, even_empty=True)
        elif progress.rejections_of_acked >= REJECTIONS_OF_ACKED_MAX:
            # Acknowledged entries are gone, perhaps because the follower was restored from an old copy. Resend them.
            directories.reset_progress(raft, sender, progress.directory)
        return
    if not 0 <= message.index <= log.last:
        detail = f"acknowledges index {message.index}, but the log ends at {log.last}"
        raft.event("commit_conflict", peer=sender, detail=detail)
        return
    match_advanced = progress.record_accepted(message.index)
    if match_advanced or (progress.match == message.index and progress.state is ProgressState.PROBE):
        progress.acked_since_heartbeat = True
        if progress.state is ProgressState.PROBE or (
            progress.state is ProgressState.SNAPSHOT and progress.match + 1 >= log.first
        ):
            progress.become_replicate()
            # The sender may be the previous leader. If so, the adaptive election timeout records how long the sender
            # was silent.
            raft.learned_timeout.node_heard(sender)
        if message.index > log.commit:
            maybe_commit(raft)
        if progress.commit_to_announce:
            _send_commit_notice(raft, sender, progress)
        if progress.next <= log.last:
            raft.append_due = True
        if sender == raft.lead_transferee:
            transfer.on_target_reply(raft)


def on_heartbeat_reply(raft: Raft, sender: NodeId, message: HeartbeatReply) -> None:
    """Handle a follower's heartbeat reply or its request for commit notices."""
    progress = directories.progress_of_sender(raft, sender)
    if progress is None:
        return
    progress.last_reply_tick = raft.now
    progress.wants_commit_notice = message.wants_commit_notice
    raft.room.record_peer(sender, message)
    if message.wants_commit_notice and not message.token:
        # The sequence number (`token`) is 0, so this message is not a response to a heartbeat. The follower sent it
        # because one of its clients, such as a watcher, has just started waiting for commits.
        raft.thrifty.include_in_next_append(sender)
        notify_commit(raft, (sender,))
        return
    # `disk_ticks` is the follower's disk write latency.
    raft.disk_latencies.record_peer(sender, message.disk_ticks)
    if progress.acked_token < message.token <= raft.heartbeat_token:
        progress.acked_token = message.token
        raft.reads.confirm_rounds()
        if sender == raft.lead_transferee:
            transfer.on_target_reply(raft)
    if progress.state is ProgressState.SNAPSHOT:
        return
    acked_recently, progress.acked_since_heartbeat = progress.acked_since_heartbeat, False
    if progress.state is ProgressState.PROBE or (not acked_recently and progress.match < raft.log.last):
        # The follower lacks entries and has acknowledged none since its last heartbeat reply. An append or its
        # acknowledgement may be lost, so send the entries again.
        progress.paused = False
        send_append(raft, sender, progress, even_empty=True)


def snapshot_sent(raft: Raft, peer: NodeId, index: Index, *, ok: bool) -> None:
    """Go back to probing `peer` after a snapshot transfer has succeeded or failed."""
    progress = raft.progress.get(peer)
    if progress is None or progress.state is not ProgressState.SNAPSHOT:
        return
    progress.pending_snapshot = min(index, raft.log.last) if ok else 0
    progress.become_probe()
    # Send nothing until the follower reports that it has installed the snapshot, or answers a heartbeat.
    progress.paused = True


# The follower's side. `raft.verified_index` is the last index at which the follower knows that its log matches the
# leader's.


def on_append(raft: Raft, sender: NodeId, message: Append) -> None:
    """Append the leader's entries if the logs match at `prev_index`, and reply."""
    # `accept_leader` returns False if this term already has a different leader.
    if not raft.accept_leader(sender):
        return
    log = raft.log
    prev_index = message.prev_index
    if prev_index == 0 and not raft.conf.members():
        # This node lacks the initial membership, which no log entry holds, so it ignores the append. The leader sends a
        # snapshot instead, once a reply has told the leader which data directory this node uses.
        return
    if prev_index <= log.commit and _contradicts_commit(raft, message):
        raft.event("commit_conflict", peer=sender, detail=f"the leader lacks entries up to {log.commit}")
        return
    if prev_index < log.commit:
        # This is an old message. Committed entries are the same on all nodes, so they can be acknowledged.
        reply_append(raft, sender, log.commit)
        return
    if not log.matches(prev_index, message.prev_term):
        hint, hint_term = log.find_conflict_by_term(prev_index, message.prev_term)
        raft.send(sender, AppendReply(raft.term, prev_index, rejected=True, hint_index=hint, hint_term=hint_term))
        return
    problem = _describe_invalid_entries(message)
    if problem:
        raft.report_ignored(sender, problem)
        return
    entries = message.entries
    if prev_index != log.last:
        # Skip the entries that this log already has.
        start = 0
        while start < len(entries) and log.matches(entries[start].index, entries[start].term):
            start += 1
        entries = entries[start:]
        if entries and entries[0].index <= log.last:
            # A leader never overwrites its own log (R2).
            assert raft.role is Role.FOLLOWER
            log.truncate(entries[0].index)
            raft.verified_index = min(raft.verified_index, log.last)
    if entries:
        log.append(entries)
    last = prev_index + len(message.entries)
    raft.verified_index = max(raft.verified_index, last)
    if message.commit > log.commit:
        # Commit only the entries that this append has verified (R9).
        log.commit_to(min(message.commit, last))
    reply_append(raft, sender, last)


def _contradicts_commit(raft: Raft, message: Append) -> bool:
    """Return whether the leader's log differs from this node's committed entries. `prev_index` must be committed."""
    log = raft.log
    count = min(len(message.entries), log.commit - message.prev_index)
    index = message.prev_index + count
    term = message.entries[count - 1].term if count else message.prev_term
    own_term = log.term(index)
    # If the entry is compacted, its term is unknown. But terms never decrease, so that term cannot exceed the term of
    # the last compacted entry.
    return term > (log.term(log.first - 1) or 0) if own_term is None else term != own_term


def _describe_invalid_entries(message: Append) -> str:
    """Return a description of why the entries in `message` are invalid, or "" if they are valid."""
    index = message.prev_index
    term = message.prev_term
    for entry in message.entries:
        index += 1
        if entry.index != index or not term <= entry.term <= message.term:
            return f"expected index {index} in terms {term} to {message.term}, got entry {entry.term}/{entry.index}"
        term = entry.term
    return ""


def reply_append(raft: Raft, leader: NodeId, index: Index) -> None:
    """Acknowledge all entries up to `index`, once they are durable."""
    reply = AppendReply(raft.term, index)
    if index <= raft.log.stable:
        raft.send(leader, reply)
    else:
        raft.send_when_durable(leader, reply)


def on_heartbeat(raft: Raft, sender: NodeId, message: Heartbeat) -> None:
    """Adopt the leader's commit index, capped at `raft.verified_index`, and reply."""
    if not raft.accept_leader(sender):
        return
    log = raft.log
    if message.commit > log.commit:
        log.commit_to(max(min(message.commit, raft.verified_index), log.commit))
        if message.commit > raft.verified_index:
            # An append was lost, or this node has restarted and forgotten how far the logs match. Reject the heartbeat,
            # so that the leader probes our log again.
            hint, hint_term = log.find_conflict_by_term(min(message.commit, log.last), raft.term)
            raft.send(
                sender, AppendReply(raft.term, message.commit, rejected=True, hint_index=hint, hint_term=hint_term)
            )
    if message.token:
        raft.room.verdict = message.verdict
        raft.send(sender, raft.room.heartbeat_reply(message.token))
