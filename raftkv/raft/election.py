"""Leader election: detecting a failed leader, campaigning, and voting.

    From             To             When
    FOLLOWER         PRE_CANDIDATE  the leader is silent, campaigns itself, or is known to be dead
    FOLLOWER         CANDIDATE      the leader sends `TimeoutNow`
    PRE_CANDIDATE    CANDIDATE      a majority would vote for the node
    CANDIDATE        LEADER         a majority has voted for the node
    (PRE_)CANDIDATE  FOLLOWER       the voters refuse, or the node hears from a leader
    LEADER           FOLLOWER       the node sees a later term, hears from no quorum, has a stalled disk, or is removed

The leader is *known to be dead* if there is proof, such as a refused connection. Voters with such proof do not wait for
the election timeout. They campaign one after another, and a voter's position in that order is its *rank*.

A vote counts only once it is durable. This also applies to a candidate's vote for itself.

Normally, a vote counts only if it comes from the voter's registered data directory. A copy of a
data directory gets a new id, so the copy is not registered. A vote from a copy counts only in a *cloned-cluster
election*: an election in which all voters vote for the same candidate (see the `directories` module). While a message
is being handled, `raft.sender_directory` is the data directory of its sender.

A follower's *learned timeout* is an election timeout that adapts to the gaps between the leader's messages.

See: Ongaro 3.4, 3.6.1, 3.10, 6.2, 9.6.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftkv.raft import directories
from raftkv.raft.disk_latencies import SLOW_WRITE_TICKS
from raftkv.raft.messages import PreVote, PreVoteReply, TimeoutNow, Vote, VoteReply
from raftkv.raft.quorum import VoteResult
from raftkv.raft.types import ConfState, DirectoryIdentity, Index, NodeId, Role, Term

if TYPE_CHECKING:
    from raftkv.raft.core import Raft

# These are the reasons for a campaign, which `raft.event` reports to the server.
#
# The election timeout expired.
TIMEOUT = "timeout"
# The leader's process is known to be dead.
LEADER_DEAD = "evidence"
# The leader sent `TimeoutNow`.
TRANSFER = "transfer"
# `Raft.campaign` was called.
REQUESTED = "requested"


class IgnoredPreVote(NamedTuple):
    """A pre-vote request that this node ignored because it had a live leader."""

    tick: int
    """The tick at which the request arrived."""
    request: PreVote
    directory: DirectoryIdentity
    """The identity of the sender's data directory."""


class Candidacy:
    """The election state of a node, from losing its leader until a new leader is known."""

    __slots__ = (
        "attempts",
        "campaign_delay",
        "directories",
        "ignored_pre_votes",
        "leader_is_dead",
        "postponed_last_index",
        "postponed_reason",
        "pre_vote_retry_ticks",
        "reason",
        "skipped_terms",
        "uncommitted_conf",
        "votes",
    )

    def __init__(self) -> None:
        # The replies in the current campaign. This is empty unless the node is a candidate or pre-candidate.
        self.votes: dict[NodeId, bool] = {}
        # The data directory of each voter that replied.
        self.directories: dict[NodeId, DirectoryIdentity] = {}
        # The reason for the current campaign: TIMEOUT, LEADER_DEAD, TRANSFER or REQUESTED.
        self.reason = ""
        # If our log has an uncommitted conf change that registers a new data directory, this is the resulting conf
        # state. Other nodes may already know that the change is committed, so we must win a majority under this conf
        # state too.
        self.uncommitted_conf: ConfState | None = None
        # The number of elections started since a leader was last known.
        self.attempts = 0
        # True if this election raised the term by `TERM_INCREMENT_FOR_COPY`.
        self.skipped_terms = False
        # True if the last leader is known to be dead. A failed campaign is then retried quickly.
        self.leader_is_dead = False
        # The number of ticks until a scheduled campaign, or -1 if none is scheduled.
        self.campaign_delay = -1
        # The number of ticks until pre-votes are requested again.
        self.pre_vote_retry_ticks = 0
        # A campaign is postponed while a committed conf change is not applied yet. This is the `reason` of the
        # postponed campaign, or "" if no campaign is postponed.
        self.postponed_reason = ""
        # The last log index when the campaign was postponed.
        self.postponed_last_index: Index = 0
        # The latest ignored pre-vote request from each sender.
        self.ignored_pre_votes: dict[NodeId, IgnoredPreVote] = {}

    def record_vote(self, voter: NodeId, directory: DirectoryIdentity, granted: bool) -> None:
        """Record a voter's reply, and the data directory from which the reply came."""
        self.votes[voter] = granted
        self.directories[voter] = directory

    def clear(self) -> None:
        """Reset the state, after finding a leader or voting for another candidate."""
        self.votes.clear()
        self.attempts = 0
        self.leader_is_dead = False
        self.campaign_delay = -1
        self.postponed_reason = ""
        self.ignored_pre_votes.clear()


def promotable(raft: Raft) -> bool:
    """Return whether this node may become leader."""
    return (
        raft.conf.is_voter(raft.node_id)
        and raft.log.snapshot_to_install is None
        and not raft.is_barred
        and (raft.log.last_term, raft.log.last) >= raft.commit_floor
        # This node must use the data directory that the membership lists for it, or a copy of that directory.
        and (raft.on_record or directories.is_recorded_or_copy(raft, raft.node_id, raft.directory))
    )


def campaign(raft: Raft, reason: str) -> None:
    """Start a campaign. It begins with a pre-vote, except in a leadership transfer or if pre-votes are disabled.

    Args:
        raft: the campaigning node.
        reason: TIMEOUT, LEADER_DEAD, TRANSFER or REQUESTED.
    """
    if raft.role is Role.LEADER or not promotable(raft) or raft.disk_stalled:
        return
    log = raft.log
    if log.has_conf_change(log.applied + 1, log.commit + 1):
        # A committed conf change is not applied yet, so we would count votes against an outdated set of voters.
        raft.candidacy.postponed_reason = reason
        raft.candidacy.postponed_last_index = log.last
        return
    raft.candidacy.postponed_reason = ""
    raft.candidacy.reason = reason
    raft.candidacy.uncommitted_conf = directories.uncommitted_conf(raft)
    # A node with a copied data directory needs every vote to win. So it asks for pre-votes first, even if they are
    # disabled.
    if reason == TRANSFER or (raft.on_record and not raft.config.pre_vote):
        _start_election(raft)
        return
    raft.become_pre_candidate()
    raft.event("pre_campaign", detail=reason)
    raft.candidacy.pre_vote_retry_ticks = raft.config.pre_vote_resend_ticks
    raft.candidacy.record_vote(raft.node_id, raft.directory, granted=True)
    if not _decide_pre_vote(raft):
        _request_pre_votes(raft)


def resume_campaign(raft: Raft) -> None:
    """Retry a postponed campaign after more entries have been applied."""
    candidacy = raft.candidacy
    if candidacy.postponed_reason == TRANSFER and candidacy.postponed_last_index != raft.log.last:
        # The postponed campaign belongs to a leadership transfer, and our log has changed since then. A leader appends
        # nothing during a transfer, so the leader must have aborted the transfer (see `on_timeout_now`).
        candidacy.postponed_reason = ""
    else:
        campaign(raft, candidacy.postponed_reason)


def _request_pre_votes(raft: Raft) -> None:
    request = PreVote(raft.term + 1, raft.log.last, raft.log.last_term)
    for voter in _other_voters(raft):
        if not raft.candidacy.votes.get(voter):
            raft.send(voter, request)


def _other_voters(raft: Raft) -> list[NodeId]:
    # `outgoing` holds the old voters of a joint configuration.
    return sorted({*raft.conf.voters, *raft.conf.outgoing} - {raft.node_id})


def _decide_pre_vote(raft: Raft) -> bool:
    """Start the election if the pre-vote is won, or step down if it is lost. Return whether it was won."""
    result, cloned_election = directories.vote_result(raft)
    if result is VoteResult.WON:
        _start_election(raft, cloned_election=cloned_election)
        return True
    if result is VoteResult.LOST:
        raft.become_follower(raft.term, leader=0, why="pre-vote refused")
    return False


def _start_election(raft: Raft, *, cloned_election: bool = False) -> None:
    """Raise the term and request votes; the requests are sent once our own vote is durable."""
    raft.become_candidate(cloned_election=cloned_election)
    # A split vote elects nobody, so retry sooner than after a full election timeout. The wait doubles with each
    # attempt, so that voters with slow disks have time to answer.
    # More than 16 doublings would exceed any election timeout.
    doublings = min(raft.candidacy.attempts, 16)
    base_ticks = min(raft.config.split_vote_ticks << doublings, raft.config.election_ticks)
    raft.election_timeout = raft.random.randrange(base_ticks, 2 * base_ticks)
    raft.candidacy.attempts += 1
    raft.event("campaign", detail=raft.candidacy.reason)
    request = Vote(raft.term, raft.log.last, raft.log.last_term, transfer=raft.candidacy.reason == TRANSFER)
    for voter in _other_voters(raft):
        raft.send(voter, request)


def own_vote_durable(raft: Raft) -> None:
    """Count our vote for ourselves, now that the term and the vote are on disk."""
    raft.candidacy.record_vote(raft.node_id, raft.directory, granted=True)
    _decide_vote(raft)


def _decide_vote(raft: Raft) -> None:
    """Become leader if the election is won, or step down if it is lost."""
    # `cloned_election` is True if the win depends on the votes of copied data directories.
    result, cloned_election = directories.vote_result(raft)
    # Our own vote is in `votes` only once it is durable.
    if result is VoteResult.WON and raft.node_id in raft.candidacy.votes:
        # If the win depends on copied data directories, their originals may have elected another leader in this term.
        # So repeat the election in a much later term, unless this election has already skipped terms.
        if cloned_election and not raft.candidacy.skipped_terms:
            _start_election(raft, cloned_election=True)
            return
        raft.cloned_election = cloned_election
        raft.become_leader()
    elif result is VoteResult.LOST:
        raft.become_follower(raft.term, leader=0, why="election lost")


def schedule_retry(raft: Raft) -> None:
    """Campaign again after a short random delay."""
    raft.candidacy.campaign_delay = raft.random.randint(1, 2 * raft.config.split_vote_ticks)


def has_live_leader(raft: Raft) -> bool:
    """Return whether this node has a live leader and therefore ignores candidates (Ongaro 4.2.3)."""
    return (
        raft.config.check_quorum
        and raft.leader != 0
        and (
            raft.role is Role.LEADER
            # The adaptive timeout (`learned_timeout.ticks`) is 0 until the gaps between the leader's messages have been
            # measured.
            or raft.election_elapsed < (raft.learned_timeout.ticks or raft.config.election_ticks)
        )
    )


def _report_suspected_leader(raft: Raft, sender: NodeId) -> None:
    """Report that `sender` believes our leader has failed. The server then probes whether the leader is alive."""
    if raft.leader == raft.node_id:
        return
    previous_request = raft.candidacy.ignored_pre_votes.get(sender)
    # Rate-limit the events.
    if previous_request is None or raft.now - previous_request.tick >= raft.config.heartbeat_ticks:
        raft.event("leader_doubted", peer=sender)


def _is_up_to_date(raft: Raft, request: PreVote | Vote) -> bool:
    """Return whether the candidate's log is at least as up to date as this node's log and as `raft.commit_floor`.

    `raft.commit_floor` is the newest entry that a peer has reported as committed.
    """
    return (
        raft.log.up_to_date(request.last_index, request.last_term)
        and (request.last_term, request.last_index) >= raft.commit_floor
    )


def on_pre_vote(raft: Raft, sender: NodeId, message: PreVote) -> None:
    """Reply whether we would vote for `sender`. Pre-votes are not binding, so we may grant several."""
    raft.learned_timeout.peer_doubts(sender)
    if raft.disk_stalled:
        # This node's disk has stalled, so its vote could not become durable. Do not reply.
        return
    if message.term > raft.term and has_live_leader(raft):
        _report_suspected_leader(raft, sender)
        raft.candidacy.ignored_pre_votes[sender] = IgnoredPreVote(raft.now, message, raft.sender_directory)
        return
    can_vote = message.term > raft.term or raft.vote == sender or (raft.vote == 0 and raft.leader == 0)
    if can_vote and _is_up_to_date(raft, message):
        candidacy = raft.candidacy
        if not directories.is_on_record(raft, sender, raft.sender_directory):
            # A sender whose data directory is not registered needs every vote to win, so do not delay our campaign for
            # that sender.
            pass
        elif candidacy.campaign_delay >= 0:
            # The sender's log is at least as up to date as ours. Let its election finish first, because our campaign
            # would split the vote.
            candidacy.campaign_delay = max(candidacy.campaign_delay, raft.config.pre_vote_resend_ticks)
        elif raft.role is Role.PRE_CANDIDATE and _rank(raft, sender) < _rank(raft, raft.node_id):
            # Both nodes could win, so they would split the vote. Yield to the sender, which comes earlier in the order
            # in which voters campaign.
            raft.become_follower(raft.term, leader=0, why=f"{sender:x} goes first")
            schedule_retry(raft)
        raft.send(sender, PreVoteReply(message.term, granted=True, disk_ticks=raft.disk_latencies.write_ticks))
    else:
        # The rejection carries our term, so that a candidate in an earlier term adopts it. Otherwise the candidate
        # would be rejected forever (etcd #8243).
        commit, commit_term = _commit_and_term(raft)
        raft.send(sender, PreVoteReply(raft.term, granted=False, commit=commit, commit_term=commit_term))


def _commit_and_term(raft: Raft) -> tuple[Index, Term]:
    """Return the commit index and the term of that entry, for inclusion in a vote or pre-vote rejection.

    This prevents a deadlock after voters are removed. Suppose that voters A, B, C and D are reduced to A and B, and
    only C and D know that this change is committed. C and D no longer campaign. A and B have not applied the change, so
    they still need a vote from C or D. If C and D have longer logs, they refuse, and nobody can win.

    From the commit index in the rejection, A and B learn that the change is committed. They apply the change, and can
    then elect a leader without C and D.
    """
    return raft.log.commit, raft.log.term(raft.log.commit) or 0


def learn_commit(raft: Raft, message: PreVoteReply | VoteReply) -> None:
    """Adopt the commit index in a rejection. This is safe for any sender and term, because commits are final."""
    if message.granted or raft.role is Role.LEADER or message.commit_term <= 0:
        return
    if raft.log.commit < message.commit and raft.log.matches(message.commit, message.commit_term):
        raft.log.commit_to(message.commit)


def on_pre_vote_reply(raft: Raft, sender: NodeId, message: PreVoteReply) -> None:
    """Count a reply to our pre-vote."""
    if raft.role is Role.LEADER:
        return
    learn_commit(raft, message)
    if message.granted:
        raft.learned_timeout.peer_doubts(sender)
        # `disk_ticks` is the sender's disk write latency.
        raft.disk_latencies.record_peer(sender, message.disk_ticks)
    if raft.role is not Role.PRE_CANDIDATE:
        # The campaign is over, perhaps because this reply carried a newer term.
        return
    if message.granted and message.term != raft.term + 1:
        # This is a stale reply from an earlier campaign.
        return
    raft.candidacy.record_vote(sender, raft.sender_directory, message.granted)
    _decide_pre_vote(raft)


def on_vote(raft: Raft, sender: NodeId, message: Vote) -> None:
    """Grant or reject a vote request for the current term."""
    if raft.disk_stalled:
        return
    can_vote = raft.vote == sender or (raft.vote == 0 and raft.leader == 0)
    if can_vote and _is_up_to_date(raft, message):
        if raft.role is not Role.FOLLOWER:
            raft.become_follower(raft.term, leader=0, why=f"votes for {sender:x}")
        # A node votes at most once per term (R12 in docs/internals/invariants.md).
        assert raft.vote in (0, sender)
        raft.vote = sender
        raft.election_elapsed = 0
        raft.candidacy.clear()
        raft.event("vote_granted", peer=sender)
        raft.send(sender, VoteReply(raft.term, granted=True))
    else:
        if raft.candidacy.campaign_delay >= 0:
            # We reject the sender, but the other voters may still elect it. So delay our own campaign. Campaigning now
            # would raise the term and depose the winner, without getting us elected.
            raft.candidacy.campaign_delay = max(raft.candidacy.campaign_delay, raft.config.pre_vote_resend_ticks)
        commit, commit_term = _commit_and_term(raft)
        raft.send(sender, VoteReply(raft.term, granted=False, commit=commit, commit_term=commit_term))


def on_vote_reply(raft: Raft, sender: NodeId, message: VoteReply) -> None:
    """Count a reply to our vote request."""
    learn_commit(raft, message)
    if raft.role is Role.CANDIDATE:
        candidacy = raft.candidacy
        # Count only a voter's first reply, unless a later reply comes from a different data directory.
        if sender not in candidacy.votes or candidacy.directories[sender] != raft.sender_directory:
            candidacy.record_vote(sender, raft.sender_directory, message.granted)
        _decide_vote(raft)


def on_timeout_now(raft: Raft, sender: NodeId, message: TimeoutNow) -> None:
    """Campaign immediately because the leader is transferring leadership to this node. Ignore a stale message."""
    # This message may arrive after the leader has aborted the transfer (raft-rs #234). The leader appends an empty
    # entry when it aborts:
    # - If we have that entry, our log no longer ends at `last_index`, so the check below fails.
    # - If we lack that entry, we campaign. The voters that have the entry refuse us, but our new term still deposes the
    #   leader. That is why the leader sends this message only to a target that has just answered.
    if raft.role is Role.FOLLOWER and sender == raft.leader and message.last_index == raft.log.last:
        campaign(raft, TRANSFER)


def leader_unreachable(raft: Raft, leader: NodeId) -> None:
    """Start replacing `leader`, whose process is known to be dead."""
    if leader == 0 or leader != raft.leader or raft.role is Role.LEADER:
        return
    raft.candidacy.leader_is_dead = True
    _abandon_leader(raft, leader)


def leader_campaigns(raft: Raft) -> None:
    """Forget this node's leader and schedule a campaign, because the leader has asked for a vote or a pre-vote.

    Such a request for a later term shows that the leader has stepped down.
    """
    directory = raft.sender_directory
    # A request from a copy of the leader's data directory does not prove that the real leader has stepped down.
    if directories.is_on_record(raft, raft.leader, directory):
        _abandon_leader(raft, raft.leader)
        raft.sender_directory = directory


def _abandon_leader(raft: Raft, leader: NodeId) -> None:
    """Forget `leader` and schedule a campaign."""
    ignored_pre_votes = raft.candidacy.ignored_pre_votes
    raft.candidacy.ignored_pre_votes = {}
    raft.set_leader(0)
    _schedule_by_rank(raft, leader)
    # Process the pre-votes that were ignored while the leader seemed alive, as if they had just arrived.
    for sender, (tick, request, directory) in ignored_pre_votes.items():
        if sender != leader and raft.now - tick < raft.config.election_ticks and request.term > raft.term:
            raft.sender_directory = directory  # `on_pre_vote` reads this attribute
            on_pre_vote(raft, sender, request)


def _schedule_by_rank(raft: Raft, lost_leader: NodeId) -> None:
    """Schedule a campaign after a delay that grows with this node's rank, so that the voters campaign in turn."""
    if not promotable(raft):
        return
    config = raft.config
    rank = _rank(raft, raft.node_id, lost_leader)
    if raft.disk_latencies.write_ticks >= SLOW_WRITE_TICKS:
        # This node's disk is slow. Campaign after the other voters, because a voter with a faster disk would be elected
        # sooner and would be a better leader.
        rank += len(raft.conf.voters)
    delay = rank * config.campaign_stagger_ticks + raft.random.randint(0, config.campaign_jitter_ticks)
    if rank == 0 and raft.candidacy.leader_is_dead:
        # The first voter in the order gets no jitter, which would only move its campaign closer to the second voter's
        # campaign.
        delay = 0
    if delay:
        raft.candidacy.campaign_delay = delay
    else:
        raft.candidacy.campaign_delay = -1
        campaign(raft, _campaign_reason(raft))


def _campaign_reason(raft: Raft) -> str:
    """Return the reason to report for a campaign that this node starts on its own."""
    return LEADER_DEAD if raft.candidacy.leader_is_dead else TIMEOUT


def _rank(raft: Raft, node: NodeId, lost_leader: NodeId = 0) -> int:
    """Return the position of `node` in the order in which voters campaign, excluding `lost_leader`.

    All nodes compute the same order, and the order rotates with the term.
    """
    voters = sorted({*raft.conf.voters, *raft.conf.outgoing} - {lost_leader})
    return (voters.index(node) - raft.term) % len(voters) if node in voters else len(voters)


def tick(raft: Raft) -> None:
    """Advance the election timers of a follower, pre-candidate or candidate by one tick."""
    candidacy = raft.candidacy
    timeout = raft.election_timeout
    if raft.leader:
        raft.election_elapsed += 1
        raft.learned_timeout.tick()
        # Use the adaptive timeout once it has been measured, and the configured random timeout until then.
        if raft.election_elapsed < (raft.learned_timeout.ticks or timeout):
            return
        raft.learned_timeout.leader_suspected(raft.leader, raft.election_elapsed)
        if raft.learned_timeout.ticks:
            raft.election_elapsed = 0
            # The adaptive timeout is not randomized, so all followers time out at about the same time.
            # `_abandon_leader` therefore makes the voters campaign one after another.
            _abandon_leader(raft, raft.leader)
            return
        raft.set_leader(0)
    elif raft.ready_builder.durable_vote == (raft.term, raft.vote):
        # Our term and vote are on disk. The election timer runs only in that case, because vote requests cannot be sent
        # any earlier.
        raft.election_elapsed += 1
        if raft.role is not Role.PRE_CANDIDATE:
            # Voters must write their votes to disk before they reply.
            timeout += raft.disk_latencies.ticks_to_persist_votes
    if candidacy.campaign_delay > 0:
        candidacy.campaign_delay -= 1
        if candidacy.campaign_delay == 0:
            candidacy.campaign_delay = -1
            campaign(raft, _campaign_reason(raft))
            return
    if raft.conf.voters == (raft.node_id,) and not raft.conf.joint:
        # A sole voter normally campaigns immediately. But if it is about to form a new cluster, it first waits for any
        # peers to connect. The node may have lost its disk, and really belong to a larger cluster.
        timeout = raft.config.election_ticks if raft.conf.founders else 1
    if raft.election_elapsed >= timeout:
        raft.election_elapsed = 0
        campaign(raft, _campaign_reason(raft))
    elif raft.role is Role.PRE_CANDIDATE:
        candidacy.pre_vote_retry_ticks -= 1
        if candidacy.pre_vote_retry_ticks <= 0:
            candidacy.pre_vote_retry_ticks = raft.config.pre_vote_resend_ticks
            _request_pre_votes(raft)
