"""Shared pools: one holder can reach the limit, but cannot keep the others out.

Beyond its limit, a pool has a reserve of a quarter of the limit. Only a holder with at most a hundredth of the limit
may use that reserve.
"""

from __future__ import annotations

import contextlib
import time

import pytest

from raftkv.server.errors import TooManyRequests
from raftkv.server.load.pools import CallPool, ReplicatedPool


@pytest.mark.parametrize(("size", "limit_name"), [(0, "waiters_max"), (10, "waiters_bytes_max")])
def test_the_reserve_of_a_pool_of_calls_is_for_small_holders(size: int, limit_name: str) -> None:
    """The limit is 200 calls, either by number or as 2000 bytes in calls of 10 bytes."""
    pool = CallPool("waiters", 400 if size else 200, 2000)
    with contextlib.ExitStack() as calls:

        def take_all(holder: object) -> int:
            count = 0
            while True:
                try:
                    calls.enter_context(pool.hold(holder, size))
                except TooManyRequests as error:
                    assert error.limit == limit_name  # noqa: PT017
                    return count
                count += 1

        # The first holder takes the whole limit. The reserve of 50 serves 25 others with two calls each.
        assert [take_all(holder) for holder in ("greedy", *range(26))] == [200, *[2] * 25, 0]
    assert pool.calls.total == 0
    assert pool.bytes.total == 0
    assert pool.calls.held == {}
    assert pool.bytes.held == {}


def test_sessions_count_from_the_request_until_they_end() -> None:
    """`claim(holder, id, pending_s)` counts a requested session. `resolve` gives its ID, or 0 if it failed."""
    sessions: dict[int, None] = {}
    pool = ReplicatedPool("sessions_max", 100, lambda: sessions, time.monotonic)
    claims = [pool.claim("greedy", None, 60) for _ in range(100)]
    with pytest.raises(TooManyRequests):
        pool.claim("greedy", None, 60)
    for session, claim in enumerate(claims, 1):
        sessions[session] = None
        pool.resolve(claim, session)
    with pytest.raises(TooManyRequests):
        pool.claim("greedy", None, 60)
    # This node has counted nothing for the holder, but is told that it has five sessions, too many for the reserve.
    with pytest.raises(TooManyRequests):
        pool.claim("greedy at another node", None, 60, at_least_held=5)
    pool.resolve(pool.claim("modest", None, 60), 0)
    # Sessions that have ended no longer count, and their claims are forgotten.
    sessions.clear()
    for _ in range(200):
        pool.resolve(pool.claim("greedy", None, 60), 0)
    assert len(pool._claims) <= 2
