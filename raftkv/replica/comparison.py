"""Decides from the members' replies which replicas are wrong, and whether that is certain enough for a repair.

A replica is *unsound* if it is known to be corrupt: it has failed its own check, or was told that it is wrong. A
replica that is *sound* is healthy as far as the checks can tell.

A repair sets a member's data aside, so a healthy replica must never be taken for wrong:

- Only values of the same index and format are compared. Rolling hashes and digests are functions of the committed
  entries up to their index, so if two differ, the states differ.
- Only a majority of all voters can be right. With 5 voters, 3 must agree, even if the other 2 are down. A voter counts
  only while it is *on record*, which means that it uses the data directory that the membership records.
- A voter that has failed its own check does not count, and neither does one that has yet to pass it. Two replicas may
  have the same damage, because one may have received its state from the other.
- The majority must agree on the stored content too.

If a member's rolling hash is outvoted by a majority that is not enough for a repair, the member is a *suspect*. It
stops serving, but keeps its data, and is cleared if that majority turns out to be damaged.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from raftkv.raft.types import NodeId
from raftkv.replica.scrub import ScrubReport


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one comparison of the replicas' hashes and scrub reports."""

    index: int
    """The log index at which the rolling hashes were compared."""
    hashes: Mapping[NodeId, int]
    """The rolling hash of each member that has replied."""
    reports: Mapping[NodeId, ScrubReport]
    """The scrub report of each member that has replied with a digest of this version's format."""
    right_hash: int | None
    """The rolling hash that is taken to be correct, or None if that is unknown.

    It is the hash on which a majority of all voters agrees, none of them known to be corrupt. Without such a majority,
    it is the hash of the healthy voters if they all agree.
    """
    sound_voters: frozenset[NodeId]
    """The voters that the checks find healthy. They may lead, and may supply the state for a repair."""
    wrong: frozenset[NodeId]
    """The members that are certainly corrupt, and that a healthy majority can repair."""
    suspects: frozenset[NodeId]
    unsound: frozenset[NodeId]
    """The members that know that their data is wrong."""
    is_disputed: bool | None
    """Whether some voters differ although none of them is known to be corrupt.

    None if that cannot be decided, because a voter's reply or a comparable scrub result is missing.
    """
    lacks_majority: bool
    """Whether the replicas differ, and neither a majority nor a running scrub pass can show which is right."""


def judge(
    index: int,
    hashes: Mapping[NodeId, int],
    reports: Mapping[NodeId, ScrubReport],
    voters: Collection[NodeId],
    voters_on_record: Collection[NodeId],
) -> Finding:
    """Compare the members' replies in one round of the corruption check.

    `voters` must contain all voters, whether they have replied or not.
    """
    needed = len(voters) // 2 + 1
    unsound = frozenset(node for node, report in reports.items() if report.is_unsound)
    contents = {node: (report.index, report.digest) for node, report in reports.items() if report.digest}
    counted = {node for node in hashes if node in voters and node in voters_on_record} - unsound
    votes = Counter(hashes[node] for node in counted)
    majority_hash = next((rolling_hash for rolling_hash, count in votes.items() if count >= needed), None)

    agreeing = {node for node in counted if hashes[node] == majority_hash}
    groups = Counter(contents[node] for node in sorted(agreeing) if node in contents)
    content, content_votes = max(groups.items(), key=lambda group: group[1], default=((0, b""), 0))
    other_hash = set() if majority_hash is None else {node for node in hashes if hashes[node] != majority_hash}
    wrong: set[NodeId] = set()
    sound = counted & contents.keys() - other_hash
    if content_votes >= needed:
        other_content = {node for node, each in contents.items() if each[0] == content[0] and each != content}
        wrong = other_hash | other_content | unsound
        sound = {node for node in agreeing if contents.get(node) == content}

    # If no majority agrees on the data, the voters that have not been found wrong count as right only if they all
    # agree.
    candidates = counted - other_hash - wrong
    split_indexes = _split_indexes([contents[node] for node in candidates if node in contents])
    is_disputed: bool | None = False
    if content_votes < needed:
        if split_indexes or len({hashes[node] for node in candidates}) > 1:
            is_disputed = True
        elif any(voter not in hashes for voter in voters) or not _are_equal(
            [contents.get(node) for node in candidates if node in reports]
        ):
            is_disputed = None
    right_hash = majority_hash
    if right_hash is None and sound and not is_disputed:
        right_hash = hashes[min(sound)]
    may_decide = any(
        reports[node].is_running and reports[node].index not in split_indexes for node in candidates & reports.keys()
    )
    lacks_majority = majority_hash is None and len(set(hashes.values())) > 1
    return Finding(
        index,
        dict(hashes),
        dict(reports),
        right_hash,
        frozenset(sound),
        frozenset(wrong),
        frozenset(other_hash - wrong - unsound),
        unsound,
        is_disputed,
        lacks_majority or (bool(is_disputed) and not may_decide),
    )


def _split_indexes(contents: Collection[tuple[int, bytes]]) -> set[int]:
    """Return the log indexes for which the members' scrubs have reported more than one digest."""
    return {index for index, count in Counter(index for index, _ in set(contents)).items() if count > 1}


def _are_equal(contents: Collection[tuple[int, bytes] | None]) -> bool:
    return None not in contents and len(set(contents)) <= 1
