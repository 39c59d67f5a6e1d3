"""Sends the same random requests to a real etcd and to the state machine; all fields of the responses must be equal."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from raftkv._pb import kv_pb2
from raftkv.state import validate
from raftkv.state.results import Refusal, RefusalCode
from tests.support.clusters import running_cluster
from tests.unit.state.driver import Driver
from tests.unit.state.ops import Chooser, Ops

pytestmark = pytest.mark.system

METHODS: dict[type, tuple[str, Any]] = {
    kv_pb2.RangeRequest: ("Range", kv_pb2.RangeResponse),
    kv_pb2.PutRequest: ("Put", kv_pb2.PutResponse),
    kv_pb2.DeleteRangeRequest: ("DeleteRange", kv_pb2.DeleteRangeResponse),
    kv_pb2.TxnRequest: ("Txn", kv_pb2.TxnResponse),
    kv_pb2.CompactionRequest: ("Compact", kv_pb2.CompactionResponse),
}
CHECKS: dict[type, Any] = {
    kv_pb2.RangeRequest: validate.check_range,
    kv_pb2.PutRequest: validate.check_put,
    kv_pb2.DeleteRangeRequest: validate.check_delete,
    kv_pb2.TxnRequest: validate.check_txn,
    kv_pb2.CompactionRequest: lambda _: None,  # only the state can refuse it
}
TEXTS = {
    RefusalCode.KEY_NOT_FOUND: "etcdserver: key not found",
    RefusalCode.COMPACTED: "etcdserver: mvcc: required revision has been compacted",
    RefusalCode.FUTURE_REVISION: "etcdserver: mvcc: required revision is a future revision",
    RefusalCode.LEASE_NOT_FOUND: "etcdserver: requested lease not found",
}


class Etcd:
    """A real etcd, called with our own messages."""

    def __init__(self, channel: grpc.Channel) -> None:
        self._channel = channel

    def call(self, request: Any) -> Any:
        name, response_type = METHODS[type(request)]
        method = self._channel.unary_unary(
            f"/etcdserverpb.KV/{name}",
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=response_type.FromString,
        )
        try:
            response = method(request, timeout=10)
        except grpc.RpcError as error:
            return str(error.details())
        for field in ("cluster_id", "member_id", "raft_term"):
            response.header.ClearField(field)
        return response


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[Etcd]:
    with running_cluster("etcd", tmp_path / "etcd", 1) as cluster, grpc.insecure_channel(cluster.leader()) as channel:
        yield Etcd(channel)


def ours(driver: Driver, request: Any) -> Any:
    try:
        CHECKS[type(request)](request)
    except validate.InvalidRequest as invalid:
        return invalid.text
    result = driver.call(request)
    return TEXTS[result.code] if isinstance(result, Refusal) else result


def stops_etcd(request: kv_pb2.TxnRequest) -> bool:
    """Whether the request may make etcd panic, because it deletes a key and then puts it with its old value."""
    text = str(request)
    return "request_delete_range" in text and ("ignore_value" in text or "ignore_lease" in text)


@pytest.mark.parametrize("seed", range(3))
def test_same_answers_as_etcd(etcd: Etcd, seed: int) -> None:
    driver = Driver()
    ops = Ops(Chooser(seed))
    for step in range(1500):
        ops.revision = driver.machine.revision
        ops.compact_revision = driver.machine.compact_revision
        request = ops.request()
        if isinstance(request, kv_pb2.TxnRequest) and stops_etcd(request):
            continue
        expected = etcd.call(request)
        actual = ours(driver, request)
        assert actual == expected, f"seed {seed} step {step}: {request}\nours: {actual}\netcd: {expected}"
        if step % 7 == 0:
            driver.machine.sweep(5)
