"""A saga gets stuck if its step's writes are not permitted, but not because its worker's role is being edited.

The clients talk to one real node in virtual time. `root` may do anything, and `app` may use the keys under `app/`.
"""

import asyncio

import pytest

from raftkv import PermissionDenied, Put
from raftkv.recipes import Saga, Step
from tests.unit.recipes.trouble.node import start_node_with_users


async def test_a_role_that_is_edited_as_a_step_ends_does_not_make_the_saga_stuck(virtual, monkeypatch):
    """The step revokes the worker's permission. It is granted again as soon as the step's result has been denied."""
    await start_node_with_users(virtual)
    root, app = (virtual.client(user=user, password="secret") for user in ("root", "app"))
    commit = app.commit

    async def commit_and_restore_the_role(*arguments, **options):
        try:
            return await commit(*arguments, **options)
        except PermissionDenied:
            await root.auth.grant_permission("app", "readwrite", "app/", prefix=True)
            raise

    async def reserve(step):
        step.write(Put("app/reserved", "tea"))
        await root.auth.revoke_permission("app", "app/", prefix=True)

    monkeypatch.setattr(app, "commit", commit_and_restore_the_role)
    async with root, app:
        state = await Saga(app, "app/orders", [Step(reserve)]).run("17")

        assert state.status == "completed"
        assert (await root.get("app/reserved")).version == 1


async def test_a_step_may_lack_the_permission_for_its_own_writes_for_a_moment(virtual):
    """The worker keeps its permission for the saga's keys, and gets the one for `stock` 3 s after the step has run."""
    await start_node_with_users(virtual)
    root, app = (virtual.client(user=user, password="secret") for user in ("root", "app"))
    step = Step(lambda step: step.write(Put("stock", "tea")), name="reserve")

    async with root, app:
        running = asyncio.create_task(Saga(app, "app/orders", [step]).run("17"))
        await asyncio.sleep(3)
        await root.auth.grant_permission("app", "readwrite", "stock")

        assert (await running).status == "completed"
        assert (await root.get("stock")).version == 1


@pytest.mark.parametrize("is_granted", [True, False])
async def test_a_worker_that_is_stopped_during_a_denial_stores_the_result_or_logs_its_loss(virtual, caplog, is_granted):
    await start_node_with_users(virtual)
    root, app = (virtual.client(user=user, password="secret") for user in ("root", "app"))
    orders = Saga(app, "app/orders", [Step(lambda step: step.write(Put("stock", "tea")), name="reserve")])

    async with root, app:
        running = asyncio.create_task(orders.run("17"))
        await asyncio.sleep(1)
        running.cancel()
        await asyncio.sleep(1)
        if is_granted:
            await root.auth.grant_permission("app", "readwrite", "stock")
        await asyncio.sleep(10)

        assert running.cancelled()
        assert (await orders.state("17")).status == ("completed" if is_granted else "running")
    losses = [text for text in caplog.messages if "a finished step may run again" in text]
    assert ["permission denied" in text for text in losses] == ([] if is_granted else [True])


async def test_a_worker_that_may_no_longer_write_the_saga_raises_and_leaves_it_open(virtual):
    await start_node_with_users(virtual)
    root, app = (virtual.client(user=user, password="secret") for user in ("root", "app"))

    async def reserve(step):
        await root.auth.grant_permission("app", "read", "app/", prefix=True)

    async with root, app:
        with pytest.raises(PermissionDenied):
            await Saga(app, "app/orders", [Step(reserve)]).run("17")
        assert (await Saga(root, "app/orders").state("17")).status == "running"


async def test_a_step_that_writes_outside_its_role_makes_the_saga_stuck(virtual):
    await start_node_with_users(virtual)

    async with virtual.client(user="app", password="secret") as app:
        state = await Saga(app, "app/orders", [Step(lambda step: step.write(Put("other", "")), name="write")]).run("17")

    assert state.status == "stuck"
    assert "permission denied" in state.history[-1].detail
