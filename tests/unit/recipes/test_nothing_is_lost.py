"""The SDK and the recipes lose nothing silently: a value is stored whole or refused, and a change causes a warning.

The first tests cover the codec `Json`. `Json()` encodes any value, and `Json(T)` also decodes it as a `T`. Later tests
cover stored answers and events, decorators that would not protect their function, and `timeout=0`. `make()` returns a
new client of one real node, which starts empty and runs in virtual time. pytest turns every unexpected warning into a
failure.
"""

import asyncio
import contextlib
import enum
import functools
import json
import math
import re
from collections import deque
from dataclasses import dataclass
from datetime import date
from typing import Annotated, Any
from uuid import UUID

import msgspec
import pydantic
import pytest

from raftkv import ConditionFailed, ConfigError, DeadlineExceeded, InvalidRequest, Json, LockTimeout, Put, recipes


@dataclass
class Receipt:
    cents: float | None
    note: Any = None


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


class Tree(pydantic.BaseModel):
    weights: dict[str, float] = {}
    logins: list[Login] = []


class Birthday(pydantic.Secret[date]):
    """A secret whose mask is not the usual asterisks."""

    def _display(self):
        return "<hidden>"


class Versioned(pydantic.BaseModel):
    """A model with its own serializer, whose output differs from its fields."""

    value: Any
    version: int = 1

    @pydantic.model_serializer(mode="wrap")
    def bump(self, handler):
        fields = handler(self)
        return fields | {"version": fields["version"] + 1}


@pytest.mark.parametrize("typed", [False, True])
@pytest.mark.parametrize(
    "value",
    [
        Receipt(math.inf),
        [Receipt(1), Receipt(-math.inf)],
        Tree(weights={"a": math.inf}),
        Login(password="sesame"),
        Tree(logins=[Login(password="sesame")]),
        Receipt(1, {"login": Login(password="sesame")}),
        pydantic.RootModel[dict[str, pydantic.SecretStr]]({"db": "sesame"}),
        pydantic.RootModel[list[pydantic.SecretBytes]]([b"sesame"]),
        pydantic.RootModel[list[float]]([math.inf]),
        pydantic.create_model("Recent", tokens=(deque[pydantic.SecretStr], ...))(tokens=["sesame"]),
        pydantic.create_model("Owners", of=(dict[pydantic.SecretStr, int], ...))(of={"sesame": 1}),
        pydantic.create_model("Person", born=(Birthday, ...))(born=date.min),
        Versioned(value=pydantic.SecretStr("sesame")),
    ],
)
def test_a_masked_secret_and_infinity_in_a_typed_field_are_refused(value, typed):
    """A secret would be stored as its mask, and infinity as null. The error must not reveal the secret."""
    with pytest.raises(ValueError, match=r"^value") as caught:
        (Json(type(value)) if typed else Json()).dumps(value)
    assert "sesame" not in str(caught.value)


class Limit(enum.Enum):
    NONE = math.inf


class Pet(pydantic.BaseModel):
    pet_name: str = pydantic.Field("Rex", alias="petName")


class Dog(Pet):
    breed: str = "collie"


@dataclass
class Refund(Receipt):
    reason: str = "broken"


def model_with(kind, value):
    """Return a pydantic model whose only field, `field`, is declared as `kind` and holds `value`."""
    return pydantic.create_model("Model", field=(kind, ...))(field=value)


@pytest.mark.parametrize("typed", [False, True])
@pytest.mark.parametrize(
    ("value", "error"),
    [
        (math.nan, "value is nan"),
        ({"loss": math.nan}, "value['loss'] is nan"),
        ([None, -math.inf], "value[1] is -inf"),
        (Receipt(math.nan), "value.cents is nan"),
        (Receipt(1, [math.inf]), "value.note[0] is inf"),
        (Limit.NONE, "value is inf"),
        (model_with(float, math.nan), "value.field is nan"),
        (model_with(Any, [None, math.nan]), "value.field[1] is nan"),
        ({1: "a", "1": "b"}, "value has several keys that are the same"),
        (model_with(dict, {1: "a", "1": "b"}), "value.field has several keys that are the same"),
        (model_with(Pet, Dog()), "Model.field would lose the fields that Dog adds to Pet"),
        (model_with(pydantic.BaseModel, Dog()), "Model.field would lose the fields that Dog adds to BaseModel"),
        (model_with(dict[str, list[Pet]], {"a": [Pet(), Dog()]}), "Model.field['a'][1] would lose"),
        (model_with(Receipt, Refund(1)), "would lose the fields that Refund adds to Receipt"),
        (pydantic.RootModel[list[Pet]]([Dog()]), "[0] would lose"),
    ],
)
def test_a_value_is_refused_if_its_json_would_lack_a_part(value, error, typed):
    with pytest.raises(ValueError, match=re.escape(error)):
        (Json(type(value)) if typed else Json()).dumps(value)


def as_texts(numbers):
    return [None if number is None else str(number) for number in numbers]


class Puppy(Pet):
    """A subclass that adds no stored field."""

    mood: str = pydantic.Field("sleepy", exclude=True)


@pytest.mark.parametrize(
    ("kind", "value", "stored"),
    [
        (Annotated[list[float | None], pydantic.PlainSerializer(as_texts)], [None, math.nan], [None, "nan"]),
        (
            Annotated[list[float | None], pydantic.PlainSerializer(as_texts, when_used="json")],
            [None, math.inf],
            [None, "inf"],
        ),
        (Annotated[float, pydantic.PlainSerializer(lambda _: None)], math.nan, None),
        (Annotated[dict, pydantic.PlainSerializer(lambda d: [*d.items()])], {1: 2, "1": 3}, [[1, 2], ["1", 3]]),
        (dict, {1: "a", "2": "b"}, {"1": "a", "2": "b"}),
        (
            list[pydantic.SerializeAsAny[Pet]],
            [Pet(), Dog()],
            [{"petName": "Rex"}, {"petName": "Rex", "breed": "collie"}],
        ),
        (Pet | Dog, Dog(), {"petName": "Rex", "breed": "collie"}),
        (Pet, Puppy(), {"petName": "Rex"}),
        (Annotated[Dog, pydantic.PlainSerializer(lambda dog: {"id": 7})], Dog(), {"id": 7}),
        (Annotated[Dog, pydantic.PlainSerializer(lambda dog: {"petName": "Rex"})], Dog(), {"petName": "Rex"}),
    ],
)
def test_a_model_may_store_such_a_part_in_its_own_way(kind, value, stored):
    assert json.loads(Json().dumps(model_with(kind, value))) == {"field": stored}


def test_a_validator_may_change_a_value():
    tagged = model_with(Annotated[str, pydantic.AfterValidator(lambda text: text + "!")], "a")
    with pytest.warns(RuntimeWarning, match="another value"):
        assert Json(type(tagged)).dumps(tagged) == b'{"field":"a!"}'


@pytest.mark.parametrize(
    ("kind", "value", "stored", "warning"),
    [
        (Receipt, Refund(1), b'{"cents":1,"note":null,"reason":"broken"}', "would be read back as Receipt"),
        (Receipt, Receipt(1, date.min), b'{"cents":1,"note":"0001-01-01"}', "would be read back as str"),
        (Receipt, {"cents": 1, "tip": 2}, b'{"cents":1,"tip":2}', "not a field"),
        (Receipt, "text", b'"text"', "cannot be read"),
    ],
)
def test_a_value_that_is_stored_whole_but_read_differently_causes_a_warning(kind, value, stored, warning):
    """`Json(kind)` encodes `value` as `stored`, which reads back differently, and says so in `warning`."""
    with pytest.warns(RuntimeWarning, match=warning):
        assert Json(kind).dumps(value) == stored


def test_conversions_that_lose_nothing_are_accepted():
    assert Json().dumps({1: (date.min, Receipt(1, (2,)))}) == b'{"1":["0001-01-01",{"cents":1,"note":[2]}]}'
    assert Json(Receipt).dumps({"cents": 1}) == b'{"cents":1}'
    # A field that contradicts its annotation is no loss unless the codec decodes that type.
    assert Json().dumps(Receipt("free")) == b'{"cents":"free","note":null}'


def test_what_a_type_does_on_purpose_is_stored_in_silence():
    """Aliases, excluded fields, a revealed secret and a text that only looks like a mask cause no warning."""

    class Page(pydantic.BaseModel):
        page_size: int = pydantic.Field(10, serialization_alias="pageSize")

    class User(pydantic.BaseModel):
        stars: str = "*" * 10
        password: pydantic.SecretStr = pydantic.Field("", exclude=True)
        limit: float = pydantic.Field(math.inf, exclude=True)
        token: pydantic.SecretStr | None = None

        @pydantic.field_serializer("token")
        def reveal(self, token):
            return token.get_secret_value()

    assert Json().dumps(Page(page_size=50)) == b'{"pageSize":50}'
    for codec in Json(), Json(User):
        assert codec.dumps(User(password="x", token="t")) == b'{"stars":"**********","token":"t"}'
    envelope = Receipt(1, {"inner": Receipt(2), "id": UUID(int=0)})
    assert Json().loads(Json().dumps(envelope))["note"] == {"inner": {"cents": 2, "note": None}, "id": str(UUID(int=0))}


class Folder(pydantic.BaseModel):
    keys: list[str] = []
    sizes: dict[int | None, int] = {}
    children: list[Folder] = []
    parent: Any = pydantic.Field(None, exclude=True)
    link: Any = None

    @pydantic.field_serializer("link")
    def as_flag(self, link):
        return link and True


class Readings(pydantic.RootModel[list[int | None]]):
    def __iter__(self):
        return iter(self.root)


def folders_with_cycles():
    """Return a tree whose references to its root are in fields that are not stored as they are."""
    root = Folder(children=[Folder(), Folder()])
    root.children[0].parent = root.children[1].link = root
    return root


@pytest.mark.parametrize(
    "create",
    [
        lambda: Folder(keys=["a"]),
        lambda: Folder(sizes={1: 1, None: 2}),
        folders_with_cycles,
        lambda: Readings([1, None]),
        lambda: type("Settings", (dict,), {"__getattr__": dict.get})(a=None),
        lambda: type("Settings", (dict,), {"__getattr__": dict.__getitem__})(a=None),
        lambda: Receipt(None, Login(password="")),
    ],
)
def test_the_search_for_losses_refuses_nothing_by_accident(create):
    """These values could confuse a walk through their fields, yet each is encoded exactly as msgspec encodes it."""
    value = create()
    assert Json().dumps(value) == msgspec.json.encode(value, enc_hook=lambda model: model.model_dump(mode="json"))


def test_a_loss_is_found_at_any_depth_and_under_any_serializer():
    chain = functools.reduce(lambda rest, _: Receipt(1, rest), range(60), math.nan)
    for value in chain, Versioned(value=math.nan):
        with pytest.raises(ValueError, match="is nan"):
            Json().dumps(value)


async def test_a_lossy_write_changes_nothing(make, store):
    client = make()
    with pytest.raises(ValueError, match="is nan"):
        await client.put_json("k", {"loss": math.nan}, ttl=30)
    with pytest.raises(ValueError, match="is inf"):
        await recipes.EventLog(client, "log", codec=Json()).append({"limit": math.inf})
    with pytest.raises(ValueError, match="several keys"):
        await recipes.EventLog(client, "log").append({1: "a", "1": "b"})
    for state in {7: "a key that would become text"}, Receipt(1), {"tags": {"a set"}}:
        with pytest.raises(ConfigError, match="JSON would change the value"):
            await recipes.EventLog(client, "log", codec=Json()).save_snapshot("at", recipes.LogState(0, state))
    assert store.items == {}
    assert await client.leases() == ()


async def test_the_default_codec_of_a_recipe_keeps_nan_and_infinity(make):
    """The module `json` writes them as `NaN` and `Infinity`, and reads them back, so nothing is lost."""
    log = recipes.EventLog(make(), "log")
    await log.append([math.nan, math.inf])
    [event] = await drain(log.read())
    assert math.isnan(event.data[0])
    assert event.data[1] == math.inf


@pytest.mark.parametrize("answer", [Receipt(math.nan), {1: "a", "1": "b"}])
async def test_once_does_not_repeat_a_function_whose_answer_would_lose_a_part(make, answer):
    client = make()
    runs = []

    @recipes.once(client, key="id", name="pay")
    async def pay(id):
        runs.append(id)
        recipes.current_attempt().write(Put("paid", "yes"))
        return answer

    for _ in range(2):
        with pytest.raises(InvalidRequest) as caught:
            await pay(1)
        assert caught.value.code == "ANSWER_NOT_STORED"
    assert runs == [1]
    assert (await client.get("paid")).text == "yes"


async def test_a_saga_whose_result_would_lose_a_part_waits_for_an_operator(make):
    runs = []

    async def count(step):
        runs.append("count")
        return {1: "a", "1": "b"}

    state = await recipes.Saga(make(), "orders", [recipes.Step(count)]).run("17", {})
    assert state.status == "stuck"
    assert "several keys" in state.history[-1].detail
    assert runs == ["count"]


async def test_recipes_store_what_their_codec_can_read(make):
    """`once` and snapshots store a value that changes, at most with a warning. An unreadable event is refused."""
    client = make()

    @recipes.once(client, key="id", name="pay", codec=Json())
    async def pay(id):
        return Receipt(1, UUID(int=id))

    assert await pay(7) == await pay(7) == {"cents": 1, "note": str(UUID(int=7))}
    log = recipes.EventLog(client, "moves", codec=Json())
    with pytest.warns(RuntimeWarning, match="tuples"):
        await log.save_snapshot("at", recipes.LogState(0, (1, 2)))
    assert (await log.rebuild(min, None, snapshots="at")).state == [1, 2]
    with pytest.warns(RuntimeWarning), pytest.raises(ValueError, match="would not be read back"):
        await recipes.EventLog(client, "typed", codec=Json(Receipt)).append("an event that would block all readers")


async def test_once_stores_a_dataclass_or_refuses_before_the_work(make):
    """Without a codec, `once` derives one from the function's return annotation."""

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
    # The ID 2 already has the answer of `untyped`, which this function's annotation decodes.
    assert await once(typed)(2) == Receipt(6)
    with pytest.raises(ConfigError, match="secret"):
        once(secret)
    with pytest.warns(RuntimeWarning, match="another codec"):
        assert await once(unstorable)(4) is None


async def drain(events):
    return [event async for event in events]


async def test_readers_notice_a_log_that_was_begun_again(make):
    """The log is deleted and filled again. A reader at a position of the old log raises instead of reading on.

    `after_time` is the time of the event at that position, by which a new reader recognizes the old log.
    """
    client = make()
    log = recipes.EventLog(client, "cart", codec=Json(Receipt))
    # These events fill more than one page, so the reader below has to read again after the log's deletion.
    for cents in range(20):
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


async def test_a_lock_decorator_is_named_by_the_call_and_warns_of_what_runs_later(make):
    client = make()

    @client.lock(lambda video: f"video/{video}")
    async def holders(video):
        return [bool(await client.lock(f"video/{each}").holder()) for each in (1, 2)]

    # Each call holds the lock of its own video, and only that lock.
    assert [await holders(1), await holders(video=2)] == [[True, False], [False, True]]

    def steps():
        yield

    async def hides_a_generator():
        return steps()

    # The body of a generator or a context manager runs after the call has returned, and so without protection.
    with pytest.warns(RuntimeWarning, match="returned a generator"):
        assert list(await client.lock("x")(hides_a_generator)()) == [None]
    for decorator in recipes.retry(), recipes.CircuitBreaker("b"):
        with pytest.warns(RuntimeWarning, match="context manager"), decorator(contextlib.contextmanager(steps))():
            pass
    # A function as the name needs a call's arguments, and a name is not a format string.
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
    # A call that need not wait succeeds, although its request takes time.
    assert (await queue.get(timeout=0)).text == "item"
    assert await recipes.Counter(client, "c").add(timeout=0) == 1
    await barrier.wait(timeout=0)
    await barrier.close()
    await limit.acquire(timeout=0)
    # Now the queue is empty, the barrier is closed, the only token is spent, and the saga does not exist.
    for call in (queue.get, barrier.wait, limit.acquire, functools.partial(recipes.Saga(client, "s").wait, "id")):
        with pytest.raises(DeadlineExceeded):
            await call(timeout=0)
    # A second call of a `once` function does not wait for the first.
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
    assert await first is True
    assert await work(1) is True
