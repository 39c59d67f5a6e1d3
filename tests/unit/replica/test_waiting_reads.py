"""`PendingReads`: which linearizable reads share a round, and what happens when a round is lost.

A *round* is one request to Raft for a read index, and its *context* is the request's ID. No Raft runs here. The test
reports the outcome with `confirmed(context, read_index)` or `dropped(context)`. An unanswered round is repeated after
more than 5 ticks.
"""

from __future__ import annotations

import pytest

from raftkv.replica.reads import PendingReads


class Rounds:
    """Pending reads, and the rounds that were begun for them."""

    def __init__(self, reads: PendingReads) -> None:
        self.reads = reads
        self.contexts: list[int] = []

    def begin(self, tick: int = 0) -> list[int]:
        """Begin a round if one is needed. Return a list with its context, or an empty list."""
        before = len(self.contexts)
        self.reads.start_round(tick, self.contexts.append)
        return self.contexts[before:]

    def served(self, applied: int) -> list[object]:
        """Return the callers whose reads may be served once the index `applied` is applied."""
        out: list[object] = []
        self.reads.take_served(applied, out)
        return out


@pytest.fixture
def rounds() -> Rounds:
    return Rounds(PendingReads(retry_ticks=5))


def test_all_waiting_reads_share_one_round(rounds: Rounds) -> None:
    for waiter in "abc":
        rounds.reads.add(waiter)
    (context,) = rounds.begin()
    rounds.reads.confirmed(context, 4)
    assert rounds.served(3) == []
    assert rounds.served(4) == ["a", "b", "c"]
    assert len(rounds.reads) == 0


def test_a_read_never_joins_a_round_that_began_before_it(rounds: Rounds) -> None:
    rounds.reads.add("a")
    (first,) = rounds.begin()
    rounds.reads.add("b")
    assert rounds.begin() == []
    rounds.reads.confirmed(first, 4)
    assert rounds.served(100) == ["a"]
    (second,) = rounds.begin()
    assert second != first
    rounds.reads.confirmed(second, 5)
    assert rounds.served(100) == ["b"]


def test_reads_of_a_dropped_round_join_the_next_one_in_order(rounds: Rounds) -> None:
    rounds.reads.add("a")
    (first,) = rounds.begin()
    rounds.reads.add("b")
    rounds.reads.dropped(first)
    (second,) = rounds.begin()
    rounds.reads.confirmed(second, 1)
    assert rounds.served(1) == ["a", "b"]


def test_a_late_answer_is_ignored(rounds: Rounds) -> None:
    """`cancel_round` gives up the round in flight. Its read joins the next one, and only that one's outcome counts."""
    rounds.reads.add("a")
    (first,) = rounds.begin()
    rounds.reads.cancel_round()
    (second,) = rounds.begin()
    rounds.reads.confirmed(first, 1)
    assert rounds.served(100) == []
    rounds.reads.dropped(first)
    rounds.reads.confirmed(second, 2)
    assert rounds.served(100) == ["a"]


def test_a_round_without_an_answer_is_repeated(rounds: Rounds) -> None:
    rounds.reads.add("a")
    assert len(rounds.begin(tick=10)) == 1
    assert rounds.begin(tick=15) == []
    assert len(rounds.begin(tick=16)) == 1


def test_without_a_leader_reads_wait(rounds: Rounds) -> None:
    rounds.reads.add("a")
    # A replica without a leader drops the round at once.
    rounds.reads.start_round(0, rounds.reads.dropped)
    assert rounds.reads.waiting
    (context,) = rounds.begin()
    rounds.reads.confirmed(context, 0)
    assert rounds.served(0) == ["a"]


def test_abandoned_reads_are_neither_served_nor_kept(rounds: Rounds) -> None:
    """Every second read is abandoned, among confirmed ones (a to f), those in a round (g, h) and
    waiting ones (i, j).
    """
    reads = [rounds.reads.add(waiter) for waiter in "abcdef"]
    (first,) = rounds.begin()
    rounds.reads.confirmed(first, 9)
    reads += [rounds.reads.add(waiter) for waiter in "gh"]
    rounds.begin()
    reads += [rounds.reads.add(waiter) for waiter in "ij"]
    for read in reads[::2]:
        read.abandoned = True
    assert len(rounds.reads) == 10
    rounds.reads.forget_abandoned()
    assert len(rounds.reads) == 5
    # Read "b" is abandoned after the purge.
    reads[1].abandoned = True
    assert rounds.served(9) == ["d", "f"]


def test_a_round_that_always_takes_longer_than_the_timeout_is_given_more_time(rounds: Rounds) -> None:
    """The timeout doubles from 5 ticks to at most 40, and a round is repeated one tick after its timeout."""
    rounds.reads.add("a")
    assert [tick for tick in range(130) if rounds.begin(tick)] == [0, 6, 17, 38, 79, 120]
    rounds.reads.confirmed(rounds.contexts[-1], 4)
    assert rounds.served(4) == ["a"]
