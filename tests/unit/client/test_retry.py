"""Properties of the SDK's decisions to retry a failed unary call, and of its pauses and timeouts.

A `Fault` describes a failed attempt. Its `not_executed` says that the attempt certainly had no effect, its kind
`is_final` if a retry would fail alike, and `retry_after_s` is the pause that the server asks for. `decide_retry`
returns an action and a delay, given the number of `attempts` so far and the `pause_s` that would precede a retry. A
`policy` of None forbids retries, and a `remaining_s` of None means no deadline.
"""

from __future__ import annotations

import random
from unittest.mock import Mock

from hypothesis import given
from hypothesis import strategies as st

from raftkv.client.calls.faults import Fault, FaultKind
from raftkv.client.calls.retry import Action, Retries, Retry, attempt_timeout_s, backoff_s, decide_retry

faults = st.builds(
    Fault,
    kind=st.sampled_from(FaultKind),
    code=st.just("CODE"),
    text=st.just("text"),
    not_executed=st.booleans(),
    retry_after_s=st.floats(0, 100),
)
policies = st.builds(
    Retry,
    backoff_initial_s=st.floats(0.001, 0.5),
    backoff_max_s=st.floats(0.5, 60),
    backoff_factor=st.floats(1, 100),
    attempts_max=st.none() | st.integers(1, 20),
)
# A chance is the random fraction of the backoff's current bound that is used as the pause.
chances = st.floats(0, 1, exclude_max=True)
situations = st.fixed_dictionaries(
    {
        "is_mutation": st.booleans(),
        "attempts": st.integers(1, 10**6),
        "pause_s": st.floats(0, 100),
        "remaining_s": st.none() | st.floats(-1, 100),
        "policy": st.none() | policies,
    }
)


@given(faults, situations)
def test_a_write_that_may_have_been_done_is_never_repeated(fault, situation):
    decision = decide_retry(fault, **situation)
    if situation["is_mutation"] and not fault.not_executed:
        assert decision.action is Action.OUTCOME_UNKNOWN
    else:
        assert decision.action is not Action.OUTCOME_UNKNOWN


@given(st.sampled_from([kind for kind in FaultKind if not kind.is_final]), st.booleans(), st.floats(0, 100))
def test_a_transient_fault_without_effect_is_retried_after_its_pause(kind, is_mutation, pause_s):
    """The first attempt has failed, and neither the policy nor the deadline stands in the way of a second one."""
    fault = Fault(kind, "", "", not_executed=True)
    decision = decide_retry(fault, Retry(), attempts=1, pause_s=pause_s, is_mutation=is_mutation, remaining_s=101)
    assert decision.action is Action.RETRY
    assert decision.delay_s == pause_s


@given(faults, situations)
def test_what_can_never_succeed_is_not_tried_again(fault, situation):
    if fault.kind.is_final:
        assert decide_retry(fault, **situation).action in (Action.RAISE, Action.OUTCOME_UNKNOWN)


@given(faults, situations)
def test_nothing_starts_that_cannot_end_in_time(fault, situation):
    decision = decide_retry(fault, **situation)
    remaining_s = situation["remaining_s"]
    if decision.action is Action.RETRY and remaining_s is not None:
        assert 0 <= decision.delay_s < remaining_s


@given(faults, situations)
def test_the_number_of_attempts_is_bounded_where_asked(fault, situation):
    policy = situation["policy"]
    if policy is None or (policy.attempts_max is not None and situation["attempts"] >= policy.attempts_max):
        assert decide_retry(fault, **situation).action is not Action.RETRY


def retries_among(nodes, policy):
    """Return the retry state of one call, for a fake client whose healthy nodes are the letters of `nodes`."""
    return Retries(
        Mock(random=random.Random(0), view=Mock(has_alternative=lambda tried: set(nodes) - set(tried))), policy
    )


@given(st.lists(faults), st.none() | policies)
def test_the_wait_is_as_long_as_the_server_asks(faults, policy):
    retries = retries_among("a", policy)
    assert all(retries.pause_s(fault, "a") >= fault.retry_after_s for fault in faults)


@given(policies, st.integers(0, 10**9), chances)
def test_backoff_is_bounded_and_never_overflows(policy, backoff_count, chance):
    assert 0 <= backoff_s(policy, backoff_count, chance) <= policy.backoff_max_s


@given(policies, st.integers(0, 1000), st.floats(0.01, 0.99))
def test_backoff_never_shrinks(policy, backoff_count, chance):
    assert backoff_s(policy, backoff_count, chance) <= backoff_s(policy, backoff_count + 1, chance)


@given(st.integers(0, 10**6), st.none() | st.floats(0.001, 100), st.none() | st.floats(0.001, 1000), st.booleans())
def test_an_attempt_never_outlives_the_call(attempts, attempt_s, remaining_s, can_fail_over):
    """An attempt's timeout fits into the call's remaining time, and is all of it if there is no other node to try.

    `attempt_s` is the timeout of the first attempt, which doubles with each further one.
    """
    limit_s = attempt_timeout_s(attempts, attempt_s=attempt_s, remaining_s=remaining_s, can_fail_over=can_fail_over)
    if remaining_s is not None:
        assert limit_s is not None
        assert 0 < limit_s <= remaining_s
    if not can_fail_over:
        assert limit_s == remaining_s


@given(policies, st.floats(0.01, 20), st.lists(faults, max_size=60))
def test_all_attempts_and_waits_end_with_the_deadline(policy, total_s, failures):
    """Whatever faults its attempts meet, the waits of a call together stay within its time."""
    now_s = 0.0
    retries = retries_among("a", policy)
    for fault in failures:
        decision = retries.decide(fault, "a", is_mutation=False, remaining_s=total_s - now_s)
        if decision.action is not Action.RETRY:
            break
        now_s += decision.delay_s
        assert now_s <= total_s


def test_a_call_whose_attempts_all_fail_at_once_retries_until_its_time_is_up():
    """Only the pauses use up the call's 10 s. They soon average half a second, so 1,000 attempts are plenty."""
    policy = Retry(backoff_max_s=1)
    retries = retries_among("a", policy)
    fault = Fault(FaultKind.UNREACHABLE, "", "", not_executed=True)
    remaining_s = 10.0
    for _ in range(1000):
        decision = retries.decide(fault, "a", is_mutation=False, remaining_s=remaining_s)
        if decision.action is not Action.RETRY:
            break
        remaining_s -= decision.delay_s
    assert decision.action is Action.TIME_IS_UP
    # The call gives up only when its next pause would pass the deadline.
    assert 0 < remaining_s <= policy.backoff_max_s


def test_a_fault_of_the_endpoint_moves_the_call_on_at_once():
    """A call pauses only after all three nodes have failed, or after the same node has failed twice in a row."""
    for kind in (FaultKind.UNREACHABLE, FaultKind.NO_RESPONSE, FaultKind.STOPPING, FaultKind.LEARNER):
        retries = retries_among("abc", Retry())
        fault = Fault(kind, "", "", not_executed=True)
        assert [retries.pause_s(fault, node) > 0 for node in "abcabc"] == [False, False, True] * 2
        assert [retries.pause_s(fault, node) > 0 for node in "aa"] == [False, True], "the call has not moved"
