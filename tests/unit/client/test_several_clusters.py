"""A client whose endpoints belong to different clusters uses the one with most of them, or none.

The nodes are real, and run in virtual time. The node n1 listens on 127.0.0.1:2379, n2 on 127.0.0.2:2379, and so on.
A node that is `alone` was started without `initial_cluster`, and so is a cluster of its own.
"""

import asyncio
import copy

import pytest

from raftkv.client import AsyncClient, ConfigError, Unavailable
from raftkv.client.connections import timing
from tests.unit.client.application import like_tls

SEVERAL = "belong to different clusters"


async def alone(virtual, *numbers, **settings):
    """Start each of these nodes as a cluster of its own, and return the nodes."""
    members = [virtual.add(number, **settings) for number in numbers]
    for member in members:
        member.start()
    await asyncio.sleep(1)
    return members


async def value_at(virtual, member, key="k", **options):
    """Read a key through this node only."""
    async with virtual.client(member, **options) as client:
        item = await client.get(key)
    return item and item.text


async def take_lock(client):
    async with client.lock("job"):
        pass


async def read_watch(client):
    async with client.watch("k"):
        pass


CALLS = {
    "put": lambda client: client.put("k", "v"),
    "put without a session": lambda client: client.with_options(retry=None).put("k", "v"),
    "get": lambda client: client.get("k"),
    "stale range": lambda client: client.range("k", prefix=True, serializable=True),
    "lock": take_lock,
    "watch": read_watch,
    "connect": lambda client: client.connect(),
}


async def test_every_call_fails_and_names_both_clusters(virtual):
    first, second = await alone(virtual, 1, 2)
    for call in CALLS.values():
        async with virtual.client(first, second) as client:
            with pytest.raises(ConfigError, match=SEVERAL) as raised:
                await call(client)
        assert "at 127.0.0.1:2379" in str(raised.value)
        assert "at 127.0.0.2:2379" in str(raised.value)
    assert await value_at(virtual, first) is None
    assert await value_at(virtual, second) is None


async def test_the_status_and_a_local_member_list_still_work(virtual):
    async with virtual.client(*await alone(virtual, 1, 2)) as client:
        assert len({each.status.cluster_id for each in await client.cluster.status()}) == 2
        assert len(await client.cluster.members(linearizable=False)) == 1


@pytest.mark.parametrize("slow", [0, 1])
async def test_a_cluster_that_answers_a_bit_later_is_heard(virtual, slow):
    members = await alone(virtual, 1, 2)
    members[slow].loop.stall(0.2)
    async with virtual.client(*members) as client:
        with pytest.raises(ConfigError, match=SEVERAL):
            await take_lock(client)


@pytest.mark.parametrize("cluster_ids", ["different", "equal"])
async def test_a_client_that_starts_before_both_clusters_hears_both(virtual, cluster_ids):
    """Both endpoints refuse at first, and then have no leader. Neither must count once the other endpoint serves."""
    members = [virtual.add(1), virtual.add(2)]
    if cluster_ids == "equal":
        members[1].config = copy.replace(members[0].config, listen_client="127.0.0.2:2379")
    clients = [virtual.client(*members, timeout=20) for _ in range(6)]
    puts = asyncio.gather(*(client.put("k", "v") for client in clients), return_exceptions=True)
    await asyncio.sleep(3)
    for member in members:
        member.start()
    assert [type(each) for each in await puts] == [ConfigError] * 6
    for client in clients:
        await client.close()


async def test_a_client_with_tls_dials_all_endpoints_before_it_chooses(virtual, monkeypatch):
    """With TLS, a client begins with one connection."""
    async with virtual.client(*await alone(virtual, 1, 2), **like_tls(monkeypatch)) as client:
        with pytest.raises(ConfigError, match=SEVERAL):
            await client.put("k", "v")


async def test_clusters_with_the_same_id_are_told_apart(virtual):
    """Containers that run the same command have the same name and peer address, and so the same cluster ID."""
    members = [virtual.add(1), virtual.add(2)]
    members[1].config = copy.replace(members[0].config, listen_client="127.0.0.2:2379")
    for member in members:
        member.start()
    await asyncio.sleep(1)
    async with virtual.client(*members) as client:
        assert len({each.status.cluster_id for each in await client.cluster.status()}) == 1
        with pytest.raises(ConfigError, match="with history"):
            await client.put("k", "v")


async def test_clusters_that_reject_each_others_tokens_are_told_apart(virtual):
    members = await alone(virtual, 1, 2)
    for member in members:
        async with virtual.client(member) as admin:
            await admin.auth.add_user("root", "secret")
            await admin.auth.add_role("root")
            await admin.auth.grant_role("root", "root")
            await admin.auth.enable()
    for call in CALLS.values():
        async with virtual.client(*members, user="root", password="secret") as client:
            with pytest.raises(ConfigError, match=SEVERAL):
                await call(client)
            assert len(await client.cluster.members(linearizable=False)) == 1


@pytest.mark.parametrize("slow", ["the majority", "the stray node"])
async def test_the_cluster_with_most_endpoints_gets_all_writes(virtual, slow):
    ours = list(await virtual.start(2))
    (stray,) = await alone(virtual, 3)
    for member in ours if slow == "the majority" else [stray]:
        member.loop.stall(0.1)
    async with virtual.client(stray, *ours, retry=None) as client:
        for number in range(100):
            await client.put(f"k{number}", "v")
            await asyncio.sleep(0.002)
        # A copy, like the stand-in that renews leases, does not have to choose again.
        assert copy.copy(client).endpoints == ("127.0.0.1:2379", "127.0.0.2:2379")
    async with virtual.client(ours[0]) as client:
        assert len(await client.range("k", prefix=True)) == 100


async def test_a_stray_node_does_not_take_over_while_the_majority_has_no_leader(virtual):
    """The endpoints are two nodes of five whose three peers never start, and a stray node that leads itself."""
    ours = [virtual.add(number, founders=5) for number in (1, 2)]
    for member in ours:
        member.start()
    (stray,) = await alone(virtual, 9)
    async with virtual.client(stray, *ours) as client:
        with pytest.raises(Unavailable, match="have not shown which cluster to use"):
            await client.put("k", "v")
    assert await value_at(virtual, stray) is None


async def test_calls_work_again_once_the_other_cluster_is_gone(virtual):
    first, second = await alone(virtual, 1, 2)
    async with virtual.client(first, second) as client:
        with pytest.raises(ConfigError, match=SEVERAL):
            await client.put("k", "v")
        await second.crash()
        await asyncio.sleep(0.1)
        await client.put("k", "v")
    assert await value_at(virtual, first) == "v"


async def test_a_client_that_has_written_never_switches_to_a_cluster_that_appears_later(virtual):
    """The client has never seen its two endpoints agree, so it stops when they disagree."""
    (first,) = await alone(virtual, 1)
    second = virtual.add(2)
    async with virtual.client(first, second) as client:
        await client.put("k", "1")
        second.start()
        await asyncio.sleep(10)
        with pytest.raises(ConfigError, match=SEVERAL):
            await client.put("k", "2")
        await first.crash()
        await asyncio.sleep(1)
        with pytest.raises(ConfigError, match="which this client has used"):
            await client.put("k", "2")
    assert await value_at(virtual, second) is None


async def test_a_waiting_write_does_not_go_to_a_new_cluster_at_an_unused_endpoint(virtual):
    (first,) = await alone(virtual, 1)
    second = virtual.add(2)
    async with virtual.client(first, second) as client:
        await client.put("k", "1")
        await first.crash()
        await asyncio.sleep(0.1)
        put = asyncio.create_task(client.put("k", "2"))
        second.start()
        with pytest.raises(ConfigError, match=SEVERAL):
            await put
    assert await value_at(virtual, second) is None


async def test_a_client_that_has_seen_its_endpoints_agree_keeps_its_cluster(virtual):
    """Later, only two of its five endpoints are left, and two others have become clusters of their own."""
    ours = list(await virtual.start(3))
    later = [virtual.add(4), virtual.add(5)]
    async with virtual.client(*ours, *later) as client:
        await client.put("k", "1")
        await ours[2].crash()
        for member in later:
            member.start()
        await asyncio.sleep(10)
        await client.put("k", "2")
    assert await value_at(virtual, ours[0]) == "2"


# The endpoints of one cluster. These tests make the wait for missing answers longer than the call's timeout, so a call
# succeeds only if the client does not wait.


@pytest.fixture
def endless_wait(monkeypatch):
    monkeypatch.setattr(timing, "AGREEMENT_S", 60)
    monkeypatch.setattr(timing, "AGREEMENT_LONG_S", 60)


def forwarded(virtual, member):
    """Return another address that leads to the node, as a port mapping does. The node does not advertise it."""
    address = member.config.listen_client.replace(":2379", ":12379")
    virtual.network.balancers[address] = lambda: member.config.listen_client
    return address


@pytest.mark.usefixtures("endless_wait")
@pytest.mark.parametrize("fault", ["dead", "frozen", "blackholed"])
@pytest.mark.parametrize("endpoints", ["two that are advertised", "three that are forwarded"])
async def test_a_failed_node_of_the_same_cluster_does_not_delay_the_start(virtual, fault, endpoints):
    members = await virtual.start(3)
    failed, *others = sorted(members, key=lambda member: member in virtual.leaders())
    if fault == "dead":
        await failed.crash()
    elif fault == "frozen":
        failed.loop.stall(100)
    else:
        virtual.network.drop(["clients"], [failed.name])
    if endpoints == "two that are advertised":
        addresses = [failed.config.listen_client, others[0].config.listen_client]
    else:
        addresses = [forwarded(virtual, member) for member in members]
    async with AsyncClient(addresses) as client:
        await client.put("k", "v")


@pytest.mark.usefixtures("endless_wait")
async def test_an_unknown_address_that_refuses_does_not_delay_the_start(virtual):
    (member,) = await alone(virtual, 1)
    async with virtual.client(virtual.add(2), member) as client:
        await client.put("k", "v")


async def test_an_unknown_address_that_is_silent_is_given_up(virtual):
    first, second = await alone(virtual, 1, 2)
    second.loop.stall(100)
    async with virtual.client(first, second) as client:
        await client.put("k", "v")
    assert await value_at(virtual, first) == "v"


@pytest.mark.usefixtures("endless_wait")
async def test_a_stale_read_needs_no_leader(virtual):
    survivor, *others = await virtual.start(3)
    async with virtual.client(survivor) as client:
        await client.put("k", "v")
    await asyncio.sleep(1)
    for member in others:
        member.loop.stall(100)
    await asyncio.sleep(5)
    async with virtual.client() as client:
        assert (await client.get("k", serializable=True)).text == "v"


async def test_two_etcd_clusters_are_refused(fake_cluster, fake_etcd, make_client):
    fake_cluster.cluster_id = 99
    client = make_client(fake_cluster.nodes[0], fake_etcd)
    with pytest.raises(ConfigError, match=SEVERAL):
        await client.put("k", "v")
    assert fake_cluster.data == {}
