"""A failed item remembers why, and that record never gets in the way of the work.

`make()` returns a new client of one real node, which starts empty and runs in virtual time. `client.reads` counts its
requests for keys. `store.items` shows the keys on the node, and `store.expire(lease)` ends a lease.
"""

import asyncio
import contextlib
import os
import socket
from datetime import UTC, datetime

import pytest

import raftkv
from raftkv.recipes import Queue, QueueEmpty

PROCESS = f"{socket.gethostname()}:{os.getpid()}"
ITEMS = b"mails/.queue/all/item/"


def records(store):
    return [key for key in store.items if b"/error/" in key]


async def fail_once(queue, message="a bug", **options):
    with pytest.raises(ValueError, match="^" + message[:5]):
        async with queue.take(timeout=0, **options):
            raise ValueError(message)


async def die_once(queue, store, owner):
    claim = await queue.take(timeout=0, owner=owner).acquire()
    await store.expire(store.leases[store.items[claim.key].lease])


async def fill(queue):
    with contextlib.suppress(raftkv.QuotaExceeded):
        while True:
            await queue.put("mail")
    return await queue.size()


async def test_a_failure_is_recorded_and_follows_the_item_to_the_dead_letters(make):
    queue = Queue(make(), "mails", max_deliveries=2)
    id = await queue.put("ada")
    began_at = datetime.now(UTC)

    await fail_once(queue, "first")
    info = await queue.info(id)
    assert (info.state, info.deliveries) == ("waiting", 1)
    assert (info.failure.error, info.failure.worker) == ("ValueError: first", PROCESS)
    assert began_at <= info.failure.time <= datetime.now(UTC)

    await fail_once(queue, "second", owner="mailer")
    info = await queue.info(id)
    assert (info.state, info.deliveries) == ("dead", 2)
    assert (info.failure.error, info.failure.worker) == ("ValueError: second", "mailer")

    await fail_once(queue.dead_letters, "third")
    assert await queue.info(id) == info


async def test_a_record_has_a_limited_size_and_takes_any_text(make, store):
    queue = Queue(make(), "mails")
    id = await queue.put("ada")

    await fail_once(queue, "begin" + "\udc80é" * 1_000_000 + "end", owner=b"\xff" * 5000)

    error = (await queue.info(id)).failure.error
    assert error.startswith("ValueError: begin")
    assert error.endswith("end")
    assert len(store.items[records(store)[0]].value) < 1200


@pytest.mark.parametrize("value", ["", "[]", '{"error": 1}', '{"error":"","time":"x","worker":"","deliveries":1}'])
async def test_a_spoilt_record_counts_as_none(make, store, value):
    client = make()
    queue = Queue(client, "mails")
    id = await queue.put("ada")
    await fail_once(queue)

    await client.put(records(store)[0], value)

    assert (await queue.info(id)).failure.error.startswith("no error was recorded")


@pytest.mark.parametrize("is_dead", [False, True])
@pytest.mark.parametrize("way", ["take", "get"])
async def test_a_record_goes_with_its_item(make, store, way, is_dead):
    queue = Queue(make(), "mails", max_deliveries=1 if is_dead else None)
    await queue.put("ada")
    await fail_once(queue)
    source = queue.dead_letters if is_dead else queue

    await (source.get() if way == "get" else (await source.take().acquire()).done())

    assert store.items == {}


async def test_an_item_that_has_only_killed_its_workers_is_logged_and_names_the_last(make, store, caplog):
    queue = Queue(make(), "mails", max_deliveries=2)
    id = await queue.put("ada")
    await fail_once(queue)
    await die_once(queue, store, "victim")

    with pytest.raises(QueueEmpty):
        await queue.take(timeout=0).acquire()

    info = await queue.info(id)
    assert (info.state, info.deliveries, info.failure.worker) == ("dead", 2, "victim")
    assert info.failure.error.startswith("the worker reported no error")
    assert info.failure.error.endswith("ValueError: a bug")
    assert [each.levelname for each in caplog.records if "becomes a dead letter" in each.message] == ["ERROR"]


async def test_an_abandoned_item_is_given_up_although_its_history_is_compacted(make, store):
    client = make()
    queue = Queue(client, "mails", max_deliveries=1)
    id = await queue.put("ada")
    await die_once(queue, store, "victim")
    await client.compact((await client.put("other", "")).revision)

    with pytest.raises(QueueEmpty):
        await queue.take(timeout=0).acquire()

    assert (await queue.info(id)).state == "dead"


async def test_an_item_that_was_edited_by_hand_does_not_die_undelivered(make):
    client = make()
    queue = Queue(client, "mails", max_deliveries=1)
    id = await queue.put("broken")

    await client.put(ITEMS + id, "corrected")

    async with queue.take(timeout=0) as job:
        assert job.value == b"corrected"


async def test_a_last_failure_does_not_undo_an_edit(make):
    client = make()
    queue = Queue(client, "mails", max_deliveries=1)
    id = await queue.put("broken")
    claim = await queue.take().acquire()

    await client.put(ITEMS + id, "corrected")
    await claim.release()

    async with queue.take(timeout=0) as job:
        assert job.value == b"corrected"


async def test_a_successful_take_needs_three_requests_for_keys_even_after_a_failure(make):
    client = make()
    queue = Queue(client, "mails", max_deliveries=5)
    await queue.put("ada")
    await queue.put("bob")
    await fail_once(queue)

    for _ in range(2):
        client.reads = 0
        async with queue.take():
            pass
        await asyncio.sleep(1)
        assert client.reads == 3


@pytest.mark.parametrize("wait_for_quota", [None, True])
@pytest.mark.parametrize("limit", [{"max_keys": 10}, {"max_bytes": 1000}])
async def test_a_full_quota_stops_no_move_and_no_retry(virtual, store, make, limit, wait_for_quota):
    await make().quotas.set("mails/", **limit)
    count = await fill(Queue(make(), "mails"))
    address = store.member.config.listen_client
    async with raftkv.AsyncClient(address, retry=raftkv.Retry(wait_for_quota=wait_for_quota)) as client:
        queue = Queue(client, "mails", max_deliveries=1)
        began_at = virtual.loop.time()
        for _ in range(count):
            await fail_once(queue)
        assert (await queue.counts()).dead == count

        await queue.retry((await queue.items("dead"))[0].id)
        assert await queue.retry_dead() == count - 1
        async with queue.take(timeout=0):
            assert virtual.loop.time() - began_at < 0.9


async def test_records_give_way_to_claims_and_delays(make):
    """Without records, five items and their five delays fill the quota exactly."""
    client = make()
    await client.quotas.set("mails/", max_keys=10)
    queue = Queue(client, "mails", retry_delay=100)
    for _ in range(5):
        await queue.put("mail")

    for _ in range(5):
        await fail_once(queue)

    assert (await queue.counts()).delayed == 5


async def test_a_queue_above_its_quota_drains_although_the_last_claim_had_a_shorter_owner(make):
    client = make()
    queue = Queue(client, "mails")
    for _ in range(20):
        await queue.put("mail")
    await client.quotas.set("mails/", max_bytes=100)
    async with queue.take(owner="a"):
        pass

    for _ in range(19):
        async with queue.take(timeout=0):
            pass


async def test_a_queue_without_room_for_a_claim_is_not_called_empty(make):
    client = make()
    await client.quotas.set("mails/", max_keys=5)
    queue = Queue(client, "mails")
    await fill(queue)

    async with queue.take():
        with pytest.raises(raftkv.LockTimeout, match="has items, but its quota had no room") as raised:
            await queue.take(timeout=3).acquire()

    assert not isinstance(raised.value, QueueEmpty)


@pytest.mark.parametrize("backlog", [0, 200])
async def test_the_next_look_deletes_the_records_of_items_that_are_gone(make, store, backlog):
    """A worker of 0.11.0 removes an item without its record, as the deletions here do."""
    client = make()
    queue = Queue(client, "mails", retry_delay=100)
    ids = [await queue.put("mail") for _ in range(70)]
    for _ in ids:
        await fail_once(queue)
    for _ in range(backlog):
        await queue.put("later")
    for id in ids[:-1]:
        await client.delete(ITEMS + id)

    with contextlib.suppress(raftkv.DeadlineExceeded):
        await queue.get(timeout=0)
    await asyncio.sleep(1)

    assert records(store) == [b"mails/.queue/all/error/" + ids[-1]]


async def test_a_consumer_of_the_live_items_deletes_the_records_of_dead_letters_that_are_gone(make, store):
    client = make()
    queue = Queue(client, "mails", max_deliveries=1)
    for _ in range(3):
        await queue.put("mail")
        await fail_once(queue)
    await client.delete("mails/.queue/dlq/item/", prefix=True)

    with pytest.raises(QueueEmpty):
        await queue.take(timeout=15).acquire()

    await asyncio.sleep(1)
    assert records(store) == []
