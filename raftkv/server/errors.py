"""The exceptions that a node raises when it rejects or abandons a request. grpc_errors.py maps them to gRPC statuses.

Rejections that depend on the stored data, such as a compacted revision or an unknown lease, are not defined here. The
state machine returns those as results; see `raftkv.state.results`.

    RequestError
    ├─ Unavailable        try again, at this node or another
    ├─ Overloaded         try again after `retry_after_s`
    ├─ DeadlineExceeded   the client's own deadline has passed
    └─ RequestRefused     retrying at this node will not help

Every `RequestError` has an `executed` attribute, which indicates whether a failed write may have taken effect.
"""

from __future__ import annotations

import enum
from typing import Literal

from raftkv.common.safe_messages import SafeToLog


class ConfigError(ValueError, SafeToLog):
    """A setting is invalid, so the node cannot start.

    Attributes:
        field: the name of the `NodeConfig` field. The command-line flag has the same name, with dashes.
        problem: a description of the error and of the valid values.
    """

    def __init__(self, field: str, problem: str) -> None:
        super().__init__(f"{field}: {problem}")
        self.field = field
        self.problem = problem


Executed = Literal["no", "unknown"]
"""Tells the client whether a failed write took effect. "no" guarantees that it did not and never will."""


class RequestError(Exception):
    """This node has rejected or abandoned the request.

    Attributes:
        executed: "unknown" if the request may have taken effect, otherwise "no".
    """

    def __init__(self, message: str = "", *, executed: Executed = "no") -> None:
        super().__init__(message)
        self.executed = executed


class Unavailable(RequestError):
    """The request cannot be served now, or its outcome is not known."""


class NoLeader(Unavailable):
    """No leader is known. The client asked not to wait for one, or the wait timed out. Nothing was proposed."""


class LeaderChanged(Unavailable):
    """Leadership changed while the request was in progress."""


class TimeoutKind(enum.Enum):
    """The likely cause of a `RequestTimeout`."""

    GENERAL = enum.auto()
    # The leader that was handling the request has failed.
    LEADER_FAILURE = enum.auto()
    # This node has lost its connection to the leader or the quorum.
    CONNECTION_LOST = enum.auto()
    # This node has not yet applied the log up to the request's entry or read index.
    APPLY = enum.auto()


class RequestTimeout(Unavailable):
    """The node's own request timeout has expired.

    Attributes:
        kind: the likely cause.
    """

    def __init__(self, kind: TimeoutKind = TimeoutKind.GENERAL, *, executed: Executed = "unknown") -> None:
        super().__init__(kind.name, executed=executed)
        self.kind = kind


class OutcomeHidden(Unavailable):
    """This node caught up from a snapshot instead of the log, so it cannot tell whether the write was executed."""

    def __init__(self) -> None:
        super().__init__(executed="unknown")


class Stopping(Unavailable):
    """This node is stopping."""


class OutOfService(Stopping):
    """This node serves no data, for example because it was removed from the cluster.

    Clients switch to another node, as they do when a node is stopping.
    """

    def __init__(self, reason: str, *, executed: Executed = "no") -> None:
        super().__init__(f"this node is out of service: {reason}", executed=executed)


class TransferTimeout(Unavailable):
    """The new leader did not take over in time; leadership stays where it was."""


class NoBackup(Unavailable):
    """This node cannot give a usable backup now. The message says why."""


class Overloaded(RequestError):
    """This node has reached one of its limits. The client should retry later.

    Attributes:
        limit: the name of the limit that was reached: a field of `NodeConfig`, or a fixed limit such as
            `lock_waiters_max` (the number of calls that wait for a lock).
        retry_after_s: how long to wait before trying again.
    """

    def __init__(self, limit: str, retry_after_s: float = 0.1) -> None:
        super().__init__(limit)
        self.limit = limit
        self.retry_after_s = retry_after_s


class TooManyRequests(Overloaded):
    """The limit on in-flight requests or bytes has been reached. Nothing was proposed."""


class DeadlineExceeded(RequestError):
    """The deadline that came with the request has passed."""


class RequestRefused(RequestError):
    """The request was rejected, and retrying it at this node will not help."""


class InvalidField(RequestRefused):
    """A field has an invalid value.

    Attributes:
        field: its name, as in the .proto.
        problem: what is allowed, and what was sent.
    """

    def __init__(self, field: str, problem: str) -> None:
        super().__init__(f"{field}: {problem}" if field else problem)
        self.field = field
        self.problem = problem


class RequestTooLarge(RequestRefused):
    """The request exceeds `max_request_bytes`."""


class ResponseTooLarge(RequestRefused):
    """The response to a read would exceed `max_response_bytes`."""


class ResultWithheld(RequestError):
    """A write was applied, but its response is withheld: it is too large, or has keys that the caller may not read."""


class NoSpace(RequestRefused):
    """The NOSPACE alarm is active. Writes that need space are rejected until it is disarmed."""


class NoRoom(RequestRefused):
    """This node's disk has too little free space for a maintenance operation. The message says how much is needed."""


class Corrupt(RequestRefused):
    """The CORRUPT alarm is active because nodes disagree about the data."""


class NotLeader(RequestRefused):
    """Only the leader can serve this request."""


class BadTransferee(RequestRefused):
    """Leadership cannot be transferred to the requested member."""


class MemberNotFound(RequestRefused):
    """No member has this id."""


class LearnerRefused(RequestRefused):
    """A learner cannot serve this request."""


class WaiterExpired(RequestRefused):
    """A client was waiting for a lock, but its key in the lock's queue was deleted or its lease expired."""


class NotElected(RequestRefused):
    """In an election among clients, the leader's or a candidate's key was deleted or replaced."""


class NobodyElected(RequestRefused):
    """The requested election among clients has no leader."""


class LeaderNotGiven(RequestRefused):
    """A request to the Election service lacks the required `leader` field."""


class NotSupported(RequestRefused):
    """raftkv does not support this request. The message gives the reason."""


class AuthNotEnabled(RequestRefused):
    """Authentication is off, so the node issues no login tokens and requests need none."""


class AuthFailed(RequestRefused):
    """No user has this name and this password."""


class RoleNameEmpty(RequestRefused):
    """The request names no role."""


class PermissionNotGiven(RequestRefused):
    """The request does not say which permission to grant."""


class InvalidMemberUrls(RequestRefused):
    """A peer URL is invalid. A valid one has the scheme http, a host and a port."""


class PeerUrlExists(RequestRefused):
    """Another member has this peer URL already."""


class TooManyLearners(RequestRefused):
    """The cluster already has the maximum number of learners."""


class NotALearner(RequestRefused):
    """Only a learner can be promoted."""


class LearnerNotReady(RequestRefused):
    """The learner has not caught up."""


class NoMajority(RequestRefused):
    """The membership change would leave the cluster without a reachable majority."""


class Unhealthy(NoMajority):
    """A membership change would lose the majority, and all the unreachable voters have been started before.

    If one of them is a new member that has never started, the error is a plain `NoMajority`.
    """


class NotReplaceable(RequestRefused):
    """`raftkv member replace`, which readmits a voter that has lost its data, was refused.

    Either the member is not such a voter, or it cannot be readmitted now.
    """


class WrongVersion(RequestRefused):
    """The request needs all members, and one of them is not known to run a version that supports it."""
