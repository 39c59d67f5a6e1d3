"""When a node that starts as a founder is known to lack the cluster's state."""

from __future__ import annotations

import pytest

from raftkv.replica.replica import Replica
from raftkv.server.health.first_state import NO_STATE, FirstState
from tests.unit.raft.harness import Cluster


@pytest.mark.parametrize(
    ("field", "value", "reason"), [("leader", 1, ""), ("leader", 2, NO_STATE), ("is_barred", True, NO_STATE)]
)
async def test_an_empty_founder_serves_until_something_shows_that_others_have_the_state(
    field: str, value: int, reason: str
) -> None:
    raft = Cluster(3, stores=True, founding=True)[1].raft
    first_state = FirstState(Replica(raft, 1), 0, lambda: None)
    assert first_state.reason() == ""
    setattr(raft, field, value)
    assert first_state.reason() == reason
    setattr(raft, field, 0)
    assert first_state.reason() == reason, "it does not forget"
