"""An operator counts, lists, retries and removes the items of a queue.

`make()` returns a new client of one real node, which starts empty and runs in virtual time. `store.items` shows the
keys on the node.
"""

import asyncio

import pytest

import raftkv
from raftkv.recipes import ItemRefused, PriorityQueue, Queue
from raftkv.recipes.coordination import queue_repairs, queue_search
from raftkv.recipes.for_cli import FoundQueue, find_queues


def texts(page):
    return [each.item.text for each in page]


async def kill(queue, *values, **options):
    """Add dead letters to a queue that has no free items, and return their ids."""
    ids = [await queue.put(value, **options) for value in values]
    for _ in ids:
        with pytest.raises(ItemRefused):
            async with queue.take(timeout=0):
                raise ItemRefused
    return ids


async def test_each_item_is_counted_and_listed_in_its_state(make):
    client = make()
    queue = Queue(client, "mails", retry_delay=50)
    await kill(queue, "dead")
    await queue.put("put off", delay=100)
    await queue.put("failed")
    await (await queue.take().acquire()).release()
    await queue.put("claimed")
    await queue.put("waiting")

    async with queue.take(owner="mailer"):
        counts = await queue.counts()
        assert (counts.waiting, counts.claimed, counts.delayed, counts.dead) == (1, 1, 2, 1)
        assert [(each.item.text, each.state, each.deliveries, each.owner) for each in await queue.items()] == [
            ("put off", "delayed", 0, ""),
            ("failed", "delayed", 1, ""),
            ("claimed", "claimed", 1, "mailer"),
            ("waiting", "waiting", 0, ""),
        ]
        assert [each.failure is not None for each in await queue.items()] == [False, True, False, False]
        assert texts(await queue.items("waiting")) == ["waiting"]
        assert texts(await queue.items("claimed")) == ["claimed"]
        assert [each.delay_s for each in await queue.items("delayed")] == pytest.approx([100, 50], rel=0.05)
        assert texts(await queue.items("dead")) == texts(await queue.dead_letters.items()) == ["dead"]
        assert texts(await queue.items("dead", values=False)) == [""]


@pytest.mark.parametrize(("state", "first"), [("delayed", 0), ("waiting", 1)])
async def test_pages_show_each_item_once(make, state, first):
    queue = Queue(make(), "mails")
    for number in range(14):
        await queue.put(str(number), delay=0 if number % 2 else 100)

    pages = [await queue.items(state, limit=3)]
    while pages[-1]:
        pages.append(await queue.items(state, after=pages[-1][-1].id, limit=3))

    assert [len(page) for page in pages] == [3, 3, 1, 0]
    assert [int(text) for page in pages for text in texts(page)] == list(range(first, 14, 2))


@pytest.mark.parametrize(("options", "text"), [({"state": "stuck"}, "state: .* waiting"), ({"limit": 0}, "1 to 1000")])
async def test_a_bad_argument_is_named(make, options, text):
    with pytest.raises(raftkv.ConfigError, match=text):
        await Queue(make(), "mails").items(**options)


async def test_a_retry_moves_the_item_to_the_end_of_its_priority_in_one_revision(make):
    client = make()
    queue = PriorityQueue(client, "mails", codec=raftkv.Json(str))
    [id] = await kill(queue, "broken", priority=5)
    await queue.put("same", priority=5)
    await queue.put("later", priority=6)
    revision = client.revision

    new_id = await queue.retry(id.decode(), value="corrected")

    assert client.revision == revision + 1
    assert [each.item.value for each in await queue.items()] == ["same", "corrected", "later"]
    info = await queue.info(new_id)
    assert (info.deliveries, info.failure) == (0, None)
    assert await queue.info(id) is None


async def test_a_retry_can_require_the_value_that_it_corrects(make):
    queue = Queue(make(), "mails")
    [id] = await kill(queue, "theirs")

    with pytest.raises(raftkv.ConditionFailed) as raised:
        await queue.retry(id, value="mine", if_data=b"older")
    assert raised.value.code == "ITEM_CHANGED"

    await queue.retry(id, value="mine", if_data="theirs")
    assert texts(await queue.items()) == ["mine"]


async def test_a_retry_ends_a_delay_and_wakes_a_consumer(make):
    queue = Queue(make(), "mails")
    id = await queue.put("ada", delay=1000)
    getting = asyncio.create_task(queue.get(timeout=100))
    await asyncio.sleep(1)

    await queue.retry(id)

    assert (await asyncio.wait_for(getting, 1)).text == "ada"


async def test_concurrent_retries_do_not_duplicate_an_item(make):
    queue = Queue(make(), "mails")
    ids = await kill(queue, "a", "b", "c")

    await asyncio.gather(
        queue.retry(ids[1]), queue.retry_dead(), queue.retry(ids[1]), queue.retry_dead(), return_exceptions=True
    )

    assert sorted(texts(await queue.items())) == ["a", "b", "c"]


@pytest.mark.parametrize("repair", ["retry", "remove"])
async def test_a_claimed_item_is_repaired_only_by_force_which_ends_its_claim(make, repair):
    queue = Queue(make(), "mails")
    id = await queue.put("ada")
    claim = await queue.take().acquire()

    with pytest.raises(raftkv.ConditionFailed, match="force=True") as raised:
        await getattr(queue, repair)(id)
    assert raised.value.code == "ITEM_CLAIMED"

    await getattr(queue, repair)(id, force=True)
    with pytest.raises(raftkv.LockLost):
        await claim.done(raftkv.Put("result", ""))
    with pytest.raises(raftkv.ConditionFailed) as raised:
        await getattr(queue, repair)(id)
    assert raised.value.code == "NO_SUCH_ITEM"


@pytest.mark.parametrize("repair", ["retry_dead", "remove_dead"])
async def test_all_dead_letters_are_repaired_except_newer_and_claimed_ones(make, monkeypatch, repair):
    monkeypatch.setattr(queue_repairs, "RETRY_PAGE_SIZE", 3)
    monkeypatch.setattr(queue_repairs, "REMOVAL_PAGE_SIZE", 3)
    queue = Queue(make(), "mails")
    await kill(queue, "claimed", "1", "2", "3")
    await queue.put("newer", delay=5)
    await kill(queue, "4", "5", "6", "7", "8")
    revision = (await queue.counts()).revision
    with pytest.raises(ItemRefused):
        async with queue.take():
            raise ItemRefused

    async with queue.dead_letters.take():
        assert await getattr(queue, repair)(revision=revision) == 8
        assert texts(await queue.items("dead")) == ["claimed", "newer"]

    assert texts(await queue.items()) == (list("12345678") if repair == "retry_dead" else [])


async def test_large_dead_letters_are_listed_and_retried(make):
    queue = Queue(make(), "mails")
    await kill(queue, *[letter * 1_000_000 for letter in "abc"])

    assert [len(each.item.data) for each in await queue.items("dead")] == [1_000_000] * 3
    assert await queue.retry_dead() == 3
    assert [text[0] for text in texts(await queue.items())] == ["a", "b", "c"]


async def test_removals_work_under_the_nospace_alarm_and_leave_no_key(make, store):
    client = make()
    queue = Queue(client, "mails")
    ids = await kill(queue, "a", "b", "c")
    delayed = await queue.put("later", delay=100)
    await client.maintenance.arm(raftkv.Alarm(0, "NOSPACE"))

    await queue.remove(ids[0])
    await queue.remove(delayed)
    assert await queue.remove_dead() == 2

    assert store.items == {}


async def test_the_search_finds_each_queue_without_reading_its_backlog(make, monkeypatch):
    monkeypatch.setattr(queue_search, "PAGE_SIZE", 3)
    client = make()
    for _ in range(60):
        await Queue(client, "a").put("")
    await PriorityQueue(client, "a").put("")
    await kill(Queue(client, "a/b"), "")
    for key in ("a/data", "a0", ".hidden/.queue/spare", "x/.counter/.queue/spare"):
        await client.put(key, "")
    getting = asyncio.create_task(Queue(make(), "idle").get())
    await asyncio.sleep(1)
    client.reads = 0

    found = [(b"a", "priority-queue", 0), (b"a", "queue", 0), (b"a/b", "queue", 0), (b"idle", "queue", 1)]
    assert await find_queues(client) == [FoundQueue(*each) for each in found]
    assert client.reads < 15
    assert await find_queues(client, b"a/b") == [FoundQueue(*found[2])]
    getting.cancel()
