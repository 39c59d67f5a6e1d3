"""gRPC stubs made from a service's descriptor, for tests that call a node without the SDK."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import grpc
from google.protobuf.message_factory import GetMessageClass

from raftkv.rpc.channel import Channel
from raftkv.rpc.limits import Limits


def channel_to(address: str, *, virtual: bool) -> tuple[Any, dict[str, bool]]:
    """Return an asyncio channel, and the options with which a call waits for it to connect.

    In virtual time the channel is raftkv's own, because grpcio cannot run there.
    """
    if virtual:
        return Channel(address, Limits(keepalive_s=3600)), {}
    return grpc.aio.insecure_channel(address), {"wait_for_ready": True}


def stub(module, channel) -> SimpleNamespace:
    """Return the methods of the only service in `module`, for a blocking or an asyncio channel:
    `stub(kv_pb2, channel).Put`.
    """
    (service,) = module.DESCRIPTOR.services_by_name.values()
    methods = {}
    for method in service.methods:
        kind = "_".join("stream" if many else "unary" for many in (method.client_streaming, method.server_streaming))
        methods[method.name] = getattr(channel, kind)(
            f"/{service.full_name}/{method.name}",
            request_serializer=GetMessageClass(method.input_type).SerializeToString,
            response_deserializer=GetMessageClass(method.output_type).FromString,
        )
    return SimpleNamespace(**methods)
