"""Calls a real etcd or raftkv by method name and with a token, without a library that logs in or retries by itself."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from typing import Any

import grpc
from google.protobuf.message_factory import GetMessageClass

from raftkv._pb import (
    auth_pb2,
    cluster_pb2,
    election_pb2,
    kv_pb2,
    lease_pb2,
    lock_pb2,
    maintenance_pb2,
    quota_pb2,
    session_pb2,
    usage_pb2,
    watch_pb2,
)  # fmt: skip
from raftkv.state.layout.keys import prefix_end

METHODS = {
    method.name: method
    for module in (
        auth_pb2, cluster_pb2, election_pb2, kv_pb2, lease_pb2, lock_pb2, maintenance_pb2, quota_pb2, session_pb2,
        usage_pb2, watch_pb2,
    )
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}  # fmt: skip
OURS_ONLY = {"QuotaSet", "QuotaDelete", "QuotaList", "Stream", "MemberReplace", "ConfirmSnapshot", "Sizes", "Largest"}
_PACKAGES = {"Lock": "v3lockpb", "Election": "v3electionpb"}
TIMEOUT_S = 30.0

OK = "ok"
DENIED = "etcdserver: permission denied"
NO_USER = "etcdserver: user name is empty"
BAD_TOKEN = "etcdserver: invalid auth token"


def under(prefix: bytes) -> dict[str, Any]:
    """The fields of a request for all keys with a prefix."""
    return {"key": prefix, "range_end": prefix_end(prefix)}


def password_of(name: str) -> str:
    return f"secret of {name}"


@dataclasses.dataclass(frozen=True)
class Login:
    """One caller at one node."""

    channel: grpc.aio.Channel
    token: str = ""

    def __call__(self, method: str, /, **fields: Any) -> Any:
        """Begin a call. A stream of requests gets none yet."""
        known = METHODS[method]
        service = known.containing_service.name
        package = "raftkv.v1" if method in OURS_ONLY else _PACKAGES.get(service, "etcdserverpb")
        request = GetMessageClass(known.input_type)
        kind = (
            "stream_stream" if known.client_streaming else "unary_stream" if known.server_streaming else "unary_unary"
        )
        begin = getattr(self.channel, kind)(
            f"/{package}.{service}/{method}",
            lambda given: request(**given).SerializeToString(),
            GetMessageClass(known.output_type).FromString,
        )
        metadata = [("token", self.token)] if self.token else []
        return begin(None if known.client_streaming else fields, metadata=metadata, timeout=TIMEOUT_S)

    async def outcome(self, method: str, /, **fields: Any) -> str:
        """Make a call, and return `OK` or the text of the error. The first response of a stream decides."""
        call = self(method, **fields)
        try:
            if METHODS[method].client_streaming:
                with contextlib.suppress(grpc.aio.AioRpcError, asyncio.InvalidStateError):  # `read` has the status
                    await call.write(fields)
            response = await (call.read() if METHODS[method].server_streaming else call)
        except grpc.aio.AioRpcError as error:
            return str(error.details())
        finally:
            call.cancel()
        if method == "Watch" and response.canceled:
            return str(response.cancel_reason.rpartition("desc = ")[2])
        return response.responses[0].error.message or OK if method == "Stream" else OK

    async def log_in(self, name: str) -> Login:
        response = await Login(self.channel)("Authenticate", name=name, password=password_of(name))
        return Login(self.channel, response.token)

    async def add_user(self, name: str, *permissions: dict[str, Any]) -> None:
        """Add a user with a role of the same name."""
        await self("UserAdd", name=name, password=password_of(name), options={})
        await self("RoleAdd", name=name)
        await self("UserGrantRole", user=name, role=name)
        for permission in permissions:
            await self("RoleGrantPermission", name=name, perm={"permType": "READWRITE", **permission})

    async def enable(self) -> Login:
        """Add root, turn authentication on, and log in as root."""
        await self.add_user("root")
        await self("AuthEnable")
        return await self.log_in("root")
