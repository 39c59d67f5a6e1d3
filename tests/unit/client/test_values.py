"""Typed values, comparisons, durations, and what `help` and `repr` show."""

import inspect
import operator
from dataclasses import dataclass
from datetime import date, timedelta
from decimal import Decimal

import pytest
from hypothesis import given
from hypothesis import strategies as st

import raftkv
from raftkv import AsyncClient, Client, ConfigError, Json, Key, KeyValue, Put, Timeout, recipes
from raftkv.client.keys import Namespace
from raftkv.recipes import blocking


@dataclass
class Order:
    item: str
    due: date
    prices: list[Decimal]


def test_a_typed_value_comes_back_as_it_was_and_a_wrong_one_names_its_field():
    order = Order("té", date(2026, 12, 1), [Decimal("1.10")])
    item = KeyValue(b"k", Json().dumps(order), 1, 1, 1)
    assert item.json() == {"item": "té", "due": "2026-12-01", "prices": ["1.10"]}
    assert item.decode(Json(Order)) == order
    with pytest.raises(ValueError, match="due"):
        Json(Order).loads(b'{"item": "tea", "due": 3, "prices": []}')
    with pytest.raises(TypeError, match="cannot be stored as JSON"):
        Json().dumps([object()])


STRICT = {"<": operator.lt, ">": operator.gt}
VALUES = st.lists(st.sampled_from([0, 1, 2, 254, 255]), max_size=3).map(bytes)


@given(VALUES, VALUES, st.integers(0, 3), st.integers(0, 3), st.sampled_from([operator.le, operator.ge]))
def test_comparisons_with_equality_mean_what_they_say(value, operand, version, number, compare):
    """etcd has no <= or >=, so the SDK sends < or > with an adjusted operand, which must give the same result."""
    item = KeyValue(b"k", value, 1, 1, version + 1)
    for field, other in (("value", operand), ("version", number)):
        sent = compare(getattr(Key("k"), field), other)
        assert STRICT[sent.operator](getattr(item, sent.field), sent.operand) == compare(getattr(item, field), other)


def test_a_lease_that_is_not_granted_is_not_taken_for_none():
    """A put with a lease that has no id yet raises, instead of storing a key that never expires."""
    with pytest.raises(ConfigError, match="not been granted"):
        Put("k", "v", lease=AsyncClient("127.0.0.1:1").lease(5))._to_pb(Namespace(b""))


def test_durations_may_be_timedeltas():
    """Each constructor accepts a timedelta and stores it as seconds, so that no attribute is a timedelta."""
    client = AsyncClient("127.0.0.1:1", timeout=timedelta(minutes=1))
    second = timedelta(seconds=1)
    assert client._settings()["timeout"] == Timeout(total=60)

    async def work(id):
        return id

    made = [
        client.lease(second),
        client.lock("l", second, lock_delay=second),
        client.election("e", second),
        recipes.Semaphore(client, "s", 1, second).permit(timeout=second),
        recipes.Queue(client, "q", retry_delay=second),
        recipes.RateLimit(client, "r", 5, per=second, timeout=second),
        recipes.Saga(client, "s", ttl=second, keep=second),
        recipes.Ids(client, ttl=second),
        recipes.Cache(client, "c", work, ttl=second, miss_ttl=second, stale_ttl=second, writer_ttl=second),
        recipes.Registry(client).register("s", "h:1", ttl=second),
        recipes.SafeMode("m", slow=second, within=second, healthy=second, probe_every=second),
        recipes.HybridClock(max_offset=second),
        recipes.deadline(second),
    ]
    assert [each for each in made if any(isinstance(value, timedelta) for value in vars(each).values())] == []
    assert recipes.Step(work, pause=second).pause == recipes.retry(timeout=second).timeout_s == 1
    with pytest.raises(ConfigError, match="ttl"):
        client.lease(-second)


@pytest.mark.parametrize("module", [raftkv, blocking])
def test_help_shows_the_text_and_not_where_it_is(module):
    """The blocking classes have docstrings like "See `AsyncClient.put`", which get the full text at run time."""
    classes = [each for name in module.__all__ if inspect.isclass(each := getattr(module, name))]
    members = [member for each in classes for name, member in inspect.getmembers(each) if name[0] != "_"]
    assert [text for each in (*classes, *members) if (text := inspect.getdoc(each) or "").startswith("See `")] == []
    assert "if_revision: only if" in Client.put.__doc__


def test_handles_say_what_they_are():
    """The `repr` of a handle shows its name, and none is Python's default with a memory address."""
    client = Client("127.0.0.1:1")
    handles = [client.lock("x"), client.election("x"), client.watch("x"), blocking.Queue(client, "x").take()]
    handles += [kind(client, "x") for kind in (blocking.Queue, blocking.Counter, blocking.EventLog, blocking.KeyCache)]
    assert [text for text in map(repr, handles) if "'x'" not in text] == []
    assert [text for text in map(repr, (client.lease(5), client.txn(), Key("x").value)) if "object at" in text] == []


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_json_accepts_the_same_encodings_as_an_item(encoding: str) -> None:
    item = KeyValue(b"k", '{"name": "Zoë"}'.encode(encoding), 1, 1, 1, 0)
    assert item.json() == {"name": "Zoë"}
    assert item.decode(Json(dict[str, str])) == {"name": "Zoë"}
