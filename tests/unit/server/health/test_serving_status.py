"""Why a node does not serve, and that each change is reported once.

A node that has had a leader reports "no leader" only after a grace period, which is a fraction of the election timeout.
It reports "disk stalled" once a write has been late for DISK_STALLED_S.
"""

from __future__ import annotations

import time

import pytest

from raftkv.replica.admission.standing import UNRECORDED
from raftkv.server.health.serving_status import DISK_STALLED_S, NO_LEADER_GRACE_FRACTION, ServingStatus
from raftkv.server.health.verdict import Facts, judge

ELECTION_S = 1.0


class ClockedStatus:
    """A real `ServingStatus` with a fake clock. `reported` holds the reasons at each change."""

    def __init__(self) -> None:
        self.now = time.monotonic()
        self.status = ServingStatus(ELECTION_S, lambda: self.now)
        self.reported: list[frozenset[str]] = []
        self.status.on_change = self.reported.append

    def update(self, leader: int, *, late_since: float | None = None, **facts: object) -> set[str]:
        """Judge the node by these facts, and return its reasons for not serving. `leader` is 0 if there is none."""
        status = self.status
        facts |= {"lacks_leader": status.lacks_leader(leader), "is_disk_stalled": status.is_disk_stalled(late_since)}
        status.update(judge(Facts(**facts)))
        return set(status.verdict.reasons)


@pytest.fixture
def node() -> ClockedStatus:
    return ClockedStatus()


def test_a_node_serves_once_it_has_a_leader(node: ClockedStatus) -> None:
    assert node.status.verdict.reasons == {"starting"}
    assert node.update(0) == {"no leader"}
    assert node.update(2) == set()
    assert node.reported == [{"no leader"}, set()]


def test_a_normal_election_is_no_reason(node: ClockedStatus) -> None:
    node.update(2)
    assert node.status.leaderless_s == 0
    assert node.update(0) == set()
    node.now += ELECTION_S * NO_LEADER_GRACE_FRACTION / 2
    assert node.update(0) == set()
    node.now += ELECTION_S * NO_LEADER_GRACE_FRACTION / 2
    assert node.update(0) == {"no leader"}
    assert node.status.leaderless_s == pytest.approx(ELECTION_S * NO_LEADER_GRACE_FRACTION)
    assert node.update(3) == set()


def test_every_reason_is_named(node: ClockedStatus) -> None:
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
