"""The retry policy: whether, when and where to retry a failed request. It does no I/O.

Rules, in this order:
1. A write with an unknown outcome is never retried. Retrying it can lose updates (etcd issues 14890, 18424).
2. The call fails if the error is permanent, or if the `Retry` settings allow no more attempts.
3. If the error is specific to one endpoint, the request fails over to another immediately. Once all endpoints have been
   tried, the request backs off.
4. Other errors cause a capped exponential backoff with full jitter. The delay is at least what the server requested.
5. One deadline covers all attempts. If a backoff would pass the deadline, the call fails immediately.

Rule 1 does not apply to writes that the server deduplicates. Streams never give up, so they follow only 3 and 4.

`may_have_executed` says whether the outcome of a write is unknown. `decide_retry` decides about a failed unary call,
and `decide_rejection` about a call that a node has rejected on the session stream, where writes are deduplicated.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final

from raftkv.client.calls.faults import STREAM_ENDED, Fault, FaultKind
from raftkv.client.connections.endpoint import Endpoint
from raftkv.client.connections.pool import Pool
from raftkv.client.errors import ConfigError
from raftkv.client.options import to_seconds
from raftkv.common.backoff import Backoff
from raftkv.common.pickles import loads_older_pickles
from raftkv.common.randomness import RANDOM

# The maximum number of attempts after errors of no known kind. It is enough to try each node of a typical cluster once.
UNCLASSIFIED_ATTEMPTS_MAX = 3


@loads_older_pickles
@dataclass(frozen=True, slots=True, kw_only=True)
class Retry:
    """Backoff settings for retries. Retries always stop when the call's timeout expires.

    ```python
    with raftkv.Client(retry=raftkv.Retry(backoff_max_s=0.5, attempts_max=10)) as client:
        client.put("color", "green")
    ```

    Watches, waits for locks and lease renewals use the same backoff, but ignore `attempts_max`. A lease renewal retries
    sooner if the full pause would put its lease at risk of expiring.
    """

    backoff_initial_s: float = 0.025
    """Upper bound of the first wait between attempts; the same as in etcd's Go client."""
    backoff_max_s: float = 1.0
    """Upper bound of every wait. With the default, the client notices a cluster's recovery within a second."""
    backoff_factor: float = 2.0
    """How much the upper bound grows with each wait."""
    attempts_max: int | None = None
    """The maximum number of attempts. None retries until the timeout expires."""
    wait_for_quota: bool | None = None
    """Whether a write that exceeds a quota waits for capacity to become free before it raises `QuotaExceeded`.

    None: if the first attempt exceeds the quota, wait as long as the node asks and try once more. The wait slows down
    a caller that retries in a loop. That protects the cluster, because every attempt costs a log entry.
    True: keep waiting and trying until the timeout expires.
    False: raise immediately.

    The client never waits if the timeout is too short for another attempt.
    """

    def __post_init__(self) -> None:
        for name in ("backoff_initial_s", "backoff_max_s"):
            object.__setattr__(self, name, to_seconds(getattr(self, name)))
        if not 0 < self.backoff_initial_s <= self.backoff_max_s:
            raise ConfigError("retry.backoff_initial_s", f"{self.backoff_initial_s} is not in (0, backoff_max_s]")
        if not 1 <= self.backoff_factor <= 100:
            raise ConfigError("retry.backoff_factor", f"{self.backoff_factor} is not in [1, 100]")
        if self.attempts_max is not None and self.attempts_max < 1:
            raise ConfigError("retry.attempts_max", f"{self.attempts_max} must be at least 1")


class Action(enum.Enum):
    """What to do about a failed attempt."""

    RETRY = enum.auto()
    # The request was not executed, and is not retried.
    RAISE = enum.auto()
    # The request was not executed, and there is no time for another attempt.
    TIME_IS_UP = enum.auto()
    # The request may have been executed.
    OUTCOME_UNKNOWN = enum.auto()


@dataclass(frozen=True, slots=True)
class Decision:
    """What to do about one failed attempt, and when."""

    action: Action
    delay_s: float = 0.0
    """The delay before the retry, if there is one. It is always less than the call's remaining time."""


class Recovery(enum.Enum):
    """What to do about a call that a node has rejected on the session stream."""

    # The call is sent again after the backoff, with the same sequence number.
    RETRY = enum.auto()
    # The call is sent again after the backoff, with a new sequence number.
    RETRY_WITH_NEW_SEQUENCE = enum.auto()
    # The call is sent again at once, in another session.
    RETRY_IN_NEW_SESSION = enum.auto()
    # The call is sent again on the next stream, which has a new auth token.
    RETRY_WITH_NEW_TOKEN = enum.auto()
    # The read is repeated as a unary call, which can go to another node.
    READ_ELSEWHERE = enum.auto()
    GIVE_UP = enum.auto()


@dataclass(frozen=True, slots=True)
class RejectionDecision:
    """What to do about a rejected call, and whether any of its attempts so far may have been executed."""

    recovery: Recovery
    perhaps_done: bool


_RAISE = Decision(Action.RAISE)
_OUTCOME_UNKNOWN = Decision(Action.OUTCOME_UNKNOWN)
_TIME_IS_UP = Decision(Action.TIME_IS_UP)
_DEFAULT: Final = Retry()


class Retries:
    """Counts the failed attempts of one call or stream, and computes the pause before each retry."""

    __slots__ = ("_backoff_count", "_pool", "_token_rejections", "count", "policy", "tried")

    def __init__(self, pool: Pool, policy: Retry | None) -> None:
        self._pool: Final = pool
        self.policy = policy
        self.reset()

    def reset(self) -> None:
        """Forget the failures, because an attempt has succeeded."""
        self.count = self._backoff_count = self._token_rejections = 0
        # The endpoints that have failed since the last backoff.
        self.tried: tuple[Endpoint, ...] = ()

    @property
    def allows_another(self) -> bool:
        """Whether the policy allows an attempt after the one in flight."""
        return self.policy is not None and self.count + 1 != self.policy.attempts_max

    def pause_s(self, fault: Fault, endpoint: Endpoint | None) -> float:
        """Count a failure at `endpoint`, and return the pause before the next attempt.

        The pause is 0 if the call can fail over to another endpoint at once. If `endpoint` is None, the call always
        backs off.
        """
        self.count += 1
        if endpoint is not None and endpoint not in self.tried:
            self.tried += (endpoint,)
            is_local = fault.kind.needs_other_endpoint or (
                fault.kind is FaultKind.NO_LEADER and not self._backoff_count
            )
            if fault is STREAM_ENDED or (is_local and self._pool.view.has_alternative(self.tried)):
                return 0.0
        pause_s = backoff_s(self.policy or _DEFAULT, self._backoff_count, RANDOM.random())
        self._backoff_count = self._backoff_count + 1
        self.tried = ()
        return max(pause_s, fault.retry_after_s)

    def stream_pause_s(self, fault: Fault, endpoint: Endpoint) -> float:
        """Count a failure of a stream, and return the pause before the stream is reopened.

        This is like `pause_s`, except that the first failure since `reset` causes no pause unless the node has asked
        for one.
        """
        if fault.kind is FaultKind.TOKEN_REJECTED:
            return self.decide_login(remaining_s=None).delay_s
        if self.count or fault.retry_after_s:
            return self.pause_s(fault, endpoint)
        self.count = 1
        self.tried = () if fault is STREAM_ENDED else (endpoint,)
        return 0.0

    def decide(
        self, fault: Fault, endpoint: Endpoint | None, *, is_mutation: bool, remaining_s: float | None
    ) -> Decision:
        """Count a failed attempt of a call, and decide whether and when to retry the call."""
        pause_s = self.pause_s(fault, endpoint)
        return decide_retry(fault, self.policy, self.count, pause_s, is_mutation=is_mutation, remaining_s=remaining_s)

    def decide_login(self, remaining_s: float | None) -> Decision:
        """Decide when to resend a request whose auth token was rejected.

        The `Retry` settings do not apply, because the node has not processed the request. Even a fresh token can be
        rejected, because etcd may invalidate tokens on every permission change.
        """
        earlier, self._token_rejections = self._token_rejections, self._token_rejections + 1
        return _after(backoff_s(_DEFAULT, earlier - 1, RANDOM.random()) if earlier else 0.0, remaining_s)


def may_have_executed(fault: Fault, *, is_mutation: bool, perhaps_done: bool = False, in_session: bool = False) -> bool:
    """Return whether any attempt of a call may have changed the data. If not, the caller may safely repeat the call.

    Args:
        fault: how the latest attempt has failed. This is `NO_ANSWER` if it was sent and has no response.
        perhaps_done: what this function has returned for the earlier attempts.
        in_session: whether the attempts carry a session and a sequence number.
    """
    if not is_mutation:
        return False
    if in_session:
        # The cluster has rejected this attempt, and has forgotten the results of earlier attempts along with the
        # session. So only those earlier attempts may have been executed.
        if fault.code == "SESSION_EXPIRED":
            return perhaps_done
        # The cluster has discarded its record of this sequence number, so it cannot tell whether the write was
        # executed.
        if fault.code == "STALE_SEQUENCE":
            return True
        # The cluster caches one result for each sequence number, and this rejection is that result. So no earlier
        # attempt has had any effect.
        if fault.not_executed and fault.kind.is_session_result:
            return False
    return perhaps_done or not fault.not_executed


def decide_retry(
    fault: Fault, policy: Retry | None, attempts: int, pause_s: float, *, is_mutation: bool, remaining_s: float | None
) -> Decision:
    """Decide whether to retry a failed unary call after a pause of `pause_s`.

    `attempts` includes the failed attempt. If `policy` is None, the call is never retried.
    """
    if may_have_executed(fault, is_mutation=is_mutation):
        return _OUTCOME_UNKNOWN
    if policy is None or is_permanent(fault, policy, attempts):
        return _RAISE
    if remaining_s is not None and remaining_s <= 0:
        return _TIME_IS_UP
    if is_last_attempt(policy, attempts):
        return _RAISE
    if fault.kind is FaultKind.OTHER and attempts >= UNCLASSIFIED_ATTEMPTS_MAX:
        return _RAISE
    return _after(pause_s, remaining_s)


def decide_rejection(
    fault: Fault,
    policy: Retry,
    attempts: int,
    pause_s: float,
    *,
    is_mutation: bool,
    perhaps_done: bool,
    remaining_s: float | None,
    will_log_in: bool,
    is_node_healthy: bool,
) -> RejectionDecision:
    """Decide what to do about a call that a node has rejected on the session stream.

    Args:
        attempts: the number of attempts, including the rejected one.
        pause_s: the pause that would precede a retry. It does not matter if the fault `is_permanent`.
        perhaps_done: whether an earlier attempt may have been executed.
        will_log_in: whether the node has rejected the auth token, and the client can get a new token.
        is_node_healthy: whether the client considers the node healthy, apart from this rejection.
    """
    # The node has rejected the auth token without processing the request. So the retry policy does not apply, and
    # `perhaps_done` is unchanged.
    if will_log_in:
        return RejectionDecision(Recovery.RETRY_WITH_NEW_TOKEN, perhaps_done)
    perhaps_done = may_have_executed(fault, is_mutation=is_mutation, perhaps_done=perhaps_done, in_session=True)
    if fault.code == "SESSION_EXPIRED":
        # Give up if the write may have been executed in the expired session, because a new session would not recognize
        # the retry as a duplicate.
        recovery = Recovery.GIVE_UP if perhaps_done else Recovery.RETRY_IN_NEW_SESSION
    elif is_permanent(fault, policy, attempts) or is_last_attempt(policy, attempts):
        recovery = Recovery.GIVE_UP
    elif fault.kind is FaultKind.QUOTA_EXCEEDED and not perhaps_done:
        is_out_of_time = _is_too_late_for_quota(pause_s, remaining_s)
        # A retry needs a new sequence number, because with the old one it would just get the cached rejection.
        recovery = Recovery.GIVE_UP if is_out_of_time else Recovery.RETRY_WITH_NEW_SEQUENCE
    elif not is_mutation and fault.code == "OUT_OF_SERVICE" and attempts > 1 and is_node_healthy:
        # If a node can serve no requests at all, its health service soon reports that, and the client moves the whole
        # stream to another node. This node still looks healthy after a retry, so send only this read to another node.
        recovery = Recovery.READ_ELSEWHERE
    else:
        recovery = Recovery.RETRY
    return RejectionDecision(recovery, perhaps_done)


def retry_delay_s(
    fault: Fault, policy: Retry, attempts: int, jitter: float, *, is_mutation: bool, remaining_s: float
) -> float | None:
    """Return the pause before the next attempt, or None to give up.

    This is for work that has no endpoints to fail over to, such as the user's code that a recipe retries.
    """
    pause_s = max(backoff_s(policy, attempts - 1, jitter), fault.retry_after_s)
    decision = decide_retry(fault, policy, attempts, pause_s, is_mutation=is_mutation, remaining_s=remaining_s)
    return decision.delay_s if decision.action is Action.RETRY else None


def quota_pause_s(policy: Retry | None, retry_after_s: float, attempts: int, remaining_s: float | None) -> float | None:
    """Return the pause after a write has exceeded a quota, or None to give up.

    This is for a caller that writes in `without_quota_wait`, and waits itself. `attempts` includes the refused attempt.
    """
    if policy is None or _ends_quota_wait(policy, attempts) or is_last_attempt(policy, attempts):
        return None
    pause_s = max(retry_after_s, policy.backoff_initial_s)
    return None if _is_too_late_for_quota(pause_s, remaining_s) else pause_s


def _ends_quota_wait(policy: Retry, attempts: int) -> bool:
    return attempts > 1 if policy.wait_for_quota is None else not policy.wait_for_quota


def _is_too_late_for_quota(pause_s: float, remaining_s: float | None) -> bool:
    # A retry just before the deadline could time out, which would turn a rejection into an unknown outcome.
    return remaining_s is not None and 1.5 * pause_s >= remaining_s


def _after(pause_s: float, remaining_s: float | None) -> Decision:
    return _TIME_IS_UP if remaining_s is not None and pause_s >= remaining_s else Decision(Action.RETRY, pause_s)


def is_permanent(fault: Fault, policy: Retry, attempts: int) -> bool:
    """Return whether the error must be raised even if the call has time left. `attempts` includes
    the failed attempt.
    """
    if fault.kind is not FaultKind.QUOTA_EXCEEDED:
        return fault.kind.is_final
    return _ends_quota_wait(policy, attempts)


def is_last_attempt(policy: Retry, attempts: int) -> bool:
    """Return whether the policy forbids another attempt after `attempts` attempts."""
    return policy.attempts_max is not None and attempts >= policy.attempts_max


def backoff_s(policy: Retry, backoff_count: int, jitter: float) -> float:
    """Return a "full jitter" delay: the fraction `jitter` of a bound that grows exponentially with `backoff_count`.

    Args:
        jitter: a random number from [0, 1).
    """
    backoff = Backoff(policy.backoff_initial_s, policy.backoff_max_s, policy.backoff_factor, jitter=1)
    return backoff.pause_s(backoff_count, jitter)


def attempt_timeout_s(
    attempts: int, *, attempt_s: float | None, remaining_s: float | None, can_fail_over: bool
) -> float | None:
    """Return the timeout for the next attempt of a read. After a timeout, the read tries another endpoint.

    The timeout doubles with every attempt, so that a slow read can eventually finish. If no other endpoint is
    connected, the attempt gets all the remaining time.

    Args:
        attempts: how many attempts were made before this one.
        attempt_s: the timeout of the first attempt, or None if attempts have no timeout of their own.
        remaining_s: the time until the call's deadline, or None if it has no deadline.
        can_fail_over: whether another endpoint is connected.
    """
    if attempt_s is None or not can_fail_over:
        return remaining_s
    bound = attempt_s * 2.0 ** min(attempts, 32)
    return bound if remaining_s is None else min(bound, remaining_s)
