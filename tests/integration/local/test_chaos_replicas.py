"""A chaos run ends by comparing the members' data, and a repair does not hide a difference.

The nodes and the run are real. The tests replace the run's *driver*, which would inject the scenario's faults, so that
it does their own damage instead. `NAME` is the check that compares the members.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from raftkv import AsyncClient, Client
from raftkv.chaos.html_report import render
from raftkv.chaos.report import ChaosReport
from raftkv.chaos.run import ClusterAccess, Run
from raftkv.chaos.scenario import Scenario, ScenarioStep
from raftkv.local import AsyncLocalCluster
from tests.support.commands import run_raftkv
from tests.support.nodes import Nodes, facts, http
from tests.support.operated import forget_key
from tests.support.released import unpack_once
from tests.support.waiting import eventually, until

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(240)]

NAME = "identical replicas"
STEP = ScenarioStep("pause", "n3", None, is_offset=False, first_s=0, every_s=None, lasts_s=(0, 0), probability=1)
"""The only step of each scenario. It makes the run call the driver once, at the start, and its kind is ignored."""


async def play(cluster: AsyncLocalCluster, fault: Callable[[], Awaitable[None]]) -> ChaosReport:
    """Run a scenario of 4 s that calls `fault` once, and return the report."""

    @contextlib.asynccontextmanager
    async def driver(*_: Any) -> AsyncIterator[None]:
        await fault()
        yield

    logs = {name: cluster.log(name) for name in cluster.names}
    access = ClusterAccess(cluster.endpoints, AsyncClient, driver, logs=logs)
    scenario = Scenario("test", "", nodes=3, clients=1, duration_s=4, steps=(STEP,))
    return await Run(scenario, access, 0, (), lambda *_: None).play()


async def damage_n3(cluster: AsyncLocalCluster) -> None:
    """Write the key `odd`, and remove it from the stored state of n3 alone."""
    async with AsyncClient(cluster.endpoint("n3"), timeout=30) as client:
        await client.put("odd", "1")
    await cluster.stop("n3")
    forget_key(cluster.layout.data("n3"), b"odd")
    await cluster.restart("n3")


def examples(report: ChaosReport) -> str:
    """Assert that the replicas' check has failed, and return its evidence."""
    assert NAME in report.verdict.violated
    return "\n".join(report.as_dict()["checks"][NAME]["examples"])


async def test_a_difference_that_no_node_notices(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Nodes of 0.5.0 do not check what they hold, so only the final comparison finds that n3 differs from n1 and n2."""
    async with AsyncLocalCluster(3, command=unpack_once("0.5.0", tmp_path_factory).command) as cluster:
        report = await play(cluster, lambda: damage_n3(cluster))
    assert report.verdict.violated == (NAME,)
    for text in (examples(report), str(report.verdict), render(report)):
        assert "the stored data differs at revision" in text
        assert " on n1, n2; " in text


async def test_a_difference_that_was_repaired() -> None:
    """The cluster finds n3's damage and rebuilds n3. The data is equal in the end, but n3's log fails the check."""

    async def damage_and_repair() -> None:
        await damage_n3(cluster)
        async with AsyncClient(cluster.endpoints[:2], timeout=30) as client:
            # This delete changes the state of only two nodes.
            await client.delete("odd")
            # A member that comes back is compared at once.
            await cluster.restart("n1", wait=False)

            async def is_repaired() -> bool:
                await client.put("going on", "")
                return bool(facts(cluster, "n3", "replica_set_aside")) and not await client.maintenance.alarms()

            await eventually(is_repaired, timeout_s=120)

    async with AsyncLocalCluster(3) as cluster:
        report = await play(cluster, damage_and_repair)
    assert "n3 logged replica_d" in examples(report)
    assert "stored data differs" not in examples(report)


async def test_an_alarm_that_was_cleared_again_is_found_without_logs() -> None:
    """A CORRUPT alarm is raised, seen by the run and cleared. The run has no access to logs, and still reports it."""

    def change_alarm(action: str) -> None:
        assert http(cluster.endpoints[0], "/v3/maintenance/alarm", {"action": action, **alarm})[0] == 200

    @contextlib.asynccontextmanager
    async def driver(*_: Any) -> AsyncIterator[None]:
        await asyncio.to_thread(change_alarm, "ACTIVATE")
        await eventually(lambda: run._observer.corrupt_alarms)
        await asyncio.to_thread(change_alarm, "DEACTIVATE")
        yield

    async with AsyncLocalCluster(3) as cluster, AsyncClient(cluster.endpoints, timeout=30) as client:
        alarm = {"alarm": "CORRUPT", "memberID": str((await client.cluster.members())[2].id)}
        scenario = Scenario("test", "", nodes=3, clients=1, duration_s=4, steps=(STEP,))
        run = Run(scenario, ClusterAccess(cluster.endpoints, AsyncClient, driver), 0, (), lambda *_: None)
        assert "an alarm was raised" in examples(await run.play())


def test_a_learner_that_is_not_among_the_endpoints(tmp_path: Path) -> None:
    """The run knows only n1's address.

    It says that it cannot compare a learner that has not started, and later does.
    """

    def run() -> dict[str, Any]:
        """Make a run without faults. Return the result of the replicas' check, with stderr as "log"."""
        options = ("--duration=1", "--clients=1", f"--report={tmp_path / 'report.html'}", "-o", "json")
        ended = run_raftkv("chaos", "run", "calm", "--endpoints", nodes.endpoints[0], *options, code=0)
        return {"log": ended.stderr, **json.loads(ended.stdout)["checks"][NAME]}

    with Nodes(tmp_path, 1) as nodes:
        nodes.start("n1")
        with Client(nodes.endpoints[0], timeout=30) as client:
            client.cluster.add(nodes.peer["n2"], name="n2", learner=True)
            alone = run()
            assert alone["checked"] == 0
            assert "n2 was not compared" in alone["log"]
            nodes.start("n2", "--join", nodes.peer["n1"])
            until(lambda: all(member.client_urls for member in client.cluster.members()))
        assert run()["checked"] == 2
