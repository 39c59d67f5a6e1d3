"""Concurrent calls of `Counter.add` and `EventLog.append` share a write, and yet each keeps its own outcome.

The node is real and runs in virtual time. A `SlowClient` records its transactions in `writes`, and delays the answer to
each of them by `delay_s`. A test with the parameter `recipe` runs for both recipes: `recipe.call` adds 1 or appends one
event, and `recipe.count` returns how many such calls have taken effect.

The first of several concurrent appends is written alone. So `behind_a_write` first occupies the line, which makes all
the calls under test wait together.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import pickle
import random
from collections.abc import Awaitable, Callable
from typing import Annotated, Any, NamedTuple

import msgspec
import pytest

from raftkv import (
    AsyncClient,
    Closed,
    ConditionFailed,
    ConfigError,
    DeadlineExceeded,
    Json,
    LockLost,
    OutcomeUnknown,
    QuotaExceeded,
    RequestTooLarge,
    Retry,
    Unavailable,
)
from raftkv.recipes import Counter, EventLog, TimeIsUp, VersionConflict, deadline
from tests.support.virtual.cluster import Cluster


class SlowClient(AsyncClient):
    def __init__(self, virtual: Cluster, **options: Any) -> None:
        super().__init__([member.config.listen_client for member in virtual.members], **options)
        self.writes: list[Any] = []
        self.delay_s = 0.0
        self.answers_to_lose = 0

    async def commit(self, branches: Any, **options: Any) -> Any:
        self.writes.append(branches)
        result = await super().commit(branches, **options)
        await asyncio.sleep(self.delay_s)
        if self.answers_to_lose:
            self.answers_to_lose -= 1
            raise OutcomeUnknown("the answer was lost")
        return result


class Recipe(NamedTuple):
    call: Callable[..., Awaitable[int]]
    count: Callable[[AsyncClient], Awaitable[int]]


COUNTER = Recipe(
    lambda client, **options: Counter(client, "c").add(**options), lambda client: Counter(client, "c").value()
)
LOG = Recipe(
    lambda client, **options: EventLog(client, "c").append("event", **options),
    lambda client: EventLog(client, "c").version(),
)
both_recipes = pytest.mark.parametrize("recipe", [COUNTER, LOG], ids=["counter", "log"])


@pytest.fixture
def client(virtual):
    virtual.run(virtual.start(1, max_txn_ops=4, max_request_bytes=20_000))
    client = SlowClient(virtual)
    yield client
    virtual.run(client.close())


@pytest.fixture
def other(virtual, client):
    other = virtual.client()
    yield other
    virtual.run(other.close())


async def behind_a_write(client: SlowClient, recipe: Recipe) -> asyncio.Task[int]:
    """Start a call, and return it when it is written. Its answer, like each later one, takes 1 s to arrive."""
    client.delay_s = 1
    first = asyncio.ensure_future(recipe.call(client))
    await asyncio.sleep(0.5)
    client.writes.clear()
    return first


async def outcomes(*calls: Awaitable[Any]) -> list[Any]:
    """Make the calls concurrently. Return the result of each, or the class of its error."""
    results = await asyncio.gather(*calls, return_exceptions=True)
    return [type(each) if isinstance(each, BaseException) else each for each in results]


async def events_of(log: EventLog) -> list[Any]:
    return [event.data async for event in log.read()]


# --- sharing ----------------------------------------------------------------------------------------------------------


@both_recipes
async def test_calls_share_a_write_and_keep_their_order_although_each_has_its_own_object(client, recipe):
    results = await outcomes(*(recipe.call(client) for _ in range(300)))

    assert results == list(range(1, 301))
    assert await recipe.count(client) == 300
    assert len(client.writes) <= 2


async def test_a_single_caller_makes_two_requests_for_an_addition_and_one_for_an_append(client):
    log = EventLog(client, "c")
    await client.connect()
    before = client.stats().calls

    for _ in range(5):
        await Counter(client, "c").add()
        await log.append("event")

    assert client.stats().calls - before == 5 * 3


@both_recipes
async def test_namespaces_do_not_share_a_write(virtual, other, recipe):
    clients = [other.with_options(namespace=name) for name in ("a/", "b/")]

    assert await outcomes(*(recipe.call(each) for each in clients * 3)) == [1, 1, 2, 2, 3, 3]


async def test_a_subscriber_gets_every_event_of_a_shared_write(client, other):
    """Subscribers skip a second batch of the same revision, so a shared write must store only one."""
    log = EventLog(client, "c")
    await log.append(0)
    async with contextlib.aclosing(EventLog(other, "c").subscribe()) as events, asyncio.timeout(60):
        await anext(events)
        waiting = asyncio.ensure_future(anext(events))
        await asyncio.sleep(1)

        versions = await outcomes(*(log.append(number, -number) for number in range(1, 21)))

        received = [await waiting, *[await anext(events) for _ in range(39)]]
    assert versions == list(range(3, 42, 2))
    assert [event.data for event in received] == [each for number in range(1, 21) for each in (number, -number)]
    assert len(client.writes) == 3


async def test_a_shared_batch_has_at_most_1000_events(client):
    """Readers look for an event only in the batches that end fewer than 1,000 versions after it."""
    log = EventLog(client, "c")

    await outcomes(*(log.append(*[number] * 300) for number in range(8)))

    assert [len(json.loads(write.then[0].value.partition(b"\n")[2])) for write in client.writes] == [300, 900, 900, 300]
    assert [event.data async for event in log.read(after=300, until=301)] == [1]


@pytest.mark.parametrize(
    ("codec", "write_count"),
    [(json, 2), (Json(), 2), (Json(str), 2), (pickle, 5), (Json(Annotated[list[str], msgspec.Meta(max_length=2)]), 5)],
    ids=["json", "Json", "typed", "pickle", "short lists"],
)
async def test_events_are_joined_only_if_their_codec_can_read_the_result(client, codec, write_count):
    log = EventLog(client, "c", codec=codec)
    events = ["[", "],[", "", "é", '"']

    assert await outcomes(*map(log.append, events)) == [1, 2, 3, 4, 5]

    assert await events_of(log) == events
    assert len(client.writes) == write_count


async def test_only_appends_with_equal_codecs_share_a_batch(client):
    def numbers() -> EventLog:
        return EventLog(client, "c", codec=Json(int))

    calls = [*(numbers().append(number) for number in range(3)), LOG.call(client), numbers().append(3)]

    assert await outcomes(*calls) == [1, 2, 3, 4, 5]
    assert [event.data async for event in numbers().read(until=3)] == [0, 1, 2]
    assert [event.data async for event in numbers().read(after=4)] == [3]
    assert len(client.writes) == 4


# --- bad calls --------------------------------------------------------------------------------------------------------


async def test_a_bad_addition_fails_alone(client):
    counter = Counter(client, "c")
    calls = [counter.add(5), counter.add(-6, at_least=0), counter.add(-2, at_least=0), counter.add(10**5000)]
    calls += [counter.add(at_most="ten"), counter.add(at_most=4)]

    assert await outcomes(*calls) == [5, ConditionFailed, 3, ValueError, TypeError, 4]
    assert await counter.value() == 4


async def test_an_addition_is_not_refused_because_of_one_that_fails(client, other):
    """The first call would take the last item, but its lock is lost."""
    stock = Counter(client, "c")
    await stock.set(1)
    async with other.lock("lock") as lock:
        lost = lock.guard()

    assert await outcomes(stock.add(-1, at_least=0, guards=lost), stock.add(-1, at_least=0)) == [LockLost, 0]


async def test_an_addition_is_not_refused_because_of_a_number_that_was_read_before_it_began(client, other, monkeypatch):
    async def get_slowly(*arguments, **options):
        item = await AsyncClient.get(client, *arguments, **options)
        await asyncio.sleep(1)
        return item

    monkeypatch.setattr(client, "get", get_slowly)
    early = asyncio.create_task(Counter(client, "c").add(-1, at_least=0))
    await asyncio.sleep(0.5)
    await Counter(other, "c").set(1)

    assert await outcomes(early, Counter(client, "c").add(-1, at_least=0)) == [ConditionFailed, 0]


async def test_a_wrong_expected_version_fails_alone(client):
    log = EventLog(client, "c")
    first = await behind_a_write(client, LOG)
    calls = [log.append("a"), log.append("b", expected_version=2), log.append("c", expected_version=2), log.append("d")]

    assert await outcomes(first, *calls) == [1, 2, 3, VersionConflict, 4]
    assert await events_of(log) == ["event", "a", "b", "d"]


async def test_an_event_over_the_request_limit_fails_alone(client):
    """The node accepts 20,000 bytes, so no three of the smaller events fit into one write either."""
    log = EventLog(client, "c")
    events = [letter * (30_000 if letter == "d" else 8_000) for letter in "abcdefg"]

    assert await outcomes(*map(log.append, events)) == [1, 2, 3, RequestTooLarge, 4, 5, 6]
    assert [event[0] for event in await events_of(log)] == list("abcefg")


async def test_an_event_over_the_quota_fails_alone(client):
    await client.quotas.set("c/", max_bytes=2000)
    log = EventLog(client, "c")

    assert await outcomes(*map(log.append, ["a", "b", "c" * 5000, "d", "e"])) == [1, 2, QuotaExceeded, 3, 4]


async def test_the_calls_in_line_do_not_wait_for_a_full_quota_one_after_the_other(client):
    await client.quotas.set("c/", max_bytes=10)
    loop = asyncio.get_running_loop()
    began_at = loop.time()
    assert await outcomes(LOG.call(client)) == [QuotaExceeded]
    one_wait_s = loop.time() - began_at

    assert await outcomes(*(LOG.call(client) for _ in range(20))) == [QuotaExceeded] * 20

    assert loop.time() - began_at < 6 * one_wait_s


@pytest.mark.parametrize(("wait_for_quota", "full_s"), [(True, 4), (None, 0.5)])
async def test_an_addition_waits_for_a_quota_although_an_earlier_one_has_no_time_to(other, wait_for_quota, full_s):
    await other.quotas.set("c/", max_bytes=1)
    patient = other.with_options(retry=Retry(wait_for_quota=wait_for_quota))
    calls = asyncio.ensure_future(outcomes(*(COUNTER.call(patient, timeout=timeout) for timeout in (0.5, 60, None))))
    await asyncio.sleep(full_s)

    await other.quotas.delete("c/")

    assert await calls == [QuotaExceeded, 1, 2]


async def test_a_call_that_times_out_behind_a_wait_for_a_quota_gets_the_error_of_the_quota(other):
    """The first call is refused once a second."""
    await other.quotas.set("c/", max_bytes=1)
    patient = other.with_options(retry=Retry(wait_for_quota=True))
    first = asyncio.ensure_future(COUNTER.call(patient, timeout=5))
    await asyncio.sleep(0.1)

    assert await outcomes(COUNTER.call(patient, timeout=1.5)) == [QuotaExceeded]

    await other.quotas.delete("c/")
    assert await first == 1
    assert await COUNTER.count(other) == 1


async def test_a_call_does_not_get_the_error_of_a_quota_that_was_deleted_before_it_began(other):
    await other.quotas.set("c/", max_bytes=1)
    first = asyncio.ensure_future(COUNTER.call(other))
    await asyncio.sleep(0.1)
    await other.quotas.delete("c/")

    with pytest.raises(DeadlineExceeded, match="behind a call that has waited for room under a quota"):
        await COUNTER.call(other, timeout=0.2)

    assert await first == 1


async def test_the_error_of_each_call_counts_the_attempts_that_it_has_waited_for(other):
    await other.quotas.set("c/", max_bytes=1)
    patient = other.with_options(retry=Retry(wait_for_quota=True))

    errors = await asyncio.gather(*(COUNTER.call(patient, timeout=3) for _ in range(4)), return_exceptions=True)

    assert [(type(error), error.attempts) for error in errors] == [(QuotaExceeded, 3)] * 4


async def test_each_append_waits_for_a_quota_for_the_clients_timeout(other):
    """The waits of the early appends run together and end after 4 s. The late append has time left then."""
    await other.quotas.set("c/", max_bytes=1)
    patient = other.with_options(retry=Retry(wait_for_quota=True), timeout=5)
    early = [asyncio.ensure_future(LOG.call(patient)) for _ in range(5)]
    await asyncio.sleep(3.5)
    late = asyncio.ensure_future(LOG.call(patient))
    await asyncio.sleep(2)

    await other.quotas.delete("c/")

    assert await outcomes(*early) == [QuotaExceeded] * 5
    assert await late == 1


@pytest.mark.parametrize("retry", [None, Retry(wait_for_quota=False), Retry(wait_for_quota=True, attempts_max=1)])
async def test_an_append_does_not_wait_for_a_quota_if_the_retry_policy_forbids_it(virtual, client, retry):
    await client.quotas.set("c/", max_bytes=1)

    async with SlowClient(virtual, retry=retry) as impatient:
        assert await outcomes(LOG.call(impatient)) == [QuotaExceeded]

    assert len(impatient.writes) == 1


# --- guards -----------------------------------------------------------------------------------------------------------


@both_recipes
@pytest.mark.parametrize("lost_first", [True, False])
async def test_a_lost_lock_fails_the_calls_of_its_block_and_no_others(client, other, recipe, lost_first):
    async def call_in_lost_block():
        with contextlib.suppress(LockLost):
            async with client.lock("lock") as lock:
                await other.delete(lock.guard().key)
                await asyncio.sleep(0.1 if lost_first else 0.3)
                results = await outcomes(recipe.call(client), recipe.call(client))
        return results

    async def call_outside():
        await asyncio.sleep(0.2)
        return await outcomes(recipe.call(client), recipe.call(client))

    first = await behind_a_write(client, recipe)

    assert await outcomes(first, call_in_lost_block(), call_outside()) == [1, [LockLost, LockLost], [2, 3]]
    assert await recipe.count(client) == 3


@both_recipes
async def test_the_calls_of_one_block_share_a_write(client, recipe):
    async with client.lock("lock"):
        assert await outcomes(*(recipe.call(client) for _ in range(10))) == list(range(1, 11))

    assert len(client.writes) <= 2


@both_recipes
async def test_named_guards_apply_only_to_their_call(client, other, recipe):
    async with other.lock("lock") as lock:
        lost = lock.guard()
    async with other.lock("lock") as held:
        calls = [recipe.call(client, guards=guards) for guards in ([], lost, lost, held, held, [], lost)]

        assert await outcomes(*calls) == [1, LockLost, LockLost, 2, 3, 4, LockLost]


async def test_a_shared_write_is_split_rather_than_sent_without_its_guard(client, other):
    """The two large events fit into a request only without the lock's long key. The holder has not noticed its loss."""
    log = EventLog(client, "c")
    results = []
    with contextlib.suppress(LockLost):
        async with client.lock("x" * 4000, ttl=600) as lock:
            first = await behind_a_write(client, LOG)
            await other.delete(lock.guard().key)
            results = await outcomes(first, log.append("a" * 9000), log.append("b" * 9000))

    assert results == [1, LockLost, LockLost]


# --- timeouts and cancellation ----------------------------------------------------------------------------------------


async def test_an_addition_that_times_out_says_whether_it_was_sent(client):
    """The shared write is sent after 0.5 s, and answered after 1.5 s."""
    counter = Counter(client, "c")
    first = await behind_a_write(client, COUNTER)
    calls = [counter.add(10, timeout=0.2), counter.add(100, timeout=1), counter.add(1000), counter.add(1, timeout=0)]

    assert await outcomes(first, *calls) == [1, DeadlineExceeded, OutcomeUnknown, 1101, 1102]
    assert await counter.value() == 1102


@both_recipes
async def test_a_deadline_ends_only_the_call_in_its_block(client, recipe):
    async def call_with_deadline():
        with deadline(0.2, interrupt=True):
            await recipe.call(client)

    first = await behind_a_write(client, recipe)

    assert await outcomes(first, call_with_deadline(), recipe.call(client)) == [1, TimeIsUp, 2]
    assert await recipe.count(client) == 2


@both_recipes
@pytest.mark.parametrize(("after_s", "results"), [(0.1, [2, 3]), (1, [3, 4])], ids=["waiting", "sent"])
async def test_the_others_go_on_after_a_cancellation(client, recipe, after_s, results):
    first = await behind_a_write(client, recipe)
    cancelled, *others = [asyncio.ensure_future(recipe.call(client)) for _ in range(3)]
    await asyncio.sleep(after_s)

    cancelled.cancel()

    assert await outcomes(first, cancelled, *others) == [1, asyncio.CancelledError, *results]
    assert await recipe.count(client) == results[-1]


@both_recipes
async def test_the_line_goes_on_if_the_call_that_began_it_is_cancelled(client, recipe):
    first = await behind_a_write(client, recipe)
    others = [asyncio.ensure_future(recipe.call(client)) for _ in range(2)]
    await asyncio.sleep(0.1)

    first.cancel()

    assert await outcomes(*others) == [2, 3]


@both_recipes
async def test_a_write_that_all_its_callers_have_left_holds_up_nobody(client, recipe):
    first = await behind_a_write(client, recipe)
    leaving = [asyncio.ensure_future(recipe.call(client)) for _ in range(2)]
    client.delay_s = 10_000
    await asyncio.sleep(1)
    client.delay_s = 0

    for task in leaving:
        task.cancel()

    assert await outcomes(first, recipe.call(client)) == [1, 4]


@both_recipes
async def test_a_call_that_is_cancelled_in_an_outage_has_no_effect_after_it(virtual, client, recipe):
    await virtual.members[0].stop()
    first, cancelled, *others = [asyncio.ensure_future(recipe.call(client)) for _ in range(4)]
    await asyncio.sleep(0.5)
    first.cancel()
    await asyncio.sleep(0.5)
    cancelled.cancel()

    virtual.members[0].start()

    assert await outcomes(*others) == [1, 2]
    assert await recipe.count(client) == 2


async def test_an_addition_outlasts_an_outage_that_ends_a_less_patient_one(virtual, client):
    await virtual.members[0].stop()
    asyncio.get_running_loop().call_later(20, virtual.members[0].start)
    calls = [COUNTER.call(client, timeout=timeout) for timeout in (1, 2, None, 10, 60)]

    assert await outcomes(*calls) == [DeadlineExceeded, DeadlineExceeded, 1, DeadlineExceeded, 2]


async def test_appends_give_up_together_after_the_clients_timeout(virtual, client):
    """These appends cannot share a write, and must still not wait for each other's timeouts."""
    await virtual.members[0].stop()
    log = EventLog(client, "c", codec=pickle)

    async with asyncio.timeout(6):
        errors = await asyncio.gather(*map(log.append, range(5)), return_exceptions=True)

    assert all(isinstance(error, Unavailable) for error in errors)


@pytest.mark.parametrize("returns", [True, False])
async def test_appends_in_line_are_as_patient_as_the_one_that_is_being_written(virtual, returns):
    """The first append is sent to a leader that has just lost its quorum, and is retried after the client's timeout."""
    await virtual.start(3)
    async with virtual.client(timeout=5) as client:
        await LOG.call(client)
        followers = [member for member in virtual.members if member not in virtual.leaders()]
        for member in followers:
            await member.crash()
        first, *others = [asyncio.ensure_future(LOG.call(client)) for _ in range(20)]
        await asyncio.sleep(5.5)

        if returns:
            for member in followers:
                member.start()
            assert await outcomes(first, *others) == list(range(2, 22))
        else:
            assert not any(task.done() for task in others)
            assert await outcomes(first) == [OutcomeUnknown]
            async with asyncio.timeout(0.1):
                assert await outcomes(*others) == [DeadlineExceeded] * 19


async def test_an_append_waits_as_long_as_its_line_moves(client):
    client.delay_s = 1
    log = EventLog(client, "c", codec=pickle)

    assert await outcomes(*map(log.append, range(20))) == list(range(1, 21))


async def test_after_a_lost_answer_each_addition_has_its_own_error_and_none_is_repeated(client):
    client.answers_to_lose = 1

    errors = await asyncio.gather(*(COUNTER.call(client) for _ in range(3)), return_exceptions=True)

    assert [type(error) for error in errors] == [OutcomeUnknown] * 3
    assert len(set(map(id, errors))) == 3
    assert await COUNTER.count(client) == 3


async def test_after_a_lost_answer_a_shared_append_recognizes_its_batch(client):
    first = await behind_a_write(client, LOG)
    others = [asyncio.ensure_future(LOG.call(client)) for _ in range(3)]
    await first
    client.answers_to_lose = 1

    assert await outcomes(*others) == [2, 3, 4]
    assert await LOG.count(client) == 4


async def test_an_append_that_cannot_look_for_its_batch_has_an_unknown_outcome(client, other, monkeypatch):
    """The first attempt is executed, but its answer is lost. The second finds the lock lost. Then the cluster fails."""

    async def fail(*_, **__):
        raise Unavailable("the cluster is down")

    client.delay_s, client.answers_to_lose = 1, 1
    monkeypatch.setattr(client, "get", fail)
    async with other.lock("lock") as lock:
        append = asyncio.create_task(LOG.call(client, guards=lock.guard()))
        await asyncio.sleep(0.5)

    assert await outcomes(append) == [OutcomeUnknown]
    assert await LOG.count(other) == 1


# --- the end of a client or a task ------------------------------------------------------------------------------------


@both_recipes
async def test_a_grace_period_lets_the_calls_in_line_finish(client, recipe):
    first = await behind_a_write(client, recipe)
    others = [asyncio.ensure_future(recipe.call(client)) for _ in range(3)]

    await client.close(grace_s=60)

    assert [task.result() for task in (first, *others)] == [1, 2, 3, 4]


@both_recipes
async def test_closing_ends_the_calls_in_line_without_an_effect(client, other, recipe):
    first = await behind_a_write(client, recipe)
    others = [asyncio.ensure_future(recipe.call(client)) for _ in range(3)]

    await client.close()

    assert await outcomes(first, *others) == [1, Closed, Closed, Closed]
    assert not any(task.exception().perhaps_done for task in others)
    assert await recipe.count(other) == 1


@both_recipes
async def test_calls_learn_that_the_program_has_cancelled_their_writer(client, recipe):
    first = await behind_a_write(client, recipe)
    sent = [asyncio.ensure_future(recipe.call(client)) for _ in range(2)]
    await asyncio.sleep(1)
    waiting = asyncio.ensure_future(recipe.call(client))
    [writer] = [task for task in asyncio.all_tasks() if task.get_name() == "raftkv recipe"]

    writer.cancel()

    assert await outcomes(first, *sent, waiting) == [1, OutcomeUnknown, OutcomeUnknown, 4]


@both_recipes
async def test_a_call_from_another_event_loop_does_not_wait_in_line(virtual, client, recipe):
    first = await behind_a_write(client, recipe)

    with pytest.raises(ConfigError, match="event loop"):
        await virtual.members[0].call(recipe.call(client))

    assert await first == 1


# --- faults -----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.full) for seed in range(1, 12))])
async def test_every_outcome_is_true_while_leaders_crash_and_callers_give_up(virtual, seed):
    """Each addition is another power of two, so the counter shows which calls have taken effect, and how often."""
    draw = random.Random(seed)
    await virtual.start(3)
    clients = [virtual.client(timeout=2) for _ in range(3)]
    ends: dict[int, Any] = {}

    async def call(number: int) -> None:
        await asyncio.sleep(number // 20 * 0.4 + draw.uniform(0, 0.02))
        client = draw.choice(clients)
        try:
            async with asyncio.timeout(draw.choice((0.005, 0.05, None, None))):
                if number % 2:
                    ends[number] = await EventLog(client, "c").append(number)
                else:
                    ends[number] = await Counter(client, "c").add(2**number, timeout=draw.choice((0, 0.01, 0.3, 30)))
        except (Unavailable, OutcomeUnknown, TimeoutError) as error:
            ends[number] = error

    async def crash_leaders() -> None:
        for _ in range(3):
            await asyncio.sleep(0.4 * draw.randint(1, 4) + draw.uniform(0, 0.02))
            for leader in virtual.leaders():
                await leader.crash()
                await asyncio.sleep(0.8)
                leader.start()

    await asyncio.gather(crash_leaders(), *map(call, range(400)))
    await asyncio.sleep(10)

    total, events = await COUNTER.count(clients[0]), await events_of(EventLog(clients[0], "c"))
    written = [*events, *(bit for bit in range(total.bit_length()) if total >> bit & 1)]
    succeeded = {number: end for number, end in ends.items() if isinstance(end, int)}
    assert len(succeeded) > 50
    assert len(written) == len(set(written))
    assert succeeded.keys() <= set(written)
    assert not any(isinstance(ends[number], Unavailable) for number in written)
    assert all(events[version - 1] == number for number, version in succeeded.items() if number % 2)
    # Each sum contains its own addition and all smaller sums.
    previous = 0
    for result, number in sorted((result, number) for number, result in succeeded.items() if not number % 2):
        assert result & (previous | 2**number) == previous | 2**number
        assert not previous & 2**number
        previous = result
    for client in clients:
        await client.close()
