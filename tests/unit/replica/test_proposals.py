"""Commands that callers wait for: how they are sent, sent again, answered and forgotten.

`Proposals` holds a node's own commands. `add(kind, payload, waiter)` queues one, where the waiter identifies the
caller. `take(term)` returns the queued commands with their sequence numbers, and counts them as sent in that term. An
*incarnation* identifies one process of a node.

`ForwardFilter` is the leader's defence against commands that are forwarded twice. `unseen(term, node, incarnation,
commands)` returns those that it has not accepted before.
"""

from __future__ import annotations

import pytest

from raftkv.replica.proposals import ForwardFilter, Proposals
from raftkv.state.commands import Command, Group

ME, INCARNATION = 7, 70


@pytest.fixture
def proposals() -> Proposals:
    return Proposals(ME, INCARNATION)


def add(proposals: Proposals, *payloads: bytes) -> list[object]:
    """Queue a command for each payload. Its waiter is the payload as a string."""
    return [proposals.add(1, payload, payload.decode()) for payload in payloads]


def seen(
    proposals: Proposals, commands: tuple[Command, ...], origin: int = ME, incarnation: int = INCARNATION
) -> list[object]:
    """Apply an entry with these commands, and return the waiters that get an answer."""
    out: list[tuple[object, object]] = []
    proposals.applied(Group(origin, incarnation, commands), [f"result {command.seq}" for command in commands], out)
    return [waiter for waiter, _ in out]


def test_a_command_is_sent_once_and_answered_when_it_is_applied(proposals: Proposals) -> None:
    add(proposals, b"a", b"b")
    commands = proposals.take(3)
    assert [(c.seq, c.kind, c.payload) for c in commands] == [(1, 1, b"a"), (2, 1, b"b")]
    assert proposals.take(3) == ()
    assert seen(proposals, commands) == ["a", "b"]
    assert seen(proposals, commands) == []
    assert len(proposals) == 0


def test_commands_of_another_node_or_incarnation_answer_no_caller(proposals: Proposals) -> None:
    add(proposals, b"a")
    commands = proposals.take(1)
    assert seen(proposals, commands, origin=8) == []
    assert seen(proposals, commands, incarnation=71) == []
    assert seen(proposals, commands) == ["a"]


def test_a_command_that_is_abandoned_before_it_is_sent_is_dropped(proposals: Proposals) -> None:
    first = proposals.add(1, b"a", "a")
    proposals.add(1, b"b", "b")
    first.abandoned = True
    assert [c.payload for c in proposals.take(1)] == [b"b"]
    assert len(proposals) == 1


def test_a_command_that_is_abandoned_later_is_not_answered(proposals: Proposals) -> None:
    pending = proposals.add(1, b"a", "a")
    commands = proposals.take(1)
    pending.abandoned = True
    assert seen(proposals, commands) == []
    assert len(proposals) == 0
    assert not proposals.has_sent(1)


def test_when_a_later_term_is_applied_a_lost_command_is_queued_again(proposals: Proposals) -> None:
    add(proposals, b"a", b"b")
    old = proposals.take(3)
    add(proposals, b"c")
    # While entries of its own term are applied, a command may still follow, so only "c" is queued.
    proposals.requeue_lost(3)
    assert proposals.queued == 1
    proposals.requeue_lost(4)
    requeued = proposals.take(4)
    # The lost commands get new numbers, so their old copies answer nobody.
    assert [(c.seq, c.payload) for c in requeued] == [(3, b"c"), (4, b"a"), (5, b"b")]
    assert seen(proposals, old) == []
    assert seen(proposals, requeued) == ["c", "a", "b"]


def test_a_command_that_was_sent_in_a_later_term_is_not_lost(proposals: Proposals) -> None:
    add(proposals, b"a")
    proposals.take(3)
    add(proposals, b"b")
    proposals.take(5)
    proposals.requeue_lost(4)
    assert [c.payload for c in proposals.take(5)] == [b"a"]


def test_commands_are_sent_again_with_the_same_numbers_unless_they_are_abandoned(proposals: Proposals) -> None:
    add(proposals, b"a")
    gone = proposals.add(1, b"b", "b")
    add(proposals, b"c")
    sent = proposals.take(2)
    add(proposals, b"d")
    gone.abandoned = True
    assert proposals.commands_to_resend(1) == ()
    assert proposals.commands_to_resend(2) == (sent[0], sent[2])
    assert proposals.commands_to_resend(2) == (sent[0], sent[2])
    assert seen(proposals, sent) == ["a", "c"]
    assert not proposals.has_sent(2)


def test_has_sent_tells_whether_commands_are_under_way(proposals: Proposals) -> None:
    add(proposals, b"a", b"b")
    assert not proposals.has_sent(1)
    first = proposals.take(1)
    assert proposals.has_sent(1)
    assert not proposals.has_sent(2)
    seen(proposals, first[:1])
    assert proposals.has_sent(1)
    proposals.requeue_lost(2)
    again = proposals.take(2)
    assert proposals.has_sent(2)
    assert seen(proposals, again) == ["b"]
    assert not proposals.has_sent(2)


def test_a_lost_command_that_is_abandoned_holds_up_no_other(proposals: Proposals) -> None:
    """New commands wait while `has_sent` is true, so an abandoned command must stop counting as under way."""
    gone = proposals.add(1, b"a", "a")
    proposals.take(1)
    gone.abandoned = True
    assert proposals.commands_to_resend(1) == ()
    assert not proposals.has_sent(1)


def test_commands_that_a_snapshot_may_include_have_an_unknown_result(proposals: Proposals) -> None:
    """A snapshot of term 3 may include what was sent in terms 2 and 3, but not what was sent later
    or is still queued.
    """
    add(proposals, b"a")
    proposals.take(2)
    gone = proposals.add(1, b"gone", "gone")
    add(proposals, b"b")
    proposals.take(3)
    gone.abandoned = True
    add(proposals, b"c")
    proposals.take(4)
    add(proposals, b"d")
    assert proposals.drop_possibly_in_snapshot(3) == ["a", "b"]
    assert [c.payload for c in proposals.commands_to_resend(4)] == [b"c"]
    assert [c.payload for c in proposals.take(4)] == [b"d"]


def test_queued_commands_whose_caller_has_gone_are_forgotten(proposals: Proposals) -> None:
    """Without a leader, no command leaves the queue by being sent."""
    for number in range(100):
        proposals.add(1, b"x" * 1000, number).abandoned = True
    add(proposals, b"a")
    proposals.forget_abandoned()
    assert len(proposals) == proposals.queued == 1
    assert [c.payload for c in proposals.take(1)] == [b"a"]


# The leader's filter.


def numbered(*numbers: int) -> tuple[Command, ...]:
    return tuple(Command(number, 1, b"%d" % number) for number in numbers)


def test_a_command_that_arrives_twice_is_accepted_once() -> None:
    forward_filter = ForwardFilter()
    assert forward_filter.unseen(1, 2, 20, numbered(1, 2)) == numbered(1, 2)
    assert list(forward_filter.unseen(1, 2, 20, numbered(1, 2, 3))) == list(numbered(3))
    assert list(forward_filter.unseen(1, 2, 20, numbered(2))) == []
    # Numbers may be skipped, and each node has its own.
    assert forward_filter.unseen(1, 2, 20, numbered(7)) == numbered(7)
    assert forward_filter.unseen(1, 3, 20, numbered(1)) == numbered(1)
    assert forward_filter.unseen(1, 2, 20, ()) == ()


def test_each_term_accepts_the_numbers_from_the_beginning() -> None:
    forward_filter = ForwardFilter()
    forward_filter.unseen(1, 2, 20, numbered(1, 2))
    assert forward_filter.unseen(4, 2, 20, numbered(1, 2)) == numbered(1, 2)


def test_a_late_message_of_an_earlier_incarnation_is_accepted_once() -> None:
    """If only the latest incarnation was remembered, the commands of both would be accepted twice."""
    forward_filter = ForwardFilter()
    assert forward_filter.unseen(1, 2, 20, numbered(1, 2)) == numbered(1, 2)
    assert forward_filter.unseen(1, 2, 21, numbered(1)) == numbered(1)
    assert list(forward_filter.unseen(1, 2, 20, numbered(1, 2))) == []  # late
    assert list(forward_filter.unseen(1, 2, 21, numbered(1))) == []  # sent again


def test_the_number_of_remembered_incarnations_is_limited() -> None:
    forward_filter = ForwardFilter()
    for incarnation in range(1, 3 * ForwardFilter.INCARNATIONS_MAX):
        assert forward_filter.unseen(1, 2, incarnation, numbered(1)) == numbered(1)
    assert len(forward_filter._seen) == ForwardFilter.INCARNATIONS_MAX
    assert list(forward_filter.unseen(1, 2, 3 * ForwardFilter.INCARNATIONS_MAX - 1, numbered(1))) == []


def test_a_node_that_is_heard_is_not_forgotten_however_often_another_starts() -> None:
    """If node 2's many restarts evicted node 3, a command that node 3 sends again would be executed twice."""
    forward_filter = ForwardFilter()
    forward_filter.unseen(1, 3, 30, numbered(1))
    for incarnation in range(1, 3 * ForwardFilter.INCARNATIONS_MAX):
        forward_filter.unseen(1, 2, incarnation, numbered(1))
        if incarnation % 100 == 0:
            assert list(forward_filter.unseen(1, 3, 30, numbered(1))) == []
