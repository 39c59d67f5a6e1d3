"""When `Driver` applies entries, and what it does while the state machine pauses in the middle of a batch.

The driver and the replica are real, and the replica leads a cluster of one. The host and the lease manager are mocks.
The host's writes finish at once, and its `apply` pauses once in every batch. Each `driver.run()` resumes the paused
batch, unless `resumes_apply` is False. The simulator covers the order of the other effects.
"""

from __future__ import annotations

from unittest.mock import Mock, call

import pytest

from raftkv.raft.messages import Heartbeat
from raftkv.replica.driver import Driver
from tests.unit.replica.nodes import Table


def apply_with_a_pause(applies):
    """Stand for the state machine: pause once, and then return a result of None for each command."""
    yield
    return [[[None] * len(group.commands) for group in apply.groups] for apply in applies]


@pytest.mark.parametrize("is_deposed", [False, True])
def test_a_snapshot_is_sent_once_the_state_is_new_enough_and_only_by_a_leader(is_deposed: bool) -> None:
    """During a pause, Raft asks for two snapshots. The one for node 2 needs only what is applied, and is sent at once.

    The one for node 3 needs the paused entry. It is sent after the batch, unless the node was deposed meanwhile.
    """
    node = Table(1).elect(1)
    leases = Mock()
    host = Mock(apply=apply_with_a_pause, begin_write=lambda persist: False, must_pause=lambda: False)
    driver = Driver(node.replica, leases, host)
    raft = node.raft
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
    assert driver.is_applying is False
    assert leases.applied.call_count == 1
    assert host.applied.call_count == 1


def test_entries_are_applied_again_after_a_paused_batch_was_given_up() -> None:
    """A paused batch holds back the next entry. After `abandon_apply`, that entry starts a batch of its own."""
    node = Table(1).elect(1)
    host = Mock(apply=Mock(side_effect=apply_with_a_pause), begin_write=lambda persist: False, must_pause=lambda: False)
    driver = Driver(node.replica, Mock(), host)
    for payload in (b"a", b"b"):
        node.propose(payload)
        driver.run(resumes_apply=False)
    assert host.apply.call_count == 1
    driver.abandon_apply()
    driver.run()
    # The first batch was discarded and the second is paused, so the host was told of neither.
    assert host.apply.call_count == 2
    assert host.applied.call_count == 0


@pytest.mark.parametrize("is_given_up", [False, True])
def test_a_batch_ends_at_the_index_at_which_the_state_is_to_be_read(is_given_up: bool) -> None:
    """`batch_end` cuts three committed entries after the second.

    If that batch is given up, the third is dropped too.
    """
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
