"""A worker that is cancelled during an outage still stores what its function has already finished.

`make()` returns a new client of one real node, which runs in virtual time. Each function cuts the clients off from that
node just before it returns, so the cancellation finds the worker waiting for its write.
"""

import asyncio

import pytest

import raftkv
from raftkv import Put
from raftkv.recipes import Jobs, LeaderTask, Saga, ScheduledTask, Step


def cut_off(store, seconds):
    store.cluster.network.cut("clients", store.member.name, seconds)
    store.cluster.network.sever_all(store.member.loop)


async def cancel_after(is_finished, coroutine):
    """Run `coroutine`, and cancel it one second after `is_finished` was set."""
    task = asyncio.create_task(coroutine)
    await is_finished.wait()
    await asyncio.sleep(1)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


def errors(caplog):
    return [record.getMessage() for record in caplog.records if record.levelname == "ERROR"]


async def stop_a_saga_during_an_outage(make, store, method, outage_s):
    """Cancel the saga's `method` after its first step has returned, and close its client. Return the saga's state."""
    is_finished = asyncio.Event()

    async def charge(step):
        step.write(Put("charged", "yes"))
        cut_off(store, outage_s)
        is_finished.set()
        return "receipt"

    async def ship(step):
        raise AssertionError("a stopped worker must start no other step")

    client = make()
    orders = Saga(client, "orders", [Step(charge), Step(ship)], ttl=600)
    await orders.start("order-17")
    await cancel_after(is_finished, orders.work() if method == "work" else orders.run("order-17"))
    await client.close()
    await asyncio.sleep(outage_s)
    return await Saga(make(), "orders").state("order-17")


@pytest.mark.parametrize("method", ["work", "run"])
async def test_a_saga_stores_the_result_and_the_writes_of_a_step_that_has_returned(make, store, caplog, method):
    state = await stop_a_saga_during_an_outage(make, store, method, outage_s=2.5)

    assert state.results == {"charge": "receipt"}
    assert store.items[b"charged"].text == "yes"
    assert b"orders/.saga/work/owners/order-17" not in store.items
    assert errors(caplog) == []


@pytest.mark.parametrize("method", ["work", "run"])
async def test_a_saga_logs_a_result_that_a_long_outage_keeps_it_from_storing(make, store, caplog, method):
    state = await stop_a_saga_during_an_outage(make, store, method, outage_s=100)

    assert state.results == {}
    assert "saga 'order-17': a finished step may run again" in errors(caplog)[0]


async def stop_a_schedule_during_an_outage(make, store, outage_s):
    """Cancel an at-least-once task after its first run has returned. Return the time of that run."""
    is_finished = asyncio.Event()
    times = []

    async def report(run):
        times.append(run.time)
        cut_off(store, outage_s)
        is_finished.set()

    await cancel_after(
        is_finished, ScheduledTask(make(), "report", report, every=60, at_least_once=True, ttl=600).run()
    )
    return times[0]


@pytest.mark.usefixtures("virtual_time_of_day")
async def test_an_at_least_once_task_marks_a_run_that_has_returned_as_done(make, store, caplog):
    time = await stop_a_schedule_during_an_outage(make, store, outage_s=2.5)

    assert store.items[b"report/.schedule/done"].text == time.isoformat()
    assert errors(caplog) == []


@pytest.mark.usefixtures("virtual_time_of_day")
async def test_an_at_least_once_task_logs_a_run_that_a_long_outage_keeps_it_from_marking(make, store, caplog):
    time = await stop_a_schedule_during_an_outage(make, store, outage_s=100)

    assert store.items[b"report/.schedule/done"].text < time.isoformat()
    assert f"the finished run for {time} may be repeated" in errors(caplog)[0]


async def test_a_leader_task_records_work_that_has_returned_as_succeeded(make, store):
    is_finished = asyncio.Event()

    async def migrate(leadership):
        cut_off(store, 1.5)
        is_finished.set()

    await cancel_after(is_finished, LeaderTask(make(), "migration", migrate, ttl=600).run())
    await asyncio.sleep(10)

    assert [run.outcome for run in (await Jobs(make()).get("migration")).history] == ["succeeded"]


async def test_a_cancelled_run_stays_cancelled_if_the_outcome_of_its_step_is_refused(virtual, make):
    """The step catches the cancellation and fails. The cluster is full by then, so the failure cannot be stored."""
    client = make()

    async def reserve(step):
        await client.maintenance.arm(raftkv.Alarm(0, "NOSPACE"))
        try:
            await asyncio.sleep(100)
        except asyncio.CancelledError:
            raise ValueError("the reservation was interrupted") from None

    running = asyncio.create_task(Saga(client, "orders", [Step(reserve)]).run("17"))
    await asyncio.sleep(1)
    running.cancel()
    await asyncio.wait([running])

    assert running.cancelled()
