"""Decides from the members' replies which replicas are wrong, and whether that is certain enough for a repair.

A repair sets a member's data aside, so a healthy replica must never be taken for wrong:

- Only values of the same index and format are compared. Rolling hashes and digests are functions of the committed
  entries up to their index, so if two differ, the states differ.
- Only a majority of all voters can be right. With 5 voters, 3 must agree, even if the other 2 are down. A voter counts
  only while it is *on record*, which means that it uses the data directory that the membership records.
- A voter that has failed its own check does not count, and neither does one that has yet to pass it. Two replicas may
  have the same damage, because one may have received its state from the other.
- The majority must agree on the stored content too.

Versions before 0.6.0 do not scrub. They count toward a majority for the rolling hash, but never against content.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from raftkv.raft.types import NodeId
from raftkv.replica.scrub import ScrubReport


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one comparison."""

    index: int
    """The index of the rolling hashes."""
    hashes: Mapping[NodeId, int]
    """The rolling hash of each member that has replied."""
    reports: Mapping[NodeId, ScrubReport]
    """The report of each of them that scrubs."""
    majority_hash: int | None
    """The hash of a majority of the voters, none of which is known to be unsound; None if there is none."""
    sound_voters: frozenset[NodeId]
    """The voters that may lead and supply a repair."""
    wrong: frozenset[NodeId]
    """The members that a sound majority can repair."""
    unsound: frozenset[NodeId]
    """The members that know that their data is wrong."""
    lacks_majority: bool
    """Whether the replicas differ, and nothing shows which is right."""


def judge(
    index: int,
    hashes: Mapping[NodeId, int],
    reports: Mapping[NodeId, ScrubReport],
    voters: Collection[NodeId],
    voters_on_record: Collection[NodeId],
) -> Finding:
    """Evaluate the replies of one round. `voters` are all voters, whether they have replied or not."""
    needed = len(voters) // 2 + 1
    unsound = frozenset(node for node, report in reports.items() if report.is_unsound)
    contents = {node: (report.index, report.digest) for node, report in reports.items() if report.digest}
    counted = {node for node in hashes if node in voters and node in voters_on_record} - unsound
    votes = Counter(hashes[node] for node in counted)
    majority_hash = next((rolling_hash for rolling_hash, count in votes.items() if count >= needed), None)

    agreeing = {node for node in counted if hashes[node] == majority_hash}
    groups = Counter(contents[node] for node in sorted(agreeing) if node in contents)
    content, content_votes = max(groups.items(), key=lambda group: group[1], default=((0, b""), 0))
    is_content_disputed = len(set(contents.values())) > len({at for at, _ in contents.values()})
    other_hash = {node for node in hashes if hashes[node] != majority_hash}
    wrong: set[NodeId] = set()
    if content_votes >= needed:
        other_content = {node for node, each in contents.items() if each[0] == content[0] and each != content}
        wrong = other_hash | other_content | unsound
        sound = {node for node in agreeing if contents.get(node) == content}
    elif content_votes + len(agreeing - reports.keys()) >= needed and len(groups) <= 1:
        wrong = other_hash
        sound = {node for node in agreeing if node in contents or node not in reports}
    else:
        sound = counted & contents.keys()

    is_waiting = any(report.is_running for report in reports.values())  # the missing result may decide
    if majority_hash is None:
        lacks_majority = len(set(hashes.values())) > 1 or is_content_disputed
    else:
        lacks_majority = is_content_disputed and not (wrong or is_waiting)
    return Finding(
        index, dict(hashes), dict(reports), majority_hash, frozenset(sound), frozenset(wrong), unsound, lacks_majority
    )
