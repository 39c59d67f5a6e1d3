"""Classifies a failed RPC attempt as a `Fault`, and converts a `Fault` to the exception for the caller.

A raftkv node describes a failure in two gRPC trailers. `raftkv-error` holds an error code such as NO_LEADER.
`raftkv-executed` states whether the request was executed: "no" or "unknown".

etcd sends neither trailer, so its errors are classified by their message (see etcd's api/v3rpc/rpctypes/error.go) or by
their gRPC code. Some etcd errors occur only before a write is proposed to Raft. Such an error proves that the write
was not executed.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from dataclasses import dataclass
from http import HTTPStatus
from typing import Final

from raftkv._pb import session_pb2
from raftkv.client.errors import (
    Closed,
    Compacted,
    ConditionFailed,
    DeadlineExceeded,
    FutureRevision,
    InvalidRequest,
    LeaderChanged,
    LeaseNotFound,
    LockLost,
    NoLeader,
    NoLeaderInTime,
    OutcomeUnknown,
    Overloaded,
    PermissionDenied,
    QuotaExceeded,
    RaftkvError,
    RequestTooLarge,
    SessionExpired,
    Unauthenticated,
    Unavailable,
)
from raftkv.rpc.grpc_library import grpc
from raftkv.rpc.headers import code_name_for, http_status_in
from raftkv.rpc.trailers import (
    COMPACT_REVISION_TRAILER,
    ERROR_TRAILER,
    EXECUTED_TRAILER,
    FIELD_TRAILER,
    LIMIT_TRAILER,
    REASON_TRAILER,
    RETRY_AFTER_TRAILER,
)


class FaultKind(enum.Enum):
    """Why an attempt failed. The kinds listed before NO_LEADER are not retried."""

    INVALID = enum.auto()
    TOO_LARGE = enum.auto()
    FUTURE_REVISION = enum.auto()
    COMPACTED = enum.auto()
    # A precondition on a lease, key, lock or session failed.
    CONDITION = enum.auto()
    # The cluster is out of storage space. The request was not executed.
    NO_SPACE = enum.auto()
    # The request was executed once, but the server did not keep its result.
    ANSWER_LOST = enum.auto()
    # The quota of a key prefix would be exceeded.
    QUOTA_EXCEEDED = enum.auto()
    # None of the user's roles allows the request.
    PERMISSION_DENIED = enum.auto()
    # The user name or the password is wrong.
    LOGIN_FAILED = enum.auto()
    # The auth token is missing or invalid. Only a new login can fix that.
    TOKEN_REJECTED = enum.auto()
    NO_LEADER = enum.auto()
    LEADER_CHANGED = enum.auto()
    OVERLOADED = enum.auto()
    # The node reported a timeout.
    TIMEOUT = enum.auto()
    # The node is shutting down.
    STOPPING = enum.auto()
    # The node is a non-voting member, which rejects most requests.
    LEARNER = enum.auto()
    # The attempt timed out without any response.
    NO_RESPONSE = enum.auto()
    # The connection broke or was never made.
    UNREACHABLE = enum.auto()
    OTHER = enum.auto()

    @property
    def is_final(self) -> bool:
        """Whether a retry would fail in the same way."""
        return self in _NON_RETRYABLE_KINDS

    @property
    def is_session_result(self) -> bool:
        """Whether the cluster caches this rejection in the client's session as the request's only result.

        Such a rejection proves that no attempt of the request had any effect. Any other rejection may come from one
        node's own checks, although another node has accepted an earlier attempt.
        """
        return self.name in ("CONDITION", "COMPACTED", "FUTURE_REVISION", "NO_SPACE", "QUOTA_EXCEEDED")

    @property
    def blames_endpoint(self) -> bool:
        """Whether the endpoint gave no response, which suggests that it is down or cut off."""
        return self in (FaultKind.NO_RESPONSE, FaultKind.UNREACHABLE)

    @property
    def needs_other_endpoint(self) -> bool:
        """Whether to try another endpoint immediately."""
        return self.blames_endpoint or self in (FaultKind.STOPPING, FaultKind.LEARNER)


_NON_RETRYABLE_KINDS: Final = frozenset(
    {
        FaultKind.INVALID,
        FaultKind.TOO_LARGE,
        FaultKind.FUTURE_REVISION,
        FaultKind.COMPACTED,
        FaultKind.CONDITION,
        FaultKind.NO_SPACE,
        FaultKind.ANSWER_LOST,
        FaultKind.QUOTA_EXCEEDED,
        FaultKind.PERMISSION_DENIED,
        FaultKind.LOGIN_FAILED,
        FaultKind.TOKEN_REJECTED,
    }
)


@dataclass(frozen=True, slots=True)
class Fault:
    """Why one attempt failed."""

    kind: FaultKind
    code: str
    """The code from the `raftkv-error` trailer.

    A known etcd error gets the closest raftkv code. Any other error gets the name of its gRPC code.
    """
    text: str
    """The server's or gRPC's message."""
    not_executed: bool
    """True only if it is certain that the request changed nothing."""
    retry_after_s: float = 0.0
    """The retry delay that the server requested, or 0.0 if none."""
    compact_revision: int = 0
    """For COMPACTED, the oldest revision that can still be read. 0 if the server did not report it."""
    field: str = ""
    """The name of the invalid request field, or of the limit that was reached."""
    http_status: int = 0
    """The status of a proxy's own response, which has no gRPC status. `proxy_errors` interprets it."""


NO_ANSWER: Final = Fault(FaultKind.NO_RESPONSE, "DEADLINE_EXCEEDED", "no response arrived in time", False)
STREAM_ENDED: Final = Fault(FaultKind.UNREACHABLE, "UNREACHABLE", "the stream ended before the response arrived", False)

# Maps the code in the `raftkv-error` trailer to a kind. Unknown codes fall back to the gRPC code, so that an older
# client still works with a newer node.
_KIND_BY_ERROR_CODE: Final[dict[str, FaultKind]] = {
    "COMPACTED": FaultKind.COMPACTED,
    "FUTURE_REVISION": FaultKind.FUTURE_REVISION,
    "REQUEST_TOO_LARGE": FaultKind.TOO_LARGE,
    "KEY_TOO_LARGE": FaultKind.TOO_LARGE,
    "LEASE_NOT_FOUND": FaultKind.CONDITION,
    "KEY_NOT_FOUND": FaultKind.CONDITION,
    "LEASE_EXISTS": FaultKind.CONDITION,
    "LOCK_LOST": FaultKind.CONDITION,
    "SESSION_EXPIRED": FaultKind.CONDITION,
    "NO_SPACE": FaultKind.NO_SPACE,
    "RESULT_NOT_KEPT": FaultKind.ANSWER_LOST,
    "QUOTA_EXCEEDED": FaultKind.QUOTA_EXCEEDED,
    "INVALID_AUTH_TOKEN": FaultKind.TOKEN_REJECTED,
    "USER_NAME_EMPTY": FaultKind.TOKEN_REJECTED,
    "AUTH_FAILED": FaultKind.LOGIN_FAILED,
    "PERMISSION_DENIED": FaultKind.PERMISSION_DENIED,
    "NO_LEADER": FaultKind.NO_LEADER,
    "NOT_LEADER": FaultKind.LEADER_CHANGED,
    "LEADER_CHANGED": FaultKind.LEADER_CHANGED,
    "TOO_MANY_REQUESTS": FaultKind.OVERLOADED,
    "TIMEOUT": FaultKind.TIMEOUT,
    "TRANSFER_TIMEOUT": FaultKind.TIMEOUT,
    "DEADLINE_EXCEEDED": FaultKind.TIMEOUT,
    # The node caught up from a snapshot, so it never saw the log entry that shows the request's outcome.
    "OUTCOME_HIDDEN": FaultKind.TIMEOUT,
    "STOPPING": FaultKind.STOPPING,
    # OUT_OF_SERVICE is handled like a shutdown, so the client tries another node.
    "OUT_OF_SERVICE": FaultKind.STOPPING,
    "LEARNER_REFUSED": FaultKind.LEARNER,
    # TOO_MANY_CONNECTIONS is handled like a shutdown, so the client tries another node.
    "TOO_MANY_CONNECTIONS": FaultKind.STOPPING,
}

# Maps etcd's message, without its "etcdserver: " prefix, to the `Fault` fields `kind`, `code` and `not_executed`.
_BY_ETCD_TEXT: Final[dict[str, tuple[FaultKind, str, bool]]] = {
    "mvcc: required revision has been compacted": (FaultKind.COMPACTED, "COMPACTED", True),
    "mvcc: required revision is a future revision": (FaultKind.FUTURE_REVISION, "FUTURE_REVISION", True),
    "request is too large": (FaultKind.TOO_LARGE, "REQUEST_TOO_LARGE", True),
    "too many operations in txn request": (FaultKind.INVALID, "TOO_MANY_OPS", True),
    "mvcc: database space exceeded": (FaultKind.NO_SPACE, "NO_SPACE", True),
    "requested lease not found": (FaultKind.CONDITION, "LEASE_NOT_FOUND", True),
    "lease already exists": (FaultKind.CONDITION, "LEASE_EXISTS", True),
    "key not found": (FaultKind.CONDITION, "KEY_NOT_FOUND", True),
    "no leader": (FaultKind.NO_LEADER, "NO_LEADER", True),
    "too many requests": (FaultKind.OVERLOADED, "TOO_MANY_REQUESTS", True),
    "not leader": (FaultKind.LEADER_CHANGED, "NOT_LEADER", True),
    "rpc not supported for learner": (FaultKind.LEARNER, "LEARNER_REFUSED", True),
    "invalid auth token": (FaultKind.TOKEN_REJECTED, "INVALID_AUTH_TOKEN", True),
    "revision of auth store is old": (FaultKind.TOKEN_REJECTED, "AUTH_OLD_REVISION", True),
    "user name is empty": (FaultKind.TOKEN_REJECTED, "USER_NAME_EMPTY", True),
    "authentication failed, invalid user ID or password": (FaultKind.LOGIN_FAILED, "AUTH_FAILED", True),
    "permission denied": (FaultKind.PERMISSION_DENIED, "PERMISSION_DENIED", True),
    "authentication is not enabled": (FaultKind.INVALID, "AUTH_NOT_ENABLED", True),
    "user name already exists": (FaultKind.INVALID, "USER_EXISTS", True),
    "user name not found": (FaultKind.INVALID, "USER_NOT_FOUND", True),
    "role name already exists": (FaultKind.INVALID, "ROLE_EXISTS", True),
    "role name not found": (FaultKind.INVALID, "ROLE_NOT_FOUND", True),
    "role is not granted to the user": (FaultKind.INVALID, "ROLE_NOT_GRANTED", True),
    "permission is not granted to the role": (FaultKind.INVALID, "PERMISSION_NOT_GRANTED", True),
    "root user does not exist": (FaultKind.INVALID, "ROOT_USER_MISSING", True),
    "root user does not have root role": (FaultKind.INVALID, "ROOT_ROLE_MISSING", True),
    "invalid auth management": (FaultKind.INVALID, "INVALID_AUTH_MANAGEMENT", True),
    # With the following errors, etcd may have proposed the request already.
    "leader changed": (FaultKind.LEADER_CHANGED, "LEADER_CHANGED", False),
    "server stopped": (FaultKind.STOPPING, "STOPPING", False),
    "request timed out": (FaultKind.TIMEOUT, "TIMEOUT", False),
    "request timed out, possibly due to previous leader failure": (FaultKind.TIMEOUT, "TIMEOUT", False),
    "request timed out, possibly due to connection lost": (FaultKind.TIMEOUT, "TIMEOUT", False),
    "request timed out, waiting for the applied index took too long": (FaultKind.TIMEOUT, "TIMEOUT", False),
}
_ETCD_PREFIX: Final = "etcdserver: "
# Some etcd versions return raw errors from their auth package. This table maps each to the usual message.
_ETCD_SYNONYMS: Final = {
    "auth: invalid auth token": "etcdserver: invalid auth token",
    "auth: user name is empty": "etcdserver: user name is empty",
    "auth: permission denied": "etcdserver: permission denied",
    "auth: revision in header is old": "etcdserver: revision of auth store is old",
    "auth: authentication failed, password was given for no password user": (
        "etcdserver: authentication failed, invalid user ID or password"
    ),
}
# Maps the messages of Go's context errors to gRPC codes. etcd returns these errors with the code UNKNOWN if it notices
# before gRPC does that a call has timed out or was cancelled.
_CODE_BY_CONTEXT_ERROR: Final = {
    "context deadline exceeded": "DEADLINE_EXCEEDED",
    "context canceled": "CANCELLED",
}

# The gRPC codes below imply that nothing was changed. Either the request was never proposed to Raft, or it was applied
# without effect. This holds for both raftkv and etcd.
_INVALID_REQUEST_CODES: Final = frozenset(
    {
        "INVALID_ARGUMENT",
        "NOT_FOUND",
        "ALREADY_EXISTS",
        "PERMISSION_DENIED",
        "UNAUTHENTICATED",
        "FAILED_PRECONDITION",
        "OUT_OF_RANGE",
        "UNIMPLEMENTED",
    }
)


def fault_from_status(code: grpc.StatusCode, text: str, trailers: Iterable[tuple[str, str | bytes]] | None) -> Fault:
    """Return the fault for the status of a failed RPC."""
    trailer_texts = {key: value for key, value in trailers or () if isinstance(value, str)}
    raftkv_code = trailer_texts.get(ERROR_TRAILER)
    if raftkv_code is not None:
        kind = _KIND_BY_ERROR_CODE.get(raftkv_code) or _kind_of_grpc_code(code)
        if kind.blames_endpoint:
            # The gRPC code suggests that no response arrived, but the `raftkv-error` trailer proves that the node did
            # respond. So use a retryable kind that does not blame the endpoint.
            kind = FaultKind.TIMEOUT
        return Fault(
            kind,
            raftkv_code,
            f"{text}: {trailer_texts[REASON_TRAILER]}" if REASON_TRAILER in trailer_texts else text,
            not_executed=trailer_texts.get(EXECUTED_TRAILER) == "no",
            retry_after_s=_retry_after_s(trailer_texts),
            compact_revision=_parse_number(trailer_texts.get(COMPACT_REVISION_TRAILER)),
            field=trailer_texts.get(FIELD_TRAILER, trailer_texts.get(LIMIT_TRAILER, "")),
        )
    text = _ETCD_SYNONYMS.get(text, text)
    etcd_error = _BY_ETCD_TEXT.get(text.removeprefix(_ETCD_PREFIX)) if text.startswith(_ETCD_PREFIX) else None
    if etcd_error is not None:
        kind, error_code, not_executed = etcd_error
        return Fault(kind, error_code, text, not_executed, _retry_after_s(trailer_texts))
    if code is grpc.StatusCode.UNKNOWN and text in _CODE_BY_CONTEXT_ERROR:
        code = grpc.StatusCode[_CODE_BY_CONTEXT_ERROR[text]]
    return _fault_from_grpc_code(code, text, trailer_texts)


def fault_from_rpc_error(error: grpc.aio.AioRpcError) -> Fault:
    """Return the fault for an error of grpc.aio."""
    return fault_from_status(error.code(), error.details() or "", error.trailing_metadata())


def fault_from_session_error(error: session_pb2.SessionError) -> Fault:
    """Return the fault for a request that failed on a session stream.

    A session stream is one gRPC stream that carries many requests. A request's failure therefore arrives in a message,
    which this function converts back to trailers.
    """
    # `error.more` holds the trailers that have no field of their own in `SessionError`.
    trailers = [(key, value) for key, value in error.more.items()]
    # Despite its name, `error.reason` holds the error code. So it becomes `ERROR_TRAILER`, and not `REASON_TRAILER`.
    if error.reason:
        trailers += [(ERROR_TRAILER, error.reason), (EXECUTED_TRAILER, error.executed)]
    if error.retry_after_ms:
        trailers.append((RETRY_AFTER_TRAILER, str(error.retry_after_ms)))
    return fault_from_status(grpc.StatusCode[code_name_for(str(error.code))], error.message, trailers)


def fault_from_cancel_reason(reason: str) -> Fault:
    """Return the fault for a watch's cancel reason, which may have the form `rpc error: code = ... desc = TEXT`."""
    return fault_from_status(grpc.StatusCode.UNKNOWN, reason.rpartition(" desc = ")[2], trailers=None)


def _fault_from_grpc_code(code: grpc.StatusCode, text: str, trailer_texts: dict[str, str]) -> Fault:
    if code is grpc.StatusCode.RESOURCE_EXHAUSTED and "larger than max" in text:
        # gRPC itself rejected an oversized message. "CLIENT: Received" means that this message was the *response*, so
        # the request was executed.
        return Fault(FaultKind.TOO_LARGE, "REQUEST_TOO_LARGE", text, not_executed="CLIENT: Received" not in text)
    http_status = http_status_in(text)
    if http_status == HTTPStatus.NOT_FOUND:
        code = grpc.StatusCode.UNAVAILABLE
    return Fault(
        _kind_of_grpc_code(code),
        code.name,
        text,
        not_executed=code.name in _INVALID_REQUEST_CODES,
        retry_after_s=_retry_after_s(trailer_texts),
        http_status=http_status,
    )


def _kind_of_grpc_code(code: grpc.StatusCode) -> FaultKind:
    if code.name in _INVALID_REQUEST_CODES:
        return FaultKind.INVALID
    if code is grpc.StatusCode.UNAVAILABLE:
        return FaultKind.UNREACHABLE
    if code is grpc.StatusCode.DEADLINE_EXCEEDED:
        return FaultKind.NO_RESPONSE
    if code is grpc.StatusCode.CANCELLED:
        # A server that is shutting down cancels new calls.
        return FaultKind.STOPPING
    if code is grpc.StatusCode.RESOURCE_EXHAUSTED:
        return FaultKind.OVERLOADED
    return FaultKind.OTHER


def _retry_after_s(trailer_texts: dict[str, str]) -> float:
    return _parse_number(trailer_texts.get(RETRY_AFTER_TRAILER)) / 1000


def _parse_number(text: str | None) -> int:
    """Return the number in a trailer, or 0 if it is missing or not a number."""
    return int(text) if text is not None and text.isascii() and text.isdigit() and len(text) < 20 else 0


# The exception class for each kind; Unavailable for unlisted kinds. `_ERROR_CLASS_BY_CODE` is consulted first.
_ERROR_CLASS_BY_KIND: Final[dict[FaultKind, type[RaftkvError]]] = {
    FaultKind.INVALID: InvalidRequest,
    FaultKind.TOO_LARGE: RequestTooLarge,
    FaultKind.FUTURE_REVISION: FutureRevision,
    FaultKind.COMPACTED: Compacted,
    FaultKind.CONDITION: ConditionFailed,
    FaultKind.QUOTA_EXCEEDED: QuotaExceeded,
    FaultKind.PERMISSION_DENIED: PermissionDenied,
    FaultKind.LOGIN_FAILED: Unauthenticated,
    FaultKind.TOKEN_REJECTED: Unauthenticated,
    FaultKind.NO_LEADER: NoLeader,
    FaultKind.LEADER_CHANGED: LeaderChanged,
    FaultKind.OVERLOADED: Overloaded,
}


_ERROR_CLASS_BY_CODE: Final[dict[str, type[RaftkvError]]] = {
    "LEASE_NOT_FOUND": LeaseNotFound,
    "LOCK_LOST": LockLost,
    "SESSION_EXPIRED": SessionExpired,
}


def error_from_fault(fault: Fault, *, endpoint: str | None, attempts: int, time_is_up: bool = False) -> RaftkvError:
    """Return the exception for a failed read, or for a write that was certainly not executed.

    Args:
        time_is_up: whether the call's overall timeout has expired. If so, `fault` describes the last failed attempt.
    """
    error_class = _ERROR_CLASS_BY_CODE.get(fault.code) or _ERROR_CLASS_BY_KIND.get(fault.kind, Unavailable)
    is_timeout = time_is_up or (error_class is Unavailable and fault.kind in (FaultKind.TIMEOUT, FaultKind.NO_RESPONSE))
    # A call that times out while it waits for a quota still raises `QuotaExceeded`.
    if is_timeout and error_class is not QuotaExceeded:
        error_class = NoLeaderInTime if fault.kind is FaultKind.NO_LEADER else DeadlineExceeded
    text = fault.text or fault.code
    if fault.code == "USER_NAME_EMPTY":
        text += "; authentication is enabled, so a user name and password are required"
    error = error_class(text, code=fault.code, endpoint=endpoint, attempts=attempts)
    if isinstance(error, Compacted):
        error.compact_revision = fault.compact_revision
    if isinstance(error, Unavailable | QuotaExceeded):
        error.retry_after_s = fault.retry_after_s
    if isinstance(error, Overloaded):
        error.limit = fault.field
    if isinstance(error, InvalidRequest):
        error.field = fault.field
    return error


def outcome_unknown_error(fault: Fault, *, endpoint: str | None, attempts: int) -> OutcomeUnknown:
    """Return the exception for a write that was sent and may have been executed."""
    outcome = "the write was sent, but its outcome is unknown"
    if fault.kind is FaultKind.ANSWER_LOST:
        outcome = "the write was executed once, but its response was lost"
    return OutcomeUnknown(
        f"{outcome}: {fault.text or fault.code}",
        code=fault.code,
        endpoint=endpoint,
        attempts=attempts,
    )


def closed_in_flight_error(*, perhaps_done: bool, endpoint: str | None = None, attempts: int = 0) -> Closed:
    """Return the exception for a call that was in flight when its client was closed.

    Args:
        perhaps_done: whether the call is a write that may have been executed.
    """
    outcome = "the outcome of the write is unknown" if perhaps_done else "the call changed nothing"
    error = Closed(f"the client was closed during the call; {outcome}", endpoint=endpoint, attempts=attempts)
    error.perhaps_done = perhaps_done
    return error
