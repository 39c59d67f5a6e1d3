"""Plain grpcio on etcd's methods: what Python's etcd clients do not let their callers see of the transport."""

from __future__ import annotations

from typing import Any

import grpc
import pytest
from aetcd import rpc
from telling import main, until_input_ends


def watch(channel: grpc.Channel, key: bytes, **options: Any) -> Any:
    """A half-closed stream with one watch, which the server has confirmed."""
    answers = rpc.WatchStub(channel).Watch(iter([rpc.WatchRequest(create_request={"key": key})]), **options)
    assert next(answers).created
    return answers


def status_of(answers: Any) -> grpc.StatusCode:
    with pytest.raises(grpc.RpcError):
        list(answers)
    return answers.code()


def put_and_see(channel: grpc.Channel, key: bytes, value: bytes, **options: Any) -> None:
    answers, kv = watch(channel, key, **options), rpc.KVStub(channel)
    kv.Put(rpc.PutRequest(key=key, value=value), **options)
    assert next(answers).events[0].kv.value == value
    assert kv.DeleteRange(rpc.DeleteRangeRequest(key=key, prev_kv=True), **options).prev_kvs[0].value == value


def cancellation(prefix: str, endpoints: list[str]) -> None:
    with grpc.insecure_channel(endpoints[0]) as channel:
        kept, dropped = watch(channel, prefix.encode()), watch(channel, prefix.encode())
        dropped.cancel()
        assert status_of(dropped) == grpc.StatusCode.CANCELLED
        put_and_see(channel, prefix.encode(), b"still there")
        assert next(kept).events[0].kv.value == b"still there"


def large_messages(prefix: str, endpoints: list[str]) -> None:
    with grpc.insecure_channel(endpoints[0]) as channel:
        refused = rpc.KVStub(channel).Put.future(rpc.PutRequest(key=prefix.encode(), value=bytes(7_000_000)))
        assert refused.code() == grpc.StatusCode.RESOURCE_EXHAUSTED, refused
        put_and_see(channel, prefix.encode(), b"0123456789" * 140_000)


def metadata(prefix: str, endpoints: list[str]) -> None:
    """The headers are longer than a frame, so they take CONTINUATION frames."""
    sent = [("hasleader", "true"), ("trace-bin", b"\x00\xff"), ("baggage", "~" * 20_000)]
    with grpc.insecure_channel(endpoints[0]) as channel:
        put_and_see(channel, prefix.encode(), b"v", metadata=sent)


def shutdown(prefix: str, endpoints: list[str]) -> None:
    """The test stops the only node that the client knows, writes PREFIX at another one, and starts the node again."""
    with grpc.insecure_channel(endpoints[0]) as channel:
        answers = watch(channel, prefix.encode())
        until_input_ends().wait()
        assert status_of(answers) == grpc.StatusCode.UNAVAILABLE, answers
        found = rpc.KVStub(channel).Range(rpc.RangeRequest(key=prefix.encode()), wait_for_ready=True)
        assert found.kvs[0].value == b"meanwhile"


if __name__ == "__main__":
    main({story.__name__: story for story in (cancellation, large_messages, metadata, shutdown)})
