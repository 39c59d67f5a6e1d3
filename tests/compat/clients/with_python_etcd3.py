"""Programs for python-etcd3, which run unchanged on that library and on the adapter. Each prints what it has seen.

    python with_python_etcd3.py original|adapter HOST:PORT FREE_PORT

The node must be new, so that both runs see the same revisions. The output is a JSON object with a text for each probe.
"""

# ruff: noqa: B023 - a probe runs at once

import contextlib
import importlib
import importlib.util
import inspect
import io
import json
import pickle
import queue
import socket
import sys
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

if sys.argv[1] == "adapter":
    from raftkv.integrations.etcd3 import install_as_etcd3

    install_as_etcd3()

import etcd3
import grpc
from etcd3 import etcdrpc, exceptions, utils
from etcd3.client import Alarm, Etcd3Client, KVMetadata, Status
from etcd3.etcdrpc.rpc_pb2 import PutResponse
from etcd3.events import DeleteEvent, PutEvent
from etcd3.watch import WatchResponse

HOST, PORT = sys.argv[2].split(":")
FREE_PORT = int(sys.argv[3])
PATIENCE_S = 60
ITEM = "key value create_revision mod_revision version lease"
EVENT = f"{ITEM} prev_key prev_value prev_create_revision prev_mod_revision prev_version prev_lease"
FIELDS = {
    "KeyValue": ITEM,
    "KVMetadata": "key create_revision mod_revision version lease_id response_header",
    "ResponseHeader": "revision",
    "RangeResponse": "header kvs more count",
    "PutResponse": "header prev_kv",
    "DeleteRangeResponse": "header deleted prev_kvs",
    "TxnResponse": "succeeded responses",
    "LeaseKeepAliveResponse": "ID TTL",
    "LeaseTimeToLiveResponse": "ID grantedTTL keys",
    "WatchResponse": "events",
    "PutEvent": EVENT,
    "DeleteEvent": EVENT,
    "Lease": "id ttl",
    "Alarm": "alarm_type member_id",
}
seen = {}
etcd = etcd3.client(host=HOST, port=int(PORT))
t = etcd.transactions


def show(value):
    """Describe a result or an exception by all that a program can rely on."""
    kind = type(value).__name__
    if isinstance(value, grpc.RpcError):
        return f"RpcError({value.code().name}, {value.details()})"
    if isinstance(value, Exception):
        return f"{kind}({getattr(value, 'compacted_revision', '')})"
    if kind == "ResponseOp":
        return show(getattr(value, value.WhichOneof("response")))
    if kind in FIELDS:
        return f"{kind}({', '.join(f'{name}={show(getattr(value, name))}' for name in FIELDS[kind].split())})"
    if inspect.isgenerator(value):
        return f"generator{show(list(value))}"
    if isinstance(value, tuple):
        return f"({', '.join(map(show, value))})"
    if isinstance(value, Sequence) and not isinstance(value, str | bytes):
        return f"[{', '.join(map(show, value))}]"
    return repr(value)


def outcome(call):
    try:
        return call()
    except Exception as error:  # noqa: BLE001 - it is the result
        return error


def probe(name, call):
    assert name not in seen, name
    seen[name] = show(outcome(call))


def program(function):
    """A probe that must not fail on either library."""
    seen[function.__name__.replace("_", " ")] = show(function())


def values(pairs):
    return [value for value, _ in pairs]


def first(watch):
    iterator, cancel = watch
    try:
        return next(iterator)
    finally:
        cancel()


def missing(thing, names):
    return [name for name in names.split() if not hasattr(thing, name)]


# --- names ------------------------------------------------------------------------------------------------------------

MODULES = ("client", "events", "exceptions", "leases", "locks", "members", "transactions", "utils", "watch")
for module in (importlib.import_module(f"etcd3.{name}") for name in MODULES):
    for name, thing in vars(module).items():
        if not name.startswith("_") and (inspect.isclass(thing) or inspect.isfunction(thing)):
            own = sys.argv[1] == "adapter" or thing.__module__ == module.__name__
            members = ["", *(f".{each}" for each in dir(thing) if inspect.isclass(thing) and each[0] != "_")]
            seen |= {f"has {module.__name__.rpartition('.')[2]}.{name}{each}": "yes" for each in members if own}
seen |= {f"has etcd3.{name}": "yes" for name in etcd3.__all__}
seen |= {f"has client.Etcd3Client.{name}": "yes" for name in vars(etcd) if name[0] != "_"}
probe("version", lambda: etcd3.__version__)
probe("specs", lambda: [bool(importlib.util.find_spec(name)) for name in ("etcd3", "etcd3.watch", "etcd3.none")])
probe("client is callable", lambda: type(etcd3.client(HOST, PORT)) is Etcd3Client is etcd3.Etcd3Client)
probe("alarm types", lambda: (etcdrpc.NONE, etcdrpc.NOSPACE, etcdrpc.rpc_pb2.NOSPACE))
probe("request messages", lambda: missing(etcdrpc, "RangeRequest KVStub"))
probe("utils", lambda: (utils.to_bytes("ä"), utils.to_bytes(b"\xff"), utils.increment_last_byte(b"a/")))
probe("no lease", lambda: utils.lease_to_id(object()))
probe("lease ids", lambda: [utils.lease_to_id(each) for each in (None, 7, "7", etcd3.Lease(7, 60))])
probe("events of responses", lambda: utils.response_to_event_iterator([WatchResponse(None, [1, 2])] * 2))
probe("hashable", lambda: len({Alarm(1, 2), Status("3", 1, None, 1, 1), WatchResponse(None, [])}))
probe("old pickle", lambda: pickle.loads(b"cetcd3.exceptions\nWatchTimedOut\n)R."))
probe("member by hand", lambda: str(etcd3.Member(7, "n", ["p"], ["c"])))

# --- keys -------------------------------------------------------------------------------------------------------------

probe("get nothing", lambda: (etcd.get("k"), etcd.get_response("k")))
probe("put", lambda: [etcd.put("k", "ä"), etcd.put(b"k", b"", prev_kv=True), etcd.put(key="k", value=b"\xff")])
probe("put has prev_kv", lambda: [etcd.put("new", "1", None, True).HasField("prev_kv") for _ in range(2)])
probe("types", lambda: (isinstance(etcd.put("k", "1"), PutResponse), isinstance(etcd.get("k")[1], KVMetadata)))
probe("get", lambda: (etcd.get("k"), etcd.get("k", serializable=True), etcd.get_response("k", True)))
probe(
    "pickled", lambda: pickle.loads(pickle.dumps([exceptions.ConnectionFailedError(), Alarm(1, 2), etcd3.Lease(7, 60)]))
)
probe("header", lambda: missing(etcd.get_response("k").header, "cluster_id member_id raft_term"))
probe("replace", lambda: [etcd.replace("k", "1", "2"), etcd.replace("k", "1", "3"), etcd.replace("none", "", "1")])
probe("put_if_not_exists", lambda: [etcd.put_if_not_exists("once", value) for value in "12"])
probe("delete", lambda: [etcd.delete("once"), etcd.delete("once"), etcd.delete("new", True, True)])
probe("delete nothing", lambda: (etcd.delete("none", return_response=True), etcd.delete_prefix("none")))
for key, value in (("a/2", "z"), ("a/1", "y"), ("a/3", "w"), ("a/3", "x"), ("a0", "!")):
    etcd.put(key, value)
probe("get_prefix", lambda: (etcd.get_prefix("a/"), etcd.get_prefix_response(b"a/"), etcd.get_prefix("none")))
probe("get_range", lambda: (etcd.get_range("a/2", "a0"), etcd.get_range_response("a/2", "\0", "descend", "mod")))
probe("odd ranges", lambda: (etcd.get_range("b", "a"), etcd.get_range("k", None), etcd.get_range("k", "")))
probe("get_all", lambda: (etcd.get_all(), etcd.get_all_response(keys_only=True)))
probe("keys_only", lambda: etcd.get_prefix("a/", keys_only=True, serializable=True))
for order in (None, "ascend", "descend"):
    for target in (None, "key", "create", "mod", "value"):
        probe(f"sort {order} {target}", lambda: values(etcd.get_prefix("a/", sort_order=order, sort_target=target)))
probe("sort by version", lambda: values(etcd.get_prefix("a/", sort_order="descend", sort_target="version"))[0])
probe(
    "bad sort", lambda: [outcome(lambda: etcd.get_prefix("a", **{each: "?"})) for each in ("sort_order", "sort_target")]
)
probe(
    "bad options", lambda: [outcome(lambda: etcd.get_prefix("a", **{each: "b"})) for each in ("key", "range_end", "x")]
)
probe("limit", lambda: values(etcd.get_prefix("a/", limit=1)))
probe("empty prefix", lambda: len(list(etcd.get_prefix(""))))
probe("delete empty prefix", lambda: etcd.delete_prefix(""))
probe("empty key", lambda: [outcome(call) for call in (lambda: etcd.get(""), lambda: etcd.put("", "v"))])
probe("number as value", lambda: etcd.put("k", 1))
probe("unknown lease", lambda: etcd.put("k", "v", lease=404))
probe("large value", lambda: etcd.put("k", "x" * 1_700_000))
probe("huge value", lambda: outcome(lambda: etcd.put("k", "x" * 5_000_000)).code().name)
probe("delete_prefix", lambda: etcd.delete_prefix("a/"))


@program
def time_of_a_read():
    pairs = etcd.get_range("late", "latf")
    etcd.put("late", "1")
    return values(pairs)


@program
def subclass():
    class Namespaced(Etcd3Client):
        def get_prefix_response(self, key_prefix, **options):
            return super().get_prefix_response("a" + key_prefix, **options)

    with Namespaced(HOST, PORT) as client:
        return values(client.get_prefix("0")), values(client.get_all())


# --- transactions -----------------------------------------------------------------------------------------------------

for field, operand in ((t.value, "2"), (t.version, "5"), (t.create, 2), (t.mod, 8)):
    for where in (("k",), ("none",), ("a", "z")):
        conditions = (
            field(*where) == operand,
            field(*where) != operand,
            field(*where) < operand,
            field(*where) > operand,
        )
        probe(f"compare {field.__name__} {where}", lambda: [etcd.transaction([each], [], []) for each in conditions])
operations = [t.get("k"), t.put("k", "3", prev_kv=True), t.get("a", "z"), t.delete("a0", prev_kv=True), t.get("none")]
probe("transaction", lambda: etcd.transaction(compare=[], success=operations, failure=[]))
probe("failure", lambda: etcd.transaction([t.version("k") == 0], [], [t.delete("l", "m")]))
probe("nested", lambda: etcd.transaction([], [t.txn([t.version("k") > 0], [t.put("n", "1"), t.get("n")], [])], []))
probe("duplicate key", lambda: etcd.transaction([], [t.put("k", "1"), t.put("k", "2")], []))
probe("too many operations", lambda: etcd.transaction([], [t.get("k")] * 2000, []))
probe("no operator", lambda: etcd.transaction([t.value("k")], [], []))
probe("no branches", lambda: etcd.transaction([]))
probe("parts", lambda: missing(t.value("k") == "1", "key op") + missing(t.put("k", "1"), "key value lease prev_kv"))

# --- leases -----------------------------------------------------------------------------------------------------------

lease = etcd.lease(600, lease_id=7)
probe("lease", lambda: (lease, lease.etcd_client is etcd, lease.granted_ttl, 0 < lease.remaining_ttl <= 600))
probe("short leases", lambda: [etcd.lease(ttl, 20 + ttl) for ttl in (-1, 0, 1)])
probe("lease taken", lambda: etcd.lease(600, 7))
probe("lease too long", lambda: etcd.lease(10**12))
probe("leased", lambda: [etcd.put("l/1", "v", lease), etcd.put_if_not_exists("l/2", "v", 7), etcd.get("l/2")])
probe("lease keys", lambda: (sorted(lease.keys), etcd.delete("l/2"), etcd.get_lease_info(7)))
probe("refresh", lambda: (lease.refresh(), etcd.refresh_lease(7)))
probe("revoke", lambda: (lease.revoke(), etcd.get("l/1")))
probe("lease gone", lambda: (lease.refresh(), lease.remaining_ttl, lease.granted_ttl, lease.keys))
probe("revoke again", lease.revoke)

# --- locks ------------------------------------------------------------------------------------------------------------

mine, other = etcd.lock("job", ttl=600), etcd3.Lock("job", 600, etcd)
probe("new lock", lambda: (mine.name, mine.key, mine.ttl, mine.lease, len(mine.uuid), mine.lock_prefix))
probe("lock not held", lambda: (mine.is_acquired(), mine.release(), outcome(mine.refresh)))
probe("acquire", lambda: (mine.acquire(), mine.is_acquired(), etcd.get(mine.key)[0] == mine.uuid, mine.lease.keys))
probe("contend", lambda: (other.acquire(0), other.acquire(0.1), other.lease, other.is_acquired(), other.release()))
probe("refresh lock", lambda: mine.refresh()[0].TTL)


@program
def lock_is_handed_over():
    threading.Timer(0.2, mine.release).start()
    return other.acquire(PATIENCE_S), mine.is_acquired(), other.release(), other.release()


@program
def lock_is_released_by_its_uuid():
    mine.acquire()
    heir = etcd.lock("job")
    heir.uuid = mine.uuid
    return heir.is_acquired(), heir.release(), mine.is_acquired()


@program
def lock_prefix():
    class Mine(etcd3.Lock):
        lock_prefix = "/mine/"
        etcd_client = etcd

    etcd3.Lock.lock_prefix = "/all/"
    with Mine("job") as by_subclass, etcd.lock("job") as by_assignment:
        etcd3.Lock.lock_prefix = "/locks/"
        return by_subclass.lease.keys, by_assignment.lease.keys


@program
def lock_class_is_replaced():
    etcd3.locks.Lock = type("Patched", (etcd3.Lock,), {})
    lock, etcd3.locks.Lock = etcd.lock("job"), etcd3.Lock
    return type(lock).__name__


# --- watches ----------------------------------------------------------------------------------------------------------

start = etcd.put("w/1", "old").header.revision


@program
def iterator():
    events, cancel = etcd.watch_prefix("w/", prev_kv=True)
    etcd.put("w/1", "new")
    etcd.put("x", "outside")
    etcd.delete("w/1")
    put, deleted = next(events), next(events)
    threading.Timer(0.05, cancel).start()
    return put, deleted, isinstance(put, PutEvent), isinstance(deleted, DeleteEvent), events, cancel()


@program
def one_response_for_a_transaction():
    responses = queue.Queue()
    watch_id = etcd.add_watch_prefix_callback("t/", responses.put)
    etcd.transaction([], [t.put("t/2", "a"), t.put("t/1", "b")], [])
    response = responses.get(timeout=PATIENCE_S)
    cancelled = [etcd.cancel_watch(each) for each in (watch_id, watch_id, 404)]
    return response, response.header, type(watch_id), isinstance(response, WatchResponse), cancelled


probe("watch", lambda: first(etcd.watch("w/", range_end="w0", start_revision=start)))
probe("watch_response", lambda: first(etcd.watch_response("w/1", start_revision=start)))
probe("watch_prefix_response", lambda: first(etcd.watch_prefix_response("w/", start_revision=start + 1)))
probe("watch_once", lambda: etcd.watch_once("w/1", PATIENCE_S, start_revision=start))
probe("watch_once_response", lambda: etcd.watch_once_response("w/1", start_revision=start))
probe("watch_prefix_once", lambda: etcd.watch_prefix_once("w/", start_revision=start, prev_kv=True))
probe("watch_prefix_once_response", lambda: etcd.watch_prefix_once_response("w/", start_revision=start))
probe("no event", lambda: [outcome(lambda: etcd.watch_once("quiet", timeout)) for timeout in (0, 0.05)])
probe("filters", lambda: type(etcd.watch_once("w/1", start_revision=start, filters=[0])).__name__)
probe("refused watch", lambda: etcd.watch_once("b", 0.2, range_end="a"))
probe("text of an event", lambda: str(etcd.watch_once("w/1", start_revision=start)).partition("PutEvent")[2])


@program
def callback_with_history():
    responses = queue.Queue()
    watch_id = etcd.add_watch_callback("w/", responses.put, "w0", start)
    return responses.get(timeout=PATIENCE_S), etcd.cancel_watch(watch_id)


@program
def callbacks_of_three_watches():
    """They run in one thread, in the order of the writes, although one is slow and one fails."""
    calls, keys = queue.Queue(), ["o/a", "o/b", "o/a", "o/c", "o/b"] * 8

    def callback(response):
        for event in response.events:
            calls.put((event.key.decode(), threading.current_thread()))
        time.sleep(0.02 if event.key == b"o/a" else 0)
        assert event.key != b"o/c"

    watch_ids = [etcd.add_watch_callback(key, callback) for key in sorted(set(keys))]
    for key in keys:
        etcd.put(key, "v")
        etcd.put("unwatched", "v")
    order, threads = zip(*(calls.get(timeout=PATIENCE_S) for _ in keys), strict=True)
    for watch_id in watch_ids:
        etcd.cancel_watch(watch_id)
    return order, len(set(threads)), threads[0].daemon


@program
def threads_share_a_client():
    def count(_):
        while not etcd.replace("count", old := etcd.get("count")[0], str(int(old) + 1)):
            pass

    etcd.put("count", "0")
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(count, range(20)))
    return etcd.get("count")


@program
def close_with_a_watch():
    with etcd3.client(HOST, PORT) as client:
        events, _ = client.watch("quiet")
    return type(outcome(lambda: next(events))) is StopIteration


probe("compact", lambda: etcd.compact(start + 2, physical=True))
probe("compact again", lambda: [outcome(lambda: etcd.compact(revision)) for revision in (start, 10**9)])
probe("compacted iterator", lambda: first(etcd.watch("w/1", start_revision=start)))
probe("compacted watch_once", lambda: type(outcome(lambda: etcd.watch_once("w/1", start_revision=start))).__name__)


@program
def compacted_callback():
    outcomes = queue.Queue()
    etcd.add_watch_callback("w/1", outcomes.put, start_revision=start)
    return outcomes.get(timeout=PATIENCE_S)


# --- the cluster ------------------------------------------------------------------------------------------------------

(member,) = etcd.members
status = etcd.status()
probe(
    "members", lambda: (inspect.isgenerator(etcd.members), member.name, member.client_urls == [f"http://{HOST}:{PORT}"])
)
probe("status", lambda: (status.version, status.leader.id == member.id, type(status.db_size), status.raft_index > 0))
probe("update member", lambda: member.update(list(member.peer_urls)))
probe("unknown member", lambda: outcome(lambda: etcd.update_member(404, [f"http://{HOST}:{FREE_PORT}"])))
probe("remove unknown member", lambda: etcd.remove_member(404))
probe("add member twice", lambda: etcd.add_member(list(member.peer_urls)))
probe("bad peer url", lambda: outcome(lambda: etcd.add_member(["?"])).code().name)
probe(
    "maintenance", lambda: (type(etcd.hash()), etcd.defragment(), etcd.snapshot(file := io.BytesIO()), file.tell() > 0)
)
probe("no alarms", lambda: (etcd.list_alarms(), member.active_alarms, etcd.disarm_alarm()))
probe("alarm", lambda: (etcd.create_alarm(), etcd.list_alarms(), etcd.list_alarms(0, "no space")))
probe("alarm for all members", lambda: list(member.active_alarms))
probe("no space", lambda: etcd.put("k", "v"))
probe("disarm", lambda: (etcd.disarm_alarm(), etcd.list_alarms()))
probe("bad alarm type", lambda: list(etcd.list_alarms(alarm_type="fire")))
probe("disarm all", lambda: (etcd.create_alarm(7), etcd.disarm_alarm())[1])
etcd.disarm_alarm(7)

# --- connections ------------------------------------------------------------------------------------------------------

probe("options", lambda: etcd3.client(HOST, PORT, grpc_options={"grpc.enable_http_proxy": 0}.items()).get("none"))
probe("no password", lambda: isinstance(outcome(lambda: etcd3.client(HOST, PORT, user="ada")), Exception))
probe("no ca file", lambda: etcd3.client(HOST, PORT, ca_cert="none.pem"))
probe("no key file", lambda: etcd3.client(HOST, PORT, ca_cert=__file__, cert_cert=__file__))
probe("needless login", lambda: etcd3.client(HOST, PORT, user="ada", password="secret").get("none") == (None, None))

# python-etcd3 fails at once, whereas the adapter keeps trying.
with etcd3.client(HOST, FREE_PORT, timeout=0.3 if sys.argv[1] == "adapter" else PATIENCE_S) as down:
    probe("down", lambda: [outcome(call) for call in (down.status, down.hash, down.lock("job").acquire)])
    probe("down get", lambda: [outcome(call) for call in (lambda: down.get("k"), lambda: down.put("k", "v"))])
    probe("down text", lambda: str(outcome(lambda: down.get("k"))).startswith("etcd connection failed"))
    probe("down members", lambda: outcome(lambda: list(down.members)).code().name)
    probe("down watch", lambda: isinstance(outcome(lambda: down.watch("k")), exceptions.ConnectionFailedError))
probe("closed", lambda: (outcome(lambda: down.get("k")), down.close()))


@contextlib.contextmanager
def relay():
    """Yield a port that leads to the node, and an event that makes it fall silent."""
    silent = threading.Event()

    def copy(source, target):
        with contextlib.suppress(OSError):
            while (data := source.recv(65536)) and not silent.is_set():
                target.sendall(data)

    def accept():
        with contextlib.suppress(OSError):
            while True:
                pair = (listener.accept()[0], socket.create_connection((HOST, PORT)))
                for source, target in (pair, pair[::-1]):
                    sockets.enter_context(source)
                    threading.Thread(target=copy, args=(source, target), daemon=True).start()

    with socket.create_server((HOST, 0)) as listener, contextlib.ExitStack() as sockets:
        threading.Thread(target=accept, daemon=True).start()
        yield listener.getsockname()[1], silent


for name, call in {
    "get": lambda client: client.get("k"),
    "put": lambda client: client.put("k", "v"),
    "status": lambda client: client.status(),
    "refresh": lambda client: list(client.refresh_lease(7)),
}.items():
    with relay() as (port, silent), etcd3.client(HOST, port, timeout=PATIENCE_S) as client:
        client.get("k")
        silent.set()
        client.timeout = 0.3
        started = time.monotonic()
        error = outcome(lambda: call(client))
        has_failed = isinstance(error, exceptions.ConnectionTimeoutError | exceptions.ConnectionFailedError)
        probe(f"new timeout, {name}", lambda: (has_failed, time.monotonic() - started < PATIENCE_S / 2))
with relay() as (port, silent), etcd3.client(HOST, port, timeout=0.3) as client:
    silent.set()
    probe("silent from the start", lambda: client.get("k"))
    probe("silent watch", lambda: isinstance(outcome(lambda: client.watch("k")), exceptions.WatchTimedOut))

print(json.dumps(seen))
