"""A real `SpaceManager` without the rest of a node. Raft and the settings are mocks, and the clock stays at 0."""

import asyncio
from unittest import mock

from raftkv.server.disk.space import SpaceManager
from raftkv.server.settings.config import NodeConfig


def space_manager(storage, spawn=lambda work, _: asyncio.create_task(work)):
    """Return a manager of `storage` with a quota of 1 GiB. `spawn` starts its background tasks."""
    config = mock.Mock(NodeConfig, tick_ms=10, quota_backend_bytes=1 << 30, auto_compaction_retention="")
    config.auto_compaction_mode = "periodic"
    unused = ("room", "is_leader", "propose", "read_barrier", "submit_as_leader", "executor")
    return SpaceManager(config=config, storage=storage, spawn=spawn, clock=float, **dict.fromkeys(unused, mock.Mock()))
