"""From a failed RPC to its fault and its exception.

`fault_from_status(code, text, trailers)` classifies a gRPC status, and `error_from_fault` makes the caller's exception.
A fault's `not_executed` says that the request certainly had no effect. A raftkv node states its error and that fact in
the trailers `raftkv-error` and `raftkv-executed`. etcd sends no trailers, so its code and text must decide.
"""

from __future__ import annotations

import grpc
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.client import (
    Compacted,
    ConditionFailed,
    DeadlineExceeded,
    FutureRevision,
    InvalidRequest,
    LeaderChanged,
    LeaseNotFound,
    NoLeader,
    Overloaded,
    PermissionDenied,
    RequestTooLarge,
    Unavailable,
)
from raftkv.client.calls.faults import FaultKind, error_from_fault, fault_from_status, outcome_unknown_error

Code = grpc.StatusCode


@pytest.mark.parametrize(
    ("code", "text", "error", "not_executed"),
    [
        (Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted", Compacted, True),
        (Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision", FutureRevision, True),
        (Code.INVALID_ARGUMENT, "etcdserver: key is not provided", InvalidRequest, True),
        (Code.INVALID_ARGUMENT, "etcdserver: duplicate key given in txn request", InvalidRequest, True),
        (Code.INVALID_ARGUMENT, "etcdserver: request is too large", RequestTooLarge, True),
        (Code.NOT_FOUND, "etcdserver: requested lease not found", LeaseNotFound, True),
        (Code.INVALID_ARGUMENT, "etcdserver: key not found", ConditionFailed, True),
        (Code.UNAVAILABLE, "etcdserver: no leader", NoLeader, True),
        (Code.UNAVAILABLE, "etcdserver: leader changed", LeaderChanged, False),
        (Code.FAILED_PRECONDITION, "etcdserver: not leader", LeaderChanged, True),
        (Code.RESOURCE_EXHAUSTED, "etcdserver: too many requests", Overloaded, True),
        # This is the code that etcd really sends with that text.
        (Code.UNKNOWN, "etcdserver: too many requests", Overloaded, True),
        (Code.RESOURCE_EXHAUSTED, "etcdserver: mvcc: database space exceeded", Unavailable, True),
        (Code.UNAVAILABLE, "etcdserver: request timed out", DeadlineExceeded, False),
        (Code.UNAVAILABLE, "etcdserver: server stopped", Unavailable, False),
        (Code.UNAVAILABLE, "Socket closed", Unavailable, False),
        (Code.UNAVAILABLE, "failed to connect to all addresses; last error: refused", Unavailable, False),
        (Code.DEADLINE_EXCEEDED, "Deadline Exceeded", DeadlineExceeded, False),
        (Code.UNKNOWN, "etcdserver: request timed out, leader transfer took too long", Unavailable, False),
        (Code.UNKNOWN, "context deadline exceeded", DeadlineExceeded, False),
        (Code.INTERNAL, "boom", Unavailable, False),
        (Code.UNIMPLEMENTED, "unknown method", InvalidRequest, True),
        (Code.PERMISSION_DENIED, "etcdserver: permission denied", PermissionDenied, True),
        (Code.RESOURCE_EXHAUSTED, "SERVER: Received message larger than max (9 vs. 4)", RequestTooLarge, True),
        (Code.RESOURCE_EXHAUSTED, "CLIENT: Received message larger than max (9 vs. 4)", RequestTooLarge, False),
    ],
)
def test_errors_of_etcd_are_recognised_by_code_and_text(code, text, error, not_executed):
    fault = fault_from_status(code, text, ())
    assert type(error_from_fault(fault, endpoint="e:1", attempts=2)) is error
    assert fault.not_executed is not_executed


def test_a_lost_answer_does_not_make_a_request_invalid():
    """RESULT_NOT_KEPT means that a retried write was executed, but that its response is no longer stored."""
    trailers = (("raftkv-error", "RESULT_NOT_KEPT"), ("raftkv-executed", "unknown"))
    fault = fault_from_status(Code.FAILED_PRECONDITION, "raftkv: done before", trailers)
    assert fault.kind == FaultKind.ANSWER_LOST
    assert fault.kind.is_final is True
    assert fault.not_executed is False
    assert "was executed once" in str(outcome_unknown_error(fault, endpoint="e:1", attempts=2))


def test_the_trailers_of_a_node_decide_whatever_the_text_says():
    trailers = (("raftkv-error", "NO_LEADER"), ("raftkv-executed", "no"))
    fault = fault_from_status(Code.UNAVAILABLE, "etcdserver: leader changed", trailers)
    assert (fault.kind, fault.code, fault.not_executed) == (FaultKind.NO_LEADER, "NO_LEADER", True)


def test_an_unknown_outcome_named_by_the_node_stays_unknown_even_for_a_code_that_looks_harmless():
    trailers = (("raftkv-error", "SOMETHING_NEW"), ("raftkv-executed", "unknown"))
    assert not fault_from_status(Code.INVALID_ARGUMENT, "", trailers).not_executed


def test_a_node_that_names_its_error_is_not_unreachable():
    """UNAVAILABLE together with an error code comes from a node that answers, so its connection is fine."""
    for code in (Code.UNAVAILABLE, Code.DEADLINE_EXCEEDED):
        fault = fault_from_status(code, "", (("raftkv-error", "SOMETHING_NEW"), ("raftkv-executed", "no")))
        assert not fault.kind.blames_endpoint


def test_errors_carry_what_the_trailers_say():
    trailers = (("raftkv-error", "COMPACTED"), ("raftkv-executed", "no"), ("raftkv-compact-revision", "41"))
    error = error_from_fault(fault_from_status(Code.OUT_OF_RANGE, "compacted", trailers), endpoint="e:1", attempts=3)
    assert isinstance(error, Compacted)
    assert error.compact_revision == 41
    assert error.endpoint == "e:1"
    assert error.attempts == 3
    assert error.code == "COMPACTED"
    assert str(error) == "compacted (e:1, 3 attempts)"

    trailers = (
        ("raftkv-error", "TOO_MANY_REQUESTS"),
        ("raftkv-executed", "no"),
        ("raftkv-limit", "proposals_max"),
        ("grpc-retry-pushback-ms", "250"),
    )
    error = error_from_fault(fault_from_status(Code.RESOURCE_EXHAUSTED, "busy", trailers), endpoint=None, attempts=1)
    assert isinstance(error, Overloaded)
    assert error.retry_after_s == 0.25
    assert error.limit == "proposals_max"

    trailers = (("raftkv-error", "KEY_TOO_LARGE"), ("raftkv-executed", "no"), ("raftkv-field", "key"))
    error = error_from_fault(
        fault_from_status(Code.INVALID_ARGUMENT, "key too large", trailers), endpoint=None, attempts=1
    )
    assert isinstance(error, RequestTooLarge)
    assert error.field == "key"
    assert "--max-request-bytes" not in str(error)


@pytest.mark.parametrize(
    ("code", "text", "has_hint"),
    [
        (Code.RESOURCE_EXHAUSTED, "grpc: received message larger than max (3000034 vs. 2097152)", True),
        (Code.INVALID_ARGUMENT, "etcdserver: request is too large", True),
        (Code.RESOURCE_EXHAUSTED, "CLIENT: Received message larger than max (9 vs. 4)", False),
    ],
)
def test_an_oversized_request_names_the_setting_and_keeps_the_servers_message(code, text, has_hint):
    error = error_from_fault(fault_from_status(code, text, ()), endpoint="e:1", attempts=1)
    assert error.message == text
    assert str(error).startswith(text)
    assert ("--max-request-bytes" in str(error)) == has_hint


@given(
    st.sampled_from(Code),
    st.text(),
    st.lists(
        st.tuples(
            st.sampled_from(
                ["raftkv-error", "raftkv-executed", "raftkv-compact-revision", "grpc-retry-pushback-ms", "x"]
            ),
            st.text() | st.binary(),
        )
    ),
    st.booleans(),
)
def test_no_error_status_breaks_the_client(code, text, trailers, time_is_up):
    """No status raises an exception. With a node's error trailer, only an explicit "no" counts as not executed."""
    fault = fault_from_status(code, text, trailers)
    error_from_fault(fault, endpoint="e:1", attempts=1, time_is_up=time_is_up)
    if fault.not_executed and "raftkv-error" in dict(trailers) and isinstance(dict(trailers)["raftkv-error"], str):
        assert ("raftkv-executed", "no") in trailers


@pytest.mark.parametrize(
    ("text", "code"), [("context deadline exceeded", Code.DEADLINE_EXCEEDED), ("context canceled", Code.CANCELLED)]
)
def test_a_call_that_etcd_sees_end_first_is_retried_as_if_grpc_had_ended_it(text, code):
    assert fault_from_status(Code.UNKNOWN, text, ()) == fault_from_status(code, text, ())
