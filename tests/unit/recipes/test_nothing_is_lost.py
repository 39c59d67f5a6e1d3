"""Typed values, answers and events read back or are refused; decorators protect; `timeout=0` tries once."""

import asyncio
import contextlib
import functools
import math
from dataclasses import dataclass
from datetime import date
from typing import Any

import pydantic
import pytest

from raftkv import ConditionFailed, ConfigError, DeadlineExceeded, Json, LockTimeout, recipes


@dataclass
class Receipt:
    cents: float | None
    note: Any = None


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


@pytest.mark.parametrize("typed", [False, True])
@pytest.mark.parametrize(
    "value",
    [
        Receipt(math.inf),
        [math.nan],
        [Receipt(1), Receipt(math.inf)],
        Login(password="sesame"),
        Receipt(1, date.min),
        {1: "a", "1": "b"},
    ],
)
def test_a_value_that_would_change_is_refused(value, typed):
    with pytest.raises(ValueError, match=r"^value") as caught:
        (Json(type(value)) if typed else Json()).dumps(value)
    assert "sesame" not in str(caught.value)


def test_conversions_that_lose_nothing_are_accepted():
    assert Json().dumps({1: (date.min, Receipt(1, (2,)))}) == b'{"1":["0001-01-01",{"cents":1,"note":[2]}]}'
    assert Json(Receipt).dumps({"cents": 1}) == b'{"cents":1}'
    assert Json().dumps(Receipt("free")) == b'{"cents":"free","note":null}'  # annotations bind only typed readers


def test_a_model_that_is_only_written_must_store_all_its_fields():
    class Renamed(pydantic.BaseModel):
        user_id: int = pydantic.Field(serialization_alias="userId")

    class Partial(Renamed):
        token: str = pydantic.Field(exclude=True)

    assert Json().dumps(Renamed(user_id=1)) == b'{"userId":1}'
    for codec, value in (Json(Renamed), Renamed(user_id=1)), (Json(), Partial(user_id=1, token="t")):
        with pytest.raises(ValueError, match="Field required"):
            codec.dumps(value)


async def test_once_stores_a_dataclass_or_refuses_before_the_work(make):
    async def typed(id) -> Receipt:
        return Receipt(5)

    async def untyped(id):
        return Receipt(6)

    async def secret(id) -> Login: ...
    async def unstorable(id) -> asyncio.Event | None: ...

    async def either(id) -> str | asyncio.Event:
        return "text"

    once = recipes.once(make(), key="id", name="pay")
    assert await once(either)(3) == "text"
    assert await once(typed)(1) == await once(typed)(1) == Receipt(5)
    with pytest.warns(RuntimeWarning, match="annotate"):
        assert await once(untyped)(2) == {"cents": 6, "note": None}
    assert await once(typed)(2) == Receipt(6)
    for function in (secret, unstorable):
        with pytest.raises(ConfigError, match="codec"):
            once(function)


async def drain(events):
    return [event async for event in events]


async def test_readers_notice_a_log_that_was_begun_again(make):
    client = make()
    log = recipes.EventLog(client, "cart", codec=Json(Receipt))
    for cents in range(20):  # more than one page
        await log.append(Receipt(cents))
    reader = log.read()
    saved = await anext(reader)
    assert saved.data == Receipt(0)
    assert [event.version async for event in log.read(after=1, until=3, after_time=saved.time)] == [2, 3]
    await client.delete("cart/.log/", prefix=True)
    with pytest.raises(ConditionFailed, match="removed"):
        await asyncio.wait_for(anext(log.subscribe(after=1)), 60)
    for cents in range(20):
        await log.append(Receipt(cents))
    for events in (reader, log.subscribe(after=1, after_time=saved.time), log.read(after=1, after_time=saved.time)):
        with pytest.raises(ConditionFailed, match="removed"):
            await asyncio.wait_for(drain(events), 60)


async def test_a_lock_decorator_is_named_by_the_call_and_refuses_what_runs_later(make):
    client = make()

    @client.lock(lambda video: f"video/{video}")
    async def holders(video):
        return [bool(await client.lock(f"video/{each}").holder()) for each in (1, 2)]

    assert [await holders(1), await holders(video=2)] == [[True, False], [False, True]]

    def steps():
        yield

    async def hides_a_generator():
        return steps()

    manager = contextlib.contextmanager(steps)
    for function in (manager, functools.partial(manager)):
        with pytest.raises(ConfigError, match="context manager"):
            client.lock("x")(function)
    with pytest.raises(ConfigError, match="returned a generator"):
        await client.lock("x")(hides_a_generator)()
    with pytest.raises(ConfigError, match="only be used as a decorator"):
        await client.lock(lambda: "x").acquire()
    with pytest.warns(RuntimeWarning, match="not filled in"):
        client.lock("video/{video}")(holders)


async def test_update_takes_a_ttl_and_otherwise_keeps_it(make):
    client = make()
    item = await client.update("k", lambda old: "1", ttl=30)
    assert (await client.update("k", lambda old: "2")).lease == item.lease != 0
    await asyncio.sleep(40)  # virtual time
    assert await client.get("k") is None


async def test_a_timeout_of_0_tries_once(make, store):
    client = make()
    store.cluster.network.delay_s = 0.01
    queue, barrier = recipes.Queue(client, "q"), recipes.Barrier(client, "b")
    limit = recipes.RateLimit(client, "r", 1, per=3600)
    await queue.put("item")
    assert (await queue.get(timeout=0)).text == "item"
    assert await recipes.Counter(client, "c").add(timeout=0) == 1
    await barrier.wait(timeout=0)
    await barrier.close()
    await limit.acquire(timeout=0)
    for call in (queue.get, barrier.wait, limit.acquire, functools.partial(recipes.Saga(client, "s").wait, "id")):
        with pytest.raises(DeadlineExceeded):
            await call(timeout=0)
    entered, go = asyncio.Event(), asyncio.Event()

    @recipes.once(client, key="id", timeout=0)
    async def work(id):
        entered.set()
        return await go.wait()

    first = asyncio.create_task(work(1))
    await entered.wait()
    with pytest.raises(LockTimeout):
        await work(1)
    go.set()
    assert await first is await work(1) is True
