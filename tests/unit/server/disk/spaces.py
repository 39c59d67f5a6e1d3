"""A `SpaceManager` on a real state, without the rest of a node."""

import asyncio
from unittest import mock

from raftkv.server.disk.space import SpaceManager
from raftkv.server.settings.config import NodeConfig


def space_manager(storage, spawn=lambda work, _: asyncio.create_task(work)):
    config = mock.Mock(NodeConfig, tick_ms=10, quota_backend_bytes=1 << 30, auto_compaction_retention="")
    config.auto_compaction_mode = "periodic"
    unused = ("room", "is_leader", "propose", "read_barrier", "submit_as_leader", "executor")
    return SpaceManager(config=config, storage=storage, spawn=spawn, clock=float, **dict.fromkeys(unused, mock.Mock()))
