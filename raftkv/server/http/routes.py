"""The paths of the JSON gateway, and the gRPC method behind each. They are etcd's."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from google.protobuf.descriptor import FileDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from raftkv._pb import auth_pb2, cluster_pb2, election_pb2, kv_pb2, lease_pb2, lock_pb2, maintenance_pb2, watch_pb2

PREFIXES: Final = ("/v3/", "/v3beta/")


@dataclass(frozen=True, slots=True)
class Route:
    """One method."""

    grpc_path: str
    request: type[Message]
    response: type[Message]
    takes_stream: bool
    gives_stream: bool
    may_wait_for_ever: bool


def _routes(file: FileDescriptor, prefix: str, names: dict[str, str]) -> dict[str, Route]:
    """The routes to the service of one .proto file; `names` has the method for the end of each path."""
    (service,) = file.services_by_name.values()
    return {
        prefix + end: Route(
            f"/{service.full_name}/{name}",
            GetMessageClass((method := service.methods_by_name[name]).input_type),
            GetMessageClass(method.output_type),
            method.client_streaming,
            method.server_streaming,
            name in ("Watch", "Lock", "Campaign", "Observe"),
        )
        for end, name in names.items()
    }


def _named(prefix: str, *words: str) -> dict[str, str]:
    """Paths that end with the last words of their method's name, in small letters."""
    return {word.lower(): prefix + word for word in words}


_USERS: Final = {"changepw": "UserChangePassword", "grant": "UserGrantRole", "revoke": "UserRevokeRole"}
_ROLES: Final = {"grant": "RoleGrantPermission", "revoke": "RoleRevokePermission"}
_MAINTENANCE: Final = _named("", "Alarm", "Status", "Defragment", "Hash", "HashKV", "Snapshot", "Downgrade")

ROUTES: Final = {
    **_routes(kv_pb2.DESCRIPTOR, "kv/", _named("", "Range", "Put", "DeleteRange", "Txn") | {"compaction": "Compact"}),
    **_routes(watch_pb2.DESCRIPTOR, "", _named("", "Watch")),
    **_routes(lease_pb2.DESCRIPTOR, "lease/", _named("Lease", "Grant", "Revoke", "KeepAlive", "TimeToLive", "Leases")),
    **_routes(lease_pb2.DESCRIPTOR, "kv/lease/", _named("Lease", "Revoke", "TimeToLive", "Leases")),
    **_routes(
        cluster_pb2.DESCRIPTOR, "cluster/member/", _named("Member", "Add", "Remove", "Update", "List", "Promote")
    ),
    **_routes(maintenance_pb2.DESCRIPTOR, "maintenance/", _MAINTENANCE | {"transfer-leadership": "MoveLeader"}),
    **_routes(auth_pb2.DESCRIPTOR, "auth/", _named("Auth", "Enable", "Disable", "Status") | _named("", "Authenticate")),
    **_routes(auth_pb2.DESCRIPTOR, "auth/user/", _named("User", "Add", "Get", "List", "Delete") | _USERS),
    **_routes(auth_pb2.DESCRIPTOR, "auth/role/", _named("Role", "Add", "Get", "List", "Delete") | _ROLES),
    **_routes(lock_pb2.DESCRIPTOR, "lock/", _named("", "Lock", "Unlock")),
    **_routes(election_pb2.DESCRIPTOR, "election/", _named("", "Campaign", "Proclaim", "Leader", "Observe", "Resign")),
}
"""By the path without its prefix."""
