"""How a chaos run schedules, heals and reports faults, without a cluster.

A *driver* is an async context manager that injects a fault on entry and heals it on exit. The scenario lasts 0.2 s. Its
only step pauses n1 at once for 60 s, so the end of the run has to heal that fault. A run injects faults only while it
knows a leader.
"""

import asyncio
import contextlib
import dataclasses
import random
import sys

import pytest

from raftkv import AsyncClient
from raftkv.chaos.drivers import hook_driver
from raftkv.chaos.errors import ChaosError
from raftkv.chaos.report import ChaosReport
from raftkv.chaos.run import ClusterAccess, Run
from raftkv.chaos.scenario import Scenario, ScenarioStep
from raftkv.testing.checkers import History, Operation, Verdict

STEP = ScenarioStep("pause", "n1", None, is_offset=False, first_s=0, every_s=None, lasts_s=(60, 60), probability=1)
SCENARIO = Scenario("test", "", nodes=1, clients=1, duration_s=0.2, steps=(STEP,))


def create_run(driver, timeline, leader):
    """Return a run that believes `leader` to lead ("" for none), and appends its messages to `timeline`."""
    run = Run(SCENARIO, ClusterAccess((), AsyncClient, driver), 0, (), lambda _, text: timeline.append(text))
    run._node_names = ["n1"]
    run._observer.leader = leader
    # The clock stands still, so each wait lasts as long as the scenario says.
    run._now = lambda: 0.0
    return run


async def test_an_interrupt_during_the_last_heal_lets_it_finish():
    """The run is cancelled just as the driver begins to heal. The timeline still reports that n1 was resumed."""
    timeline = []
    injected = asyncio.Event()

    @contextlib.asynccontextmanager
    async def driver(*_):
        injected.set()
        yield
        task.cancel()
        await asyncio.sleep(0.01)

    async def wait_until(due_at):
        # The end of the run waits for the fault, so that a stalled machine cannot finish before the first step.
        if due_at == SCENARIO.duration_s:
            await injected.wait()
        return await Run._wait_until(run, due_at)

    run = create_run(driver, timeline, "n1")
    run._wait_until = wait_until
    task = asyncio.create_task(run._play_steps())
    with pytest.raises(asyncio.CancelledError):
        await task
    assert timeline == ["paused n1", "resumed n1"]


async def test_a_run_that_ends_without_a_leader_injects_nothing_and_reports_that():
    timeline = []
    await create_run(lambda *_: contextlib.nullcontext(), timeline, "")._play_steps()
    assert timeline == ["no fault was injected; try a longer --duration"]


async def test_a_failed_cleanup_does_not_hide_why_the_hook_failed():
    """The hook command fails when it is called with `begin`, and again with `end`. The error reports both."""
    driver = hook_driver([sys.executable, "-c", "import sys; sys.exit('cannot ' + sys.argv[1])"])
    with pytest.raises(ChaosError, match=r"cannot begin; then .* cannot end"):
        await driver("kill", "n1", None).__aenter__()


def test_the_time_before_the_first_write_is_a_gap():
    """The report lists the periods without a successful write, longest first. The only put ends at 0.19 s of 0.2 s."""
    history = History()
    history.operations.append(Operation(kind="put", key="k", start=0, end=0.19))
    longest_gap = ChaosReport(SCENARIO, 0, history, [], [], {}, Verdict(())).gaps[0]
    assert longest_gap.start == 0
    assert longest_gap.end == 0.19


def test_a_small_amount_is_not_rounded_to_zero():
    assert dataclasses.replace(STEP, amount=(1e-5, 1e-5)).draw_amount(random.Random(0)) == "0.00001"
