"""A node counts as serving only if its own reads are answered, and says why they are not.

`ReadProbe` pauses for PAUSE_S (1 s), starts a linearizable read, waits for the leader's read index, and then waits
until that index is applied. After STALL_S (2 s) without progress, it sets `reason`, which is otherwise empty.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv.server.health.read_probe import BEHIND, NO_QUORUM, PAUSE_S, STALL_S, UNREACHABLE, ReadProbe
from raftkv.server.pending_requests import Waiter
from raftkv.server.settings.config import NodeConfig

ROUND_S = 0.1
REQUEST_TIMEOUT_S = 7.0


class FakeProbedNode:
    """The real probe of a fake node 1, which follows node 2, with a fake clock.

    `reads` holds the probe's unanswered reads. `awaited` is the read index that the leader has returned, or 0.
    """

    def __init__(self) -> None:
        self.now = 50.0
        self.node_id = 1
        self.leader = 2
        self.applied = 10
        self.awaited = 0
        self.reads: list[Waiter] = []
        config = NodeConfig(name="n1", data_dir=Path("n1"), election_ms=400, request_timeout_s=REQUEST_TIMEOUT_S)
        self.probe = ReadProbe(config, self.node_id, self.reads.append, ROUND_S, lambda: self.now)

    def go_on(self, seconds: float, *, applies: bool = False) -> str:
        """Update the probe every ROUND_S for `seconds`, and return its reason. `applies` adds an entry each time."""
        for _ in range(round(seconds / ROUND_S)):
            self.now += ROUND_S
            self.applied += applies
            self.probe.update(self.leader, self.applied, self.awaited)
        return self.probe.reason

    def answer(self) -> None:
        self.reads.pop().set_result(None)


@pytest.fixture
def node() -> FakeProbedNode:
    return FakeProbedNode()


def test_one_read_at_a_time_is_sent_and_its_answer_is_the_proof(node: FakeProbedNode) -> None:
    for _ in range(5):
        assert not node.go_on(PAUSE_S + ROUND_S)
        assert len(node.reads) == 1
        assert not node.go_on(STALL_S / 2)
        node.answer()


def test_a_leader_that_is_heard_and_does_not_answer_is_unreachable(node: FakeProbedNode) -> None:
    """Entries that still arrive prove only that the leader reaches this node, not the reverse."""
    node.go_on(PAUSE_S + ROUND_S, applies=True)
    assert node.go_on(STALL_S + ROUND_S, applies=True) == UNREACHABLE
    # Even with a new leader, the reason stays until a read is answered.
    node.leader = 3
    assert node.go_on(ROUND_S) == UNREACHABLE
    node.answer()
    assert not node.probe.reason


def test_a_leader_without_answers_of_its_own_lacks_a_quorum(node: FakeProbedNode) -> None:
    node.leader = node.node_id
    assert node.go_on(PAUSE_S + STALL_S + 3 * ROUND_S) == NO_QUORUM


def test_a_state_that_makes_no_progress_is_not_catching_up(node: FakeProbedNode) -> None:
    node.go_on(PAUSE_S + ROUND_S)
    node.awaited = 1000
    assert not node.go_on(STALL_S - ROUND_S)
    assert node.go_on(3 * ROUND_S) == BEHIND


def test_a_state_that_makes_progress_has_as_long_as_requests_may_wait(node: FakeProbedNode) -> None:
    node.go_on(PAUSE_S + ROUND_S)
    node.awaited = 1000
    assert not node.go_on(REQUEST_TIMEOUT_S - 2 * ROUND_S, applies=True)
    assert node.go_on(4 * ROUND_S, applies=True) == BEHIND


def test_elections_and_a_process_that_stood_still_are_no_silence(node: FakeProbedNode) -> None:
    """A read stays unanswered, but each change of leader restarts the timeout, and a frozen hour does not count."""
    node.go_on(PAUSE_S + ROUND_S)
    for leader in (3, 0, 2) * 5:
        node.leader = leader
        assert not node.go_on(STALL_S / 2)
    node.now += 3600
    assert not node.go_on(ROUND_S)


def test_the_rare_updates_of_an_idle_node_do_not_stretch_the_pause(node: FakeProbedNode) -> None:
    """The pause is measured by the clock, however rare the updates are, so the fourth update starts a read.

    A late read would matter, because the reads also renew the age bound of bounded-staleness reads.
    """
    for _ in range(4):
        assert not node.reads
        node.now += 0.3 * PAUSE_S
        node.probe.update(node.leader, node.applied, node.awaited)
    assert len(node.reads) == 1
