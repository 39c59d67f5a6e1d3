"""The worst that each RPC and route allows within the limits, against nodes with little memory.

The table `WORST` has a row of expensive requests for each RPC. Three real nodes, each limited to 750 MB of address
space, hold 20,000 small keys on one lease (`MANY`) and 24 values of 1 MB (`BIG`). The user shop may use the keys under
shop/. Beside each request, another client holds a lock with a TTL of 3 s. No node may stop, and the lock must not be
lost.
"""

from __future__ import annotations

import contextlib
import http.client
import importlib
import pkgutil
import socket
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import grpc
import h2.connection
import h2.events
import pytest
from google.protobuf import json_format
from google.protobuf.message_factory import GetMessageClass
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2

import raftkv
from raftkv import _pb
from raftkv._pb import auth_pb2, kv_pb2, session_pb2, state_pb2, watch_pb2
from raftkv.local import LocalCluster
from raftkv.rpc.buffers import STALLED_S
from raftkv.server.http.routes import ROUTES
from tests.support.commands import NODE

MIB = 1 << 20
CAPPED = ("sh", "-c", 'ulimit -v 750000; exec "$@"', "sh", *NODE)
LONG = b"shop/" + b"/" * (MIB + MIB // 4)
"""A key of 1.25 MiB, which just fits into a request."""
NAME = "n" * MIB
MANY = {"key": b"shop/many/", "range_end": b"shop/many0"}
BIG = {"key": b"shop/big/", "range_end": b"shop/big0"}
MANY_KEYS = 20_000
BIG_KEYS = 24
LEASE = 7
FLAG = {"request_put": {"key": b"shop/flag"}}
"""A put that makes a transaction a write."""
EXISTS = {**MANY, "target": "VERSION", "result": "GREATER", "version": 0}
BY_VALUE = {"sort_target": "VALUE", "sort_order": "DESCEND"}
# These bytes are a third of a million repetitions of an unknown protobuf field.
PADDING = b"\xfa\x7f\x00" * (MIB // 3)

FILES = [
    importlib.import_module(f"{_pb.__name__}.{module.name}").DESCRIPTOR
    for module in pkgutil.iter_modules(_pb.__path__)
    # Only members reach the service of the peer port.
    if module.name.endswith("_pb2") and module.name != "raft_pb2"
]
METHODS = {
    f"{service.name}/{method.name}": method
    for file in (*FILES, health_pb2.DESCRIPTOR, reflection_pb2.DESCRIPTOR)
    for service in file.services_by_name.values()
    for method in service.methods
}


@dataclass
class FilledCluster:
    """The cluster, the connections to n1, and the token of each user."""

    cluster: LocalCluster
    root: raftkv.Client
    channel: grpc.Channel
    address: str
    tokens: dict[str, str]

    def call(self, name: str, *requests: bytes, user: str = "shop", responses: int = 1) -> list[bytes]:
        """Send the requests in one call, and take this many responses."""
        method = METHODS[name]
        start = self.channel.stream_stream(f"/{method.containing_service.full_name}/{method.name}")
        call = start(iter(requests), metadata=[("token", self.tokens[user])] if user else [], timeout=120)
        try:
            return [response for _, response in zip(range(responses), call, strict=False)]
        finally:
            call.cancel()

    def post(self, path: str, body: str, user: str, method: str = "POST") -> int:
        """Send an HTTP request to n1, and return the status of the answer."""
        with contextlib.closing(http.client.HTTPConnection(self.address, timeout=120)) as connection:
            connection.request(method, path, body, {"Authorization": self.tokens[user]} if user else {})
            return connection.getresponse().status

    def memory_mib(self) -> int:
        """Return the resident memory of n1."""
        status = Path(f"/proc/{self.cluster.process('n1').pid}/status").read_text()
        return int(status.partition("VmRSS:")[2].split()[0]) // 1024


@dataclass
class Request:
    """One request. Calling it sends it by gRPC, and also as JSON if the RPC has a route and `as_json` is set.

    `outcome` is the expected result: "OK", the name of raftkv's error, or else gRPC's code. "|" separates alternatives.
    """

    fields: dict
    outcome: str = "OK"
    user: str = "shop"
    padding: bytes = b""
    as_json: bool = True

    def __call__(self, target: FilledCluster, name: str) -> None:
        method = METHODS[name]
        request = GetMessageClass(method.input_type)(**self.fields)
        try:
            target.call(name, request.SerializeToString() + self.padding, user=self.user)
            outcome = "OK"
        except grpc.RpcError as error:
            outcome = dict(error.trailing_metadata()).get("raftkv-error") or error.code().name
        assert outcome in self.outcome.split("|")
        paths = [path for path, route in ROUTES.items() if route.grpc_path.endswith(f".{name}")]
        if paths and self.as_json:
            status = target.post(f"/v3/{paths[0]}", json_format.MessageToJson(request, indent=None), self.user)
            assert status < 500 or (status, outcome) == (501, "NOT_SUPPORTED")


def as_root(outcome: str = "OK", **fields) -> Request:
    return Request(fields, outcome, user="root")


def padded(outcome: str = "OK", user: str = "root", **fields) -> Request:
    """Return a request with 1 MiB of unknown fields, for an RPC whose own fields cannot be large."""
    return Request(fields, outcome, user, PADDING, as_json=False)


def nested(depth: int, width: int, leaf: dict) -> dict:
    """Return a transaction that is a tree of this depth and width, with `leaf` at each end."""
    return leaf if not depth else {"success": [{"request_txn": nested(depth - 1, width, leaf)}] * width}


def many_watches_of_one_delete(target: FilledCluster, name: str) -> None:
    """1,000 watches on one stream each get a confirmation without events, and then a delete of 128 keys."""
    target.root.txn().then(*(raftkv.Put(f"shop/w/{number}", "") for number in range(128))).commit()
    create = {
        "key": b"shop/w/",
        "range_end": b"shop/w0",
        "start_revision": target.root.delete("shop/w/", prefix=True).revision,
    }
    responses = target.call(
        name, *[watch_pb2.WatchRequest(create_request=create).SerializeToString()] * 1000, responses=2000
    )
    assert sorted(len(watch_pb2.WatchResponse.FromString(raw).events) for raw in responses) == [0] * 1000 + [128] * 1000


def stored_results_stay_within_their_share(target: FilledCluster, name: str, per_entry: int = 20) -> None:
    """100 sessions each store a result of 1 MB for retries. The cluster must expire some of them to bound that space.

    `per_entry` is the number of writes that are sent together.
    """

    def ask(method: str, payloads: list[bytes], sessions: list[int]) -> list[session_pb2.SessionResponse]:
        requests = [
            {"id": number, "method": method, "payload": payload, "session": session, "seq": int(session > 0)}
            for number, (payload, session) in enumerate(zip(payloads, sessions, strict=True), 1)
        ]
        batches = target.call(
            name, session_pb2.SessionRequests(requests=requests).SerializeToString(), responses=1 << 30
        )
        return [response for raw in batches for response in session_pb2.SessionResponses.FromString(raw).responses]

    sessions = [
        state_pb2.SessionOpened.FromString(each.payload).session
        for each in ask("SESSION_METHOD_OPEN", [b""] * 100, [0] * 100)
    ]
    txn = kv_pb2.TxnRequest(success=[FLAG, {"request_range": {"key": b"shop/big/0"}}]).SerializeToString()
    # In one entry, these writes can cost the lock on a busy machine; see "Large requests" in docs/operate/limits.md.
    for first in range(0, 100, per_entry):
        responses = ask("SESSION_METHOD_TXN", [txn] * per_entry, sessions[first : first + per_entry])
        assert all(len(each.payload) > 1_000_000 for each in responses)
    target.root.put("after", "the leader has had a turn")
    for _ in range(100):
        if any(each.error.reason == "SESSION_EXPIRED" for each in ask("SESSION_METHOD_TXN", [txn] * 3, sessions[-3:])):
            return
    raise AssertionError("100 MB of results are kept under a quota of 256 MiB")


def a_large_result_through_the_sdk(target: FilledCluster, name: str) -> None:
    """A result of 48 MB is delivered. One of 3 GB is not, but its write is applied and the SDK says so."""
    result = target.root.txn().then(raftkv.Put("shop/flag", "1"), *[raftkv.Get("shop/big/", prefix=True)] * 2).commit()
    assert [[len(item.value) for item in each] for each in result.results[1:]] == [[1_000_000] * BIG_KEYS] * 2
    with pytest.raises(raftkv.OutcomeUnknown, match="the write was applied, but the response would exceed") as caught:
        target.root.txn().then(raftkv.Put("shop/flag", "2"), *[raftkv.Get("shop/big/", prefix=True)] * 127).commit()
    assert caught.value.code == "RESULT_NOT_KEPT"
    assert target.root.get("shop/flag").value == b"2"


def slow_client(target: FilledCluster, path: str, calls: int, body: bytes, *, ends: bool, user: str) -> socket.socket:
    """Start `calls` calls on one HTTP/2 connection, and never grant the window to receive their responses.

    `ends` says whether each request is completed.
    """
    host, _, port = target.address.rpartition(":")
    peer = h2.connection.H2Connection()
    wire = socket.create_connection((host, int(port)), timeout=60)
    peer.initiate_connection()

    def exchange() -> None:
        peer.ping(bytes(8))
        events = []
        while not any(isinstance(event, h2.events.PingAckReceived) for event in events):
            wire.sendall(peer.data_to_send())
            events += peer.receive_data(wire.recv(1 << 16))

    exchange()
    head = [(":method", "POST"), (":scheme", "http"), (":path", path), (":authority", "n1")]
    head += [("content-type", "application/grpc"), *([("token", target.tokens[user])] if user else [])]
    for stream in range(1, 2 * calls, 2):
        while peer.outbound_flow_control_window < len(body):
            peer.receive_data(wire.recv(1 << 16))
        peer.send_headers(stream, head)
        peer.send_data(stream, body, end_stream=ends)
        wire.sendall(peer.data_to_send())
    exchange()
    return wire


def unfinished_requests(target: FilledCluster, name: str) -> None:
    """200 requests of 1 MiB each lack their last byte. The node buffers under half of that, and serves others."""
    before = target.memory_mib()
    wire = slow_client(target, "/raftkv.v1.KV/Put", 200, b"\0" + MIB.to_bytes(4) + bytes(MIB - 6), ends=False, user="")
    with wire:
        assert target.memory_mib() - before < 100
        target.root.put("shop/flag", bytes(MIB))


def unread_responses(target: FilledCluster, name: str) -> None:
    """320 responses of 1 MB are never read. The node grows by less than 200 MiB, and serves others."""
    before = target.memory_mib()
    request = kv_pb2.RangeRequest(key=b"shop/big/0", serializable=True).SerializeToString()
    with contextlib.ExitStack() as connections:
        for _ in range(16):
            body = b"\0" + len(request).to_bytes(4) + request
            connections.enter_context(slow_client(target, "/raftkv.v1.KV/Range", 20, body, ends=True, user="shop"))
        # Stalled responses are preempted for waiting ones, which must reuse their memory.
        time.sleep(4 * STALLED_S)
        assert len(target.root.range("shop/big/", prefix=True).items) == BIG_KEYS
        assert target.memory_mib() - before < 200


def long_queries(target: FilledCluster, name: str) -> None:
    for page in ("/version", "/health", "/livez", "/readyz", "/metrics"):
        assert target.post(f"{page}?{'exclude=a&' * 1000}", "", "root", "GET") == 200


# The rows run in this order, because the last ones delete what the others read.
WORST: dict[str, list[Callable[[FilledCluster, str], None]]] = {
    "KV/Range": [
        Request({**MANY, **BY_VALUE}),
        Request({**BIG, **BY_VALUE, "keys_only": True}),
        Request(BIG),
        Request({"key": LONG}),
        unread_responses,
    ],
    "KV/RangeStream": [Request(BIG), Request({**MANY, "count_only": True})],
    "KV/Put": [Request({"key": LONG, "prev_kv": True}), unfinished_requests],
    "KV/Txn": [
        Request({"success": [{"request_range": BIG}] * 128}, "RESPONSE_TOO_LARGE"),
        Request({"success": [FLAG, *[{"request_range": BIG}] * 127]}, "RESULT_NOT_KEPT"),
        Request({"compare": [EXISTS] * 8, "success": [FLAG]}),
        Request(
            {"success": [FLAG, *[{"request_txn": {"compare": [EXISTS] * 64}}] * 63]}, "INVALID_FIELD", as_json=False
        ),
        Request(nested(2, 42, {"success": [{"request_delete_range": {"key": b"shop/none"}}] * 3})),
        Request(nested(3, 32, {"success": [{"request_range": {"key": b"shop/"}}] * 2}), "TOO_MANY_OPS"),
    ],
    "Session/Stream": [
        Request({"requests": [{"id": number} for number in range(100_000)], "cancelled": range(300_000)}),
        a_large_result_through_the_sdk,
        stored_results_stay_within_their_share,
    ],
    "Watch/Watch": [
        Request({"create_request": {"key": LONG, "start_revision": 1, "prev_kv": True}}),
        many_watches_of_one_delete,
    ],
    "Lease/LeaseGrant": [padded(user="shop", TTL=9_000_000_000)],
    "Lease/LeaseKeepAlive": [padded(user="shop", ID=LEASE)],
    "Lease/LeaseTimeToLive": [Request({"ID": LEASE, "keys": True})],
    "Lease/LeaseLeases": [padded(user="shop")],
    "Lock/Lock": [
        Request({"name": b"shop/many", "lease": LEASE, "fence": 1 << 40}, "LEASE_EXPIRED"),
        Request({"name": LONG}, "REQUEST_TOO_LARGE"),
    ],
    "Lock/Unlock": [Request({"key": LONG})],
    "Election/Campaign": [Request({"name": b"shop/e", "value": bytes(MIB // 2), "lease": LEASE})],
    "Election/Proclaim": [Request({"leader": {"key": LONG, "rev": 1}, "value": bytes(MIB // 2)}, "REQUEST_TOO_LARGE")],
    "Election/Leader": [Request({"name": b"shop/many"}), Request({"name": b"shop/big"})],
    "Election/Observe": [Request({"name": b"shop/many"})],
    "Election/Resign": [Request({"leader": {"key": LONG[: MIB // 2], "rev": 1}})],
    "Samples/Follow": [
        Request({"subject": subject, "prefix": b"shop/", "limit": 100}) for subject in ("KEYS", "LOCKS", "LEASES")
    ],
    "Activity/Follow": [padded()],
    "Quota/QuotaSet": [
        as_root(prefix=b"shop/many/", max_keys=1 << 40),
        as_root("INVALID_FIELD", prefix=LONG, max_keys=1),
    ],
    "Usage/Sizes": [Request(MANY), Request({**BIG, "folders_from": (1 << 32) - 1}), Request({"key": LONG})],
    "Usage/Largest": [padded()],
    "Quota/QuotaList": [padded()],
    "Quota/QuotaDelete": [as_root("INVALID_FIELD", prefix=LONG)],
    "Maintenance/Alarm": [padded()],
    "Maintenance/Status": [padded()],
    "Maintenance/Hash": [padded()],
    "Maintenance/ConfirmSnapshot": [padded()],
    "Maintenance/HashKV": [as_root()],
    "Maintenance/Snapshot": [as_root()],
    "Maintenance/Defragment": [padded()],
    "Maintenance/MoveLeader": [padded("NOT_LEADER|BAD_TRANSFEREE", targetID=1)],
    "Maintenance/Downgrade": [as_root("NOT_SUPPORTED", version=NAME)],
    "Cluster/MemberList": [padded()],
    "Cluster/MemberAdd": [as_root("INVALID_FIELD", peerURLs=[f"http://127.0.0.1:{port}" for port in range(1, 60_000)])],
    "Cluster/MemberUpdate": [as_root("INVALID_FIELD|MEMBER_NOT_FOUND", ID=1, peerURLs=["http://127.0.0.1:1"] * 10_000)],
    "Cluster/MemberRemove": [padded("MEMBER_NOT_FOUND", ID=1)],
    "Cluster/MemberPromote": [padded("MEMBER_NOT_FOUND", ID=1)],
    "Cluster/MemberReplace": [padded("MEMBER_NOT_FOUND", ID=1)],
    "Auth/Authenticate": [Request({"name": NAME, "password": NAME[: MIB // 2]}, "AUTH_FAILED", user="")],
    "Auth/AuthStatus": [padded()],
    "Auth/AuthEnable": [padded()],
    "Auth/AuthDisable": [padded("PERMISSION_DENIED", user="shop")],
    "Auth/UserAdd": [as_root("INVALID_FIELD", name="long", password=NAME)],
    "Auth/UserGet": [as_root("USER_NOT_FOUND", name=NAME)],
    "Auth/UserList": [padded()],
    "Auth/UserChangePassword": [as_root("INVALID_FIELD", name="shop", hashedPassword=NAME)],
    "Auth/UserGrantRole": [as_root("ROLE_NOT_FOUND", user="shop", role=NAME)],
    "Auth/UserRevokeRole": [as_root("ROLE_NOT_GRANTED", name="shop", role=NAME)],
    "Auth/UserDelete": [as_root("USER_NOT_FOUND", name=NAME)],
    "Auth/RoleAdd": [as_root(name="long")],
    "Auth/RoleGrantPermission": [as_root(name="long", perm={"key": LONG})],
    "Auth/RoleGet": [as_root(role="long")],
    "Auth/RoleList": [padded()],
    "Auth/RoleRevokePermission": [as_root(role="long", key=LONG)],
    "Auth/RoleDelete": [as_root("ROLE_NOT_FOUND", role=NAME)],
    "Health/Check": [Request({"service": NAME}, "INVALID_ARGUMENT", user=""), long_queries],
    "Health/List": [padded(user="")],
    "Health/Watch": [Request({"service": NAME}, "INVALID_ARGUMENT", user="")],
    "ServerReflection/ServerReflectionInfo": [Request({"file_containing_symbol": NAME}, user="")],
    "KV/DeleteRange": [Request({**BIG, "prev_kv": True}, as_json=False)],
    "Lease/LeaseRevoke": [Request({"ID": LEASE}, as_json=False)],
    "KV/Compact": [lambda target, name: target.root.compact(target.root.put("last", "").revision, physical=True)],
}


def test_every_rpc_and_route_has_a_row() -> None:
    assert sorted(WORST) == sorted(METHODS)
    assert {route.grpc_path.rpartition(".")[2] for route in ROUTES.values()} <= set(WORST)


@contextlib.contextmanager
def filled_cluster() -> Iterator[FilledCluster]:
    limits = [
        "--max-response-bytes",
        str(64 * MIB),
        "--quota-backend-bytes",
        str(256 * MIB),
        "--request-timeout-s",
        "100",
    ]
    with LocalCluster(3, command=CAPPED, arguments=[*limits, "--bcrypt-cost", "4"]) as cluster:
        with raftkv.Client(cluster.endpoints, timeout=120) as client:
            client.grant_lease(3600, id=LEASE)
            for first in range(0, MANY_KEYS, 125):
                puts = (raftkv.Put(f"shop/many/{number}", "v", lease=LEASE) for number in range(first, first + 125))
                client.txn().then(*puts).commit()
            for number in range(BIG_KEYS):
                client.put(f"shop/big/{number}", bytes(1_000_000))
            for name in ("root", "shop"):
                client.auth.add_user(name, "secret")
                client.auth.add_role(name)
                client.auth.grant_role(name, name)
            client.auth.grant_permission("shop", "readwrite", "shop/", prefix=True)
            client.auth.enable()
        address = cluster.endpoint("n1")
        options = [("grpc.max_receive_message_length", -1)]
        with (
            raftkv.Client(address, user="root", password="secret", timeout=120) as root,
            grpc.insecure_channel(address, options) as channel,
        ):
            target = FilledCluster(cluster, root, channel, address, {})
            for name in ("root", "shop"):
                login = auth_pb2.AuthenticateRequest(name=name, password="secret").SerializeToString()
                target.tokens[name] = auth_pb2.AuthenticateResponse.FromString(
                    *target.call("Auth/Authenticate", login, user="")
                ).token
            yield target


@pytest.mark.integration
@pytest.mark.timeout(600)
@pytest.mark.full
@pytest.mark.alone
def test_the_worst_requests_stop_no_node_and_cost_nobody_a_lock() -> None:
    with (
        filled_cluster() as target,
        raftkv.Client(target.cluster.endpoints, user="root", password="secret", timeout=60) as other,
        other.lock("job", ttl=3) as lock,
    ):
        for name, shapes in WORST.items():
            for number, shape in enumerate(shapes):
                try:
                    shape(target, name)
                    assert not lock.lost.is_set()
                except Exception as error:
                    error.add_note(f"in shape {number} of {name}")
                    raise
        # The table's LeaseRevoke has deleted the 20,000 keys.
        assert other.range("shop/many/", prefix=True, count_only=True).count == 0
        lock.release()
        target.root.put("shop/big/0", bytes(1_000_000))
        # With all writes in one entry the lock could be lost, but still no node may stop.
        stored_results_stay_within_their_share(target, "Session/Stream", per_entry=100)
        assert all(row.applied for row in target.cluster.status(timeout_s=30))
