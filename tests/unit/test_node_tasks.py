"""`Tasks`, the group of a node's background tasks."""

from __future__ import annotations

import asyncio

import pytest

from raftkv.server.tasks import Tasks


@pytest.mark.parametrize("has_group_ended", [False, True])
async def test_a_turn_after_the_stop_starts_no_task(has_group_ended: bool) -> None:
    """A task that is spawned after `cancel` never runs, whether the task group is still open or has ended.

    Such a task would keep the node from exiting, or be a fatal error once the last task has ended.
    """
    tasks = Tasks()
    started = []

    async def work() -> None:
        started.append(True)

    async with tasks.group:
        tasks.cancel()
        late = None if has_group_ended else tasks.spawn(work(), "late")
    await asyncio.wait([late or tasks.spawn(work(), "late")])
    assert not started
