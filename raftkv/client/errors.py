"""The SDK's exceptions. Each direct subclass of `RaftkvError` needs different handling.

    RaftkvError
    ├─ ConfigError        a setting is invalid; nothing was sent
    ├─ InvalidRequest     the request can never succeed as sent
    │  │                  (RequestTooLarge, FutureRevision, Compacted, QuotaExceeded)
    │  └─ AuthError       the caller is not authorized
    │                     (Unauthenticated, PermissionDenied)
    ├─ ConditionFailed    a precondition does not hold
    │                     (LeaseNotFound, LeaseLost, SessionExpired)
    ├─ LockLost           the caller no longer holds its lock, and must stop the work that needs it
    │                     (NotLeading)
    ├─ Unavailable        the request was not executed, and is safe to retry
    │                     (NoLeader, LeaderChanged, Overloaded, DeadlineExceeded)
    ├─ OutcomeUnknown     a write was sent and may have been executed; its response did not arrive
    └─ Closed             your own code closed this client, or forked the process; see `Closed.perhaps_done`

The names in parentheses are the main subclasses.

`Unavailable` is also a `ConnectionError`, and `DeadlineExceeded` is also a `TimeoutError`. So code that knows nothing
of raftkv can catch them as these built-in exceptions.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftkv.client.results import KeyValue


class RaftkvError(Exception):
    """The base class of everything that this SDK raises on purpose.

    Attributes:
        message: a human-readable reason. This is the server's message, if there is one.
        code: a machine-readable reason, such as `NO_LEADER` or the name of a gRPC code. Empty for some local errors.
        endpoint: the last `host:port` that the call tried, or None.
        attempts: how many times the request was sent to an endpoint.
        member_name: the name of the member at `endpoint`, or "". Only set on `Unavailable` and `OutcomeUnknown`.
        limit_s: the call's timeout in seconds. Only set if the call timed out.
    """

    member_name: str = ""
    limit_s: float | None = None

    def __init__(self, message: str, *, code: str = "", endpoint: str | None = None, attempts: int = 0) -> None:
        super().__init__(message)
        self.message = message
        self.code = code
        self.endpoint = endpoint
        self.attempts = attempts

    def __str__(self) -> str:
        details = []
        if self.endpoint is not None:
            node = f"asked {self.member_name} at {self.endpoint}" if self.member_name else self.endpoint
            details = [node, "1 attempt" if self.attempts == 1 else f"{self.attempts} attempts"]
        if self.limit_s is not None:
            details.append(f"time limit {round(self.limit_s, 2):g} s")
        return f"{self.message} ({', '.join(details)})" if details else self.message


class ConfigError(RaftkvError):
    """A setting is wrong. Nothing was sent.

    Attributes:
        field: the constructor argument, URL part or environment variable at fault.
    """

    def __init__(self, field: str, problem: str = "") -> None:
        super().__init__(f"{field}: {problem}" if problem else field)
        self.field = field


class InvalidRequest(RaftkvError):
    """The request can never succeed as sent. Nothing was changed.

    Attributes:
        field: the invalid field of the request, if the server reported it.
    """

    field: str = ""


class RequestTooLarge(InvalidRequest):
    """The request, or the response it asks for, exceeds a size limit."""

    def __str__(self) -> str:
        # Append the advice on how to fix the error here, and not to `message`. `message` must keep the server's exact
        # text, because programs written for etcd match on that text.
        if self.message.startswith(("grpc: received message larger than max", "etcdserver: request is too large")):
            return f"{super().__str__()}; send a smaller request, or raise --max-request-bytes on the nodes"
        return super().__str__()


class FutureRevision(InvalidRequest):
    """The requested revision has not been written yet."""


class Compacted(InvalidRequest):
    """The requested revision has been compacted.

    Attributes:
        compact_revision: the oldest revision that can still be read, or 0 if not reported (as with etcd).
    """

    compact_revision: int = 0


class QuotaExceeded(InvalidRequest):
    """The write would exceed the quota of a prefix. Delete keys under that prefix, or ask for a higher quota.

    Part of the quota may become free soon. So by default, the client waits as long as the node asks and tries once more
    before it raises this error. To change that, create the client with `retry=Retry(wait_for_quota=...)`.

    Attributes:
        retry_after_s: how long to wait before trying again, or 0.0 if the server did not say.
    """

    retry_after_s: float = 0.0


class AuthError(InvalidRequest):
    """The caller is not authenticated, or is not authorized for the request."""


class Unauthenticated(AuthError):
    """The credentials are wrong, or the cluster requires credentials and the client has none."""


class PermissionDenied(AuthError):
    """No role of the user allows the request.

    Attributes:
        keys: the first few keys of the request, including the client's namespace prefix. The cluster does not say which
            key the user may not access.
    """

    keys: tuple[bytes, ...] = ()

    def __str__(self) -> str:
        keys = ", ".join(repr(key[:100].decode(errors="replace")) for key in self.keys)
        return f"{super().__str__()}; the request is for {keys}" if keys else super().__str__()


class ConditionFailed(RaftkvError):
    """A precondition of the request does not hold. Nothing was changed. Read the current data before retrying.

    Attributes:
        key: the key that the condition refers to, or b"" if it does not refer to a single key.
        current: the current state of that key, or None if it does not exist or was not read.
    """

    key: bytes = b""
    current: KeyValue | None = None


class LeaseNotFound(ConditionFailed):
    """The lease named in the request does not exist, or no longer exists."""


class LeaseLost(ConditionFailed):
    """A lease was not kept alive in time or was revoked. Its keys have been deleted, or soon will be."""


class LockLost(RaftkvError):
    """The lock is not held, for example because its lease expired. A write that required the lock had no effect.

    This is no `ConditionFailed`, because reading again and retrying cannot help.

    Attributes:
        key: the lock's key, or b"" if it is unknown.
        current: always None, so that one handler can read it from both this error and `ConditionFailed`.
    """

    key: bytes = b""
    current: KeyValue | None = None


class NotLeading(LockLost):
    """This candidate has not been elected, or has lost its leadership."""


class SessionExpired(ConditionFailed):
    """The client's session for deduplicating retries has expired. The next write opens a new session."""


class Unavailable(RaftkvError, ConnectionError):
    """The request was not executed. The same call may be retried.

    Attributes:
        retry_after_s: the retry delay that the server requested, or 0.0 if none.
    """

    retry_after_s: float = 0.0


class DeadlineExceeded(Unavailable, TimeoutError):
    """The call timed out, and the request was not executed. `__cause__` is the last failure, if any."""


class LockTimeout(DeadlineExceeded):
    """The lock did not become free in time. The caller does not hold it and has left its wait queue."""


class NoLeader(Unavailable):
    """The cluster has no leader: it has no quorum, or an election is in progress."""


class NoLeaderInTime(NoLeader, DeadlineExceeded):
    """No leader was found before the call timed out."""


class LeaderChanged(Unavailable):
    """The leader changed during the call."""


class Overloaded(Unavailable):
    """The server is overloaded and rejected the request.

    The client raises this error when it has used all its attempts. If the call's timeout is too short for the next
    wait, it raises `DeadlineExceeded` with the code TOO_MANY_REQUESTS instead. Both errors give the delay in
    `retry_after_s`.

    Attributes:
        limit: the name of the limit that was reached, if the server reported it.
    """

    limit: str = ""


class OutcomeUnknown(RaftkvError):
    """A write was sent and its response did not arrive, so it may or may not have been executed.

    Writes normally belong to a *session*, which lets the server deduplicate retries. The SDK retries such a write, and
    only raises this error once the call has timed out or the session has expired. There is no session if the server is
    etcd, or if the client was created with `retry=None`. The SDK then raises this error without retrying.

    If `code` is `RESULT_NOT_KEPT`, the write was executed exactly once, and only its result is lost.

    The write may also be executed later, so reading the key does not prove that the write has failed. Make the write
    conditional (`if_revision`, `txn`) and repeat it with the same condition. At most one of the two writes then takes
    effect.
    """


class Closed(RaftkvError):
    """Your own code closed this client, or used it in a forked child process.

    Attributes:
        perhaps_done: True if closing the client interrupted a write, which may have been executed.
            False if the call changed nothing.
    """

    perhaps_done: bool = False
