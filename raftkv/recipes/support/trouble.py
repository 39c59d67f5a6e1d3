"""Classifies the errors that a recipe's background work meets, and says what each kind does to the work.

This module does no I/O. `worker` obeys the column `ends` of `RULES`, and `failures` obeys the other two.
"""

from __future__ import annotations

import enum
from typing import Final, NamedTuple

from raftkv.client import (
    AuthError,
    Closed,
    LeaseLost,
    LockLost,
    OutcomeUnknown,
    QuotaExceeded,
    RaftkvError,
    Unavailable,
)

# An `Unavailable` with one of these codes is no outage. The cluster has responded, but what the caller waited for did
# not happen in time.
WAIT_CODES: Final = ("LOCK_TIMEOUT", "QUEUE_EMPTY", "BARRIER_CLOSED", "CONTENDED", "RATE_LIMITED")


class Trouble(enum.Enum):
    """Why an attempt has failed."""

    # The cluster did not respond, or has no leader.
    OUTAGE = enum.auto()
    # The cluster has the NOSPACE alarm.
    NO_SPACE = enum.auto()
    # The quota of a prefix is used up.
    QUOTA = enum.auto()
    # The user lacks a permission, or cannot log in.
    DENIED = enum.auto()
    # The worker has lost a lock or a lease.
    LOST = enum.auto()
    # The cluster or the SDK has rejected the request for any other reason.
    REFUSED = enum.auto()
    # The program has closed the client.
    CLOSED = enum.auto()
    # The exception is not one of raftkv's errors.
    BUG = enum.auto()


class Ends(enum.Enum):
    """Whether trouble ends the work. Otherwise the work pauses, and then tries again."""

    NEVER = enum.auto()
    # The work ends if a caller waits for it, and so receives the error.
    WITH_CALLER = enum.auto()
    ALWAYS = enum.auto()


class Severity(enum.Enum):
    """The level at which trouble is logged if no caller receives it."""

    WARNING = enum.auto()
    # This trouble begins as a warning, because a failover or a burst of writes explains a short spell of it.
    ERROR_IF_LASTING = enum.auto()
    ERROR = enum.auto()


class Rule(NamedTuple):
    """What one kind of trouble does to the work."""

    ends: Ends
    severity: Severity
    cause: str
    """The words with which a log message continues after "because"."""


RULES: Final = {
    Trouble.OUTAGE: Rule(Ends.NEVER, Severity.ERROR_IF_LASTING, "it cannot reach the cluster"),
    Trouble.NO_SPACE: Rule(Ends.NEVER, Severity.ERROR, "the cluster is full"),
    Trouble.QUOTA: Rule(Ends.WITH_CALLER, Severity.ERROR_IF_LASTING, "a quota is full"),
    Trouble.DENIED: Rule(Ends.WITH_CALLER, Severity.ERROR, "the cluster denies access"),
    Trouble.LOST: Rule(Ends.WITH_CALLER, Severity.WARNING, "a lock or a lease has ended"),
    Trouble.REFUSED: Rule(Ends.WITH_CALLER, Severity.ERROR, "a request was rejected"),
    Trouble.CLOSED: Rule(Ends.ALWAYS, Severity.WARNING, "the client is closed"),
    Trouble.BUG: Rule(Ends.ALWAYS, Severity.ERROR, "of an exception"),
}


def classify(error: BaseException) -> Trouble:
    """Return the kind of trouble that `error` reports."""
    match error:
        case Unavailable(code="NO_SPACE") | OutcomeUnknown(code="NO_SPACE"):
            return Trouble.NO_SPACE
        case Unavailable() | OutcomeUnknown() if error.code not in WAIT_CODES:
            return Trouble.OUTAGE
        case QuotaExceeded():
            return Trouble.QUOTA
        case AuthError():
            return Trouble.DENIED
        case LockLost() | LeaseLost():
            return Trouble.LOST
        case Closed():
            return Trouble.CLOSED
        case RaftkvError():
            return Trouble.REFUSED
    return Trouble.BUG


def ends_work(error: BaseException, *, has_caller: bool) -> bool:
    """Return whether `error` ends the work. `has_caller` says whether somebody would receive the error."""
    ends = RULES[classify(error)].ends
    return ends is Ends.ALWAYS or (ends is Ends.WITH_CALLER and has_caller)
