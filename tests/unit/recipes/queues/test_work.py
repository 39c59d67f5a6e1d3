"""`Queue.work` processes items, logs and records their failures, and stops without losing a delivery.

`make()` returns a new client of one real node, which starts empty and runs in virtual time. `store.items` shows the
keys on the node, and `store.leases` its leases. Every request for keys passes through a client's method `request`.
"""

import asyncio
import json
import pickle
from dataclasses import dataclass

import pytest

import raftkv
from raftkv.recipes import ItemRefused, Queue, QueueEmpty, TimeIsUp, current_claim, deadline


@dataclass
class Mail:
    to: str


def now():
    return asyncio.get_running_loop().time()


def errors(caplog):
    return [each.getMessage() for each in caplog.records if each.levelname == "ERROR"]


async def work_for(seconds, queue, function, **options):
    working = asyncio.create_task(queue.work(function, **options))
    await asyncio.sleep(seconds)
    queue.stop()
    await working


async def test_work_decodes_each_item_and_leaves_no_key(make, store):
    queue = Queue(make(), "mails", codec=raftkv.Json(Mail))
    sent = []

    async def send(mail):
        sent.append(mail)

    await queue.put(Mail("ada"))
    await queue.put(Mail("bob"))
    await work_for(1, queue, send)

    assert sent == [Mail("ada"), Mail("bob")]
    assert store.items == {}
    assert store.leases == {}


async def test_an_item_that_cannot_be_decoded_becomes_a_dead_letter_that_can_be_read(make, caplog):
    client = make()
    await Queue(client, "mails").put("no JSON")
    queue = Queue(client, "mails", codec=raftkv.Json(Mail), max_deliveries=2)

    await work_for(1, queue, pytest.fail)

    [letter] = await queue.items("dead")
    assert letter.item.data == b"no JSON"
    assert "no JSON" in repr(letter)
    assert letter.failure.error.startswith("ValueError: the value does not fit Json(Mail)")
    assert "delivery 1 of item" in errors(caplog)[0]
    assert "delivery 2 of item" in errors(caplog)[1]
    assert "becomes a dead letter after delivery 2" in errors(caplog)[2]


async def test_get_and_take_decode_too_and_a_decoded_item_can_be_pickled(make):
    queue = Queue(make(), "mails", codec=json)
    await queue.put({"to": "ada"})
    await queue.put(None)

    item = await queue.get()
    assert item.value == {"to": "ada"}
    assert item.text == '{"to": "ada"}'
    assert pickle.loads(pickle.dumps(item)) == item
    async with queue.take() as job:
        assert job.value is None


async def test_a_type_is_refused_as_a_codec(make):
    with pytest.raises(raftkv.ConfigError, match=r"codec: .* pass raftkv.Json\(T\)"):
        Queue(make(), "mails", codec=Mail)


async def test_a_refused_item_is_given_up_at_its_first_delivery(make, caplog):
    queue = Queue(make(), "mails")
    await queue.put("ada")

    async def refuse(mail):
        raise ItemRefused("no such address")

    await work_for(1, queue, refuse)

    [letter] = await queue.items("dead")
    assert letter.deliveries == 1
    [logged] = errors(caplog)
    assert "ItemRefused: no such address" in logged


async def test_a_refusal_in_a_task_group_counts_and_is_recorded(make):
    queue = Queue(make(), "mails")
    await queue.put("ada")

    async def refuse():
        raise ItemRefused("no such address")

    async def send(mail):
        async with asyncio.TaskGroup() as group:
            group.create_task(refuse())

    await work_for(1, queue, send)

    [letter] = await queue.items("dead")
    assert letter.failure.error == "ExceptionGroup: unhandled errors in a TaskGroup: ItemRefused: no such address"


async def test_a_refusal_is_logged_although_its_item_cannot_be_moved(make, caplog):
    client = make()
    queue = Queue(client, "mails")
    await queue.put("ada")

    async def refuse(mail):
        await client.maintenance.arm(raftkv.Alarm(0, "NOSPACE"))
        raise ItemRefused("no such address")

    await work_for(1, queue, refuse)

    assert any("no such address" in each for each in errors(caplog))


async def test_an_item_is_not_removed_by_a_function_that_only_returns_a_generator(make):
    queue = Queue(make(), "mails", max_deliveries=1)
    await queue.put("ada")

    def send(mail):
        yield mail

    await work_for(1, queue, lambda mail: send(mail=mail))

    [letter] = await queue.items("dead")
    assert "whose body has not run" in letter.failure.error


async def test_by_default_a_bad_item_does_not_block_the_others(make):
    queue = Queue(make(), "mails")
    calls = []

    async def send(mail):
        calls.append(mail)
        assert mail != b"bad"

    await queue.put("bad")
    await queue.put("good")
    await work_for(8, queue, send)

    assert calls == [b"bad", b"good", b"bad"]


async def test_with_a_retry_delay_of_zero_the_order_is_kept_and_the_worker_pauses(make):
    queue = Queue(make(), "mails", retry_delay=0)
    calls = []

    async def send(mail):
        calls.append(mail)
        assert mail != b"bad"

    await queue.put("bad")
    await queue.put("good")
    await work_for(10, queue, send)

    assert set(calls) == {b"bad"}
    assert 3 < len(calls) < 20


@pytest.mark.parametrize(
    "error", [QueueEmpty("another queue"), raftkv.Closed("another client"), TimeoutError(), asyncio.CancelledError()]
)
async def test_no_error_of_the_function_ends_the_worker(make, error):
    queue = Queue(make(), "mails", max_deliveries=1)
    await queue.put("first")
    await queue.put("second")

    async def fail(mail):
        raise error

    await work_for(1, queue, fail)

    assert (await queue.counts()).dead == 2


async def test_the_function_stores_its_result_through_the_current_claim(make, store):
    queue = Queue(make(), "mails")
    await queue.put("ada")

    async def send(mail):
        await current_claim().done(raftkv.Put("sent", f"{current_claim().deliveries}"))

    await work_for(1, queue, send)

    assert {key: item.value for key, item in store.items.items()} == {b"sent": b"1"}
    with pytest.raises(raftkv.ConfigError, match=r"no function of `Queue\.work` is running"):
        current_claim()


async def test_a_lost_claim_cancels_the_function_and_the_worker_goes_on(make, store):
    queue = Queue(make(), "mails")
    await queue.put("ada")
    finished = []

    async def send(mail):
        if current_claim().deliveries == 1:
            await store.end_lease(store.items[current_claim().key].lease)
            await asyncio.sleep(100)
        finished.append(current_claim().deliveries)

    await work_for(20, queue, send)

    assert finished == [2]


async def test_a_stop_lets_the_current_item_finish_and_starts_no_other(make):
    queue = Queue(make(), "mails")
    await queue.put("ada")
    await queue.put("bob")

    await work_for(1, queue, lambda mail: asyncio.sleep(30))

    [left] = await queue.items()
    assert (left.item.text, left.deliveries) == ("bob", 0)


async def test_a_stop_ends_all_idle_workers_at_once_and_frees_their_places(make, store):
    queue = Queue(make(), "mails")
    working = asyncio.gather(queue.work(print), queue.work(print), queue.dead_letters.work(print))
    await asyncio.sleep(1)
    assert len(store.items) == 3

    stopped_at = now()
    queue.stop()
    await working

    assert now() - stopped_at < 0.1
    assert store.items == {}
    assert store.leases == {}
    await queue.work(pytest.fail)


async def test_a_stop_ends_a_worker_that_waits_out_an_outage(make, store):
    queue = Queue(make(), "mails")
    working = asyncio.create_task(queue.work(print))
    await asyncio.sleep(1)
    await store.member.crash()
    await asyncio.sleep(60)

    stopped_at = now()
    queue.stop()
    await working

    assert now() - stopped_at < 5


@pytest.mark.parametrize("request_number", [1, 2, 3])
async def test_a_stop_during_any_request_wastes_no_delivery(make, request_number):
    """The requests are the look for an item, the claim and the removal."""
    await Queue(make(), "mails").put("ada")
    client = make()
    queue = Queue(client, "mails", max_deliveries=1)
    request = client.request

    async def stop_before_the_answer(send, *, writes):
        result = await request(send, writes=writes)
        if client.reads == request_number:
            queue.stop()
            await asyncio.sleep(0.1)
        return result

    client.request = stop_before_the_answer
    sent = []
    await queue.work(sent.append)

    assert sent == ([] if request_number == 1 else [b"ada"])
    assert [each.deliveries for each in await queue.items()] == ([0] if request_number == 1 else [])


async def test_a_cancellation_ends_the_worker_even_if_the_function_catches_it(make):
    queue = Queue(make(), "mails")
    await queue.put("ada")

    async def stubborn(mail):
        with pytest.raises(asyncio.CancelledError):
            await asyncio.sleep(100)

    working = asyncio.create_task(queue.work(stubborn))
    await asyncio.sleep(1)
    working.cancel()

    with pytest.raises(asyncio.CancelledError):
        await working


async def test_the_callers_timeouts_end_an_idle_worker(make):
    queue = Queue(make(), "mails")
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(queue.work(print), 3)
    with pytest.raises(TimeIsUp), deadline(3, interrupt=True):
        await queue.work(print)


async def test_take_raises_queue_empty_only_if_the_cluster_says_so(make, store):
    queue = Queue(make(), "mails")
    for timeout in (0, 2):
        with pytest.raises(QueueEmpty):
            await queue.take(timeout=timeout).acquire()

    taking = asyncio.create_task(queue.take(timeout=5).acquire())
    await asyncio.sleep(1)
    store.cluster.network.cut(store.member.name, "clients", 10)
    with pytest.raises(raftkv.LockTimeout) as raised:
        await taking
    assert not isinstance(raised.value, QueueEmpty)
