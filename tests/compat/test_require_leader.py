"""Tests the metadata `hasleader`, which Go's clientv3 sends for `WithRequireLeader`, on raftkv and on etcd.

A member without a leader must refuse such a call, and end such a stream. `killable_cluster` is a cluster of three real
nodes whose members a test may kill.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator

import grpc
import pytest

from raftkv._pb import kv_pb2, watch_pb2
from tests.support.clusters import Cluster
from tests.support.waiting import until

pytestmark = pytest.mark.integration

WANTED = (("hasleader", "true"),)
NO_LEADER = (grpc.StatusCode.UNAVAILABLE, "etcdserver: no leader")
ENDS_S = 60.0


def put(channel: grpc.Channel) -> tuple[grpc.StatusCode, str | None]:
    """Put a key with the metadata `hasleader`, and return the status code and the error message."""
    call = channel.unary_unary(
        "/etcdserverpb.KV/Put",
        request_serializer=kv_pb2.PutRequest.SerializeToString,
        response_deserializer=kv_pb2.PutResponse.FromString,
    )
    try:
        call(kv_pb2.PutRequest(key=b"leader"), metadata=WANTED, timeout=ENDS_S)
    except grpc.RpcError as error:
        return error.code(), error.details()  # type: ignore[attr-defined]
    return grpc.StatusCode.OK, None


class Watching:
    """A watch of one key, on a stream with the metadata `hasleader`."""

    def __init__(self, channel: grpc.Channel) -> None:
        self._enough = threading.Event()
        self._call = channel.stream_stream(
            "/etcdserverpb.Watch/Watch",
            request_serializer=watch_pb2.WatchRequest.SerializeToString,
            response_deserializer=watch_pb2.WatchResponse.FromString,
        )(self._requests(), metadata=WANTED, timeout=ENDS_S)

    def _requests(self) -> Iterator[watch_pb2.WatchRequest]:
        yield watch_pb2.WatchRequest(create_request=watch_pb2.WatchCreateRequest(key=b"leader"))
        self._enough.wait()

    def created(self) -> bool:
        return bool(next(self._call).created)

    def end(self) -> tuple[grpc.StatusCode, str]:
        """Wait until the server ends the stream, and return the status code and the error message."""
        try:
            for _ in self._call:
                pass
        except grpc.RpcError:
            pass
        self._enough.set()
        return self._call.code(), self._call.details()


def test_a_member_without_a_leader_says_so(killable_cluster: Cluster) -> None:
    """Two of three members are killed. The survivor ends an open watch, and refuses a new watch and a put."""
    survivor, *others = killable_cluster.followers()
    with grpc.insecure_channel(survivor) as channel:
        assert put(channel)[0] is grpc.StatusCode.OK
        watch = Watching(channel)
        assert watch.created()
        for endpoint in (killable_cluster.leader(), *others):
            killable_cluster.kill(endpoint)
        until(lambda: put(channel) == NO_LEADER)
        assert watch.end() == NO_LEADER
        assert Watching(channel).end() == NO_LEADER
        assert put(channel) == NO_LEADER
