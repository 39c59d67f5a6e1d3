"""Errors with which a node refuses a request or gives it up; `grpc_errors` turns them into gRPC statuses.

If the *data* is the reason for a refusal (a compacted revision, an unknown lease), that is a result of the state
machine and no exception; see `raftkv.state.results`.

    RequestError
    ├─ Unavailable        try again, at this node or another: NoLeader, LeaderChanged, RequestTimeout, OutcomeHidden,
    │                     Stopping, TransferTimeout
    ├─ Overloaded         try again after `retry_after_s`: TooManyRequests
    ├─ DeadlineExceeded   the client's own deadline has passed
    └─ RequestRefused     never succeeds as sent, or not on this node: InvalidField, RequestTooLarge, NoSpace,
                          Corrupt, NotLeader, BadTransferee, MemberNotFound, LearnerRefused, WaiterExpired, NotElected,
                          NobodyElected, LeaderNotGiven, NotSupported, and those about members, users and roles

Each has an attribute `executed`, which says whether a failed write may have changed something.
"""

from __future__ import annotations

import enum
from typing import Literal


class ConfigError(ValueError):
    """A setting is invalid. Nothing has started.

    Attributes:
        field: the field of `NodeConfig`; its flag is spelled with dashes.
        problem: what is wrong, and what would be right.
    """

    def __init__(self, field: str, problem: str) -> None:
        super().__init__(f"{field}: {problem}")
        self.field = field
        self.problem = problem


Executed = Literal["no", "unknown"]
"""Whether a write that was answered with an error was executed; sent to the client. "no" means that it changed nothing
and never will."""


class RequestError(Exception):
    """This node refuses the request, or has given it up.

    Attributes:
        executed: see `Executed`.
    """

    def __init__(self, message: str = "", *, executed: Executed = "no") -> None:
        super().__init__(message)
        self.executed = executed


class Unavailable(RequestError):
    """The request cannot be served now, or its outcome is not known."""


class NoLeader(Unavailable):
    """No leader is known, and the caller did not want to wait for one or waited in vain. Nothing was proposed."""


class LeaderChanged(Unavailable):
    """Leadership changed while the request was in progress."""


class TimeoutKind(enum.Enum):
    """What a request was waiting for when the node gave it up."""

    GENERAL = enum.auto()
    LEADER_FAILURE = enum.auto()  # the leader that had it has failed
    CONNECTION_LOST = enum.auto()  # this node has lost its connection to the leader or the quorum
    APPLY = enum.auto()  # the entry or read index is known, but this node has not applied the log up to it yet


class RequestTimeout(Unavailable):
    """The node's own time limit passed.

    Attributes:
        kind: what the request was waiting for.
    """

    def __init__(self, kind: TimeoutKind = TimeoutKind.GENERAL, *, executed: Executed = "unknown") -> None:
        super().__init__(kind.name, executed=executed)
        self.kind = kind


class OutcomeHidden(Unavailable):
    """A snapshot has replaced the part of the log where the command would be, so its outcome cannot be known."""

    def __init__(self) -> None:
        super().__init__(executed="unknown")


class Stopping(Unavailable):
    """This node is stopping."""


class TransferTimeout(Unavailable):
    """The new leader did not take over in time; leadership stays where it was."""


class Overloaded(RequestError):
    """A limit of this node is reached: try again.

    Attributes:
        limit: the name of the limit that was reached: a field of `NodeConfig`, or a fixed limit such as
            `lock_waiters_max`.
        retry_after_s: how long to wait before trying again.
    """

    def __init__(self, limit: str, retry_after_s: float = 0.1) -> None:
        super().__init__(limit)
        self.limit = limit
        self.retry_after_s = retry_after_s


class TooManyRequests(Overloaded):
    """As many requests or bytes are in progress as this node accepts. Nothing was proposed."""


class DeadlineExceeded(RequestError):
    """The deadline that came with the request has passed."""


class RequestRefused(RequestError):
    """The same request would be refused again."""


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


class NoSpace(RequestRefused):
    """The alarm NOSPACE is on: writes that need space are refused until it is disarmed."""


class Corrupt(RequestRefused):
    """The alarm CORRUPT is on: nodes disagree about the data."""


class NotLeader(RequestRefused):
    """Only the leader does this."""


class BadTransferee(RequestRefused):
    """Leadership cannot go to that member."""


class MemberNotFound(RequestRefused):
    """No member has this id."""


class LearnerRefused(RequestRefused):
    """A learner does not serve this."""


class WaiterExpired(RequestRefused):
    """The key of a request that waited for a lock is gone: its lease has ended, or the key was deleted."""


class NotElected(RequestRefused):
    """The key of an elected leader or a candidate was deleted or replaced."""


class NobodyElected(RequestRefused):
    """The election with this name has no leader."""


class LeaderNotGiven(RequestRefused):
    """The request does not say which leader is meant."""


class NotSupported(RequestRefused):
    """raftkv does not do this, or not yet; the message says why."""


class AuthNotEnabled(RequestRefused):
    """Authentication is off: there are no tokens, and none are needed."""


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
    """The cluster has as many learners as it may have."""


class NotALearner(RequestRefused):
    """Only a learner can be promoted."""


class LearnerNotReady(RequestRefused):
    """The learner has not caught up."""


class NoMajority(RequestRefused):
    """After this change of the members, no majority would answer."""


class Unhealthy(NoMajority):
    """As `NoMajority`, and all members that do not answer now have been started before."""


class NotReplaceable(RequestRefused):
    """The member needs no replacement, or cannot be replaced now."""


class WrongVersion(RequestRefused):
    """A member runs an older version, which cannot carry out this request."""
