"""The gRPC health service reports each service's own health, and its watchers do not delay a stop.

`served` is one real, healthy node with a grpcio channel, and `failure` returns the error of a call. The tests hand the
health service the node's reasons for not serving directly. Any reason makes KV and Cluster NOT_SERVING. Maintenance and
the name "", which stands for the whole process, serve until the node stops.
"""

from __future__ import annotations

import asyncio
from typing import Any
from unittest import mock

import grpc
import pytest
from google.protobuf import descriptor_pool
from google.protobuf.struct_pb2 import Struct
from grpc_health.v1 import health_pb2_grpc
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_reflection.v1alpha import reflection
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest, ServerReflectionResponse

from raftkv.server.errors import NoBackup
from tests.support.waiting import eventually
from tests.unit.server.served import Served, failure

SERVING, NOT_SERVING = HealthCheckResponse.SERVING, HealthCheckResponse.NOT_SERVING
NAMES = (
    "",
    "raftkv.v1.KV",
    "etcdserverpb.KV",
    "raftkv.v1.Cluster",
    "raftkv.v1.Maintenance",
    "etcdserverpb.Maintenance",
)


def stub_of(served: Served) -> Any:  # Any: the published stubs know no methods of HealthStub
    return health_pb2_grpc.HealthStub(served.channel)


async def statuses(served: Served) -> dict[str, bool]:
    """Return for each of NAMES whether the service is SERVING."""
    stub = stub_of(served)
    answers = [await stub.Check(HealthCheckRequest(service=name)) for name in NAMES]
    return {name: answer.status == SERVING for name, answer in zip(NAMES, answers, strict=True)}


async def test_every_service_registered_has_a_health(served: Served) -> None:
    for name in served.services.names:
        assert served.parts.health_service.status(name) == SERVING


@pytest.mark.parametrize("reason", ["no leader", "disk stalled", "restoring"])
async def test_a_reason_stops_what_needs_a_healthy_node(served: Served, reason: str) -> None:
    assert all((await statuses(served)).values())
    served.parts.health_service.update(frozenset((reason,)))
    assert {name for name, serves in (await statuses(served)).items() if serves} == {
        "",
        "raftkv.v1.Maintenance",
        "etcdserverpb.Maintenance",
    }
    served.parts.health_service.update(frozenset())
    assert all((await statuses(served)).values())


async def test_stopping_ends_everything_and_cannot_be_taken_back(served: Served) -> None:
    served.parts.health_service.update(frozenset(("stopping", "no leader")))
    served.parts.health_service.update(frozenset())
    assert not any((await statuses(served)).values())


async def test_an_unknown_service_is_not_found_and_can_be_watched(served: Served) -> None:
    stub = stub_of(served)
    error = await failure(stub.Check(HealthCheckRequest(service="nobody")))
    assert error.code() is grpc.StatusCode.NOT_FOUND
    stream = stub.Watch(HealthCheckRequest(service="nobody"))
    assert (await anext(aiter(stream))).status == HealthCheckResponse.SERVICE_UNKNOWN
    stream.cancel()


async def test_watchers_see_changes_also_after_another_has_left(served: Served) -> None:
    stub = stub_of(served)
    leaves, stays = (stub.Watch(HealthCheckRequest(service="raftkv.v1.KV")) for _ in range(2))
    seen = aiter(stays)
    assert (await anext(aiter(leaves))).status == SERVING
    assert (await anext(seen)).status == SERVING
    leaves.cancel()
    await eventually(lambda: served.parts.health_service._watchers.total == 1)
    served.parts.health_service.update(frozenset(("no leader",)))
    assert (await anext(seen)).status == NOT_SERVING
    # A second reason leaves the status as it is, so watchers get no message.
    served.parts.health_service.update(frozenset(("no leader", "disk stalled")))
    served.parts.health_service.update(frozenset())
    assert (await anext(seen)).status == SERVING


async def test_a_stop_tells_watchers_and_waits_for_none(served: Served) -> None:
    stub = stub_of(served)
    stream = stub.Watch(HealthCheckRequest(service="raftkv.v1.KV"))
    seen = aiter(stream)
    await anext(seen)
    served.parts.health_service.update(frozenset(("stopping",)))
    assert (await anext(seen)).status == NOT_SERVING
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await anext(seen)
    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
    assert caught.value.details() == "etcdserver: server stopped"
    # The server would wait 30 s for a stream that was still open.
    async with asyncio.timeout(15):
        await served.parts.client_server.stop(30)


async def test_list_has_the_status_of_every_service(served: Served) -> None:
    def listed(raw: bytes) -> dict[str, int]:
        # A Struct is also a map from strings to messages, and a Value's field 1 is also an enum.
        return {name: value.null_value for name, value in Struct.FromString(raw).fields.items()}

    call = served.channel.unary_unary("/grpc.health.v1.Health/List", response_deserializer=listed)
    statuses = await call(b"")
    assert statuses.keys() >= {"", *served.services.names}
    assert set(statuses.values()) == {SERVING}
    served.parts.health_service.update(frozenset(("no leader",)))
    statuses = await call(b"")
    assert statuses[""] == SERVING
    assert statuses["etcdserverpb.KV"] == NOT_SERVING


@pytest.mark.slow
@pytest.mark.parametrize("request_bytes", [b"", b"\xff"], ids=["empty", "malformed"])
async def test_no_reflected_method_has_an_internal_error(served: Served, request_bytes: bytes) -> None:
    """Every method that reflection lists survives an empty and a malformed request.

    The only allowed INTERNAL error is gRPC's usual one for a request that cannot be parsed.
    """
    served.node.open_backup = mock.Mock(side_effect=NoBackup("a storage in memory has no files"))
    ask = served.channel.stream_stream(f"/{reflection.SERVICE_NAME}/ServerReflectionInfo")
    (answer,) = [each async for each in ask(iter([ServerReflectionRequest(list_services="").SerializeToString()]))]
    paths = ["/grpc.health.v1.Health/List", "/grpc.health.v1.Health/Future"]
    for service in ServerReflectionResponse.FromString(answer).list_services_response.service:
        methods = descriptor_pool.Default().FindServiceByName(service.name).methods
        paths += [f"/{service.name}/{method.name}" for method in methods]
    assert len(paths) > 50
    for path in paths:
        # The timeout ends the methods that would wait for ever.
        call = served.channel.unary_stream(path)(request_bytes, timeout=0.5)
        try:
            await call.read()
        except grpc.aio.AioRpcError as error:
            is_internal = error.code() in (grpc.StatusCode.INTERNAL, grpc.StatusCode.UNKNOWN)
            assert not is_internal or "is not a valid" in (error.details() or ""), path  # noqa: PT017
        call.cancel()
