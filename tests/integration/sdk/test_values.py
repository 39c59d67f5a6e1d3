"""What users of Redis try first: keys that expire, JSON, many keys at once, and locks as decorators.

The clients are connected to real nodes, and have a key prefix for each test.
"""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import date, timedelta

import pydantic
import pytest

from raftkv import ConditionFailed, ConfigError, Json, Key, Put, Unavailable, recipes
from raftkv.recipes import blocking
from tests.support.commands import run_raftkv
from tests.support.waiting import until

pytestmark = pytest.mark.integration


@pytest.fixture
def client(raftkv_client):
    return raftkv_client.with_options(timeout=30)


def test_a_key_lives_for_its_ttl_and_overwriting_it_piles_up_no_leases(client):
    """Puts with the same `ttl` share a lease, which may last 2 % longer for that purpose. A revoked one is replaced."""
    began = time.monotonic()
    client.put("short", "v", ttl=timedelta(seconds=1))
    leases = {client.put("long", "v", ttl=3600, prev=True).previous for _ in range(20)} - {None}
    assert len({item.lease for item in leases}) == 1
    client.revoke_lease(client.get("long").lease, force=True)
    client.put_json("long", [1], ttl=3600, if_absent=True)
    assert 3600 <= client.lease_info(client.get("long").lease).granted_s <= 3672
    with pytest.raises(ConditionFailed):
        client.put("long", "v", ttl=3600, if_absent=True)
    with pytest.raises(ConfigError, match="ttl"):
        client.put("long", "v", ttl=5, lease=7)
    until(lambda: client.get("short") is None)
    assert time.monotonic() - began >= 1


def test_lease_info_has_the_fraction_of_the_granted_ttl(client):
    lease = client.grant_lease(305.9)
    assert client.lease_info(lease.id).granted_s == lease.ttl_s == 305.9


def test_the_command_line_has_a_ttl_too(client):
    flags = [f"--endpoints={client.endpoints[0]}", "--timeout=30"]
    run_raftkv(*flags, "put", f"{client.namespace.decode()}k", "v", "--ttl=5m", code=0)
    assert client.lease_info(client.get("k").lease).granted_s == 300
    assert "not --ttl" in run_raftkv(*flags, "txn", input="\nput k v --ttl 5\n\n\n").stderr


def test_a_lease_stands_for_its_id(client):
    with client.lease(30) as lease:
        client.put("a", "", lease=lease)
        assert client.txn().when(Key("a").version >= 1, Key("a").value <= "").then(Put("b", lease=lease)).commit()
        assert [item.lease for item in client.get_many(["a", "b"])] == [lease.id] * 2


async def test_many_keys_are_read_at_one_revision(raftkv_async_client):
    """302 keys need several requests, and a writer keeps changing the first and the last key together."""
    client = raftkv_async_client.with_options(timeout=30)

    async def write():
        for number in range(10**9):
            await client.txn().then(Put("first", str(number)), Put("last", str(number))).commit()

    await client.txn().then(Put("first", ""), Put("last", "")).commit()
    writer = asyncio.create_task(write())
    for _ in range(10):
        first, *missing, last = await client.get_many(["first", *map(str, range(300)), "last"])
        assert first.key_text == "first"
        assert first.text == last.text
        assert missing == [None] * 300
    writer.cancel()
    await asyncio.wait([writer])
    assert await client.get_many([]) == ()
    with pytest.raises(TypeError, match="collection"):
        await client.get_many("first")


class Customer(pydantic.BaseModel, strict=True):
    full_name: str = pydantic.Field(alias="fullName", min_length=1)
    since: date


@dataclass
class Order:
    customer: Customer
    tags: set[str]


def test_typed_values_in_follow_and_once(client):
    """`Json(Type)` decodes and validates a dataclass with a pydantic model, also in the results of `once`."""
    order = Order(Customer(fullName="Ada", since=date(2026, 1, 2)), {"a", "b", "c"})
    client.put_json("orders/1", order)
    states = blocking.follow(client, "orders/")
    assert next(states).decode(Json(Order)) == {"orders/1": order}
    # An empty name is invalid.
    client.put("orders/1", client.get("orders/1").text.replace("Ada", ""))
    with pytest.raises(ValueError, match="fullName"):
        next(states).decode(Json(Order))
    states.close()

    @blocking.once(client, key="id", fingerprint="order", codec=Json(Customer))
    def place(id, order):
        return order.customer

    # An order with an equal set of tags is the same request. One with other tags is not.
    assert place(1, order) == place(1, Order(order.customer, {"c", "b", "a"})) == order.customer
    with pytest.raises(ConditionFailed, match="another request"):
        place(1, Order(order.customer, set()))


async def test_a_lock_decorates_an_async_function(raftkv_async_client):
    """Concurrent calls run one at a time. A plain function is refused, and so is a queue's claim as a decorator."""
    client = raftkv_async_client.with_options(timeout=30)
    inside = []
    for lock in (client.lock("l"), recipes.Semaphore(client, "s", 1).permit()):

        @lock
        async def work(number):
            inside.append(number)
            await client.get("k")
            assert inside == [number]
            return inside.pop()

        assert await asyncio.gather(*map(work, range(4))) == [0, 1, 2, 3]
        with pytest.raises(ConfigError, match="async def"):
            lock(print)
    with pytest.raises(TypeError, match="would not get the item"):
        recipes.Queue(client, "q").take()(work)


def test_a_lock_decorates_a_function_of_threads(client):
    inside = []

    @client.lock("l")
    def work(number):
        inside.append(number)
        assert client.lock("l").holder()
        assert inside == [number]
        return inside.pop()

    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(work, range(4))) == [0, 1, 2, 3]
    with pytest.raises(ConfigError, match="plain function"):
        client.lock("l")(asyncio.sleep)


async def test_a_short_timeout_of_one_put_does_not_fail_another_with_the_same_ttl(raftkv_async_client, raftkv_cluster):
    """Both puts wait for the grant of one shared lease, which the hasty put has started."""
    client = raftkv_async_client
    await client.connect(timeout=30)
    raftkv_cluster.pause("all")
    hasty, patient = (asyncio.create_task(client.put("k", "v", ttl=60, timeout=each)) for each in (0.1, 60))
    with pytest.raises(Unavailable):
        await hasty
    raftkv_cluster.resume("all")
    await patient
