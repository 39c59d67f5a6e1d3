"""The states of a client's pool of connections, and the rules that time its background tasks during a shutdown.

A *shutdown* is the time after the program has cancelled all tasks (`LifecycleEvent.CANCEL`), as `asyncio.run` does at
its end. `Phase` says whether the background tasks run, and `Access` whether the client accepts calls.

During a shutdown, the tasks run only on `Demand`: for WORK such as a call in progress, or for an OPEN_BLOCK that holds
a lease. They must also stop from time to time, because the program may be waiting for all tasks to end.
`ShutdownTiming` decides when. Its numeric arguments are the current time, except that `on_unanswered` takes the length
of a timer tick.
"""

import asyncio
import itertools
import logging
import re
from unittest.mock import Mock

import pytest

from raftkv.client.connections import lifecycle
from raftkv.client.connections.lifecycle import IGNORED_EVENTS, Access, Lifecycle, LifecycleEvent, Phase, next_phase
from raftkv.client.connections.shutdown_timing import (
    BREAK_AFTER_S,
    CLOSE_WAIT_S,
    IDLE_S,
    PAUSE_MAX_S,
    SHUTDOWN_MAX_S,
    TICK_S,
    Demand,
    ShutdownTiming,
)
from tests.support.lifecycle import reporting_unexpected_events

PAIRS = list(itertools.product(Phase, LifecycleEvent))


def test_the_docstring_draws_exactly_the_transitions():
    """The arrows `PHASE --EVENT--> PHASE` in the module's docstring are exactly the changes of phase."""
    arrows = re.findall(r"((?:[A-Z_]+, )*[A-Z_]+) --([A-Z_]+)--> (?=([A-Z_]+))", lifecycle.__doc__)
    drawn = {(source, event, target) for sources, event, target in arrows for source in sources.split(", ")}
    moves = [(phase, event, next_phase(phase, event)) for phase, event in PAIRS]
    assert drawn == {(phase.name, event.name, after.name) for phase, event, after in moves if after is not phase}


def test_ended_tasks_never_start_again():
    assert all(next_phase(phase, event).has_ended_tasks for phase, event in PAIRS if phase.has_ended_tasks)


def test_only_start_starts_the_tasks():
    stopped = [(phase, event) for phase, event in PAIRS if not phase.has_started_tasks]
    assert {event for phase, event in stopped if next_phase(phase, event).has_started_tasks} == {LifecycleEvent.START}


def test_a_cancellation_begins_a_shutdown_in_every_phase():
    assert all(next_phase(phase, LifecycleEvent.CANCEL).is_shutdown for phase in Phase)


@pytest.mark.parametrize("phase", Phase)
def test_an_event_changes_the_phase_or_is_ignored_or_is_reported(phase):
    """Exactly one of the three holds for each event."""
    for event in LifecycleEvent:
        on_unexpected = Mock()
        state = Lifecycle(on_unexpected)
        state.phase = phase
        state.advance(event)
        outcomes = [state.phase is not phase, event in IGNORED_EVENTS[phase], on_unexpected.called]
        assert outcomes.count(True) == 1, event


async def test_an_unexpected_event_is_only_a_debug_record_for_the_program(fake_cluster, make_client, caplog):
    client = make_client()
    await client.put("a", "1")
    reports = []
    with reporting_unexpected_events(reports.append):
        # The timer that reports TICK runs only during a shutdown.
        client._context.pool._lifecycle.advance(LifecycleEvent.TICK)
    assert reports == ["raftkv client: unexpected event TICK in the phase RUNNING"]
    assert [record.levelno for record in caplog.records if record.name == "raftkv.lifecycle"] == [logging.DEBUG]
    assert (await client.get("a")).value == b"1"


async def test_asking_whether_a_shutdown_is_under_way_does_not_begin_one(fake_cluster, make_client):
    """The client's own tasks have not run since their cancellation, so only `begin_if_cancelled` can notice it."""
    client = make_client()
    await client.put("a", "1")
    pool = client._context.pool
    for task in asyncio.all_tasks():
        if task.get_name().startswith("raftkv-client"):
            task.cancel()
    assert not pool.shutdown.is_under_way
    assert pool.tasks.is_started
    pool.shutdown.begin_if_cancelled()
    assert pool.shutdown.is_under_way
    assert not pool.tasks.is_started


def test_a_failed_pool_keeps_its_first_error_and_can_be_closed():
    state = Lifecycle(on_unexpected=Mock())
    first = ValueError()
    state.fail(first)
    state.fail(KeyError())
    assert state.access == Access.FAILED
    assert state.failure == first
    assert not state.is_closed
    state.close()
    assert state.access == Access.CLOSED
    assert state.is_closed is True


def test_a_closed_pool_keeps_the_cause():
    """Once a pool is closed or has given up, later failures and closes change neither its state nor its reason."""
    closed = Lifecycle(on_unexpected=Mock())
    closed.close()
    given_up = Lifecycle(on_unexpected=Mock())
    given_up.give_up("first")
    for state in (closed, given_up):
        state.fail(ValueError())
        state.give_up("second")
        state.close()
    assert closed.access == Access.CLOSED
    assert closed.give_up_reason == ""
    assert given_up.access == Access.GIVEN_UP
    assert given_up.give_up_reason == "first"
    assert given_up.is_closed is True


@pytest.mark.parametrize(("cancellations", "pause_s"), [(1, TICK_S), (3, 4 * TICK_S), (20, PAUSE_MAX_S)])
def test_each_cancellation_doubles_the_pause_of_an_open_block(cancellations, pause_s):
    """Work restarts the tasks at once. An open block waits for a pause that doubles from TICK_S up to PAUSE_MAX_S."""
    timing = ShutdownTiming()
    for _ in range(cancellations):
        timing.on_cancelled(0.0)
    assert timing.should_restart(Demand.WORK, 0.0)
    assert not timing.should_restart(Demand.OPEN_BLOCK, 0.99 * pause_s)
    assert timing.should_restart(Demand.OPEN_BLOCK, pause_s)
    assert not timing.should_restart(Demand.NONE, pause_s)


def test_tasks_take_a_break_only_if_nothing_but_a_block_needs_them():
    """After BREAK_AFTER_S, tasks that only an open block needs stop for IDLE_S."""
    timing = ShutdownTiming()
    timing.on_restarted(10.0)
    late = 10.01 + BREAK_AFTER_S
    assert not timing.decide_stop(Demand.OPEN_BLOCK, 10.0 + BREAK_AFTER_S, is_client_in_block=False)
    assert not timing.decide_stop(Demand.WORK, late, is_client_in_block=False)
    assert timing.decide_stop(Demand.OPEN_BLOCK, late, is_client_in_block=False)
    assert not timing.should_restart(Demand.OPEN_BLOCK, late + IDLE_S / 2)
    assert timing.should_restart(Demand.OPEN_BLOCK, late + IDLE_S)


def test_idle_tasks_wait_for_the_next_call_only_inside_the_clients_block():
    """Inside `async with client`, tasks without demand linger for IDLE_S. Outside it, they stop at once."""
    timing = ShutdownTiming()
    timing.decide_stop(Demand.WORK, 10.0, is_client_in_block=True)
    assert timing.decide_stop(Demand.NONE, 10.0, is_client_in_block=False)
    assert not timing.decide_stop(Demand.NONE, 10.0 + IDLE_S / 2, is_client_in_block=True)
    assert timing.decide_stop(Demand.NONE, 10.0 + IDLE_S, is_client_in_block=True)


def test_a_client_gives_up_on_a_silent_cluster_but_not_for_a_blocked_loop():
    """One long tick means that the event loop was blocked. Only many short ticks add up to CLOSE_WAIT_S of silence."""
    timing = ShutdownTiming()
    timing.on_unanswered(10 * CLOSE_WAIT_S)
    assert timing.is_cluster_silent is True
    assert timing.should_give_up is False
    for _ in range(round(CLOSE_WAIT_S / TICK_S)):
        timing.on_unanswered(TICK_S)
    assert timing.should_give_up
    timing.on_answered()
    assert timing.is_cluster_silent is False
    assert timing.should_give_up is False


def test_a_shutdown_lasts_from_the_last_cancellation_and_leaves_nothing_to_the_next():
    """A shutdown ends SHUTDOWN_MAX_S after the last cancellation.

    The next starts without silence, and with a short pause.
    """
    timing = ShutdownTiming()
    timing.on_cancelled(0.0)
    timing.on_cancelled(10.0)
    timing.on_unanswered(TICK_S)
    assert not timing.has_timed_out(9.0 + SHUTDOWN_MAX_S)
    assert timing.has_timed_out(10.0 + SHUTDOWN_MAX_S)
    timing.on_timed_out()
    timing.on_cancelled(100.0)
    assert not timing.is_cluster_silent
    assert timing.should_restart(Demand.OPEN_BLOCK, 100.0 + TICK_S)
