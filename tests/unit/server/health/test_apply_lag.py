"""Which unapplied entries make a node report `restoring`."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

from raftkv.server.runtime.health import NodeHealth
from raftkv.server.settings.config import NodeConfig
from tests.unit.replica.follower import Follower


async def test_entries_that_a_follower_gathers_on_purpose_are_no_lag() -> None:
    follower = Follower()
    config = NodeConfig(name="n2", data_dir=Path("n2"), apply_lag_max=2)
    node = Mock(config=config)
    node.machine.applied_index = follower.raft.commit
    status, probe = Mock(), Mock(is_excused=False)
    others = {name: Mock() for name in ("log_writer", "requests", "gate_host", "leader_probe", "activity", "slow_log")}
    health = NodeHealth(
        node, follower.replica, lambda: follower.driver, serving_status=status, read_probe=probe, **others
    )

    def is_restoring() -> bool:
        health.update()
        return status.update.call_args.kwargs["restoring"]

    for _ in range(5):
        follower.append()
    follower.driver.tick()  # the health is updated between a tick and the next run
    assert not follower.batches
    assert not is_restoring()
    follower.driver.run()
    assert is_restoring()  # the entries were handed to a state machine that has not moved
