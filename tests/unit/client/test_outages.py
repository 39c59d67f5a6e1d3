"""What a client uses by default, and what it says when it finds no working cluster.

A client without endpoints uses 127.0.0.1:2379. If the state file of `raftkv cluster up` shows a running local cluster
with a node at that address, the client uses all of its nodes. Its errors also take their advice from that file.

The nodes are real. The network and the clocks are simulated, so these addresses are not really bound or dialed.
"""

import asyncio
import copy
import logging
import pickle

import pytest

from raftkv.client import (
    AsyncClient,
    Client,
    ConfigError,
    DeadlineExceeded,
    NoLeaderInTime,
    OutcomeUnknown,
    RaftkvError,
    Retry,
    Unavailable,
)
from raftkv.client.connections.agreement import Choice
from raftkv.client.connections.local_cluster import LocalNodes
from raftkv.common import supervisor_record
from raftkv.local.layout import Layout, NodeSpec
from raftkv.server.settings.config import NodeConfig
from tests.unit.client.fake_cluster import settled

QUORUM = "the cluster has no leader or no quorum"
RETRIES = pytest.mark.parametrize("retry", [Retry(), Retry(attempts_max=2), None], ids=["default", "two", "none"])


@pytest.fixture(autouse=True)
def no_variables(monkeypatch, tmp_path):
    """Hide the developer's own endpoints and local cluster from every test. This changes only the environment."""
    for name in ("RAFTKV_ENDPOINTS", "ETCDCTL_ENDPOINTS"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("RAFTKV_CLUSTER_DIR", str(tmp_path))


def save_state_file(directory, base_port=2379, *, host="127.0.0.1", tls=False, runs=True):
    """Write the state file of a local cluster of n1 to n3, whose client ports are `base_port` plus 0, 2 and 4.

    With `runs`, the file names this process as the cluster's running supervisor.
    """
    nodes = tuple(NodeSpec(f"n{i + 1}", base_port + 2 * i, base_port + 2 * i + 1) for i in range(3))
    layout = Layout(directory, host, nodes, tls)
    layout.save(supervisor_record.of_this_process(None) if runs else None)
    return layout


async def cluster_up(virtual, directory, base_port=2379):
    """Do what `raftkv cluster up` does: write the state file, and start its three nodes. Return them."""
    layout = save_state_file(directory, base_port)
    peers = {node.name: layout.peer(node) for node in layout.nodes}
    for node in layout.nodes:
        addresses = {"listen_client": layout.client(node), "listen_peer": layout.peer(node)}
        config = NodeConfig(name=node.name, data_dir=layout.data(node.name), initial_cluster=peers, **addresses)
        virtual.members.append(virtual.member_class(virtual, config))
        virtual.members[-1].start()
    await asyncio.sleep(2)
    return virtual.members


async def lose_quorum(virtual, how="crash"):
    """Crash the leader and a follower, or else freeze them for 30 s. Return these two."""
    (leader,) = virtual.leaders()
    lost = [leader, next(each for each in virtual.members if each is not leader)]
    for member in lost:
        if how == "crash":
            await member.crash()
        else:
            member.loop.stall(30)
    return lost


async def error_of(call, kind=Unavailable):
    """Await a call that must raise `kind`, and return the error's text."""
    with pytest.raises(kind) as raised:
        await call
    return str(raised.value)


# The default endpoints.


@pytest.mark.parametrize("created", ["before the cluster", "before the kill", "after the kill"])
async def test_a_client_without_endpoints_survives_the_first_node(virtual, tmp_path, created):
    """Whenever it was created, the client finds all three local nodes, and works without the default one."""
    client = AsyncClient()
    first, *_ = await cluster_up(virtual, tmp_path)
    if created == "after the kill":
        await first.crash()
    async with client if created == "before the cluster" else AsyncClient() as client:
        await client.put("k", "1")
        await first.crash()
        await client.put("k", "2")
        assert client.endpoints == ("127.0.0.1:2379", "127.0.0.1:2381", "127.0.0.1:2383")


def test_only_a_running_cluster_at_the_default_address_counts(tmp_path, monkeypatch):
    """The state file is ignored if the cluster is stopped, if it is unreadable, or if the user has chosen otherwise."""
    only_first = ("127.0.0.1:2379",)
    save_state_file(tmp_path, runs=False)
    assert AsyncClient().endpoints == only_first
    (tmp_path / "cluster.json").write_bytes(b"\xff{")
    assert AsyncClient().endpoints == only_first
    # A running cluster counts, also for a pickled copy of the client.
    save_state_file(tmp_path, host="localhost")
    assert len(AsyncClient().endpoints) == 3
    assert len(pickle.loads(pickle.dumps(AsyncClient())).endpoints) == 3
    assert AsyncClient(discover="none").endpoints == only_first
    assert AsyncClient("127.0.0.1").endpoints == only_first
    monkeypatch.setenv("ETCDCTL_ENDPOINTS", "127.0.0.1:2379")
    assert AsyncClient().endpoints == only_first


async def test_a_cluster_at_other_addresses_is_named_and_not_used(virtual, tmp_path):
    async with AsyncClient() as client:
        assert "`raftkv cluster up`" in await error_of(client.get("k"))
        await cluster_up(virtual, tmp_path, 3379)
        text = await error_of(client.get("k"))
        assert "`export RAFTKV_ENDPOINTS=127.0.0.1:3379,127.0.0.1:3381,127.0.0.1:3383`" in text
        assert client.endpoints == ("127.0.0.1:2379",)


@pytest.mark.parametrize(
    ("state_file", "endpoints"),
    [
        pytest.param({}, None, id="the server is the local cluster"),
        pytest.param({"host": "0.0.0.0"}, None, id="the local cluster listens on all addresses"),
        pytest.param({"base_port": 3379, "runs": False}, None, id="the local cluster is stopped"),
        pytest.param(None, None, id="there is no local cluster"),
        pytest.param({"base_port": 3379}, "127.0.0.1:2379", id="the program has named the server"),
    ],
)
async def test_the_server_at_the_default_address_is_no_surprise(virtual, tmp_path, state_file, endpoints):
    """A client refuses another server while a local cluster runs elsewhere. None of these cases is that."""
    await virtual.start(1)
    if state_file is not None:
        save_state_file(tmp_path, **state_file)
    async with AsyncClient(endpoints) as client:
        await client.put("k", "1")


@pytest.mark.parametrize(
    "call",
    [
        pytest.param(lambda client: client.put("k", "1"), id="put"),
        pytest.param(lambda client: client.with_options(retry=None).put("k", "1"), id="put without a session"),
        pytest.param(lambda client: client.maintenance.defragment(), id="a call to one node"),
    ],
)
async def test_another_server_at_the_default_address_is_refused(virtual, tmp_path, call):
    """The local cluster starts after the client is created. The refusal also outlasts the local cluster."""
    (other,) = await virtual.start(1)
    async with AsyncClient() as client:
        save_state_file(tmp_path, 3379)
        text = await error_of(call(client), ConfigError)
        await asyncio.sleep(1)
        save_state_file(tmp_path, 3379, runs=False)
        assert await error_of(call(client), ConfigError) == text
    assert "`export RAFTKV_ENDPOINTS=127.0.0.1:3379,127.0.0.1:3381,127.0.0.1:3383`" in text
    assert "`export RAFTKV_ENDPOINTS=127.0.0.1:2379`" in text
    async with virtual.client(other) as client:
        assert await client.get("k") is None


async def test_a_copy_refuses_the_other_server_too(virtual, tmp_path):
    await virtual.start(1)
    original = AsyncClient()
    copies = [
        copy.copy(original),
        pickle.loads(pickle.dumps(original)),
        copy.copy(Client()).async_client,
        pickle.loads(pickle.dumps(Client())).async_client,
    ]
    save_state_file(tmp_path, 3379)
    for each in copies:
        async with copy.copy(each) as client:
            assert "not that of your local cluster" in await error_of(client.put("k", "1"), ConfigError)


async def test_a_client_keeps_its_server_if_a_local_cluster_starts_after_the_first_connection(virtual, tmp_path):
    """The decision also holds for a new connection, and for a copy of the client."""
    (other,) = await virtual.start(1)
    async with AsyncClient() as client:
        await client.put("k", "1")
        save_state_file(tmp_path, 3379)
        await other.crash()
        other.start()
        await client.put("k", "2")
        async with copy.copy(client) as copied:
            await copied.put("k", "3")


async def test_a_local_cluster_that_needs_tls_says_so(virtual, tmp_path):
    save_state_file(tmp_path, tls=True)
    async with AsyncClient() as client:
        assert f"RAFTKV_CACERT={tmp_path}" in await error_of(client.get("k"))


def test_the_export_command_can_be_pasted_if_a_path_is_not_utf_8():
    local = LocalNodes({}, {"RAFTKV_CACERT": "/caf\udce9/ca.pem"})
    assert local.export_command == "export RAFTKV_CACERT=$'/caf\\xe9/ca.pem'"


@pytest.mark.parametrize("is_local", [True, False])
async def test_a_pinned_client_stays_and_names_the_other_members(virtual, tmp_path, is_local):
    """A client that was given one member does not move to others when that one dies, but its error names them."""
    first, *others = await cluster_up(virtual, tmp_path) if is_local else await virtual.start(3)
    async with virtual.client(first) as client:
        await client.put("k", "1")
        await first.crash()
        # The put may be sent before the connection's reset arrives, so the error may also be OutcomeUnknown.
        text = await error_of(client.put("k", "2"), RaftkvError)
        assert client.endpoints == (first.config.listen_client,)
    assert all(f"{each.name} ({each.config.listen_client})" in text for each in others)
    assert "add them to the endpoints" in text
    assert ("`raftkv cluster start`" in text) is is_local


# A lost quorum.


@pytest.mark.slow
@RETRIES
@pytest.mark.parametrize("how", ["crash", "freeze"])
async def test_writes_without_a_quorum_are_known_not_to_be_executed(virtual, retry, how):
    """With any timeout, a put raises Unavailable and names the missing members. It is not applied when they return."""
    await virtual.start(3)
    async with virtual.client(retry=retry) as client:
        await client.put("before", "1")
        lost = await lose_quorum(virtual, how)
        await asyncio.sleep(2)
        for timeout in (0.01, 0.3, 1, 5, 12):
            text = await error_of(client.put("during", "1", timeout=timeout))
            assert QUORUM in text
            assert all(f"{each.name} ({each.config.listen_client})" in text for each in lost)
        for member in lost:
            if not member.is_up:
                member.start()
        await asyncio.sleep(30)
        assert await client.get("during") is None


@pytest.mark.parametrize("is_new", [False, True])
async def test_every_kind_of_call_names_the_missing_quorum(virtual, tmp_path, is_new):
    """Each error gives the cause and the remedy, whether the client was created before or during the outage."""
    await cluster_up(virtual, tmp_path)
    async with AsyncClient(timeout=1) as old:
        await old.put("before", "1")
        await lose_quorum(virtual)
        await asyncio.sleep(2)
        async with AsyncClient(timeout=1) if is_new else old as client:
            for call in (
                client.put("k", "v"),
                client.get("k"),
                client.range("k", prefix=True),
                client.delete("k"),
                client.lease(5).__aenter__(),
                client.lock("l", timeout=1).acquire(),
                client.cluster.add("127.0.0.1:9"),
            ):
                text = await error_of(call)
                assert QUORUM in text
                assert "`raftkv cluster start`" in text


@RETRIES
async def test_a_write_that_the_leader_has_proposed_has_an_unknown_outcome(virtual, retry):
    """The leader gets the put before it has noticed the loss of its followers, so the put may still commit."""
    await virtual.start(3)
    async with virtual.client(retry=retry, routing="leader") as client:
        # `settled` connects, and waits until the client knows the leader.
        await settled(client)
        await client.put("before", "1")
        for member in [each for each in virtual.members if each not in virtual.leaders()]:
            await member.crash()
        assert QUORUM in await error_of(client.put("k", "v"), OutcomeUnknown)


@pytest.mark.slow
@RETRIES
async def test_a_waiting_write_is_sent_once_the_quorum_is_back(virtual, retry):
    await virtual.start(3)
    async with virtual.client(retry=retry) as client:
        await client.put("before", "1")
        lost = await lose_quorum(virtual)
        await asyncio.sleep(20)
        put = asyncio.ensure_future(client.put("k", "v"))
        await asyncio.sleep(1)
        lost[0].start()
        await put
        assert (await client.get("k")).version == 1


async def test_limited_attempts_end_a_write_that_has_no_deadline(virtual):
    await virtual.start(3)
    async with virtual.client(retry=Retry(attempts_max=2), timeout=None) as client:
        await client.put("before", "1")
        await lose_quorum(virtual)
        await asyncio.sleep(2)
        assert QUORUM in await error_of(client.put("k", "v"), DeadlineExceeded)


async def test_a_node_that_is_cut_off_does_not_hold_up_writes(virtual):
    await virtual.start(3)
    async with virtual.client() as client:
        await client.put("before", "1")
        (leader,) = virtual.leaders()
        for other in [each for each in virtual.members if each is not leader]:
            virtual.network.cut(leader.name, other.name, 30)
            virtual.network.cut(other.name, leader.name, 30)
        await asyncio.sleep(2)
        await client.put("k", "v", timeout=0.5)


# Names.


async def test_hooks_logs_and_errors_name_the_member(virtual, caplog):
    """Events, log lines and errors identify a member by its name, and not only by its id or address."""
    await virtual.start(3)
    (first,) = virtual.leaders()
    leaders = []
    failures = []
    caplog.set_level(logging.DEBUG, "raftkv")
    async with virtual.client(event_hooks={"leader": leaders.append, "attempt_failed": failures.append}) as client:
        await client.get("k")
        ids = {member.name: member.id for member in await client.cluster.members()}
        assert [(each.name, each.member_id) for each in leaders] == [(first.name, ids[first.name])]
        assert f"member_id=0x{ids[first.name]:x}" in repr(leaders[0])
        assert f"member {ids[first.name]:x} ({first.name}) leads" in caplog.text

        # The hook names the next leader too.
        first.loop.stall(1)
        await client.put("k", "v")
        await asyncio.sleep(2)
        assert leaders[-1].name == virtual.leaders()[0].name != first.name
        # Without a quorum, the error and the last failed attempt name the member that was asked.
        await lose_quorum(virtual)
        (survivor,) = [each for each in virtual.members if each.is_up]
        await asyncio.sleep(2)
        with pytest.raises(NoLeaderInTime, match=QUORUM) as raised:
            await client.get("k")
        assert str(raised.value).startswith(
            f"{raised.value.message} (asked {survivor.name} at {raised.value.endpoint}, "
        )
        assert raised.value.member_name == failures[-1].name == survivor.name


# The next step.


@pytest.mark.slow
@pytest.mark.parametrize("timeout", [1, 8])
@pytest.mark.parametrize("count", [2, 3])
async def test_silent_local_nodes_are_to_be_resumed_not_started(virtual, tmp_path, count, timeout):
    """If local nodes are frozen, the error advises resuming exactly those.

    The call times out before or after its first attempt to connect does.
    """
    for member in (await cluster_up(virtual, tmp_path))[:count]:
        member.loop.stall(30)
    await asyncio.sleep(3)
    async with AsyncClient(timeout=timeout) as client:
        text = await error_of(client.get("k"))
    assert f"`raftkv cluster resume {' '.join(['n1', 'n2', 'n3'][:count])}`" in text
    assert "cluster start" not in text
    await asyncio.sleep(30)


async def test_a_cluster_in_another_directory_is_not_to_be_started_again(virtual, tmp_path):
    """The client has reached a cluster that has no state file here, so its error points to the directory setting."""
    (tmp_path / "mine").mkdir()
    first, *_ = await cluster_up(virtual, tmp_path / "mine")
    async with AsyncClient() as client:
        await client.put("k", "1")
        await first.crash()
        text = await error_of(client.get("k"))
    assert "RAFTKV_CLUSTER_DIR" in text
    assert "cluster up" not in text


async def test_a_leader_is_announced_once_per_term(virtual):
    """The client forgets its leader when it first learns the cluster's id. The hook must not hear of it twice."""
    await virtual.start(3)
    seen = []
    async with virtual.client(event_hooks={"leader": seen.append}) as client:
        await client.put("k", "1")
        await asyncio.sleep(1)
        # Make the client learn the id again, as if the put had been answered before any status request.
        agreement = client._context.pool.view.agreement
        agreement.cluster = None
        agreement.phase = Choice.UNBOUND
        client._context.pool.view._effects.find_leader()
        await asyncio.sleep(1)
        assert client._context.pool.view.cluster_id
        assert len(seen) == client.stats().leader_changes == 1
