"""The worst that each RPC and route allows within the limits, against nodes with little memory.

Beside each request, another user holds a lock with a TTL of 3 s. No node may stop, and the lock must not be lost.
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
NAME = "n" * MIB
MANY, BIG = {"key": b"shop/many/", "range_end": b"shop/many0"}, {"key": b"shop/big/", "range_end": b"shop/big0"}
MANY_KEYS, BIG_KEYS, LEASE = 20_000, 24, 7
FLAG = {"request_put": {"key": b"shop/flag"}}
EXISTS = {**MANY, "target": "VERSION", "result": "GREATER", "version": 0}
BY_VALUE = {"sort_target": "VALUE", "sort_order": "DESCEND"}
PADDING = b"\xfa\x7f\x00" * (MIB // 3)  # an unknown field, many times

FILES = [
    importlib.import_module(f"{_pb.__name__}.{module.name}").DESCRIPTOR
    for module in pkgutil.iter_modules(_pb.__path__)
    if module.name.endswith("_pb2") and module.name != "raft_pb2"  # only members reach the peer port's service
]
METHODS = {
    f"{service.name}/{method.name}": method
    for file in (*FILES, health_pb2.DESCRIPTOR, reflection_pb2.DESCRIPTOR)
    for service in file.services_by_name.values()
    for method in service.methods
}


@dataclass
class Site:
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
        with contextlib.closing(http.client.HTTPConnection(self.address, timeout=120)) as connection:
            connection.request(method, path, body, {"Authorization": self.tokens[user]} if user else {})
            return connection.getresponse().status

    def memory_mib(self) -> int:
        status = Path(f"/proc/{self.cluster.process('n1').pid}/status").read_text()
        return int(status.partition("VmRSS:")[2].split()[0]) // 1024


@dataclass
class Shape:
    """One request. It is sent by gRPC, and as JSON if the RPC has a route."""

    fields: dict
    outcome: str = "OK"  # the name of raftkv's error, or else gRPC's code
    user: str = "shop"
    padding: bytes = b""
    as_json: bool = True

    def __call__(self, site: Site, name: str) -> None:
        method = METHODS[name]
        request = GetMessageClass(method.input_type)(**self.fields)
        try:
            site.call(name, request.SerializeToString() + self.padding, user=self.user)
            outcome = "OK"
        except grpc.RpcError as error:
            outcome = dict(error.trailing_metadata()).get("raftkv-error") or error.code().name
        assert outcome in self.outcome.split("|")
        paths = [path for path, route in ROUTES.items() if route.grpc_path.endswith(f".{name}")]
        if paths and self.as_json:
            status = site.post(f"/v3/{paths[0]}", json_format.MessageToJson(request, indent=None), self.user)
            assert status < 500 or (status, outcome) == (501, "NOT_SUPPORTED")


def as_root(outcome: str = "OK", **fields) -> Shape:
    return Shape(fields, outcome, user="root")


def padded(outcome: str = "OK", user: str = "root", **fields) -> Shape:
    return Shape(fields, outcome, user, PADDING, as_json=False)


def nested(depth: int, width: int, leaf: dict) -> dict:
    return leaf if not depth else {"success": [{"request_txn": nested(depth - 1, width, leaf)}] * width}


def many_watches_of_one_delete(site: Site, name: str) -> None:
    site.root.txn().then(*(raftkv.Put(f"shop/w/{number}", "") for number in range(128))).commit()
    create = {
        "key": b"shop/w/",
        "range_end": b"shop/w0",
        "start_revision": site.root.delete("shop/w/", prefix=True).revision,
    }
    responses = site.call(
        name, *[watch_pb2.WatchRequest(create_request=create).SerializeToString()] * 1000, responses=2000
    )
    assert sorted(len(watch_pb2.WatchResponse.FromString(raw).events) for raw in responses) == [0] * 1000 + [128] * 1000


def stored_results_stay_within_their_share(site: Site, name: str, per_entry: int = 20) -> None:
    def ask(method: str, payloads: list[bytes], sessions: list[int]) -> list[session_pb2.SessionResponse]:
        requests = [
            {"id": number, "method": method, "payload": payload, "session": session, "seq": int(session > 0)}
            for number, (payload, session) in enumerate(zip(payloads, sessions, strict=True), 1)
        ]
        batches = site.call(name, session_pb2.SessionRequests(requests=requests).SerializeToString(), responses=1 << 30)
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
    site.root.put("after", "the leader has had a turn")
    for _ in range(100):
        if any(each.error.reason == "SESSION_EXPIRED" for each in ask("SESSION_METHOD_TXN", [txn] * 3, sessions[-3:])):
            return
    raise AssertionError("100 MB of results are kept under a quota of 256 MiB")


def a_large_result_through_the_sdk(site: Site, name: str) -> None:
    result = site.root.txn().then(raftkv.Put("shop/flag", "1"), *[raftkv.Get("shop/big/", prefix=True)] * 2).commit()
    assert [[len(item.value) for item in each] for each in result.results[1:]] == [[1_000_000] * BIG_KEYS] * 2
    with pytest.raises(raftkv.OutcomeUnknown, match="the write was applied, but the response would exceed") as caught:
        site.root.txn().then(raftkv.Put("shop/flag", "2"), *[raftkv.Get("shop/big/", prefix=True)] * 127).commit()
    assert (caught.value.code, site.root.get("shop/flag").value) == ("RESULT_NOT_KEPT", b"2")


def slow_client(site: Site, path: str, calls: int, body: bytes, *, ends: bool, user: str) -> socket.socket:
    """Start calls on one connection without ever granting window."""
    host, _, port = site.address.rpartition(":")
    peer, wire = h2.connection.H2Connection(), socket.create_connection((host, int(port)), timeout=60)
    peer.initiate_connection()

    def exchange() -> None:
        peer.ping(bytes(8))
        events = []
        while not any(isinstance(event, h2.events.PingAckReceived) for event in events):
            wire.sendall(peer.data_to_send())
            events += peer.receive_data(wire.recv(1 << 16))

    exchange()
    head = [(":method", "POST"), (":scheme", "http"), (":path", path), (":authority", "n1")]
    head += [("content-type", "application/grpc"), *([("token", site.tokens[user])] if user else [])]
    for stream in range(1, 2 * calls, 2):
        while peer.outbound_flow_control_window < len(body):
            peer.receive_data(wire.recv(1 << 16))
        peer.send_headers(stream, head)
        peer.send_data(stream, body, end_stream=ends)
        wire.sendall(peer.data_to_send())
    exchange()
    return wire


def unfinished_requests(site: Site, name: str) -> None:
    before = site.memory_mib()
    wire = slow_client(site, "/raftkv.v1.KV/Put", 200, b"\0" + MIB.to_bytes(4) + bytes(MIB - 6), ends=False, user="")
    with wire:
        assert site.memory_mib() - before < 100
        site.root.put("shop/flag", bytes(MIB))


def unread_responses(site: Site, name: str) -> None:
    before = site.memory_mib()
    request = kv_pb2.RangeRequest(key=b"shop/big/0", serializable=True).SerializeToString()
    with contextlib.ExitStack() as connections:
        for _ in range(16):
            body = b"\0" + len(request).to_bytes(4) + request
            connections.enter_context(slow_client(site, "/raftkv.v1.KV/Range", 20, body, ends=True, user="shop"))
        time.sleep(4 * STALLED_S)  # stalled responses are preempted for waiting ones, which must reuse their memory
        assert len(site.root.range("shop/big/", prefix=True).items) == BIG_KEYS
        assert site.memory_mib() - before < 200


def long_queries(site: Site, name: str) -> None:
    for page in ("/version", "/health", "/livez", "/readyz", "/metrics"):
        assert site.post(f"{page}?{'exclude=a&' * 1000}", "", "root", "GET") == 200


# In this order: the last rows delete what the others read.
WORST: dict[str, list[Callable[[Site, str], None]]] = {
    "KV/Range": [
        Shape({**MANY, **BY_VALUE}),
        Shape({**BIG, **BY_VALUE, "keys_only": True}),
        Shape(BIG),
        Shape({"key": LONG}),
        unread_responses,
    ],
    "KV/RangeStream": [Shape(BIG), Shape({**MANY, "count_only": True})],
    "KV/Put": [Shape({"key": LONG, "prev_kv": True}), unfinished_requests],
    "KV/Txn": [
        Shape({"success": [{"request_range": BIG}] * 128}, "RESPONSE_TOO_LARGE"),
        Shape({"success": [FLAG, *[{"request_range": BIG}] * 127]}, "RESULT_NOT_KEPT"),
        Shape({"compare": [EXISTS] * 8, "success": [FLAG]}),
        Shape({"success": [FLAG, *[{"request_txn": {"compare": [EXISTS] * 64}}] * 63]}, "INVALID_FIELD", as_json=False),
        Shape(nested(2, 42, {"success": [{"request_delete_range": {"key": b"shop/none"}}] * 3})),
        Shape(nested(3, 32, {"success": [{"request_range": {"key": b"shop/"}}] * 2}), "TOO_MANY_OPS"),
    ],
    "Session/Stream": [
        Shape({"requests": [{"id": number} for number in range(100_000)], "cancelled": range(300_000)}),
        a_large_result_through_the_sdk,
        stored_results_stay_within_their_share,
    ],
    "Watch/Watch": [
        Shape({"create_request": {"key": LONG, "start_revision": 1, "prev_kv": True}}),
        many_watches_of_one_delete,
    ],
    "Lease/LeaseGrant": [padded(user="shop", TTL=9_000_000_000)],
    "Lease/LeaseKeepAlive": [padded(user="shop", ID=LEASE)],
    "Lease/LeaseTimeToLive": [Shape({"ID": LEASE, "keys": True})],
    "Lease/LeaseLeases": [padded(user="shop")],
    "Lock/Lock": [
        Shape({"name": b"shop/many", "lease": LEASE, "fence": 1 << 40}, "LEASE_EXPIRED"),
        Shape({"name": LONG}, "REQUEST_TOO_LARGE"),
    ],
    "Lock/Unlock": [Shape({"key": LONG})],
    "Election/Campaign": [Shape({"name": b"shop/e", "value": bytes(MIB // 2), "lease": LEASE})],
    "Election/Proclaim": [Shape({"leader": {"key": LONG, "rev": 1}, "value": bytes(MIB // 2)}, "REQUEST_TOO_LARGE")],
    "Election/Leader": [Shape({"name": b"shop/many"}), Shape({"name": b"shop/big"})],
    "Election/Observe": [Shape({"name": b"shop/many"})],
    "Election/Resign": [Shape({"leader": {"key": LONG[: MIB // 2], "rev": 1}})],
    "Samples/Follow": [
        Shape({"subject": subject, "prefix": b"shop/", "limit": 100}) for subject in ("KEYS", "LOCKS", "LEASES")
    ],
    "Activity/Follow": [padded()],
    "Quota/QuotaSet": [
        as_root(prefix=b"shop/many/", max_keys=1 << 40),
        as_root("INVALID_FIELD", prefix=LONG, max_keys=1),
    ],
    "Usage/Sizes": [Shape(MANY), Shape({**BIG, "folders_from": (1 << 32) - 1}), Shape({"key": LONG})],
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
    "Auth/Authenticate": [Shape({"name": NAME, "password": NAME[: MIB // 2]}, "AUTH_FAILED", user="")],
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
    "Health/Check": [Shape({"service": NAME}, "INVALID_ARGUMENT", user=""), long_queries],
    "Health/Watch": [Shape({"service": NAME}, "INVALID_ARGUMENT", user="")],
    "ServerReflection/ServerReflectionInfo": [Shape({"file_containing_symbol": NAME}, user="")],
    "KV/DeleteRange": [Shape({**BIG, "prev_kv": True}, as_json=False)],
    "Lease/LeaseRevoke": [Shape({"ID": LEASE}, as_json=False)],
    "KV/Compact": [lambda site, name: site.root.compact(site.root.put("last", "").revision, physical=True)],
}


def test_every_rpc_and_route_has_a_row() -> None:
    assert sorted(WORST) == sorted(METHODS)
    assert {route.grpc_path.rpartition(".")[2] for route in ROUTES.values()} <= set(WORST)


@contextlib.contextmanager
def filled_site() -> Iterator[Site]:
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
        address, options = cluster.endpoint("n1"), [("grpc.max_receive_message_length", -1)]
        with (
            raftkv.Client(address, user="root", password="secret", timeout=120) as root,
            grpc.insecure_channel(address, options) as channel,
        ):
            site = Site(cluster, root, channel, address, {})
            for name in ("root", "shop"):
                login = auth_pb2.AuthenticateRequest(name=name, password="secret").SerializeToString()
                site.tokens[name] = auth_pb2.AuthenticateResponse.FromString(
                    *site.call("Auth/Authenticate", login, user="")
                ).token
            yield site


@pytest.mark.integration
@pytest.mark.timeout(600)
@pytest.mark.full
@pytest.mark.alone
def test_the_worst_requests_stop_no_node_and_cost_nobody_a_lock() -> None:
    with (
        filled_site() as site,
        raftkv.Client(site.cluster.endpoints, user="root", password="secret", timeout=60) as other,
        other.lock("job", ttl=3) as lock,
    ):
        for name, shapes in WORST.items():
            for number, shape in enumerate(shapes):
                try:
                    shape(site, name)
                    assert not lock.lost.is_set()
                except Exception as error:
                    error.add_note(f"in shape {number} of {name}")
                    raise
        assert other.range("shop/many/", prefix=True, count_only=True).count == 0
        lock.release()
        site.root.put("shop/big/0", bytes(1_000_000))
        stored_results_stay_within_their_share(site, "Session/Stream", per_entry=100)  # must still stop no node
        assert all(row.applied for row in site.cluster.status(timeout_s=30))
