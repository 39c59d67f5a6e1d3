"""Raft's log, its quorum arithmetic, the leader's record of a follower, and the settings, each by itself.

The `Log` is real, and its disk is a list in memory. `take_unstable` hands out the entries to write, `write_begins(n)`
numbers that write, and `persisted(n)` reports it as done. `stable` is the last index of the current log that is on
disk. An entry counts as its data plus 32 bytes. `ConfState(voters, outgoing)` is joint if it has outgoing voters.
"""

from __future__ import annotations

from dataclasses import fields, replace

import pytest

from raftkv.raft.config import RaftConfig
from raftkv.raft.errors import ConfigError
from raftkv.raft.log import Log
from raftkv.raft.progress import Inflights, Progress, ProgressState
from raftkv.raft.quorum import VoteResult, has_quorum, value_reached_by_quorum, vote_result
from raftkv.raft.types import ConfState, Entry, EntryKind, HardState, SnapshotMeta
from tests.unit.raft.harness import FakeDisk


def entry(index: int, term: int, size: int = 0) -> Entry:
    return Entry(index, term, EntryKind.NORMAL, b"x" * size)


def log_of(*terms: int, cache: int = 1 << 20) -> tuple[Log, FakeDisk]:
    """Return a log with entries of these terms from index 1 on, and its disk. No entry is in memory."""
    disk = FakeDisk(ConfState((1,)))
    disk.log = [entry(index, term) for index, term in enumerate(terms, 1)]
    return Log(disk, HardState(0, 0, 0), 0, cache), disk


class TestLog:
    def test_what_is_acknowledged_counts_as_durable_while_snapshots_replace_the_log(self) -> None:
        """Entry 3 and snapshots at 10 and 20 are being written.

        `durable` follows the disk, while `stable` waits for the last.

        If `durable` fell, a peer's greeting would make the node believe that its disk was rolled back.
        """
        log, _ = log_of(1, 1)
        log.append([entry(3, 1)])
        log.take_unstable()
        log.write_begins(1)
        for number, index in ((2, 10), (3, 20)):
            log.restore(SnapshotMeta(index, 1, ConfState((1,))))
            log.write_begins(number)
        assert log.durable == 2
        for number, durable, stable in ((1, 3, 0), (2, 10, 0), (3, 20, 20)):
            log.persisted(number)
            assert log.durable == durable
            assert log.stable == stable

    def test_terms_come_from_memory_or_disk(self) -> None:
        log, _ = log_of(1, 1, 2)
        log.append([entry(4, 3)])
        assert [log.term(index) for index in range(-1, 6)] == [None, 0, 1, 1, 2, 3, None]

    @pytest.mark.parametrize(
        ("index", "term", "meet"),
        [
            (5, 3, (5, 3)),
            (5, 2, (3, 2)),
            (9, 9, (6, 5)),
            (6, 4, (5, 3)),
            (3, 1, (1, 1)),
            (2, 0, (0, 0)),
            (-3, 1, (0, 0)),
        ],
    )
    def test_where_two_logs_may_meet(self, index: int, term: int, meet: tuple[int, int]) -> None:
        """`meet` is the (index, term) of the last entry at or before `index` whose term is at most `term`."""
        log, _ = log_of(1, 2, 2, 3, 3, 5)
        assert log.find_conflict_by_term(index, term) == meet

    def test_where_they_may_meet_when_that_is_compacted(self) -> None:
        """The log is compacted up to index 2.

        A search that gets beyond it ends at index 1, with 0 for an unknown term.
        """
        log, disk = log_of(3, 3, 5)
        log.commit_to(3)
        log.applying = 3
        log.applied_to(2)
        disk.compact(replace(disk.meta, index=2, term=3))
        log.compacted(2)
        assert log.find_conflict_by_term(3, 1) == (1, 0)
        assert log.find_conflict_by_term(1, 3) == (1, 0)
        assert log.find_conflict_by_term(3, 3) == (2, 3)

    def test_slices_are_cut_at_their_limit_but_never_empty(self) -> None:
        log, _ = log_of()
        # Each entry counts as 100 bytes.
        log.append([entry(index, 1, 68) for index in range(1, 6)])
        for limit, count in ((0, 1), (100, 1), (199, 1), (200, 2), (1000, 5)):
            assert len(log.slice(1, 6, limit) or ()) == count
        assert log.slice(3, 3, 1000) == ()

    def test_a_slice_across_memory_and_disk_ends_where_the_disk_does(self) -> None:
        log, _ = log_of(1, 1)
        log.append([entry(3, 1)])
        assert [found.index for found in log.slice(1, 4, 1000) or ()] == [1, 2]
        assert [found.index for found in log.slice(3, 4, 1000) or ()] == [3]

    def test_what_is_not_durable_is_never_forgotten(self) -> None:
        """Even with a cache of 0 bytes, an entry stays in memory until its write is done."""
        log, disk = log_of(cache=0)
        log.append([entry(1, 1), entry(2, 1)])
        assert log.in_memory(1)
        disk.log = list(log.take_unstable())
        log.write_begins(1)
        assert log.in_memory(1)
        log.persisted(1)
        assert not log.in_memory(2)
        assert [found.index for found in log.slice(1, 3, 1000) or ()] == [1, 2]

    def test_truncation_beyond_memory(self) -> None:
        """`truncate(3)` removes the entries from index 3 on, of which two are only on disk."""
        log, _ = log_of(1, 1, 2, 2)
        log.append([entry(5, 2)])
        log.truncate(3)
        log.append([entry(3, 4)])
        assert log.last == 3
        assert log.last_term == 4
        assert log.stable == 2
        assert log.term(2) == 1
        assert log.take_unstable() == (entry(3, 4),)

    def test_what_is_committed_is_never_truncated(self) -> None:
        log, _ = log_of(1, 1)
        log.commit_to(1)
        with pytest.raises(AssertionError):
            log.truncate(1)

    def test_holes_and_falling_terms_are_not_appended(self) -> None:
        log, _ = log_of(2)
        for wrong in (entry(3, 2), entry(1, 2), entry(2, 1)):
            with pytest.raises(AssertionError):
                log.append([wrong])

    def test_the_commit_index_never_falls_nor_leaves_the_log(self) -> None:
        log, _ = log_of(1, 1)
        assert log.commit_to(2)
        assert not log.commit_to(1)
        with pytest.raises(AssertionError):
            log.commit_to(3)

    def test_a_state_that_is_ahead_of_the_log_is_refused(self) -> None:
        disk = FakeDisk(ConfState((1,)))
        with pytest.raises(AssertionError, match="applied 5"):
            Log(disk, HardState(0, 0, 0), 5, 0)

    def test_committed_entries_are_handed_out_in_pieces(self) -> None:
        log, _ = log_of(*[1] * 10)
        log.commit_to(10)
        sizes = []
        while log.has_committed:
            sizes.append(len(log.take_committed(3 * 32)))
        assert sizes == [3, 3, 3, 1]


class TestQuorum:
    @pytest.mark.parametrize(
        ("voters", "values", "agreed"),
        [((), [], 0), ((1,), [7], 7), ((1, 2), [7, 5], 5), ((1, 2, 3), [7, 5, 3], 5), ((1, 2, 3, 4), [9, 7, 5, 3], 5)],
    )
    def test_agreed_value(self, voters: tuple[int, ...], values: list[int], agreed: int) -> None:
        """`agreed` is the highest of the voters' `values` that a majority has reached."""
        conf = ConfState(voters)
        assert value_reached_by_quorum(conf, dict(zip(voters, values, strict=True))) == agreed
        # In a joint conf state whose outgoing voter has reached nothing, nothing is agreed.
        assert value_reached_by_quorum(replace(conf, outgoing=(8,)), dict(zip(voters, values, strict=True))) == 0

    def test_joint_needs_both(self) -> None:
        conf = ConfState((1, 2, 3), (3, 4, 5))
        # The new voters agree on 8, but the outgoing ones only on 6.
        assert value_reached_by_quorum(conf, {1: 9, 2: 8, 3: 7, 4: 6, 5: 5}) == 6
        assert vote_result(conf, {1: True, 2: True}) is VoteResult.PENDING
        assert vote_result(conf, {1: True, 2: True, 3: True, 4: True}) is VoteResult.WON
        assert vote_result(conf, {1: True, 2: True, 4: False, 5: False}) is VoteResult.LOST

    def test_learners_do_not_count(self) -> None:
        conf = ConfState((1, 2, 3), learners=(4, 5))
        assert not has_quorum(conf, {1: True, 4: True, 5: True})
        assert value_reached_by_quorum(conf, {1: 9, 4: 9, 5: 9}) == 0


class TestProgress:
    def test_inflights_are_counted_and_freed(self) -> None:
        """The window of unacknowledged appends is full at 3 appends or at 100 bytes.

        Each is added as (last index, bytes).
        """
        inflights = Inflights(3, 100)
        for last in (1, 2, 3):
            assert not inflights.full
            inflights.add(last, 10)
        assert inflights.full
        with pytest.raises(AssertionError):
            inflights.add(4, 10)
        inflights.free_to(2)
        assert len(inflights) == 1
        assert inflights.bytes == 10
        inflights.add(9, 95)
        assert inflights.full

    def test_next_is_always_after_match(self) -> None:
        """A rejection moves `next` back to just after the follower's hint, but never to or below
        `match` (R15, raft #149).

        `record_rejected(index, hint)` and `record_accepted(index)` return False for a reply that is out of date.
        """
        progress = Progress(next_index=10, tick=0, inflights=Inflights(5, 1000))
        assert progress.record_rejected(9, 3)
        assert progress.next == 4
        assert not progress.record_rejected(9, 1)
        assert progress.record_accepted(7)
        progress.become_replicate()
        progress.record_sent(9, 10)
        assert progress.match == 7
        assert progress.next == 10
        assert not progress.record_accepted(5)
        assert progress.record_rejected(9, 2)
        assert progress.state == ProgressState.PROBE
        assert progress.next == 8

    def test_after_a_snapshot_the_leader_probes_after_its_end(self) -> None:
        progress = Progress(next_index=3, tick=0, inflights=Inflights(5, 1000))
        progress.become_snapshot(20)
        progress.become_probe()
        assert progress.next == 21


class TestConfig:
    def test_each_field_has_its_bound(self) -> None:
        for field in fields(RaftConfig):
            if field.type != "bool":
                with pytest.raises(ConfigError) as refused:
                    RaftConfig(**{field.name: -1})  # type: ignore[arg-type]
                assert refused.value.field == field.name

    def test_the_election_timeout_exceeds_the_heartbeat(self) -> None:
        with pytest.raises(ConfigError, match="election_ticks"):
            RaftConfig(heartbeat_ticks=10, election_ticks=10)


@pytest.mark.parametrize("reported", [1, 2])
def test_a_late_report_of_a_compaction_leaves_the_log_where_the_disk_is(reported: int) -> None:
    """The disk is compacted up to index 2, even if the report is of an earlier compaction up to index 1."""
    log, disk = log_of(3, 4, 5)
    log.commit_to(3)
    log.applying = 3
    log.applied_to(3)
    disk.compact(replace(disk.meta, index=2, term=4))
    log.compacted(reported)
    assert log.first == 3
    assert log.term(2) == 4


def test_committing_says_whether_the_index_has_advanced() -> None:
    log, _ = log_of(1, 1)
    assert log.commit_to(2) is True
    assert log.commit_to(2) is False
    assert log.commit_to(1) is False
    assert log.commit == 2
