"""An asyncio worker carries on after a lost lease or an outage, or logs why it does not.

`make()` returns a new client of one real node, which starts empty and runs in virtual time. `store.member` is the node,
and `store.leases` has its leases. `store.expire(lease)` tells the holder that the lease is lost, and ends the lease on
the node. A lasting outage is logged as an error soon after it begins and then once a minute, so 100 s of outage give
two errors.
"""

import asyncio
import contextlib
import itertools

import pytest

from raftkv import AsyncClient, LeaseLost, LockLost
from raftkv.recipes import KeyCache, LeaderTask, LiveSettings, Queue, Registry, Saga, Step


def logged(caplog, level):
    return [each.getMessage() for each in caplog.records if each.levelname == level and each.name == "raftkv"]


async def lose_all_leases(store):
    for lease in store.leases.values():
        await store.expire(lease)


async def return_when_cancelled(leadership):
    """Work for a long time, and swallow the cancellation with which a leader task reports a loss or a stop."""
    with contextlib.suppress(asyncio.CancelledError):
        await asyncio.sleep(1000)
    return "cleaned up"


@pytest.mark.parametrize("record", [True, False])
async def test_a_background_task_campaigns_again_if_its_work_returns_after_a_loss(make, store, caplog, record):
    async with LeaderTask(make(), "reports", return_when_cancelled, record=record) as task:
        await asyncio.sleep(1)

        await lose_all_leases(store)
        await asyncio.sleep(5)

        assert task.leading
        assert task.times_led == 2
    assert logged(caplog, "ERROR") == []


@pytest.mark.parametrize(("guarded_by", "times_led"), [("its leadership", 2), ("another lock", 1)])
async def test_a_rejected_write_reveals_the_loss_of_the_lock_that_guards_it(make, guarded_by, times_led):
    """The work learns of a loss from a rejected write, before its lock has noticed anything, and then returns.

    The task campaigns again only if the lost lock was its leadership.
    """
    client = make()
    operator = make()

    async def write_once(leadership):
        if task.times_led == 1:
            lock = leadership if guarded_by == "its leadership" else await client.lock("other").acquire()
            await operator.delete(lock.key)
            with pytest.raises(LockLost):
                await client.put("report", "done", guards=[lock])

    async with LeaderTask(client, "reports", write_once) as task:
        await asyncio.sleep(30)

    assert task.times_led == times_led


async def test_run_campaigns_again_if_its_work_returns_after_a_loss(make, store, caplog):
    """The first call of the work returns because of the loss. The second one runs to its end, after 1000 s."""
    task = LeaderTask(make(), "reports", return_when_cancelled)
    running = asyncio.create_task(task.run())
    await asyncio.sleep(1)

    await lose_all_leases(store)
    await asyncio.sleep(5)

    assert task.leading
    assert task.times_led == 2
    assert await running == "cleaned up"
    assert task.times_led == 2
    assert logged(caplog, "ERROR") == []


@pytest.mark.parametrize(
    ("then", "times_led"), [("returns", 1), ("tests held", 2), ("tests lost", 2), ("awaits lost", 2)]
)
async def test_work_that_deletes_its_own_key_is_repeated_unless_that_was_its_last_step(make, then, times_led):
    client = make()

    async def work(leadership):
        lost = leadership.lost
        if task.times_led == 1 and not lost.is_set():
            await client.delete(leadership.key)
            if then == "tests held":
                assert not leadership.held
            elif then == "tests lost":
                assert lost.is_set()
            elif then == "awaits lost":
                await lost.wait()

    task = LeaderTask(client, "reports", work)
    await task.run()

    assert task.times_led == times_led


async def test_a_rejected_write_in_a_nested_block_reveals_the_loss_of_the_leadership(make):
    """The write has two guards, so the rejection alone does not say which lock is lost."""
    client = make()
    operator = make()

    async def write_once(leadership):
        if task.times_led == 1:
            async with client.lock("inner"):
                await operator.delete(leadership.key)
                with pytest.raises(LockLost, match="reports/"):
                    await client.put("report", "done")

    task = LeaderTask(client, "reports", write_once)
    await task.run()

    assert task.times_led == 2


async def test_work_that_has_returned_before_the_loss_is_not_repeated(virtual, make, store):
    """The work cuts the network for 20 s and returns. The lease of 2 s then expires while the task resigns."""

    async def finish_as_an_outage_begins(leadership):
        virtual.network.cut(store.member.name, "clients", 20)

    async with LeaderTask(make(), "migration", finish_as_an_outage_begins, ttl=2) as task:
        await asyncio.sleep(100)

    assert task.times_led == 1


async def test_a_task_that_is_stopped_after_a_loss_neither_campaigns_nor_logs(make, store, caplog):
    async def clean_up_slowly(leadership):
        """Survive the cancellation by the loss, and return at the cancellation by the end of the task's block."""
        await return_when_cancelled(leadership)
        await return_when_cancelled(leadership)

    async with LeaderTask(make(), "reports", clean_up_slowly) as task:
        await asyncio.sleep(1)
        await lose_all_leases(store)
        await asyncio.sleep(1)

    assert task.times_led == 1
    assert logged(caplog, "WARNING") == []
    assert logged(caplog, "ERROR") == []


async def test_closing_the_client_is_no_loss_that_run_reports(make, caplog):
    client = make()
    running = asyncio.create_task(LeaderTask(client, "reports", return_when_cancelled).run())
    await asyncio.sleep(1)

    await client.close()

    assert await running == "cleaned up"
    assert logged(caplog, "ERROR") == []


@pytest.mark.parametrize("is_down_at_start", [True, False])
async def test_a_saga_worker_logs_an_outage_once_a_minute_and_works_on_afterwards(
    make, store, caplog, is_down_at_start
):
    orders = Saga(make(), "orders", [Step(lambda step: None, name="charge")])
    worker = asyncio.create_task(orders.work())
    if not is_down_at_start:
        await asyncio.sleep(100)
    assert logged(caplog, "WARNING") == []

    await store.member.crash()
    await asyncio.sleep(100)

    errors = logged(caplog, "ERROR")
    assert len(errors) == 2
    assert "raftkv saga 'orders': runs nothing for now, because it cannot reach the cluster" in errors[0]

    store.member.start()
    await asyncio.sleep(15)
    await orders.start("order-17")
    assert (await orders.wait("order-17", timeout=10)).status == "completed"
    worker.cancel()
    await asyncio.wait([worker])


async def test_a_get_that_waits_out_an_outage_logs_it_once_a_minute(make, store, caplog):
    getting = asyncio.create_task(Queue(make(), "mails").get())
    await asyncio.sleep(1)

    await store.member.crash()
    await asyncio.sleep(100)

    errors = logged(caplog, "ERROR")
    assert len(errors) == 2
    assert "raftkv queue 'mails': takes no items for now, because it cannot reach the cluster" in errors[0]

    store.member.start()
    await Queue(make(), "mails").put("ada")
    assert (await getting).text == "ada"


async def test_a_registration_logs_an_outage_once_a_minute_and_returns_afterwards(make, store, caplog):
    async with Registry(make()).register("billing", "here", id="1") as registration:
        await store.member.crash()
        await asyncio.sleep(100)

        errors = logged(caplog, "ERROR")
        assert len(errors) == 2
        assert "raftkv registry: instance '1' of 'billing' cannot re-register yet" in errors[0]

        store.member.start()
        await asyncio.sleep(15)
        assert registration.registered.is_set()


async def test_a_registration_logs_once_a_minute_if_another_process_has_taken_its_id(make, store, caplog):
    async with Registry(make()).register("billing", "here", id="1"):
        await make().put("services/.registry/billing/1", "another process")
        await lose_all_leases(store)
        await asyncio.sleep(100)

    errors = logged(caplog, "ERROR")
    assert len(errors) == 2
    assert "is already registered elsewhere" in errors[0]


async def test_settings_that_were_never_read_log_an_outage_once_a_minute(make, store, caplog):
    await store.member.crash()
    settings = LiveSettings(make(), "limits", dict, fallback={"requests": 1})

    assert await settings.get() == {"requests": 1}
    await asyncio.sleep(100)

    errors = logged(caplog, "ERROR")
    assert len(errors) == 2
    assert "raftkv settings: cannot load 'limits'" in errors[0]


async def test_a_write_behind_cache_logs_an_outage_once_a_minute_and_flushes_afterwards(make, store, caplog):
    async with KeyCache(make(), "counts/", write_behind=0.5) as cache:
        await store.member.crash()
        await cache.put("counts/visits", "7")
        await asyncio.sleep(100)

        errors = logged(caplog, "ERROR")
        assert len(errors) == 2
        assert "raftkv cache 'counts/': buffered writes are still pending" in errors[0]

        store.member.start()
        await asyncio.sleep(15)
        assert (await make().get("counts/visits")).text == "7"


async def test_each_minute_of_a_long_outage_has_an_error_of_each_worker(make, store, caplog):
    """An alert that looks at the last minute of the log stays on, although the attempts are seconds apart."""
    loop = asyncio.get_running_loop()
    times = {}

    def note_time(record):
        if record.levelname == "ERROR":
            times.setdefault(record.getMessage().split()[1], []).append(loop.time())
        return True

    caplog.handler.addFilter(note_time)
    client = make()
    getting = asyncio.create_task(Queue(client, "mails").get())
    async with LeaderTask(client, "reports", return_when_cancelled), Registry(client).register("billing", "here"):
        await asyncio.sleep(1)
        await store.member.crash()
        await asyncio.sleep(600)
        store.member.start()
    caplog.handler.removeFilter(note_time)
    getting.cancel()
    await asyncio.wait([getting])

    assert set(times) == {"queue", "leader", "registry:"}
    gaps = [later - earlier for each in times.values() for earlier, later in itertools.pairwise(each)]
    assert len(gaps) >= 3 * 9
    assert 50 <= min(gaps) <= max(gaps) <= 60


async def test_workers_whose_attempts_are_minutes_apart_still_log_an_outage_as_an_error(store, caplog):
    client = AsyncClient(store.member.config.listen_client, timeout=100)
    cache = KeyCache(client, "counts/", write_behind=100)
    async with client, cache, Registry(client).register("billing", "here"):
        await store.member.crash()
        await cache.put("counts/visits", "7")
        await LiveSettings(client, "limits", dict, fallback={}).get()
        await asyncio.sleep(400)
        store.member.start()

    # Each error begins with "raftkv" and the name of its recipe.
    sources = {error.split()[1].rstrip(":") for error in logged(caplog, "ERROR")}
    assert sources == {"registry", "settings", "cache"}


async def test_closing_a_client_during_a_grant_leaves_no_lease_and_logs_nothing(make, store, caplog):
    """A saga worker that was cancelled just after its start leaves such a grant in flight."""
    client = make()
    await client.put("warm", "up")
    granting = asyncio.create_task(client.lease(10).grant())
    await asyncio.sleep(0)

    await client.close()

    with pytest.raises(LeaseLost):
        await granting
    assert logged(caplog, "ERROR") == []
    assert store.leases == {}
