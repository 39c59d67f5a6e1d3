"""A former holder changes nothing where `guards` would be dropped: behind etcd's proxy, and after a move to etcd.

`guards` is a field that only raftkv has. etcd ignores it, and `etcd grpc-proxy` may drop it on the way to a raftkv
node. `ask_raftkv` and `call_raftkv` run a command, and return its exit code, stdout and stderr.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkv import AsyncClient, Client, Delete, Guard, InvalidRequest, Key, LockLost, Put, RaftkvError, Retry
from raftkv._pb.kv_pb2 import TxnRequest
from raftkv.client.connections.routing import RoutingPurpose
from raftkv.client.methods import TXN
from raftkv.local import LocalCluster
from raftkv.local.faults.proxy import Conditions, Proxy
from raftkv.recipes.blocking import Counter, EventLog, Queue, Semaphore, once
from tests.support.clusters import etcd_program
from tests.support.commands import ask_raftkv, call_raftkv
from tests.support.ports import own_port
from tests.support.waiting import eventually, until

pytestmark = [pytest.mark.system, pytest.mark.integration]
RETRIES = pytest.mark.parametrize("retry", [Retry(), None], ids=["retries", "no retries"])
WRITES = {
    "put": lambda client, guards: client.put("balance", "changed", guards=guards),
    "put with prev": lambda client, guards: client.put("balance", "changed", prev=True, guards=guards).previous.text,
    "put with ttl": lambda client, guards: client.put("balance", "changed", ttl=60, guards=guards),
    "delete": lambda client, guards: client.delete("balance", guards=guards),
    "delete a prefix": lambda client, guards: client.delete("bal", prefix=True, guards=guards),
    "transaction": lambda client, guards: client.txn(guards=guards).then(Put("balance", "changed")).commit(),
    "otherwise": lambda client, guards: (
        client.txn(guards=guards).when(Key("balance").value == "").otherwise(Delete("balance")).commit()
    ),
}
"""Every kind of guarded write to the key `balance`. Each returns a result, except that one returns the old value."""


@contextlib.contextmanager
def serving(address: str, *command: object) -> Iterator[None]:
    """Run a server during the block, and wait until it listens at `address`."""

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", int(address.rpartition(":")[2]))) == 0

    with subprocess.Popen(list(map(str, command)), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            until(is_listening)
            yield
        finally:
            process.kill()


@pytest.fixture(scope="module")
def node() -> Iterator[str]:
    """The address of one real raftkv node."""
    with LocalCluster(1) as cluster:
        yield cluster.endpoints[0]


@pytest.fixture(scope="module")
def proxy(node: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of a real `etcd grpc-proxy` in front of `node`."""
    address = f"127.0.0.1:{own_port()}"
    flags = [f"--endpoints={node}", f"--listen-addr={address}", f"--advertise-client-url={address}"]
    flags.append(f"--data-dir={tmp_path_factory.mktemp('proxy')}")
    with serving(address, etcd_program("etcd-3.5", "etcd"), "grpc-proxy", "start", *flags):
        yield address


def stale_guard(client: Client) -> Guard:
    """Take a lock, release it, and return its guard."""
    with client.lock("account") as lock:
        return lock.guard()


@pytest.mark.full
@RETRIES
@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_behind_the_proxy_only_the_holder_writes(proxy: str, write, retry) -> None:
    with Client(proxy, retry=retry, timeout=30) as client:
        stale = stale_guard(client)
        with client.lock("account") as lock:
            revision = client.put("balance", "right").revision
            with pytest.raises(LockLost):
                write(client, [stale])
            assert client.get("balance").mod_revision == revision
            # With the current guard, the same write changes or deletes the key.
            result = write(client, [lock.guard()])
            assert result == "right" or result.revision > revision
            assert getattr(client.get("balance"), "text", None) != "right"
        # The token 0 would match a key that does not exist.
        with pytest.raises(InvalidRequest, match="token"):
            write(client, [Guard(stale.key, 0)])


@pytest.mark.full
@pytest.mark.parametrize("place", ["put", "delete", "transaction", "put in a transaction"])
async def test_behind_the_proxy_a_nested_guard_is_refused(proxy: str, place: str) -> None:
    write = {"key": b"balance"}
    guards = {"guards": [{"key": b"account/1", "token": 1}]}
    op = {
        "put": {"request_put": write | guards},
        "delete": {"request_delete_range": write | guards},
        "transaction": {"request_txn": {"success": [{"request_put": write}]} | guards},
        "put in a transaction": {"request_txn": {"failure": [{"request_put": write | guards}]}},
    }[place]
    async with AsyncClient(proxy, timeout=30) as client:
        revision = (await client.put("balance", "right")).revision
        with pytest.raises(InvalidRequest, match="outermost"):
            await client.call(TXN, TxnRequest(success=[op]), RoutingPurpose.WRITE)
        assert (await client.get("balance")).mod_revision == revision


@pytest.mark.full
async def test_a_lock_that_moves_to_the_proxy_keeps_its_key_on_the_lease_that_it_renews(node: str, proxy: str) -> None:
    """The direct connection breaks after the lock's key was created, so the client repeats its request at the proxy.

    The release revokes the lease that the client renews. If the key had another lease, it would remain.
    """
    async with (
        Proxy.in_front_of([node]) as (direct,),
        AsyncClient([direct.address, proxy], timeout=30) as client,
        AsyncClient(node, timeout=30) as other,
    ):
        pool = client._context.pool
        await eventually(lambda: all(each.member_id and each.health.name != "UNKNOWN" for each in pool.endpoints))
        await client.put("ready", "")
        async with other.watch("moving/", prefix=True) as watch:
            direct.link.set(Conditions(delay_s=0.05))
            lock = client.lock("moving", ttl=60)
            acquiring = asyncio.ensure_future(lock.acquire())
            await anext(aiter(watch))
            # The lease and the key now exist, but the delayed responses are lost.
            direct.link.set(Conditions(reset=1.0))
        await acquiring
        await lock.release()
        assert not await other.range("moving/", prefix=True)


@pytest.mark.full
def test_behind_the_proxy_recipes_work_as_on_etcd(proxy: str) -> None:
    with Client(proxy, timeout=30) as client:
        stale = [stale_guard(client)]
        counter = Counter(client, "counter")
        log = EventLog(client, "log")
        assert not client.is_raftkv, "there are no sessions, so the recipes must guard against late copies"
        with pytest.raises(LockLost):
            counter.add(5, guards=stale)
        with pytest.raises(LockLost):
            log.append(["stale"], guards=stale)
        with Semaphore(client, "semaphore", 1).permit() as permit:
            assert counter.add(2, guards=[permit.guard()]) == 2
            assert log.append(["held"], guards=[permit.guard()]) == 1
        queue = Queue(client, "queue")
        queue.put(b"item")
        assert queue.get(timeout=30).value == b"item"

        @once(client, key="request", name="once", fingerprint=False)
        def answer(request: str, text: str) -> str:
            return text

        # The second call with the same ID returns the stored result of the first.
        assert [answer("id", text) for text in "ab"] == ["a", "a"]


@pytest.mark.full
def test_behind_the_proxy_commands_refuse_a_former_holder(proxy: str) -> None:
    with Client(proxy, timeout=30) as client:
        stale = stale_guard(client)
        revision = client.put("balance", "right").revision
        flag = f"--guard={stale.key.decode()}:{stale.token}"
        for words in (("put", "balance", "stale"), ("del", "balance")):
            code, _, error = ask_raftkv(proxy, *words, flag)
            assert code == 1, error
            assert "lock lost" in error, error
        code, _, error = call_raftkv("txn", flag, stdin=b"\nput balance stale\n\n\n", RAFTKV_ENDPOINTS=proxy)
        assert code == 1, error
        assert b"lock lost" in error, error
        assert client.get("balance").mod_revision == revision


@RETRIES
def test_a_former_holder_writes_nothing_after_its_address_has_gone_to_etcd(tmp_path: Path, retry) -> None:
    with contextlib.ExitStack() as stack:
        with LocalCluster(1) as cluster:
            (address,) = cluster.endpoints
            client = stack.enter_context(Client(address, retry=retry, timeout=30))
            stale = [stale_guard(client)]
            assert client.is_raftkv
        peer = f"http://127.0.0.1:{own_port()}"
        flags = [f"--listen-client-urls=http://{address}", f"--advertise-client-urls=http://{address}"]
        flags += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
        flags += [f"--initial-cluster=default={peer}", f"--data-dir={tmp_path / 'etcd'}"]
        # The first write waits for the new server, so it is sent before the client can have learned anything of it.
        process = stack.enter_context(subprocess.Popen(["etcd", *flags], stderr=subprocess.DEVNULL))
        stack.callback(process.kill)
        for write in WRITES.values():
            with pytest.raises(RaftkvError):
                write(client, stale)
        with Client(address, timeout=30) as direct:
            # An empty etcd is at revision 1, so no write has come before this one.
            assert direct.put("first", "").revision == 2
