"""The RPCs that the client calls.

Paths that begin with /etcdserverpb are etcd's API. Paths that begin with /raftkv.v1 exist only in raftkv.

The messages are wire-compatible with etcd's, but are defined in the protobuf package raftkv.v1. This avoids name
clashes with an etcd client library in the same process.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, Generic, Protocol, TypeVar

from google.protobuf.message import Message

from raftkv._pb import (
    auth_pb2,
    cluster_pb2,
    common_pb2,
    kv_pb2,
    lease_pb2,
    lock_pb2,
    maintenance_pb2,
    quota_pb2,
    session_pb2,
    watch_pb2,
)


class ResponseWithHeader(Protocol):
    """Any response to a unary or server-streaming call. All such responses have a header."""

    @property
    def header(self) -> common_pb2.ResponseHeader:
        """Which member answered, and in which term."""


RequestT = TypeVar("RequestT", bound=Message)
# A response in a bidirectional stream. Such a response may lack a header.
StreamedT = TypeVar("StreamedT", bound=Message)
ResponseT = TypeVar("ResponseT", bound=ResponseWithHeader)


@dataclass(frozen=True, slots=True, eq=False)
class Method(Generic[RequestT, ResponseT]):
    """One unary (or server-streaming) RPC."""

    path: str
    serialize: Callable[[RequestT], bytes]
    parse: Callable[[bytes], ResponseT]

    @property
    def name(self) -> str:
        """The last part of `path`, such as `Put`."""
        return self.path.rpartition("/")[2]


@dataclass(frozen=True, slots=True, eq=False)
class StreamMethod(Generic[RequestT, StreamedT]):
    """One bidirectional streaming RPC."""

    path: str
    serialize: Callable[[RequestT], bytes]
    parse: Callable[[bytes], StreamedT]


def _kv(name: str) -> str:
    return f"/etcdserverpb.KV/{name}"


def _maintenance(name: str) -> str:
    return f"/etcdserverpb.Maintenance/{name}"


def _auth(name: str) -> str:
    return f"/etcdserverpb.Auth/{name}"


def _lease(name: str) -> str:
    return f"/etcdserverpb.Lease/{name}"


RANGE: Final = Method(_kv("Range"), kv_pb2.RangeRequest.SerializeToString, kv_pb2.RangeResponse.FromString)
PUT: Final = Method(_kv("Put"), kv_pb2.PutRequest.SerializeToString, kv_pb2.PutResponse.FromString)
DELETE_RANGE: Final = Method(
    _kv("DeleteRange"), kv_pb2.DeleteRangeRequest.SerializeToString, kv_pb2.DeleteRangeResponse.FromString
)
TXN: Final = Method(_kv("Txn"), kv_pb2.TxnRequest.SerializeToString, kv_pb2.TxnResponse.FromString)
COMPACT: Final = Method(
    _kv("Compact"), kv_pb2.CompactionRequest.SerializeToString, kv_pb2.CompactionResponse.FromString
)
MEMBER_LIST: Final = Method(
    "/etcdserverpb.Cluster/MemberList",
    cluster_pb2.MemberListRequest.SerializeToString,
    cluster_pb2.MemberListResponse.FromString,
)
MEMBER_ADD: Final = Method(
    "/etcdserverpb.Cluster/MemberAdd",
    cluster_pb2.MemberAddRequest.SerializeToString,
    cluster_pb2.MemberAddResponse.FromString,
)
MEMBER_REMOVE: Final = Method(
    "/etcdserverpb.Cluster/MemberRemove",
    cluster_pb2.MemberRemoveRequest.SerializeToString,
    cluster_pb2.MemberRemoveResponse.FromString,
)
MEMBER_UPDATE: Final = Method(
    "/etcdserverpb.Cluster/MemberUpdate",
    cluster_pb2.MemberUpdateRequest.SerializeToString,
    cluster_pb2.MemberUpdateResponse.FromString,
)
MEMBER_PROMOTE: Final = Method(
    "/etcdserverpb.Cluster/MemberPromote",
    cluster_pb2.MemberPromoteRequest.SerializeToString,
    cluster_pb2.MemberPromoteResponse.FromString,
)
# Readmits a member whose disk was replaced.
MEMBER_REPLACE: Final = Method(
    "/raftkv.v1.Cluster/MemberReplace",
    cluster_pb2.MemberReplaceRequest.SerializeToString,
    cluster_pb2.MemberReplaceResponse.FromString,
)
STATUS: Final = Method(
    _maintenance("Status"), maintenance_pb2.StatusRequest.SerializeToString, maintenance_pb2.StatusResponse.FromString
)
ALARM: Final = Method(
    _maintenance("Alarm"), maintenance_pb2.AlarmRequest.SerializeToString, maintenance_pb2.AlarmResponse.FromString
)
DEFRAGMENT: Final = Method(
    _maintenance("Defragment"),
    maintenance_pb2.DefragmentRequest.SerializeToString,
    maintenance_pb2.DefragmentResponse.FromString,
)
HASH_KV: Final = Method(
    _maintenance("HashKV"), maintenance_pb2.HashKVRequest.SerializeToString, maintenance_pb2.HashKVResponse.FromString
)
MOVE_LEADER: Final = Method(
    _maintenance("MoveLeader"),
    maintenance_pb2.MoveLeaderRequest.SerializeToString,
    maintenance_pb2.MoveLeaderResponse.FromString,
)
SNAPSHOT: Final = Method(
    _maintenance("Snapshot"),
    maintenance_pb2.SnapshotRequest.SerializeToString,
    maintenance_pb2.SnapshotResponse.FromString,
)
CONFIRM_SNAPSHOT: Final = Method(
    "/raftkv.v1.Maintenance/ConfirmSnapshot",
    maintenance_pb2.ConfirmSnapshotRequest.SerializeToString,
    maintenance_pb2.ConfirmSnapshotResponse.FromString,
)
LEASE_GRANT: Final = Method(
    _lease("LeaseGrant"), lease_pb2.LeaseGrantRequest.SerializeToString, lease_pb2.LeaseGrantResponse.FromString
)
LEASE_REVOKE: Final = Method(
    _lease("LeaseRevoke"), lease_pb2.LeaseRevokeRequest.SerializeToString, lease_pb2.LeaseRevokeResponse.FromString
)
LEASE_KEEP_ALIVE: Final[StreamMethod[lease_pb2.LeaseKeepAliveRequest, lease_pb2.LeaseKeepAliveResponse]] = StreamMethod(
    _lease("LeaseKeepAlive"),
    lease_pb2.LeaseKeepAliveRequest.SerializeToString,
    lease_pb2.LeaseKeepAliveResponse.FromString,
)
LEASE_TIME_TO_LIVE: Final = Method(
    _lease("LeaseTimeToLive"),
    lease_pb2.LeaseTimeToLiveRequest.SerializeToString,
    lease_pb2.LeaseTimeToLiveResponse.FromString,
)
LEASE_LEASES: Final = Method(
    _lease("LeaseLeases"), lease_pb2.LeaseLeasesRequest.SerializeToString, lease_pb2.LeaseLeasesResponse.FromString
)
WATCH: Final[StreamMethod[watch_pb2.WatchRequest, watch_pb2.WatchResponse]] = StreamMethod(
    "/etcdserverpb.Watch/Watch", watch_pb2.WatchRequest.SerializeToString, watch_pb2.WatchResponse.FromString
)
LOCK: Final = Method("/raftkv.v1.Lock/Lock", lock_pb2.LockRequest.SerializeToString, lock_pb2.LockResponse.FromString)
# Carries many requests of one client, such as puts, in batches over a single stream.
# The service is named after *sessions*, in which the cluster recognizes a client's retried writes.
SESSION_STREAM: Final[StreamMethod[session_pb2.SessionRequests, session_pb2.SessionResponses]] = StreamMethod(
    "/raftkv.v1.Session/Stream",
    session_pb2.SessionRequests.SerializeToString,
    session_pb2.SessionResponses.FromString,
)
AUTHENTICATE: Final = Method(
    _auth("Authenticate"), auth_pb2.AuthenticateRequest.SerializeToString, auth_pb2.AuthenticateResponse.FromString
)
AUTH_ENABLE: Final = Method(
    _auth("AuthEnable"), auth_pb2.AuthEnableRequest.SerializeToString, auth_pb2.AuthEnableResponse.FromString
)
AUTH_DISABLE: Final = Method(
    _auth("AuthDisable"), auth_pb2.AuthDisableRequest.SerializeToString, auth_pb2.AuthDisableResponse.FromString
)
AUTH_STATUS: Final = Method(
    _auth("AuthStatus"), auth_pb2.AuthStatusRequest.SerializeToString, auth_pb2.AuthStatusResponse.FromString
)
USER_ADD: Final = Method(
    _auth("UserAdd"), auth_pb2.AuthUserAddRequest.SerializeToString, auth_pb2.AuthUserAddResponse.FromString
)
USER_GET: Final = Method(
    _auth("UserGet"), auth_pb2.AuthUserGetRequest.SerializeToString, auth_pb2.AuthUserGetResponse.FromString
)
USER_LIST: Final = Method(
    _auth("UserList"), auth_pb2.AuthUserListRequest.SerializeToString, auth_pb2.AuthUserListResponse.FromString
)
USER_DELETE: Final = Method(
    _auth("UserDelete"), auth_pb2.AuthUserDeleteRequest.SerializeToString, auth_pb2.AuthUserDeleteResponse.FromString
)
USER_CHANGE_PASSWORD: Final = Method(
    _auth("UserChangePassword"),
    auth_pb2.AuthUserChangePasswordRequest.SerializeToString,
    auth_pb2.AuthUserChangePasswordResponse.FromString,
)
USER_GRANT_ROLE: Final = Method(
    _auth("UserGrantRole"),
    auth_pb2.AuthUserGrantRoleRequest.SerializeToString,
    auth_pb2.AuthUserGrantRoleResponse.FromString,
)
USER_REVOKE_ROLE: Final = Method(
    _auth("UserRevokeRole"),
    auth_pb2.AuthUserRevokeRoleRequest.SerializeToString,
    auth_pb2.AuthUserRevokeRoleResponse.FromString,
)
ROLE_ADD: Final = Method(
    _auth("RoleAdd"), auth_pb2.AuthRoleAddRequest.SerializeToString, auth_pb2.AuthRoleAddResponse.FromString
)
ROLE_GET: Final = Method(
    _auth("RoleGet"), auth_pb2.AuthRoleGetRequest.SerializeToString, auth_pb2.AuthRoleGetResponse.FromString
)
ROLE_LIST: Final = Method(
    _auth("RoleList"), auth_pb2.AuthRoleListRequest.SerializeToString, auth_pb2.AuthRoleListResponse.FromString
)
ROLE_DELETE: Final = Method(
    _auth("RoleDelete"), auth_pb2.AuthRoleDeleteRequest.SerializeToString, auth_pb2.AuthRoleDeleteResponse.FromString
)
ROLE_GRANT_PERMISSION: Final = Method(
    _auth("RoleGrantPermission"),
    auth_pb2.AuthRoleGrantPermissionRequest.SerializeToString,
    auth_pb2.AuthRoleGrantPermissionResponse.FromString,
)
ROLE_REVOKE_PERMISSION: Final = Method(
    _auth("RoleRevokePermission"),
    auth_pb2.AuthRoleRevokePermissionRequest.SerializeToString,
    auth_pb2.AuthRoleRevokePermissionResponse.FromString,
)
QUOTA_SET: Final = Method(
    "/raftkv.v1.Quota/QuotaSet", quota_pb2.QuotaSetRequest.SerializeToString, quota_pb2.QuotaSetResponse.FromString
)
QUOTA_DELETE: Final = Method(
    "/raftkv.v1.Quota/QuotaDelete",
    quota_pb2.QuotaDeleteRequest.SerializeToString,
    quota_pb2.QuotaDeleteResponse.FromString,
)
QUOTA_LIST: Final = Method(
    "/raftkv.v1.Quota/QuotaList", quota_pb2.QuotaListRequest.SerializeToString, quota_pb2.QuotaListResponse.FromString
)
