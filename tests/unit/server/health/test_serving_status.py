"""Why a node does not serve, and that each change is reported once."""

from __future__ import annotations

import time

import pytest

from raftkv.replica.admission.standing import UNRECORDED
from raftkv.server.health.serving_status import DISK_STALLED_S, NO_LEADER_GRACE_FRACTION, ServingStatus
from raftkv.server.health.verdict import Facts, judge

ELECTION_S = 1.0


class Node:
    """A status, what it has reported, and its clock."""

    def __init__(self) -> None:
        self.now = time.monotonic()
        self.status = ServingStatus(ELECTION_S, lambda: self.now)
        self.reported: list[frozenset[str]] = []
        self.status.on_change = self.reported.append

    def update(self, leader: int, *, late_since: float | None = None, **facts: object) -> set[str]:
        status = self.status
        facts |= {"lacks_leader": status.lacks_leader(leader), "is_disk_stalled": status.is_disk_stalled(late_since)}
        status.update(judge(Facts(**facts)))
        return set(status.verdict.reasons)


@pytest.fixture
def node() -> Node:
    return Node()


def test_a_node_serves_once_it_has_a_leader(node: Node) -> None:
    assert node.status.verdict.reasons == {"starting"}
    assert node.update(0) == {"no leader"}
    assert node.update(2) == set()
    assert node.reported == [{"no leader"}, set()]


def test_a_normal_election_is_no_reason(node: Node) -> None:
    node.update(2)
    assert node.status.leaderless_s == 0
    assert node.update(0) == set()
    node.now += ELECTION_S * NO_LEADER_GRACE_FRACTION / 2
    assert node.update(0) == set()
    node.now += ELECTION_S * NO_LEADER_GRACE_FRACTION / 2
    assert node.update(0) == {"no leader"}
    assert node.status.leaderless_s == pytest.approx(ELECTION_S * NO_LEADER_GRACE_FRACTION)
    assert node.update(3) == set()


def test_every_reason_is_named(node: Node) -> None:
    late_since = node.now
    assert node.update(2, late_since=late_since) == set()
    node.now += 2 * DISK_STALLED_S
    assert node.update(
        2,
        late_since=late_since,
        is_stopping=True,
        is_restoring=True,
        standing=UNRECORDED,
        read_failure="no quorum",
    ) == {"disk stalled", "stopping", "restoring", "store not on record", "no quorum"}
