"""`once` refuses a call that reuses an ID for another request, and accepts every honest retry.

`make()` returns a new client of one real node, which starts empty and runs in virtual time.
"""

from __future__ import annotations

import asyncio
import enum
import itertools
import json
import os
import subprocess
import sys
import threading
import uuid
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pydantic
import pytest

from raftkv import ConditionFailed
from raftkv.recipes import once


class Connection:
    """An object that is not plain data."""


@dataclass(eq=False)
class Pool:
    size: int


class Currency(enum.Enum):
    EUR = "EUR"
    USD = "USD"


@dataclass(slots=True)
class Charge:
    cents: int
    connection: object = None
    trace: str = field(default="", compare=False)


@dataclass
class Refund:
    cents: int
    connection: object = None


class Line(msgspec.Struct):
    count: int


class Order(pydantic.BaseModel, extra="allow"):
    cents: int = 0
    items: list[str] = []
    reference: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)
    pin: pydantic.SecretStr | None = None
    callback: pydantic.HttpUrl | None = None


def with_item(order):
    order.items.append("tea")
    return order


def cyclic(cents):
    """Return a dict with 20 references to itself, so that a plain walk through it would never end."""
    order = {"cents": cents}
    order["self"] = [order] * 20
    return order


NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)
SAME = [
    (1, 1.0),
    (Decimal("9.90"), 9.9),
    (float("nan"), float("nan")),
    (10**5000, 10**5000),
    ((1, 2), [1, 2]),
    ({"a": 1, "b": 2}, {"b": 2, "a": 1}),
    ({1: "a"}, {"1": "a"}),
    ({0, 8, "a"}, frozenset(["a", 8, 0])),
    (uuid.UUID(int=7), str(uuid.UUID(int=7))),
    (Currency.EUR, "EUR"),
    (NOON, NOON.astimezone(timezone(timedelta(hours=2)))),
    (Connection(), Connection()),
    (Connection(), None),
    (Pool(1), Pool(2)),
    ({"cents": 5, "db": Connection()}, {"cents": 5, "db": threading.Lock()}),
    (Charge(5, Connection(), trace="1"), Charge(5, Connection(), trace="2")),
    # A deployment has added a field.
    (Charge(5), make_dataclass("Charge", ["cents", "note"])(5, "new")),
    # The two models have generated different references, and their secrets are not read.
    (Order(cents=5, pin="1"), Order(cents=5, pin="2")),
    (order := Order(cents=5), Order.model_validate_json(order.model_dump_json())),
    (cyclic(5), cyclic(5)),
]
DIFFERENT = [
    (1, 2),
    (1, "1"),
    (1, True),
    (None, 0),
    (2**53, 2**53 + 1),
    (Decimal("0." + "1" * 40), Decimal("0." + "1" * 41)),
    (Decimal("1E+999999999"), Decimal("2E+999999999")),
    ("\ud800", "\ud801"),
    (b"x" * 2_000_000 + b"1", b"x" * 2_000_000 + b"2"),
    ([1, 2], [2, 1]),
    (["ab", "c"], ["a", "bc"]),
    ({"a": 1, "b": 2}, {"a": 2, "b": 1}),
    ({"a": 1}, {"a": 1, "b": 2}),
    ({1}, {2}),
    (Currency.EUR, Currency.USD),
    (date(2030, 1, 1), date(2030, 1, 2)),
    (NOON, NOON + timedelta(microseconds=1)),
    (Path("a"), Path("b")),
    ({"cents": 5, "db": Connection()}, {"cents": 6, "db": Connection()}),
    (Charge(5, Connection()), Charge(6, Connection())),
    (Charge(5), Refund(5)),
    (Charge(5), None),
    ([Charge(5)], [Charge(6)]),
    (Line(1), Line(2)),
    (SimpleNamespace(cents=5), SimpleNamespace(cents=6)),
    (Order(), Order(cents=6)),
    (Order(), with_item(Order())),
    (Order(coupon="a"), Order(coupon="b")),
    (Order(), Order(coupon="a")),
    (SimpleNamespace(cents=5), SimpleNamespace(cents=5, coupon="a")),
    # These partial updates clear different fields.
    (Order(pin=None), Order(callback=None)),
    (Order(callback="http://127.0.0.1/a"), Order(callback="http://127.0.0.1/b")),
    (cyclic(5), cyclic(6)),
]


async def is_refused(call):
    try:
        await call
    except ConditionFailed as error:
        if error.code != "ID_REUSED":
            raise
        return True
    return False


async def test_which_values_are_the_same_request(virtual, make):
    @once(make(), key="id", name="pay")
    async def pay(id, value):
        return id

    for id, (first, second) in enumerate(SAME):
        await pay(id, first)
        assert not await is_refused(pay(id, second)), f"SAME[{id}]"
    for id, (first, second) in enumerate(DIFFERENT):
        await pay(f"d{id}", first)
        assert await is_refused(pay(f"d{id}", second)), f"DIFFERENT[{id}]"
        assert await pay(f"d{id}", first) == f"d{id}"


async def test_it_does_not_matter_how_an_argument_is_passed(virtual, make):
    @once(make(), key="id", name="pay")
    async def pay(id, cents, currency="EUR", *tags, **options):
        return "paid"

    await pay(17, 900, express=True, gift=False)
    assert await pay(cents=900, currency="EUR", gift=False, express=True, id="17") == "paid"
    with pytest.raises(ConditionFailed, match=r"differs in cents, currency, express, tags\. .* pass `fingerprint`"):
        await pay(17, 500, "USD", "urgent", express=False)


async def test_a_deployment_may_add_an_argument_or_change_a_default(virtual, make):
    decorate = once(make(), key="id", name="pay")

    @decorate
    async def old(id, cents, timeout=5):
        return "old"

    @decorate
    async def new(id, note, cents, timeout=10):
        return "new"

    assert [await old("a", 900), await new("a", "hello", 900)] == ["old", "old"]
    assert [await new("b", "hello", 900), await old("b", 900)] == ["new", "new"]
    assert await is_refused(new("a", "hello", 500))


async def test_self_is_ignored_even_if_it_is_a_dataclass(virtual, make):
    @dataclass
    class Shop:
        worker: str

        @once(make(), key="id", name="pay")
        async def pay(self, id):
            return self.worker

    assert [await Shop("one").pay("a"), await Shop("two").pay("a")] == ["one", "one"]


async def test_a_function_may_change_or_release_its_arguments(virtual, make):
    @once(make(), key="id", name="pay")
    async def pay(id, order, scan):
        scan.release()
        return order.pop("cents")

    order = {"cents": 900}
    assert await pay("a", order, memoryview(b"scan")) == 900
    assert await pay("a", order, memoryview(b"scan")) == 900
    assert await pay("a", {"cents": 900}, memoryview(b"scan")) == 900
    assert await is_refused(pay("a", {"cents": 500}, memoryview(b"scan")))


async def test_a_call_that_has_waited_for_the_first_is_compared_too(virtual, make):
    @once(make(), key="id", name="pay")
    async def pay(id, cents):
        await asyncio.sleep(5)

    first = asyncio.create_task(pay("a", 900))
    await asyncio.sleep(1)
    assert await is_refused(pay("a", 500))
    await first


@pytest.mark.parametrize(
    "options", [{"key": "id", "fingerprint": False}, {"key": "id", "fingerprint": "cents"}, {"key": lambda id, *_: id}]
)
async def test_how_a_retry_may_differ(virtual, make, options):
    @once(make(), **options)
    async def pay(id, cents, sent_at):
        return sent_at

    assert [await pay("a", 900, "12:00"), await pay("a", 900, "12:01")] == ["12:00", "12:00"]


async def test_the_header_stays_small_however_many_keywords_a_call_has(virtual, make):
    client = make()

    @once(client, key="id", name="save")
    async def save(id, **cells):
        pass

    cells = {f"cell{number}": number for number in range(1000)}
    await save("a", **cells)
    assert len((await client.get("save/.once/answers/a")).value) < 200
    assert await is_refused(save("a", **cells | {"cell7": 0}))


@pytest.mark.parametrize("key", ["id", lambda id: id])
async def test_captured_values_count_as_arguments_under_the_default_name(virtual, make, key):
    client = make()

    def sender(channel, **options):
        @once(client, key=key, **options)
        async def send(id):
            return channel

        return send

    assert [await sender("mail")("a"), await sender("mail")("a")] == ["mail", "mail"]
    with pytest.raises(ConditionFailed, match=r"captured another value of channel\. .* name='.*sender.<locals>.send'"):
        await sender("text")("a")
    assert await sender("text", fingerprint=False)("a") == "mail"
    assert [await sender(channel, name="send")("a") for channel in ("mail", "text")] == ["mail", "mail"]


async def test_a_captured_name_that_the_caller_assigns_counts_with_its_current_value(virtual, make):
    @once(make(), key="id")
    async def greet(id):
        return user

    user = "ada"
    assert await greet("a") == "ada"
    user = "bob"
    assert await is_refused(greet("a"))
    assert await greet("b") == "bob"


async def test_what_a_closure_changes_itself_is_no_argument(virtual, make):
    """The function changes `runs` and `paid` in each run, and the other two only for some requests."""
    runs = failures = 0
    paid, large = [], []

    @once(make(), key="id")
    async def pay(id, cents):
        nonlocal runs, failures
        runs += 1
        if cents < 0:
            failures += 1
            await asyncio.sleep(5)
            raise ValueError("negative")
        paid.append(id)
        if cents > 1000:
            large.append(id)
        return runs

    assert [await pay("a", 5), await pay("b", 5000), await pay("a", 5)] == [1, 2, 1]
    failing = asyncio.create_task(pay("c", -1))
    await asyncio.sleep(1)
    assert await pay("a", 5) == 1
    with pytest.raises(ValueError, match="negative"):
        await failing
    assert [await pay("a", 5), await pay("b", 5000)] == [1, 2]


async def test_a_closure_that_is_made_for_each_request_may_append_to_a_shared_list(virtual, make):
    client = make()
    paid = []

    async def handle(id, cents):
        @once(client, key="id")
        async def pay(id):
            paid.append(cents)

        await pay(id)

    await handle("a", 900)
    await handle("a", 900)
    assert await is_refused(handle("a", 500))
    assert paid == [900]


async def test_a_captured_table_may_be_updated_between_retries(virtual, make):
    prices = {"tea": 450}

    @once(make(), key="id")
    async def quote(id):
        return prices["tea"]

    await quote("a")
    prices["tea"] = 500
    assert await quote("a") == 450


async def test_defaults_of_nested_models_do_not_make_a_retry_differ(virtual, make):
    """Each parse generates a new ID for the line. A later deployment gives the line a further field."""

    class Line(pydantic.BaseModel):
        item: str
        amount: int = 1
        id: uuid.UUID = pydantic.Field(default_factory=uuid.uuid4)

    later_line = pydantic.create_model("Line", __base__=Line, is_gift=(bool, False))

    @once(make(), key="id", name="order")
    async def order(id, lines):
        return str(lines[0].id)

    first = await order("17", [Line(item="tea")])

    assert await order("17", [Line(item="tea")]) == first
    assert await order("17", [Line(item="tea", amount=1, id=first)]) == first
    assert await order("17", [later_line(item="tea")]) == first
    for other in (Line(item="tea", amount=2), Line(item="tea", id=uuid.uuid4()), later_line(item="tea", is_gift=True)):
        with pytest.raises(ConditionFailed, match="differs in lines"):
            await order("17", [other])


@pytest.mark.parametrize("is_captured", [False, True])
async def test_a_model_with_a_generated_id_equals_its_copy_from_a_message(virtual, make, is_captured):
    """The original has generated its `reference`, whereas the copy has read the same value from JSON."""
    client = make()

    async def pay(id, orders):
        @once(client, key="id")
        async def with_capture(id):
            return len(orders)

        @once(client, key="id")
        async def with_argument(id, orders):
            return len(orders)

        return await (with_capture(id) if is_captured else with_argument(id, orders))

    original = Order(cents=5)
    copy = Order.model_validate_json(original.model_dump_json())

    assert [await pay("a", [original]), await pay("a", [copy]), await pay("a", [Order(cents=5)])] == [1, 1, 1]
    assert [await pay("b", [copy]), await pay("b", [original])] == [1, 1]
    assert await is_refused(pay("b", [Order(cents=5, reference=uuid.uuid4())]))


def model(**defaults):
    return pydantic.create_model("Item", sku=str, **{name: (object, each) for name, each in defaults.items()})


def record(**defaults):
    return make_dataclass("Item", ["sku", *((name, object, each) for name, each in defaults.items())])


async def test_a_deployment_may_add_or_change_the_default_of_a_nested_field(virtual, make):
    @once(make(), key="id", name="order")
    async def order(id, items):
        pass

    ids = itertools.count()

    async def is_retry(first, second):
        await order(id := next(ids), [first])
        return not await is_refused(order(id, [second]))

    for kind, empty in ((model, pydantic.Field(default_factory=list)), (record, field(default_factory=list))):
        for default in (None, Decimal(0), Currency.EUR, ("a",), empty):
            assert await is_retry(kind()(sku="tea"), kind(added=default)(sku="tea")), default
        assert await is_retry(kind(unit="kg")(sku="tea"), kind(unit="g")(sku="tea"))
        assert await is_retry(kind(unit="kg")(sku="tea", unit="kg"), kind(unit="g")(sku="tea", unit="kg"))
        assert not await is_retry(kind(unit="kg")(sku="tea", unit="g"), kind(unit="g")(sku="tea", unit="kg"))
    # Unlike a dataclass, a model knows that each caller has chosen its unit.
    assert not await is_retry(model(unit="kg")(sku="tea", unit="kg"), model(unit="g")(sku="tea", unit="g"))
    assert not await is_retry(Order(), with_item(Order()))


async def test_the_stored_digests_are_salted_and_outlive_an_upgrade(virtual, make):
    """Later releases compare retries with these digests, so the digests must never change."""
    client = make()

    @once(client, key="id", name="pay")
    async def pay(id, charge, values, currency=Currency.EUR):
        pass

    headers = []
    for id in "ab":
        await pay(id, Charge(900), [None, True, 0.5, b"x", NOON, date(2030, 1, 1), {"a": {1}}, Refund(1), Connection()])
        headers.append(json.loads((await client.get(f"pay/.once/answers/{id}")).value.split(b"\n")[0]))
    assert headers[0]["arguments"] == {
        "charge": "b033a5736c8bf22f",
        "charge.cents": "6622a6869fb4a41b",
        "charge.connection": "9bdb3cc7b23be419",
        "currency": "5d6b98b420ecf73d",
        "values": "a6262fa8d4affa7d 55046470c9c9e92d",
    }
    assert headers[0]["defaults"] == ["currency"]
    assert set(headers[0]["arguments"].values()).isdisjoint(headers[1]["arguments"].values())


def test_digests_do_not_depend_on_the_hash_seed():
    program = """if True:
        from raftkv.recipes.workflows.plain_data import Digester
        words = {"tea", "coffee", "cocoa", "saffron"}
        print(Digester().digest([words, dict.fromkeys(words), object()]).hex())
    """
    outputs = {
        subprocess.check_output([sys.executable, "-c", program], env=os.environ | {"PYTHONHASHSEED": seed})
        for seed in "12"
    }
    assert len(outputs) == 1
