"""When the driver applies, and what it does around a pause. The simulator covers the order of the other effects."""

from __future__ import annotations

from unittest.mock import Mock, call

import pytest

from raftkv.raft.messages import Heartbeat
from raftkv.replica.driver import Driver
from tests.unit.replica.nodes import Table


def apply_with_a_pause(applies):
    yield
    return [[[None] * len(group.commands) for group in apply.groups] for apply in applies]


@pytest.mark.parametrize("is_deposed", [False, True])
def test_a_snapshot_is_sent_once_the_state_is_new_enough_and_only_by_a_leader(is_deposed: bool) -> None:
    node, leases = Table(1).elect(1), Mock()
    host = Mock(apply=apply_with_a_pause, begin_write=lambda persist: False, must_pause=lambda: False)
    driver, raft = Driver(node.replica, leases, host), node.raft
    node.propose(b"a")
    driver.run()
    assert driver.is_applying
    raft.ready_builder.send_snapshots += [(2, raft.log.applied), (3, raft.log.commit)]
    driver.run(resumes_apply=False)
    assert host.send_snapshot.mock_calls == [call(2, raft.log.applied)]
    assert not leases.applied.called
    if is_deposed:
        raft.step(2, Heartbeat(raft.term + 1, 0, 1))
    driver.run()
    assert host.send_snapshot.mock_calls[1:] == ([] if is_deposed else [call(3, raft.log.commit)])
    assert (driver.is_applying, leases.applied.call_count, host.applied.call_count) == (False, 1, 1)


def test_entries_are_applied_again_after_a_paused_batch_was_given_up() -> None:
    node = Table(1).elect(1)
    host = Mock(apply=Mock(side_effect=apply_with_a_pause), begin_write=lambda persist: False, must_pause=lambda: False)
    driver = Driver(node.replica, Mock(), host)
    for payload in (b"a", b"b"):
        node.propose(payload)
        driver.run(resumes_apply=False)
    assert host.apply.call_count == 1
    driver.abandon_apply()
    driver.run()
    assert (host.apply.call_count, host.applied.call_count) == (2, 0)


@pytest.mark.parametrize("is_given_up", [False, True])
def test_a_batch_ends_at_the_index_at_which_the_state_is_to_be_read(is_given_up: bool) -> None:
    node = Table(1).elect(1)
    host = Mock(apply=Mock(side_effect=apply_with_a_pause), begin_write=lambda persist: False, must_pause=lambda: False)
    driver = Driver(node.replica, Mock(), host)
    _, first = node.raft.propose([b"", b"", b""])
    driver.batch_end = lambda: first + 1
    driver.run(resumes_apply=False)
    if is_given_up:
        driver.abandon_apply()
    for _ in range(2):
        driver.run()
    batches = [[apply.entry.index - first for apply in each.args[0]] for each in host.apply.mock_calls]
    assert batches == ([[0, 1]] if is_given_up else [[0, 1], [2]])
