"""Whether a write may have been executed, and what follows a rejection on the session stream, as tables.

A write in a *session* has a sequence number, under which the cluster stores its result, so a retry is not executed
again. `perhaps_done` says that an earlier attempt of the call may have been executed. NO_ANSWER and STREAM_ENDED are
the faults of an attempt that was sent and got no response.
"""

from __future__ import annotations

import pytest

from raftkv.client.calls.faults import NO_ANSWER, STREAM_ENDED, Fault, fault_from_session_error
from raftkv.client.calls.retry import Recovery, RejectionDecision, Retry, decide_rejection, may_have_executed
from tests.unit.client.session_nodes import refusal


def fault(code: str, grpc_code: int, executed: str = "no") -> Fault:
    """Return the fault for a node's rejection with this error code, gRPC status code and claim about the execution."""
    return fault_from_session_error(refusal(code, grpc_code, executed))


NO_LEADER = fault("NO_LEADER", 14)
TIMEOUT = fault("TIMEOUT", 14, "unknown")
OUT_OF_SERVICE = fault("OUT_OF_SERVICE", 14)
EXPIRED = fault("SESSION_EXPIRED", 9)
QUOTA = fault("QUOTA_EXCEEDED", 8)
DENIED = fault("PERMISSION_DENIED", 7)
BAD_TOKEN = fault("INVALID_AUTH_TOKEN", 16)
LOCK_LOST = fault("LOCK_LOST", 9)
NOT_KEPT = fault("RESULT_NOT_KEPT", 9, "unknown")

# The columns are a write without a session, a write in a session, and a write in a session of which an earlier attempt
# may have been executed. "?" means that the write may have been executed, and "." that it was not.
OUTCOMES = [
    (NO_ANSWER, "? ? ?"),
    (STREAM_ENDED, "? ? ?"),
    (TIMEOUT, "? ? ?"),
    (NOT_KEPT, "? ? ?"),
    # One node's refusal says nothing about an attempt that another node has accepted.
    (NO_LEADER, ". . ?"),
    (OUT_OF_SERVICE, ". . ?"),
    (DENIED, ". . ?"),
    (BAD_TOKEN, ". . ?"),
    (fault("TOO_MANY_REQUESTS", 8), ". . ?"),
    (fault("REQUEST_TOO_LARGE", 3), ". . ?"),
    # The session's cached result speaks for all attempts, if the node is sure of it.
    (LOCK_LOST, ". . ."),
    (QUOTA, ". . ."),
    (fault("LEASE_NOT_FOUND", 5), ". . ."),
    (fault("COMPACTED", 11), ". . ."),
    (fault("FUTURE_REVISION", 11), ". . ."),
    (fault("NO_SPACE", 8), ". . ."),
    (fault("NO_SPACE", 8, "unknown"), "? ? ?"),
    # The cluster has forgotten the earlier attempts, along with their session or their sequence number.
    (EXPIRED, ". . ?"),
    (fault("SESSION_EXPIRED", 9, "unknown"), "? . ?"),
    (fault("STALE_SEQUENCE", 3), ". ? ?"),
]


@pytest.mark.parametrize(("failure", "expected"), OUTCOMES, ids=lambda each: getattr(each, "code", each))
def test_whether_a_call_may_have_been_executed(failure: Fault, expected: str) -> None:
    columns = [{}, {"in_session": True}, {"in_session": True, "perhaps_done": True}]
    outcomes = ["?" if may_have_executed(failure, is_mutation=True, **each) else "." for each in columns]
    assert " ".join(outcomes) == expected
    # A read never changes anything.
    assert not any(may_have_executed(failure, is_mutation=False, **each) for each in columns)


# These are the arguments of `decide_rejection` for a write's first attempt. A retry would follow after `pause_s`.
FIRST_WRITE = {
    "policy": Retry(),
    "attempts": 1,
    "pause_s": 1.0,
    "is_mutation": True,
    "perhaps_done": False,
    "remaining_s": 10.0,
    "will_log_in": False,
    "is_node_healthy": True,
}
IN_DOUBT = {"perhaps_done": True}
LAST = {"policy": Retry(attempts_max=1)}
SECOND_READ = {"is_mutation": False, "attempts": 2}
# Each row has the fault, how the call differs from FIRST_WRITE, the recovery, and the call's `perhaps_done` afterwards.
REJECTIONS = [
    # A transient fault is retried until the policy's last attempt.
    (NO_LEADER, {}, Recovery.RETRY, False),
    (NO_LEADER, IN_DOUBT, Recovery.RETRY, True),
    (NO_LEADER, {"remaining_s": 0.1}, Recovery.RETRY, False),
    (NO_LEADER, LAST, Recovery.GIVE_UP, False),
    (NO_LEADER, LAST | IN_DOUBT, Recovery.GIVE_UP, True),
    (TIMEOUT, {}, Recovery.RETRY, True),
    (TIMEOUT, LAST, Recovery.GIVE_UP, True),
    (TIMEOUT, SECOND_READ, Recovery.RETRY, False),
    # A final fault is not retried.
    (DENIED, {}, Recovery.GIVE_UP, False),
    (DENIED, IN_DOUBT, Recovery.GIVE_UP, True),
    (LOCK_LOST, IN_DOUBT, Recovery.GIVE_UP, False),
    (NOT_KEPT, {}, Recovery.GIVE_UP, True),
    # A rejected token is replaced if the client can log in, and that does not count as an attempt.
    (BAD_TOKEN, {}, Recovery.GIVE_UP, False),
    (BAD_TOKEN, {"will_log_in": True} | LAST, Recovery.RETRY_WITH_NEW_TOKEN, False),
    (BAD_TOKEN, {"will_log_in": True} | IN_DOUBT, Recovery.RETRY_WITH_NEW_TOKEN, True),
    # A new session cannot recognize a duplicate, so it is safe only if no earlier attempt may have been executed.
    (EXPIRED, {}, Recovery.RETRY_IN_NEW_SESSION, False),
    (EXPIRED, LAST, Recovery.RETRY_IN_NEW_SESSION, False),
    (EXPIRED, IN_DOUBT, Recovery.GIVE_UP, True),
    # The session has stored the quota's rejection, so a retry needs a new sequence number.
    (QUOTA, {}, Recovery.RETRY_WITH_NEW_SEQUENCE, False),
    (QUOTA, IN_DOUBT, Recovery.RETRY_WITH_NEW_SEQUENCE, False),
    (QUOTA, {"remaining_s": None}, Recovery.RETRY_WITH_NEW_SEQUENCE, False),
    # That retry is made only if more than 1.5 pauses remain.
    (QUOTA, {"remaining_s": 1.6}, Recovery.RETRY_WITH_NEW_SEQUENCE, False),
    (QUOTA, {"remaining_s": 1.5} | IN_DOUBT, Recovery.GIVE_UP, False),
    # By default it is made once. `wait_for_quota` makes it always, or never.
    (QUOTA, {"attempts": 2}, Recovery.GIVE_UP, False),
    (QUOTA, {"attempts": 2, "policy": Retry(wait_for_quota=True)}, Recovery.RETRY_WITH_NEW_SEQUENCE, False),
    (QUOTA, {"policy": Retry(wait_for_quota=False)}, Recovery.GIVE_UP, False),
    (QUOTA, LAST | IN_DOUBT, Recovery.GIVE_UP, False),
    # If the node is unsure of the execution, the write keeps its sequence number.
    (fault("QUOTA_EXCEEDED", 8, "unknown"), {}, Recovery.RETRY, True),
    # A read goes to another node only after its second rejection by a node that still looks healthy.
    (OUT_OF_SERVICE, SECOND_READ, Recovery.READ_ELSEWHERE, False),
    (OUT_OF_SERVICE, SECOND_READ | {"attempts": 1}, Recovery.RETRY, False),
    (OUT_OF_SERVICE, SECOND_READ | {"is_node_healthy": False}, Recovery.RETRY, False),
    (OUT_OF_SERVICE, SECOND_READ | LAST, Recovery.GIVE_UP, False),
    (OUT_OF_SERVICE, {"attempts": 2}, Recovery.RETRY, False),
]


@pytest.mark.parametrize(("failure", "differences", "recovery", "perhaps_done"), REJECTIONS)
def test_what_follows_a_rejection(failure, differences, recovery, perhaps_done):
    assert decide_rejection(failure, **FIRST_WRITE | differences) == RejectionDecision(recovery, perhaps_done)
