"""Concurrent `once` calls and saga steps that use `EventLog.append_with` on one log take turns, and do not conflict.

The clients talk to one real node in virtual time.
"""

import asyncio

import pytest

from raftkv import ConditionFailed, Put
from raftkv.recipes import EventLog, Saga, Step, current_attempt, once


@pytest.fixture
def clients(virtual):
    virtual.run(virtual.start())
    clients = [virtual.client() for _ in range(3)]
    yield clients
    for client in clients:
        virtual.run(client.close())


def recorder(client):
    """Return a `once` function that appends its id to the logs, works for `work_s`, and returns the last version."""

    @once(client, key="id", name="record", fingerprint=False)
    async def record(id, *logs, work_s=0.0, expected_version=None):
        for log in logs:
            version = await EventLog(client, log).append_with(current_attempt(), id, expected_version=expected_version)
        await asyncio.sleep(work_s)
        if id == "bad":
            raise ValueError(id)
        return version

    return record


async def events(client, log):
    return [event.data async for event in EventLog(client, log).read()]


def now():
    return asyncio.get_running_loop().time()


async def test_concurrent_calls_of_several_clients_all_commit_with_the_versions_that_they_were_told(clients):
    recorders = [recorder(client) for client in clients]

    versions = await asyncio.gather(*(recorders[id % 3](id, "orders") for id in range(12)))

    assert sorted(versions) == list(range(1, 13))
    stored = await events(clients[0], "orders")
    assert [stored[version - 1] for version in versions] == list(range(12))


@pytest.mark.parametrize("count", [1, 40])
async def test_a_step_runs_once_and_its_requests_do_not_grow_with_the_number_of_sagas(clients, count):
    client, runs = clients[0], []

    async def record(step):
        runs.append(step.saga_id)
        await EventLog(client, "orders").append_with(step, step.saga_id)

    saga = Saga(client, "saga", [Step(record, external=False)])
    await saga.run("first")
    calls_before = client.stats().calls

    states = await asyncio.gather(*(saga.run(id) for id in range(count)))

    assert {state.status for state in states} == {"completed"}
    assert len(runs) == 1 + count
    assert client.stats().calls - calls_before <= 7 * count


async def test_a_call_that_fails_or_is_cancelled_passes_its_turn_on(clients):
    record = recorder(clients[0])
    began = now()
    with pytest.raises(ValueError, match="bad"):
        await record("bad", "orders")
    holder = asyncio.create_task(record("holder", "orders", work_s=100))
    await asyncio.sleep(0.5)
    waiter = asyncio.create_task(record("waiter", "orders"))
    await asyncio.sleep(0.5)

    waiter.cancel()
    holder.cancel()

    assert await record("good", "orders") == 1
    # No turn had to run out, which takes 10 s.
    assert now() - began < 5
    await asyncio.sleep(1)
    assert not await clients[0].range("orders/.log/turn/", prefix=True)


async def test_calls_that_append_to_two_logs_in_the_same_order_all_commit(clients):
    record = recorder(clients[0])

    await asyncio.gather(*(record(id, f"accounts/{id % 2}", "audit") for id in range(6)))

    assert sorted(await events(clients[0], "audit")) == list(range(6))


async def test_steps_that_append_to_two_logs_in_opposite_orders_do_not_wait_for_each_other(clients):
    client = clients[0]

    async def transfer(step):
        for log in step.data:
            await EventLog(client, log).append_with(step, step.saga_id)
            await asyncio.sleep(0.1)

    saga = Saga(client, "saga", [Step(transfer, external=False)])
    began = now()

    await asyncio.gather(saga.run("there", ["a", "b"]), saga.run("back", ["b", "a"]))

    assert sorted(await events(client, "a")) == ["back", "there"]
    assert await events(client, "b") == await events(client, "a")
    # No turn had to run out, which takes 10 s.
    assert now() - began < 5


async def test_a_slow_call_loses_its_turn_and_cannot_overwrite_the_next_event(clients):
    record = recorder(clients[0])
    slow = asyncio.create_task(record("slow", "orders", work_s=60))
    await asyncio.sleep(1)

    assert await record("quick", "orders") == 1

    assert not slow.done()
    with pytest.raises(ConditionFailed):
        await slow
    assert await events(clients[0], "orders") == ["quick"]


async def test_a_slow_call_that_is_alone_commits_after_its_turn_has_ended(clients):
    assert await recorder(clients[0])("slow", "orders", work_s=60) == 1


async def test_a_call_with_an_expected_version_does_not_wait_for_that_version_to_pass(clients):
    record = recorder(clients[0])
    slow = asyncio.create_task(record("slow", "orders", work_s=5))
    await asyncio.sleep(1)

    assert await record("exact", "orders", expected_version=0) == 1

    with pytest.raises(ConditionFailed):
        await slow


async def test_the_turn_leaves_the_last_room_under_a_quota_to_the_events(clients, caplog):
    client = clients[0].with_options(namespace="app/")
    # The log needs a key for its head, and one for each batch.
    await clients[0].quotas.set("app/orders/", max_keys=3)

    assert [await recorder(client)(id, "orders") for id in "ab"] == [1, 2]
    await asyncio.sleep(30)
    assert caplog.messages == []


async def test_the_turns_of_several_logs_leave_the_last_room_under_a_quota_to_the_events(clients):
    await clients[0].quotas.set("logs/", max_keys=4)

    assert await recorder(clients[0])("id", "logs/a", "logs/b") == 1


async def test_a_turn_takes_none_of_the_operations_of_a_commit(clients):
    """The writes, the two puts of the append and the recipe's own operations make up the limit of 128."""
    client = clients[0]
    log = EventLog(client, "orders")

    async def write(attempt, count):
        attempt.write(*(Put(f"key/{number}") for number in range(count)))
        await log.append_with(attempt, "event")

    @once(client, key="id", name="record")
    async def record(id):
        await write(current_attempt(), 124)

    async def step(attempt):
        await write(attempt, 123)

    began = now()
    await record("id")
    assert (await Saga(client, "saga", [Step(step, external=False)]).run("id")).status == "completed"

    assert await log.version() == 2
    # No turn had to run out, which takes 10 s.
    assert now() - began < 5


async def test_discarding_the_writes_of_an_append_counts_only_its_own(clients):
    @once(clients[0], key="id", name="record")
    async def record(id):
        await EventLog(clients[0], "orders").append_with(current_attempt(), id)
        return current_attempt().discard_writes()

    assert await record("id") == 2
    assert not await clients[0].range("orders/", prefix=True)
