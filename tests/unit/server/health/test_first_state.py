"""When a node that starts as a founder is known to lack the cluster's state."""

from __future__ import annotations

import pytest

from raftkv.replica.replica import Replica
from raftkv.server.health.first_state import FirstState
from tests.unit.raft.harness import Cluster


@pytest.mark.parametrize(
    ("field", "value", "is_lacking"), [("leader", 1, False), ("leader", 2, True), ("is_barred", True, True)]
)
async def test_an_empty_founder_serves_until_something_shows_that_others_have_the_state(
    field: str, value: int, is_lacking: bool
) -> None:
    """Node 1 of a new cluster of three has applied nothing, which is correct while the cluster is forming.

    The test sets one field of the node's `Raft`. If another node leads, or if node 1 is barred from leading, the
    cluster exists already, and node 1 lacks its state. If node 1 leads, it lacks nothing.
    """
    raft = Cluster(3, directories=True, founding=True)[1].raft
    first_state = FirstState(Replica(raft, 1), 0, lambda: None)
    assert first_state.is_lacking() is False
    setattr(raft, field, value)
    assert first_state.is_lacking() == is_lacking
    setattr(raft, field, 0)
    assert first_state.is_lacking() == is_lacking, "it does not forget"
