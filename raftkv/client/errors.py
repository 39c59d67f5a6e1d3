"""The SDK's exceptions. The class below `RaftkvError` tells what the caller may do now.

    RaftkvError
    ├─ ConfigError        names the field; nothing has started
    ├─ InvalidRequest     never succeeds as sent: RequestTooLarge, FutureRevision, Compacted, QuotaExceeded
    │  └─ AuthError       not for this user: Unauthenticated, PermissionDenied
    ├─ ConditionFailed    the data does not allow the request: LeaseNotFound, LeaseLost, LockLost, SessionExpired
    ├─ Unavailable        not done, safe to repeat: NoLeader, LeaderChanged, Overloaded, DeadlineExceeded
    ├─ OutcomeUnknown     a write was sent and may have been carried out; its answer did not arrive
    └─ Closed             your own code closed this client, or forked the process; see `.perhaps_done`

`Unavailable` is also a `ConnectionError`, and `DeadlineExceeded` is also a `TimeoutError`. So code that knows nothing
of raftkv can catch both.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftkv.client.results import KeyValue


class RaftkvError(Exception):
    """The base class of everything that this SDK raises on purpose.

    Attributes:
        message: the reason, in the server's words if a server gave one.
        code: the reason, for programs: `NO_LEADER`, `COMPACTED`, ..., or the gRPC code's name; "" for some local
            errors.
        endpoint: the `host:port` that was tried last, None if the call reached none.
        attempts: how many times the request was sent to an endpoint.
        limit_s: the time limit of the call, in seconds, if the call ended because its time was over.
    """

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
            details = [self.endpoint, "1 attempt" if self.attempts == 1 else f"{self.attempts} attempts"]
        if self.limit_s is not None:
            details.append(f"time limit {round(self.limit_s, 2):g} s")
        return f"{self.message} ({', '.join(details)})" if details else self.message


class ConfigError(RaftkvError):
    """A setting is wrong. Nothing has started.

    Attributes:
        field: the constructor argument, URL part or environment variable at fault.
    """

    def __init__(self, field: str, problem: str = "") -> None:
        super().__init__(f"{field}: {problem}" if problem else field)
        self.field = field


class InvalidRequest(RaftkvError):
    """The request can never succeed as sent. Nothing was changed.

    Attributes:
        field: the field of the request at fault, if the server names one.
    """

    field: str = ""


class RequestTooLarge(InvalidRequest):
    """The request, or the answer it asks for, exceeds a size limit."""


class FutureRevision(InvalidRequest):
    """The revision asked for has not been written yet."""


class Compacted(InvalidRequest):
    """The revision asked for has been compacted away.

    Attributes:
        compact_revision: the oldest revision that can still be read; 0 if the server does not say (etcd does not).
    """

    compact_revision: int = 0


class QuotaExceeded(InvalidRequest):
    """The write would exceed the quota of a prefix. Delete keys there, or have the quota raised."""


class AuthError(InvalidRequest):
    """The cluster does not carry out the request for this caller."""


class Unauthenticated(AuthError):
    """The user or the password is wrong, or the cluster needs them and the client has none."""


class PermissionDenied(AuthError):
    """No role of the user allows the request."""


class ConditionFailed(RaftkvError):
    """The data does not allow the request. Nothing was changed; read the data again and decide.

    Attributes:
        key: the key that the condition was about, b"" if there is no single one.
        current: what that key holds, None if it does not exist or was not read.
    """

    key: bytes = b""
    current: KeyValue | None = None


class LeaseNotFound(ConditionFailed):
    """The lease named in the request does not exist, or no longer exists."""


class LeaseLost(ConditionFailed):
    """A lease was not kept alive in time or was revoked. Its keys are deleted now or soon."""


class LockLost(ConditionFailed):
    """The lock is not held, perhaps because its lease ran out or its key is gone. Writes guarded by it did nothing."""


class NotLeading(LockLost):
    """This candidate does not lead, or no longer leads, in its election."""


class SessionExpired(ConditionFailed):
    """The session that makes writes exactly-once has expired; the next write opens a new one."""


class Unavailable(RaftkvError, ConnectionError):
    """The request was not carried out. The same call may be repeated.

    Attributes:
        retry_after_s: how long the server asks to wait, 0.0 if it does not say.
    """

    retry_after_s: float = 0.0


class DeadlineExceeded(Unavailable, TimeoutError):
    """The call's time ran out, and the request was not carried out. `__cause__` is the last failure, if any."""


class LockTimeout(DeadlineExceeded):
    """Others held the lock until the time was over. Nothing is held, and your place in the queue is given up."""


class NoLeader(Unavailable):
    """The cluster has no leader: it has no quorum, or an election is in progress."""


class NoLeaderInTime(NoLeader, DeadlineExceeded):
    """No leader was found before the call's time ran out."""


class LeaderChanged(Unavailable):
    """The leader changed during the call."""


class Overloaded(Unavailable):
    """The server has too much to do and refused the request.

    Attributes:
        limit: the limit that was reached, if the server names it.
    """

    limit: str = ""


class OutcomeUnknown(RaftkvError):
    """A write was sent and its answer did not arrive, so it may or may not have been carried out.

    In a session, the SDK has already repeated the write until its time ran out or the session expired. Without a
    session (against etcd, or with `retry=None`) the SDK never repeats such a write. With the code `RESULT_NOT_KEPT`,
    the write was carried out once and only its answer is lost.

    To find out, read what the write would have changed. If you make writes conditional (`if_revision`, `txn`),
    repeating them is harmless.
    """


class Closed(RaftkvError):
    """Your own code closed this client, or this process was forked from the one that the client belongs to.

    Attributes:
        perhaps_done: True for a write that was in flight when the client was closed and may have been carried out;
            False if the call changed nothing.
    """

    perhaps_done: bool = False
