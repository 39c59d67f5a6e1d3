"""The exceptions of python-etcd3, and the translation of the SDK's errors into them."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Final

from raftkv import Closed, Compacted, ConfigError, DeadlineExceeded, InvalidRequest, RaftkvError
from raftkv.rpc.grpc_library import grpc

__all__ = [
    "ConnectionFailedError",
    "ConnectionTimeoutError",
    "Etcd3Exception",
    "InternalServerError",
    "PreconditionFailedError",
    "RevisionCompactedError",
    "WatchTimedOut",
]


class Etcd3Exception(Exception):
    """The base class of python-etcd3's exceptions.

    As in python-etcd3, most requests that the cluster rejects raise `grpc.RpcError` instead.
    """


class WatchTimedOut(Etcd3Exception):
    """No node created the watch in time, or no event came in time."""


class InternalServerError(Etcd3Exception):
    """A node reported an internal error."""


class ConnectionFailedError(Etcd3Exception):
    """No node or no leader was found, or the response to a write was lost."""

    def __str__(self) -> str:
        # The message begins with python-etcd3's text, because programs search for that text.
        return ": ".join(("etcd connection failed", *map(str, self.args)))


class ConnectionTimeoutError(Etcd3Exception):
    """The client's timeout has passed without a response."""

    def __str__(self) -> str:
        return ": ".join(("etcd connection timeout", *map(str, self.args)))


class PreconditionFailedError(Etcd3Exception):
    """The request is not possible in the cluster's current state, for example because a lease ID is already in use."""


class RevisionCompactedError(Etcd3Exception):
    """A watch needs events that were compacted. It can start again at `compacted_revision`."""

    def __init__(self, compacted_revision: int) -> None:
        super().__init__(compacted_revision)
        self.compacted_revision = compacted_revision


class _Refused(grpc.RpcError):
    def __init__(self, code: grpc.StatusCode, details: str) -> None:
        super().__init__(details)
        self._code = code
        self._details = details

    def code(self) -> grpc.StatusCode:
        return self._code

    def details(self) -> str:
        return self._details

    def __reduce__(self) -> tuple[type[_Refused], tuple[grpc.StatusCode, str]]:
        return _Refused, (self._code, self._details)


class _WatchUnreachable(WatchTimedOut, ConnectionFailedError):
    """The error for a watch that could not be created in time.

    It inherits from both classes because python-etcd3 raises `WatchTimedOut` if the node does not respond, and
    `ConnectionFailedError` if the node is down.
    """


class _MembersUnreachable(ConnectionFailedError, grpc.RpcError):
    """The error that `Etcd3Client.members` raises if the cluster is unreachable.

    It is also a `grpc.RpcError`, because python-etcd3 lets gRPC's own errors escape from `members`.
    """

    def code(self) -> grpc.StatusCode:
        return grpc.StatusCode.UNAVAILABLE

    def details(self) -> str:
        return str(self)


# The gRPC status for each of the SDK's error codes. Some of these codes are themselves the names of gRPC statuses.
_STATUS_BY_CODE: Final = {
    **{status.name: status for status in grpc.StatusCode if status.name not in ("CANCELLED", "UNKNOWN")},
    **dict.fromkeys(("COMPACTED", "FUTURE_REVISION"), grpc.StatusCode.OUT_OF_RANGE),
    **dict.fromkeys(("LEASE_NOT_FOUND", "MEMBER_NOT_FOUND"), grpc.StatusCode.NOT_FOUND),
    **dict.fromkeys(("NO_SPACE", "QUOTA_EXCEEDED", "TOO_MANY_REQUESTS"), grpc.StatusCode.RESOURCE_EXHAUSTED),
    **dict.fromkeys(
        ("LEASE_EXISTS", "PEER_URL_EXISTS", "NO_MAJORITY", "TOO_MANY_LEARNERS", "UNHEALTHY"),
        grpc.StatusCode.FAILED_PRECONDITION,
    ),
    **dict.fromkeys(("UNREACHABLE", "NO_LEADER"), grpc.StatusCode.UNAVAILABLE),
    "CORRUPT": grpc.StatusCode.DATA_LOSS,
    "INVALID_AUTH_TOKEN": grpc.StatusCode.UNAUTHENTICATED,
}
_CLASS_BY_STATUS: Final = {
    grpc.StatusCode.INTERNAL: InternalServerError,
    grpc.StatusCode.UNAVAILABLE: ConnectionFailedError,
    grpc.StatusCode.DEADLINE_EXCEEDED: ConnectionTimeoutError,
    grpc.StatusCode.FAILED_PRECONDITION: PreconditionFailedError,
}


@contextlib.contextmanager
def translated(*, is_watch: bool = False) -> Iterator[None]:
    """Convert SDK errors in the block into the exceptions that python-etcd3 would raise.

    The SDK's error becomes the new exception's `__cause__`. This also works as a decorator.
    """
    try:
        yield
    except (ConfigError, Closed) as error:
        raise ValueError(str(error)) from error
    except RaftkvError as error:
        if is_watch and isinstance(error, Compacted):
            raise RevisionCompactedError(error.compact_revision) from error
        if is_watch and isinstance(error, DeadlineExceeded):
            raise _WatchUnreachable(str(error)) from error
        if error.code in _STATUS_BY_CODE:
            status = _STATUS_BY_CODE[error.code]
        elif isinstance(error, InvalidRequest):
            status = grpc.StatusCode.INVALID_ARGUMENT
        elif isinstance(error, TimeoutError):
            status = grpc.StatusCode.DEADLINE_EXCEEDED
        else:
            status = grpc.StatusCode.UNAVAILABLE
        kind = _CLASS_BY_STATUS.get(status)
        raise kind(str(error)) if kind else _Refused(status, error.message) from error
