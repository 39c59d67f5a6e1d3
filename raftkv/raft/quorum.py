"""Quorum calculations for elections and for the commit index.

A joint configuration needs a majority of the new voters (`ConfState.voters`) and a majority of the old voters
(`ConfState.outgoing`). While a new cluster is forming, a majority is not enough: the quorum consists of all founding
members (`ConfState.founders`).

See sections 3.4, 3.6 and 4.3 of Ongaro's dissertation on Raft.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable, Mapping

from raftkv.raft.types import ConfState, NodeId


class VoteResult(enum.Enum):
    """The current result of an election."""

    PENDING = "pending"
    WON = "won"
    LOST = "lost"
    """The candidate has too many rejections to win."""


def quorum_size(voters: int) -> int:
    """Return the size of the smallest majority of `voters` nodes."""
    return voters // 2 + 1


def value_reached_by_quorum(conf: ConfState, values: Mapping[NodeId, int]) -> int:
    """Return the greatest value that a quorum has reached. A missing value counts as 0.

    For example, if three voters have the values 5, 7 and 9, the result is 7.
    """
    if conf.founders:
        return min([values.get(founder, 0) for founder in conf.founders])
    agreed = _majority_value(conf.voters, values)
    if conf.outgoing:
        agreed = min(agreed, _majority_value(conf.outgoing, values))
    return agreed


def vote_result(conf: ConfState, votes: Mapping[NodeId, bool]) -> VoteResult:
    """Return the election result given `votes`. Voters missing from `votes` have not replied yet."""
    if conf.founders:
        return unanimous(conf.founders, votes)
    result = _majority_vote(conf.voters, votes)
    return joint_result(result, _majority_vote(conf.outgoing, votes)) if conf.outgoing else result


def joint_result(first: VoteResult, second: VoteResult) -> VoteResult:
    """Combine the results of two sets of voters that must both agree."""
    if VoteResult.LOST in (first, second):
        return VoteResult.LOST
    return first if first is second else VoteResult.PENDING


def unanimous(nodes: Iterable[NodeId], votes: Mapping[NodeId, bool]) -> VoteResult:
    """Return the result of an election that needs the vote of every node in `nodes`."""
    answers = [votes.get(node) for node in nodes]
    if False in answers:
        return VoteResult.LOST
    return VoteResult.PENDING if None in answers else VoteResult.WON


def has_quorum(conf: ConfState, nodes: Mapping[NodeId, bool]) -> bool:
    """Return whether the nodes marked True are a quorum."""
    return vote_result(conf, nodes) is VoteResult.WON


def _majority_value(voters: tuple[NodeId, ...], values: Mapping[NodeId, int]) -> int:
    if not voters:
        return 0
    sorted_values = sorted([values.get(voter, 0) for voter in voters])
    return sorted_values[len(voters) - quorum_size(len(voters))]


def _majority_vote(voters: tuple[NodeId, ...], votes: Mapping[NodeId, bool]) -> VoteResult:
    majority = quorum_size(len(voters))
    granted_count = sum(1 for voter in voters if votes.get(voter) is True)
    if granted_count >= majority:
        return VoteResult.WON
    rejected_count = sum(1 for voter in voters if votes.get(voter) is False)
    return VoteResult.LOST if len(voters) - rejected_count < majority else VoteResult.PENDING
