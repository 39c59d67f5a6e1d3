"""`raftkv.integrations.etcd3` behaves as programs for python-etcd3 expect, on one real node of raftkv or etcd.

The fixture `etcd` is the adapter's client, and `etcd.sdk` is the raftkv client inside it. `own_port()` is a port on
which nothing listens. Three proxies stand in front of the node: `Overheard` notes when a request with given bytes
passes, `AnswerLost` drops the answer to such a request, and `Gate` forwards nothing until an event is set.
"""

import asyncio
import contextlib
import gc
import io
import pickle
import queue
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

import raftkv
from raftkv.integrations import etcd3
from raftkv.integrations.etcd3 import _callbacks, etcdrpc, exceptions
from raftkv.integrations.etcd3.events import DeleteEvent, PutEvent
from tests.support.clusters import running_cluster
from tests.support.kinds import ALL_KINDS, KINDS
from tests.support.ports import own_port
from tests.support.proxies import AnswerLost, Gate, Overheard
from tests.support.users import PASSWORD, QUICK_HASHES
from tests.support.waiting import TIMEOUT_S, until

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module", params=ALL_KINDS)
def endpoint(request, tmp_path_factory):
    with running_cluster(request.param, tmp_path_factory.mktemp("node"), 1) as cluster:
        yield cluster.endpoints[0]


@pytest.fixture
def etcd(endpoint):
    """Yield a client of the adapter, after deleting all keys."""
    host, port = endpoint.split(":")
    with etcd3.client(host=host, port=int(port)) as client:
        client.sdk.delete("", prefix=True)
        yield client


@contextlib.contextmanager
def refused(code):
    """Expect a gRPC error with this status code, and with details that survive pickling."""
    with pytest.raises(grpc.RpcError) as caught:
        yield
    assert caught.value.code().name == code
    assert pickle.loads(pickle.dumps(caught.value)).details() == caught.value.details() != ""


def values(pairs):
    """Join the values of a range's (value, metadata) pairs."""
    return b"".join(value for value, _ in pairs)


def test_single_keys(etcd):
    assert etcd.get("k") == (None, None)
    first = etcd.put("k", "ä", prev_kv=True)
    assert first.prev_kv.value == b""
    assert first.HasField("prev_kv") is False
    second = etcd.put(b"k", b"2", prev_kv=True)
    assert second.prev_kv.value == "ä".encode()
    assert second.HasField("prev_kv") is True
    value, meta = etcd.get("k", serializable=True)
    assert value == b"2"
    assert meta.key == b"k"
    assert meta.version == 2
    assert meta.lease_id == 0
    assert meta.create_revision == first.header.revision
    assert meta.mod_revision == second.header.revision
    assert meta.response_header.revision == second.header.revision
    assert etcd.replace("k", "2", "3") is True
    assert etcd.replace("k", "2", "4") is False
    assert etcd.put_if_not_exists("k", "5") is False
    assert etcd.put_if_not_exists("new", "6") is True
    assert etcd.delete("k", prev_kv=True, return_response=True).prev_kvs[0].value == b"3"
    assert etcd.delete("new") is True
    assert etcd.delete("new") is False


def test_ranges(etcd):
    revisions = [etcd.put(*pair).header.revision for pair in (("a/1", "y"), ("a/2", "z"), ("a/3", "x"), ("b", "!"))]
    assert values(etcd.get_prefix("a/", limit=None)) == b"yzx"
    assert values(etcd.get_prefix("a/", sort_order="descend", limit=2)) == b"xz"
    assert values(etcd.get_prefix("a/", revision=revisions[0])) == b"y"
    assert values(etcd.get_range("a/2", "b")) == b"zx"
    assert values(etcd.get_all(sort_order="ascend", sort_target="value")) == b"!xyz"
    assert next(etcd.get_all(keys_only=True))[0] == b""
    response = etcd.get_prefix_response("a/", limit=1)
    assert response.count == 3
    assert response.more is True
    assert response.kvs[0].key == b"a/1"
    with pytest.raises(ValueError, match="prefix"):
        etcd.delete_prefix("")
    assert etcd.delete_prefix("a/").deleted == 3
    ends = [etcd3.utils.increment_last_byte(prefix) for prefix in (b"a/", b"a\xff", b"")]
    assert ends == [b"a0", b"b", b"\0"]


def test_transactions(etcd):
    t = etcd.transactions
    revision = etcd.put("a", "1").header.revision
    etcd.put("b", "2")
    true = [t.value("a") == "1", t.version("a") == "1", t.create("a") < revision + 1, t.mod("a", "c") > revision - 1]
    for false in (t.value("a") != "1", t.version("a") > 1, t.create("a") < revision, t.value("a", "c") == "1"):
        assert etcd.transaction([*true, false], [t.delete("a")]) == (False, [])
    nested = t.txn([t.version("none") > 0], failure=[t.get("a")])
    succeeded, (read, put, deleted, inner) = etcd.transaction(
        compare=true, success=[t.get("a", "c"), t.put("a", "3", prev_kv=True), t.delete("b", prev_kv=True), nested]
    )
    assert succeeded is True
    assert values(read) == b"12"
    assert put.response_put.prev_kv.value == b"1"
    assert deleted.WhichOneof("response") == "response_delete_range"
    assert deleted.response_delete_range.prev_kvs[0].key == b"b"
    assert not inner.response_txn.succeeded
    assert inner.response_txn.responses[0].response_range.kvs[0].value == b"3"


def test_errors(etcd):
    with refused("INVALID_ARGUMENT"):
        etcd.put("", "v")
    with refused("NOT_FOUND"):
        etcd.put("k", "v", lease=404)
    with refused("NOT_FOUND"):
        etcd.remove_member(404)
    with refused("OUT_OF_RANGE"):
        etcd.compact(10**9)
    with pytest.raises(exceptions.PreconditionFailedError):
        etcd.lease(60, lease_id=etcd.lease(60).id)
    for field, call in {
        "sort_order": lambda: etcd.get_all(sort_order="up"),
        "sort_target": lambda: etcd.get_all(sort_target="size"),
        "range_end": lambda: etcd.get_prefix("a", range_end="b"),
        "compare": lambda: etcd.transaction([etcd.transactions.value("k")]),
        "success": lambda: etcd.transaction([], ["put"]),
        "filters": lambda: etcd.watch("k", filters=[2]),
        "alarm_type": lambda: etcd.list_alarms(alarm_type="fire"),
        "password": lambda: etcd3.client(etcd.sdk.endpoints, user="ada"),
    }.items():
        with pytest.raises((ValueError, TypeError), match=field):
            call()


def test_a_node_that_is_down():
    with etcd3.client("127.0.0.1", own_port(), timeout=0.2) as etcd:
        with pytest.raises(exceptions.ConnectionFailedError) as caught:
            etcd.put("k", "v")
        assert isinstance(caught.value.__cause__, raftkv.Unavailable)
        # The error of a watch is an instance of both classes.
        for kind in (exceptions.WatchTimedOut, exceptions.ConnectionFailedError):
            with pytest.raises(kind):
                etcd.watch("k")
            with pytest.raises(kind):
                etcd.add_watch_callback("k", print)


@pytest.mark.parametrize(
    ("host", "port", "expected"),
    [
        (None, 7, "localhost:7"),
        ("[::1]", "7", "[::1]:7"),
        ("127.0.0.1, 127.0.0.2:8 ,[::1]:9", 7, "127.0.0.1:7 127.0.0.2:8 [::1]:9"),
        (["127.0.0.1:7", "127.0.0.2:8"], None, "127.0.0.1:7 127.0.0.2:8"),
    ],
)
def test_hosts(host, port, expected):
    # The client connects only at its first call, so these addresses are never used.
    assert etcd3.client(host, port).sdk.endpoints == tuple(expected.split())


def test_leases(etcd, endpoint):
    with etcd3.client(endpoint) as owner:
        lease = owner.lease(600)
        owner.put("k", "v", lease=lease)
        assert lease.ttl == 600
        assert lease.granted_ttl == 600
        assert lease.keys == [b"k"]
        assert 0 < lease.remaining_ttl <= 600
        with ThreadPoolExecutor(4) as threads:
            assert [answer.TTL for (answer,) in threads.map(lambda _: lease.refresh(), range(4))] == [600] * 4
    # The lease outlives the client that has granted it.
    assert etcd.get("k")[1].lease_id == lease.id
    lease = etcd3.Lease(lease.id, lease.ttl, etcd)
    lease.revoke()
    assert etcd.get("k")[0] is None
    assert lease.refresh()[0].TTL == 0
    assert lease.remaining_ttl == -1
    assert lease.keys == []


def test_watch_iterators(etcd):
    events, cancel = etcd.watch_prefix("w/", prev_kv=True)
    revision = etcd.put("w/1", "v").header.revision
    etcd.put("x", "outside")
    etcd.delete("w/1")
    put, deleted = next(events), next(events)
    assert type(put) is PutEvent
    assert put.key == b"w/1"
    assert put.value == b"v"
    assert put.mod_revision == revision
    assert put.prev_value == b""
    assert type(deleted) is DeleteEvent
    assert deleted.value == b""
    assert deleted.prev_value == b"v"
    threading.Timer(0.05, cancel).start()
    assert list(events) == []
    # The filter 0 leaves out puts.
    assert type(etcd.watch_once("w/1", start_revision=revision, filters=[0])) is DeleteEvent
    assert etcd.watch_prefix_once_response("w/", start_revision=revision).header.revision >= revision
    with pytest.raises(exceptions.WatchTimedOut):
        etcd.watch_prefix_once("w/", timeout=0.05)


def test_callbacks_may_fail_use_the_client_and_cancel_their_watch(etcd, caplog):
    seen = queue.Queue()

    def callback(response):
        if response.events[0].value == b"last":
            etcd.cancel_watch(watch_id)
        seen.put(etcd.get("w/1")[0])
        raise RuntimeError("a bug in the program")

    watch_id = etcd.add_watch_prefix_callback("w/", callback)
    (thread,) = [each for each in threading.enumerate() if each.name == f"etcd3-watch-{watch_id}"]
    for value in (b"first", b"last"):
        etcd.put("w/1", value)
        assert seen.get(timeout=TIMEOUT_S) == value
    thread.join(TIMEOUT_S)
    assert not thread.is_alive()
    assert caplog.text.count("RuntimeError: a bug") == 2


@pytest.mark.parametrize("backlog_max", [2, 1024])
def test_callbacks_of_all_watches_run_in_one_thread_in_the_order_of_revisions(raftkv_cluster, monkeypatch, backlog_max):
    """Four watches have one callback, which must see all their events in the order of the revisions.

    The first watch starts in the past, the second gets its events late, and the last gets none. `BACKLOG_MAX` limits
    the events that wait for the callback.
    """

    async def batches(watch, prompt=raftkv.Watch.batches):
        async for batch in prompt(watch):
            yield batch
            await asyncio.sleep(0.01 if f"{prefix}1" in repr(watch) else 0)

    monkeypatch.setattr(raftkv.Watch, "batches", batches)
    monkeypatch.setattr(_callbacks, "BACKLOG_MAX", backlog_max)
    # An event waits for the other watches for at most `HOLD_S`. With a long limit, only the nodes' progress reports let
    # it pass.
    monkeypatch.setattr(_callbacks, "HOLD_S", 10 * TIMEOUT_S)
    calls, prefix = queue.Queue(), f"order-{backlog_max}/"

    def callback(response):
        assert response.header.revision == response.events[-1].mod_revision
        for event in response.events:
            calls.put((event.mod_revision, threading.get_ident()))

    with etcd3.client(raftkv_cluster.endpoints) as etcd, ThreadPoolExecutor(8) as threads:
        old = etcd.put(f"{prefix}0", "v").header.revision
        etcd.add_watch_callback(f"{prefix}0", callback, start_revision=old)
        for number in (1, 2, "quiet"):
            etcd.add_watch_callback(f"{prefix}{number}", callback)
        written = list(threads.map(lambda n: etcd.put(f"{prefix}{n % 4}", "v").header.revision, range(400)))
        # Nobody watches the key that ends in 3.
        expected = [old, *sorted(revision for n, revision in enumerate(written) if n % 4 != 3)]
        revisions, idents = zip(*(calls.get(timeout=TIMEOUT_S) for _ in expected), strict=True)
    assert list(revisions) == expected
    assert len(set(idents)) == 1


@pytest.mark.parametrize("asked_max", [0, 64])
def test_a_quiet_watch_neither_stops_the_others_nor_hears_of_them(etcd, monkeypatch, asked_max):
    """Events for "k" reach the callback although another watch is silent, and progress reports never reach it.

    The adapter asks the node for the progress of silent watches only if there are at most `asked_max` watches.
    """
    monkeypatch.setattr(_callbacks, "ASKED_WATCHES_MAX", asked_max)
    monkeypatch.setattr(_callbacks, "HOLD_S", 10 * TIMEOUT_S)
    responses = queue.Queue()
    for key in ("quiet", "k"):
        etcd.add_watch_callback(key, responses.put)
    for value in (b"1", b"2", b"3"):
        etcd.put("k", value)
        assert [event.value for event in responses.get(timeout=TIMEOUT_S).events] == [value]


def test_the_sdk_asks_for_the_progress_of_a_quiet_watch(raftkv_cluster):
    with raftkv.Client(raftkv_cluster.endpoints) as sdk, sdk.watch("quiet", progress=True) as watch:
        revision = sdk.put("elsewhere", "v").revision
        reports = watch.batches()
        with ThreadPoolExecutor(1) as thread:
            report = thread.submit(next, (batch for batch in reports if batch.revision >= revision))
            try:
                until(lambda: watch.request_progress() and report.done())
            finally:
                watch.close()
        assert report.result().events == ()


def test_a_callback_that_exits_ends_only_its_own_watch(etcd):
    exits, responses = [], queue.Queue()
    etcd.add_watch_callback("exit", lambda _: sys.exit(exits.append(1)))
    etcd.add_watch_callback("k", responses.put)
    for key in ("exit", "k") * 2:
        etcd.put(key, "v")
    assert [responses.get(timeout=TIMEOUT_S).events[0].version for _ in range(2)] == [1, 2]
    assert exits == [1]


def test_a_compacted_watch_says_where_to_resume(etcd):
    *_, revision = (etcd.put("k", value).header.revision for value in "12")
    etcd.compact(revision)
    with pytest.raises(exceptions.RevisionCompactedError):
        next(etcd.watch("k", start_revision=1)[0])
    outcomes = queue.Queue()
    etcd.add_watch_callback("k", outcomes.put, None, 1)
    assert outcomes.get(timeout=TIMEOUT_S).compacted_revision == revision


def test_a_lock_is_stored_as_python_etcd3_stores_it(etcd):
    mine, other = etcd.lock("job", ttl=600), etcd.lock("job")
    with pytest.raises(ValueError, match="never been acquired"):
        mine.refresh()
    assert mine.acquire(0)
    value, meta = etcd.get("/locks/job")
    assert value == mine.uuid
    assert len(value) == 16
    assert meta.lease_id == mine.lease.id
    assert mine.refresh()[0].TTL == 600
    # The lock is not reentrant, and another object can neither acquire nor release it.
    assert not mine.acquire(0)
    assert not other.acquire(0.05)
    assert not other.is_acquired()
    assert not other.release()
    assert mine.is_acquired() is True
    assert mine.release() is True
    assert mine.release() is False
    assert mine.is_acquired() is False


def test_a_with_block_waits_for_the_lock(etcd, endpoint):
    def work():
        with waiter.lock("job") as lock:
            return lock.is_acquired()

    with Overheard(endpoint, b"/locks/job") as proxy, etcd3.client(proxy.endpoint) as waiter:
        with ThreadPoolExecutor(1) as thread, etcd.lock("job", ttl=600) as lock:
            held = thread.submit(work)
            assert proxy.happened.wait(TIMEOUT_S)
            assert not held.done()
            lock.lease.revoke()
        assert held.result()
    assert etcd.get("/locks/job") == (None, None)


@pytest.mark.parametrize("step", ["acquire", "release"])
def test_a_lock_survives_a_lost_response(etcd, endpoint, step):
    """The answer to the lock's request is lost. The retry on the second endpoint finds it done, and succeeds."""
    lock = etcd.lock("job", ttl=600)
    if step == "release":
        assert lock.acquire()
    with (
        AnswerLost(endpoint, lock.uuid, closed=True) as first,
        Gate(endpoint, first.happened) as second,
        etcd3.client([first.endpoint, second.endpoint]) as lock.etcd_client,
    ):
        assert lock.acquire(0) if step == "acquire" else lock.release()
        assert first.happened.is_set()
        assert lock.is_acquired() == (step == "acquire")


def test_members_and_maintenance(etcd, endpoint):
    (member,) = etcd.members
    status = etcd.status()
    assert status.leader.id == member.id
    assert member.client_urls == [f"http://{endpoint}"]
    assert min(status.raft_index, status.raft_term) > 0
    before = etcd.hash()
    etcd.put("k", "in the snapshot")
    assert etcd.hash() != before
    etcd.defragment()
    etcd.snapshot(file := io.BytesIO())
    # The file is more than the checksum of 32 bytes, which the SDK has verified.
    assert len(file.getvalue()) > 32


def test_alarms(etcd):
    (member,) = etcd.members
    # The second alarm is for a member ID that does not exist.
    (own,), (foreign,) = etcd.create_alarm(member.id), etcd.create_alarm(7)
    assert own.alarm_type == etcdrpc.NOSPACE
    assert own.member_id == member.id
    assert list(member.active_alarms) == [own]
    with refused("RESOURCE_EXHAUSTED"):
        etcd.put("k", "v")
    assert etcd.disarm_alarm(7) == [foreign]
    assert list(etcd.list_alarms()) == [own] == etcd.disarm_alarm()
    etcd.put("k", "v")


def test_a_dropped_client_is_closed_once_its_watches_have_ended(etcd, endpoint):
    dropped = etcd3.client(endpoint)
    state, (events, cancel) = dropped.sdk.state, dropped.watch("k")
    del dropped
    gc.collect()
    etcd.put("k", "v")
    assert next(events).value == b"v"
    assert state.current == raftkv.ConnectionState.CONNECTED
    cancel()
    del events
    until(lambda: gc.collect() >= 0 and state.current is raftkv.ConnectionState.LOST)


@pytest.mark.full
@pytest.mark.parametrize("kind", KINDS)
def test_tls_and_login_by_variables_and_by_arguments(kind, tmp_path, monkeypatch):
    with running_cluster(kind, tmp_path, 1, tls=True, arguments=QUICK_HASHES) as cluster:
        with raftkv.Client(cluster.endpoints, tls=cluster.local.tls, timeout=30) as root:
            root.auth.add_role("web")
            root.auth.grant_permission("web", "readwrite", "/locks/", prefix=True)
            for name in ("root", "web"):
                root.auth.add_user(name, PASSWORD)
                root.auth.grant_role(name, name)
            root.auth.enable()
        variables = cluster.local.layout.client_environment() | {"RAFTKV_USER": "web", "RAFTKV_PASSWORD": PASSWORD}
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        files = [variables[f"RAFTKV_{name}"] for name in ("CACERT", "KEY", "CERT")]
        for client in (etcd3.client(), etcd3.client(cluster.endpoints, None, *files, user="web", password=PASSWORD)):
            with client, client.lock("job") as lock, refused("PERMISSION_DENIED"):
                # The default TTL of a lock is 60 s.
                assert lock.refresh()[0].TTL == 60
                client.put("elsewhere", "v")
        with etcd3.client(user="web", password="wrong") as client, refused("INVALID_ARGUMENT"):
            client.get("/locks/job")


def test_a_program_that_ends_in_the_middle_of_a_watch_exits_quietly(endpoint):
    program = """
import sys
from raftkv.integrations import etcd3
etcd = etcd3.client(sys.argv[1])
etcd.add_watch_callback("k", id)
events, cancel = etcd.watch("k")
etcd.put("k", "1")
next(events)
"""
    ended = subprocess.run([sys.executable, "-c", program, endpoint], capture_output=True, text=True, timeout=100)
    assert ended.returncode == 0
    assert ended.stderr == ""


def test_a_lease_of_the_sdk_is_refused_before_its_grant(etcd):
    lease = etcd.sdk.lease(60)
    with pytest.raises(ValueError, match="had not been granted"):
        etcd.put("k", "v", lease=lease)
    with pytest.raises(ValueError, match="had not been granted"):
        etcd.transaction([], [etcd.transactions.put("k", "v", lease=lease.id)], [])
    assert etcd.get("k") == (None, None)


def test_a_shared_lease_is_revoked_or_refreshed_only_by_force(etcd):
    for key in "sessions/1", "sessions/2":
        etcd.sdk.put(key, "token", ttl=3600)
    lease = etcd3.Lease(etcd.get("sessions/1")[1].lease_id, 3600, etcd)
    for call in lease.revoke, lease.refresh, lambda: etcd.revoke_lease(lease.id), lambda: etcd.refresh_lease(lease.id):
        with refused("INVALID_ARGUMENT"):
            call()
    assert sorted(lease.keys) == [b"sessions/1", b"sessions/2"]
    assert lease.refresh(force=True)[0].TTL >= 3600
    lease.revoke(force=True)
    assert etcd.get("sessions/2") == (None, None)
