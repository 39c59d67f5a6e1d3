"""Requests that wait for a node. Those whose callers have gone are forgotten, even while nobody leads.

The replica is one of three and never hears from the others, so no request completes by itself. A deadline of -1 has
already passed, and `expire` fails the requests whose deadlines have passed.
"""

from __future__ import annotations

import time

import pytest

from raftkv.replica.effects import Answers
from raftkv.replica.replica import FORGET_TICKS
from raftkv.server.errors import OutcomeHidden, RequestTimeout
from raftkv.server.observe.measures import Measures
from raftkv.server.pending_requests import PendingRequests
from raftkv.state.commands import CommandKind
from tests.unit.replica.nodes import SteppedReplica


async def test_whoever_gives_up_or_runs_out_of_time_is_forgotten() -> None:
    replica = SteppedReplica(1, (1, 2, 3)).replica
    callers = PendingRequests(replica, lambda: 0, request_timeout_s=60.0, measures=Measures(), clock=time.monotonic)
    for _ in range(100):
        callers.abandon(callers.read(None))
        callers.abandon(callers.submit(CommandKind.PUT, b"", None))
    late = [callers.read(-1.0), callers.submit(CommandKind.PUT, b"", -1.0)]
    callers.expire()
    for future in late:
        with pytest.raises(RequestTimeout) as raised:
            await future
        assert raised.value.executed == "no"
    assert callers.idle
    # The replica drops abandoned requests once in FORGET_TICKS.
    for _ in range(FORGET_TICKS):
        replica.tick()
    assert len(replica._proposals) == len(replica._reads) == 0


class Told:
    """A waiter that is not a future. It records each outcome that it is given."""

    def __init__(self) -> None:
        self.told: list[object] = []

    def done(self) -> bool:
        return False

    def set_result(self, result: object, /) -> None:
        self.told.append(result)

    def set_exception(self, fault: Exception, /) -> None:
        self.told.append(fault)

    def cancel(self) -> None:
        self.told.append("cancelled")


async def test_a_waiter_of_another_kind_is_told_once_and_in_the_turn() -> None:
    replica = SteppedReplica(1, (1, 2, 3)).replica
    callers = PendingRequests(replica, lambda: 0, request_timeout_s=60.0, measures=Measures(), clock=time.monotonic)
    answered, hidden, late, gone = (Told() for _ in range(4))
    for waiter, deadline in ((answered, None), (hidden, None), (late, -1.0), (gone, None)):
        callers.submit_with_waiter(waiter, CommandKind.PUT, b"", deadline)
    callers.abandon(gone)
    # The replica reports one result, no reads, and one command whose outcome it cannot know.
    callers.answer(Answers([(answered, "result")], [], [hidden]))
    callers.expire()
    assert answered.told == ["result"]
    assert gone.told == ["cancelled"]
    assert [type(each) for each in hidden.told + late.told] == [OutcomeHidden, RequestTimeout]
    assert callers.idle
