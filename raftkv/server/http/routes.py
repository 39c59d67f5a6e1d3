"""Maps the URL paths of the JSON gateway to gRPC methods. The paths are the same as in etcd."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from google.protobuf.descriptor import FileDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from raftkv._pb import auth_pb2, cluster_pb2, election_pb2, kv_pb2, lease_pb2, lock_pb2, maintenance_pb2, watch_pb2

# Every path of the gateway starts with one of these prefixes.
PREFIXES: Final = ("/v3/", "/v3beta/")


@dataclass(frozen=True, slots=True)
class GatewayRoute:
    """The gRPC method that serves one gateway path."""

    grpc_path: str
    request: type[Message]
    response: type[Message]
    client_streaming: bool
    server_streaming: bool
    # True if the method can block indefinitely, as Watch and Lock can.
    may_wait_forever: bool


def _routes(proto_file: FileDescriptor, path_prefix: str, method_by_suffix: dict[str, str]) -> dict[str, GatewayRoute]:
    """Return the routes of the service in `proto_file`. Each key is `path_prefix` plus a suffix."""
    (service,) = proto_file.services_by_name.values()
    return {
        path_prefix + suffix: GatewayRoute(
            grpc_path=f"/{service.full_name}/{name}",
            request=GetMessageClass((method := service.methods_by_name[name]).input_type),
            response=GetMessageClass(method.output_type),
            client_streaming=method.client_streaming,
            server_streaming=method.server_streaming,
            may_wait_forever=name in ("Watch", "Lock", "Campaign", "Observe"),
        )
        for suffix, name in method_by_suffix.items()
    }


def _methods_by_suffix(method_prefix: str, *words: str) -> dict[str, str]:
    """Return method names by path suffix. For example, ("Lease", "Grant") gives {"grant": "LeaseGrant"}."""
    return {word.lower(): method_prefix + word for word in words}


# The path suffixes of these user and role methods cannot be derived from the method names.
_USER_METHODS: Final = {"changepw": "UserChangePassword", "grant": "UserGrantRole", "revoke": "UserRevokeRole"}
_ROLE_METHODS: Final = {"grant": "RoleGrantPermission", "revoke": "RoleRevokePermission"}
_MAINTENANCE_METHODS: Final = _methods_by_suffix(
    "", "Alarm", "Status", "Defragment", "Hash", "HashKV", "Snapshot", "Downgrade"
)

ROUTES: Final = {
    **_routes(
        kv_pb2.DESCRIPTOR,
        "kv/",
        _methods_by_suffix("", "Range", "Put", "DeleteRange", "Txn") | {"compaction": "Compact"},
    ),
    **_routes(watch_pb2.DESCRIPTOR, "", _methods_by_suffix("", "Watch")),
    **_routes(
        lease_pb2.DESCRIPTOR,
        "lease/",
        _methods_by_suffix("Lease", "Grant", "Revoke", "KeepAlive", "TimeToLive", "Leases"),
    ),
    **_routes(lease_pb2.DESCRIPTOR, "kv/lease/", _methods_by_suffix("Lease", "Revoke", "TimeToLive", "Leases")),
    **_routes(
        cluster_pb2.DESCRIPTOR,
        "cluster/member/",
        _methods_by_suffix("Member", "Add", "Remove", "Update", "List", "Promote"),
    ),
    **_routes(maintenance_pb2.DESCRIPTOR, "maintenance/", _MAINTENANCE_METHODS | {"transfer-leadership": "MoveLeader"}),
    **_routes(
        auth_pb2.DESCRIPTOR,
        "auth/",
        _methods_by_suffix("Auth", "Enable", "Disable", "Status") | _methods_by_suffix("", "Authenticate"),
    ),
    **_routes(
        auth_pb2.DESCRIPTOR, "auth/user/", _methods_by_suffix("User", "Add", "Get", "List", "Delete") | _USER_METHODS
    ),
    **_routes(
        auth_pb2.DESCRIPTOR, "auth/role/", _methods_by_suffix("Role", "Add", "Get", "List", "Delete") | _ROLE_METHODS
    ),
    **_routes(lock_pb2.DESCRIPTOR, "lock/", _methods_by_suffix("", "Lock", "Unlock")),
    **_routes(
        election_pb2.DESCRIPTOR,
        "election/",
        _methods_by_suffix("", "Campaign", "Proclaim", "Leader", "Observe", "Resign"),
    ),
}
"""All routes, keyed by the path after "/v3/" or "/v3beta/"."""
