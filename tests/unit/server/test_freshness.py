"""The age that a node reports is never too low.

A read may allow a staleness or require a revision. `Freshness` serves it locally if the last completed linearizable
read began recently enough. It adds 1% to that age for clock drift, and starts such reads itself when needed.
"""

from __future__ import annotations

from raftkv._pb.kv_pb2 import RangeRequest
from raftkv.server.freshness import AGE_UNKNOWN_US, Freshness
from raftkv.server.pending_requests import Waiter

SECOND = 1_000_000


def resolved(freshness: Freshness, **bounds: int) -> tuple[bool, int]:
    """Return whether a node at revision 7 serves this read locally, and the age in microseconds that it reports."""
    request = RangeRequest(**bounds)
    freshness.choose_read_mode(request, 7)
    return request.serializable, request.max_staleness_us


def test_the_age_counts_from_the_question_to_the_leader_and_not_from_its_answer() -> None:
    reads: list[Waiter] = []
    now = 0.0
    freshness = Freshness(reads.append, lambda: now)
    # No age is known yet, so the request goes to the leader, and a linearizable read starts at time 0.
    assert resolved(freshness, max_staleness_us=999 * SECOND) == (False, 0)
    # The process was paused, and the answer has waited in a buffer. No second read starts while the first is open.
    now = 100.0
    freshness.refresh()
    reads.pop().set_result(None)
    assert resolved(freshness, max_staleness_us=999 * SECOND) == (True, 101 * SECOND)
    assert not reads
    # The state is too old for this request, which starts a new read.
    assert resolved(freshness, max_staleness_us=50 * SECOND) == (False, 0)
    reads.pop().set_result(None)
    assert resolved(freshness, max_staleness_us=50 * SECOND) == (True, 0)


def test_a_node_that_lacks_the_revision_asks_the_leader() -> None:
    freshness = Freshness(lambda _: None, lambda: 0.0)
    assert resolved(freshness, min_revision=7) == (True, AGE_UNKNOWN_US)
    assert resolved(freshness, min_revision=8) == (False, 0)
    assert resolved(freshness, min_revision=1, revision=8) == (False, 0)
