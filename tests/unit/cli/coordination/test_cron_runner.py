"""How `raftkv cron` stops, with a real node in virtual time."""

import asyncio
import signal

from raftkv.cli.coordination.cron_runner import Limits, _Runner
from raftkv.recipes import Jobs
from raftkv.recipes.coordination.leader_task import lease_in
from tests.support.waiting import eventually


async def test_it_exits_if_it_loses_leadership_while_it_drains(virtual):
    """After SIGTERM, the runner gives its run 600 s to finish. If it loses its lease meanwhile, it ends at once.

    It must not campaign for the job again. The schedule is February 29, so the only run is the requested one.
    """

    class RunnerOfEndlessWork(_Runner):
        """Records each run and waits forever, instead of starting a process."""

        async def _work(self, run):
            self._is_in_run = True
            runs.append(run)
            await asyncio.Event().wait()

    await virtual.start()
    runs = []
    runner = RunnerOfEndlessWork([], {}, Limits(None, drain_s=600, grace_s=5))
    async with virtual.client() as client:
        runner._task = asyncio.create_task(runner._serve(client, b"job", {"cron": "0 0 29 2 *"}))
        try:
            await eventually(lambda: Jobs(client).get("job"))
            await Jobs(client).run_now("job")
            await eventually(lambda: runs)
            runner._stop(signal.SIGTERM)
            await client.revoke_lease(lease_in(runs[0].guard.key))
            await asyncio.wait([runner._task], timeout=20)
            assert runner._task.cancelled()
        finally:
            runner._task.cancel()
            await asyncio.wait([runner._task])
