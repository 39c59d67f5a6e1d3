"""Tests the JSON gateway, with the same expectations of etcd and of raftkv.

The tests run on three real raftkv nodes, and again on etcd 3.4 and 3.5. They share that cluster, and each test keeps
its keys under its own `prefix`. `post(node, route, **fields)` calls /v3/ROUTE, asserts the status 200, and returns the
parsed answer. `ask` returns the status and the body of any request, which is a POST if it has a body. `opened` gives a
streaming response, and `result` reads its next message.

The gateway encodes bytes in base64 and 64-bit numbers as strings, and omits fields that have their default value.
Debian builds etcd 3.5 with version 2 of grpc-gateway, which has other errors. raftkv follows 3.4.
"""

import base64
import hashlib
import json

import pytest

from tests.compat.gateway import ask, b64, opened, post, result
from tests.support.waiting import until

pytestmark = pytest.mark.integration


@pytest.fixture
def node(raftkv_or_etcd):
    """The client address of one member."""
    return raftkv_or_etcd.endpoints[0]


def test_version_and_health(node):
    status, version = ask(node, "/version")
    assert status == 200
    assert all(len([int(part) for part in version[name].split(".")]) == 3 for name in ("etcdserver", "etcdcluster"))
    until(lambda: ask(node, "/health")[1]["health"] == "true")


def test_keys(node, prefix):
    key = b64(prefix)
    # An unknown field and a null are ignored.
    header = post(node, "kv/put", key=key, value=b64("one"), unknown=[1], lease=None)["header"]
    assert set(header) == {"cluster_id", "member_id", "revision", "raft_term"}
    revision = header["revision"]
    stored = {"key": key, "create_revision": revision, "mod_revision": revision, "version": "1", "value": b64("one")}
    # The older path /v3beta works too, and a revision may be a JSON number.
    status, found = ask(node, "/v3beta/kv/range", {"key": key, "revision": int(revision), "sort_order": "DESCEND"})
    assert status == 200
    assert found["kvs"] == [stored]
    assert found["count"] == "1"
    # An enum may be a name or a number, and a field's name may be in camelCase.
    compare = [{"key": key, "target": "MOD", "result": 0, "mod_revision": revision}]
    done = post(node, "kv/txn", compare=compare, success=[{"requestPut": {"key": key, "prevKv": True}}])
    assert done["responses"][0]["response_put"]["prev_kv"] == stored
    # The put has changed the revision, so the comparison fails now.
    assert "succeeded" not in post(node, "kv/txn", compare=compare)
    assert post(node, "kv/deleterange", key=key)["deleted"] == "1"
    assert set(post(node, "kv/range", key=key)) == {"header"}


def test_a_large_value_as_the_program_base64_writes_it(raftkv_or_etcd, node, prefix):
    """The program `base64` breaks its output into lines. The gateway accepts that, except in etcd 3.5."""
    value = bytes(range(256)) * 4000
    encode = base64.b64encode if raftkv_or_etcd.kind == "etcd-3.5" else base64.encodebytes
    post(node, "kv/put", key=b64(prefix), value=encode(value).decode())
    assert base64.b64decode(post(node, "kv/range", key=b64(prefix))["kvs"][0]["value"]) == value
    post(node, "kv/deleterange", key=b64(prefix))


def test_leases(node, prefix):
    lease = post(node, "lease/grant", TTL=60)["ID"]
    post(node, "kv/put", key=b64(prefix), lease=lease)
    # A body with two requests gets two responses.
    with opened(node, "/v3/lease/keepalive", json.dumps({"ID": lease}) * 2) as stream:
        assert [json.loads(line)["result"]["TTL"] for line in stream] == ["60", "60"]
    assert post(node, "kv/lease/timetolive", ID=lease, keys=True)["keys"] == [b64(prefix)]
    assert {"ID": lease} in post(node, "lease/leases")["leases"]
    post(node, "lease/revoke", ID=lease)
    # A revoked lease has the TTL 0, which is omitted. A stream without requests has no responses.
    assert "TTL" not in post(node, "lease/keepalive", ID=lease)["result"]
    assert ask(node, "/v3/lease/keepalive", "") == (200, "")


def test_a_watch_goes_on_after_its_request(node, prefix):
    with opened(node, "/v3/watch", {"create_request": {"key": b64(prefix)}}) as stream:
        assert stream.chunked
        assert result(stream)["created"]
        for value in ("small", "large" * 20_000):
            post(node, "kv/put", key=b64(prefix), value=b64(value))
            assert result(stream)["events"][0]["kv"]["value"] == b64(value)
        post(node, "kv/deleterange", key=b64(prefix))
        assert result(stream)["events"][0]["type"] == "DELETE"


def test_locks_and_elections(node, prefix):
    lease = post(node, "lease/grant", TTL=60)["ID"]
    name = b64(prefix)
    post(node, "lock/unlock", key=post(node, "lock/lock", name=name, lease=lease)["key"])
    leader = post(node, "election/campaign", name=name, lease=lease, value=b64("one"))["leader"]
    with opened(node, "/v3/election/observe", {"name": name}) as stream:
        assert result(stream)["kv"]["value"] == b64("one")
        post(node, "election/proclaim", leader=leader, value=b64("two"))
        assert result(stream)["kv"]["value"] == b64("two")
    assert post(node, "election/leader", name=name)["kv"]["key"] == leader["key"]
    post(node, "election/resign", leader=leader)
    assert ask(node, "/v3/election/leader", {"name": name})[1]["message"] == "election: no leader"
    post(node, "lease/revoke", ID=lease)


def test_members_status_and_snapshot(node):
    members = post(node, "cluster/member/list")["members"]
    assert [f"http://{node}"] in [member["clientURLs"] for member in members]
    assert post(node, "maintenance/status")["header"]["member_id"] in [member["ID"] for member in members]
    with opened(node, "/v3/maintenance/snapshot", "") as stream:
        whole = b"".join(base64.b64decode(json.loads(line)["result"]["blob"]) for line in stream)
    # As in etcd, a snapshot ends with its SHA-256, and has the magic number of a bbolt file.
    assert hashlib.sha256(whole[:-32]).digest() == whole[-32:]
    assert whole[16:20] == b"\xed\xda\x0c\xed"


# Each case has the route, the body, the HTTP status, the gRPC code, and the start of the message.
REFUSALS = {
    "cut short": ("kv/put", "{", 400, 3, "unexpected EOF"),
    "no JSON": ("kv/put", "key=a", 400, 3, "invalid"),
    "no body": ("kv/put", "", 400, 3, "etcdserver: key is not provided"),
    "null": ("kv/put", "null", 400, 3, "etcdserver: key is not provided"),
    "array": ("kv/put", "[]", 400, 3, ""),
    "base64": ("kv/put", {"key": "YQ!="}, 400, 3, "illegal base64 data at input byte 2"),
    "number for bytes": ("kv/put", {"key": 1}, 400, 3, ""),
    "out of range": ("kv/put", {"key": "YQ==", "lease": str(1 << 63)}, 400, 3, ""),
    "fraction": ("kv/put", {"key": "YQ==", "lease": 1.5}, 400, 3, ""),
    "text for bool": ("kv/put", {"key": "YQ==", "prev_kv": "true"}, 400, 3, ""),
    "enum": ("kv/range", {"key": "YQ==", "sort_order": "UP"}, 400, 3, ""),
    "lease": ("kv/put", {"key": "YQ==", "lease": 987654}, 404, 5, "etcdserver: requested lease not found"),
    "future": ("kv/compaction", {"revision": 1 << 50}, 400, 11, "etcdserver: mvcc: required revision is a future"),
    # The first value exceeds the limit for a request, and the other two exceed the limit for a gRPC message.
    "large": ("kv/put", {"key": "YQ==", "value": "A" * 2_400_000}, 400, 3, "etcdserver: request is too large"),
    "larger": ("kv/put", {"key": "YQ==", "value": "A" * 4_000_000}, 429, 8, "grpc: received message larger than max"),
    "huge": ("kv/put", {"key": "YQ==", "value": "A" * 9_000_000}, 429, 8, "grpc: received message larger than max"),
    "stream": ("election/observe", "{", 400, 3, "unexpected EOF"),
}


@pytest.mark.parametrize("case", REFUSALS)
def test_bad_requests(raftkv_or_etcd, node, case):
    route, body, status, code, text = REFUSALS[case]
    got, answer = ask(node, f"/v3/{route}", body)
    # etcd 3.5 ignores an unknown enum name.
    if (raftkv_or_etcd.kind, case) == ("etcd-3.5", "enum"):
        assert got == 200
        return
    assert got == status
    assert answer["code"] == code
    # The JSON parser of etcd 3.5 has other messages, and its errors lack the field "error".
    if raftkv_or_etcd.kind == "etcd-3.5":
        is_from_parser = case == "null" or not text.startswith(("etcdserver", "grpc"))
        assert is_from_parser or answer["message"].startswith(text)
        assert "error" not in answer
        return
    assert answer["error"] == answer["message"]
    assert answer["message"].startswith(text)


def test_unknown_routes_and_methods(raftkv_or_etcd, node):
    assert ask(node, "/nothing") == (404, "404 page not found\n")
    if raftkv_or_etcd.kind == "etcd-3.5":
        assert ask(node, "/v3/nothing", {}) == (404, {"code": 5, "message": "Not Found"})
        assert ask(node, "/v3/kv/put") == (501, {"code": 12, "message": "Method Not Allowed"})
    else:
        assert ask(node, "/v3/nothing", {}) == (404, "Not Found\n")
        assert ask(node, "/v3/kv/put") == (405, "Method Not Allowed\n")
    assert ask(node, "/health", {}) == (405, "Method Not Allowed\n")
    assert ask(node, "/version", method="HEAD") == (405, "")
