"""Decides whether, when and where a failed request is tried again. Pure: no I/O, no clock, no randomness of its own.

Rules, in this order:
1. A write whose outcome is unknown is never repeated: in etcd #14890 and #18424, such repeats led to lost updates. The
   writes of a session may be repeated, but `pipeline` handles those.
2. An error that can never go away is raised, and so is the error of the last attempt that `Retry` allows.
3. If the *endpoint* is at fault, the request moves to another one at once. Between two waits, it tries each endpoint
   only once.
4. Otherwise the request waits: exponential backoff with a maximum and full jitter, and at least as long as the server
   asked for.
5. One deadline covers everything: no wait begins that would end after it.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from dataclasses import dataclass

from raftkv.client.calls.faults import Fault, FaultKind
from raftkv.client.errors import ConfigError

OTHER_ATTEMPTS_MAX = 3  # for errors of unknown meaning: enough to ask each node of a usual cluster once


@dataclass(frozen=True, slots=True, kw_only=True)
class Retry:
    """How long to wait between attempts. The call's time limit always ends them."""

    backoff_initial_s: float = 0.025
    """Upper bound of the first wait; the same as in etcd's Go client."""
    backoff_max_s: float = 1.0
    """Upper bound of every wait, so that a recovered cluster is found within a second."""
    backoff_factor: float = 2.0
    """How much the upper bound grows with each wait."""
    attempts_max: int | None = None
    """Maximum number of attempts; None: only the time limit ends them."""

    def __post_init__(self) -> None:
        if not 0 < self.backoff_initial_s <= self.backoff_max_s:
            raise ConfigError("retry.backoff_initial_s", f"{self.backoff_initial_s} is not in (0, backoff_max_s]")
        if not 1 <= self.backoff_factor <= 100:
            raise ConfigError("retry.backoff_factor", f"{self.backoff_factor} is not in [1, 100]")
        if self.attempts_max is not None and self.attempts_max < 1:
            raise ConfigError("retry.attempts_max", f"{self.attempts_max} must be at least 1")


class Action(enum.Enum):
    """What to do about a failed attempt."""

    AGAIN = enum.auto()
    RAISE = enum.auto()  # the request was not carried out, and is not tried again
    TIME_IS_UP = enum.auto()  # the request was not carried out, and there is no time for another attempt
    UNKNOWN = enum.auto()  # the request may have been carried out


@dataclass(frozen=True, slots=True)
class Decision:
    """What to do about one failed attempt, and when."""

    action: Action
    delay_s: float = 0.0
    """How long to wait before AGAIN; always less than what is left of the call's time."""


_RAISE = Decision(Action.RAISE)
_UNKNOWN = Decision(Action.UNKNOWN)
_TIME_IS_UP = Decision(Action.TIME_IS_UP)


def decide(
    fault: Fault,
    *,
    mutation: bool,
    attempts: int,
    waits: int,
    other_ready: bool,
    remaining_s: float | None,
    policy: Retry | None,
    uniform: Callable[[], float],
) -> Decision:
    """Decide what to do about one failed attempt.

    Args:
        fault: why the attempt failed.
        mutation: whether the request changes anything.
        attempts: how many attempts were made, including this one (>= 1).
        waits: how often this request has already waited; determines the size of the next wait.
        other_ready: another endpoint is connected that this request has not tried yet.
        remaining_s: what is left of the call's time; None is without limit.
        policy: None makes only one attempt.
        uniform: returns a random number from [0, 1).
    """
    if mutation and not fault.not_executed:
        return _UNKNOWN
    if fault.kind.is_final or policy is None:
        return _RAISE
    if remaining_s is not None and remaining_s <= 0:
        return _TIME_IS_UP
    if policy.attempts_max is not None and attempts >= policy.attempts_max:
        return _RAISE
    if fault.kind is FaultKind.OTHER and attempts >= OTHER_ATTEMPTS_MAX:
        return _RAISE
    if other_ready and fault.kind.needs_other_endpoint:
        return Decision(Action.AGAIN, 0.0)
    delay_s = max(backoff_s(policy, waits, uniform()), fault.retry_after_s)
    if remaining_s is not None and delay_s >= remaining_s:
        return _TIME_IS_UP
    return Decision(Action.AGAIN, delay_s)


def decide_login(logins: int, remaining_s: float | None, uniform: Callable[[], float]) -> Decision:
    """Decide when to send a request again, with a new token. `Retry` has no say: the node has not looked at it.

    Args:
        logins: how many tokens of this request were refused before. etcd may refuse one after each change of rights.
    """
    delay_s = backoff_s(Retry(), logins - 1, uniform()) if logins else 0.0
    return _TIME_IS_UP if remaining_s is not None and delay_s >= remaining_s else Decision(Action.AGAIN, delay_s)


def backoff_s(policy: Retry, waits: int, jitter: float) -> float:
    """How long to wait ("full jitter"): a random share, `jitter`, of a bound that grows with the waits so far.

    Args:
        jitter: a random number from [0, 1).
    """
    # The exponent is limited, because 2.0 ** 5000 would raise OverflowError after a long outage.
    bound = min(policy.backoff_max_s, policy.backoff_initial_s * policy.backoff_factor ** min(waits, 64))
    return bound * jitter


def attempt_timeout_s(
    attempts: int, *, attempt_s: float | None, remaining_s: float | None, other_ready: bool
) -> float | None:
    """How long the next attempt of a read may take before the request moves on to another endpoint.

    The time doubles with every attempt, so that a read that simply takes long does not move on for ever. Without
    another endpoint to move to, the attempt gets all the time that is left.

    Args:
        attempts: how many attempts were made before this one.
        attempt_s: `Timeout.attempt`.
        remaining_s: what is left of the call's time; None is without limit.
        other_ready: another endpoint is connected.
    """
    if attempt_s is None or not other_ready:
        return remaining_s
    bound = attempt_s * 2.0 ** min(attempts, 32)
    return bound if remaining_s is None else min(bound, remaining_s)
