"""How many unapplied entries make a node report `restoring`."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from raftkv.server.runtime.health import NodeHealth
from raftkv.server.settings.config import NodeConfig


@pytest.mark.parametrize(("commit", "is_restoring"), [(2, False), (3, True)])
async def test_a_node_is_restoring_while_its_state_is_too_far_behind(commit: int, is_restoring: bool) -> None:
    """The node has applied nothing, and may lag `apply_lag_max` (2) entries behind its commit index."""
    node = Mock(config=NodeConfig(name="n2", data_dir=Path("n2"), apply_lag_max=2))
    node.machine.applied_index = 0
    replica = Mock(awaited_index=0)
    replica.raft.commit = commit
    replica.raft.log.stable = 0
    status = Mock()
    driver = Mock(is_installing=False)
    probe = Mock(is_excused=False)
    others = {
        name: Mock() for name in ("log_writer", "requests", "admission_host", "leader_probe", "activity", "slow_log")
    }
    NodeHealth(
        node=node, replica=replica, driver=lambda: driver, serving_status=status, read_probe=probe, **others
    ).update()
    verdict = status.update.call_args.args[0]
    assert ("restoring" in verdict.reasons) == is_restoring
