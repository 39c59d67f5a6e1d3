"""Backs up and restores a cluster of one node in virtual time. The product's code converts the state."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from raftkv.raft.types import SnapshotMeta
from raftkv.server.settings.config import founding_conf
from raftkv.state.backups.restoring import BUMP_MIN, convert_for_new_cluster
from tests.support.virtual.cluster import Cluster
from tests.support.virtual.disk import Log, State

Backup = list[tuple[bytes, bytes]]


def back_up(cluster: Cluster) -> Backup:
    """Return a copy of the node's state."""
    [member] = cluster.members
    return list(member.node.api.machine.view().iterate(b"", None))


async def restore(cluster: Cluster, backup: Backup, *, down_s: float = 0.0, bump: int = BUMP_MIN) -> None:
    """Kill the node, start it from `backup` after `down_s` seconds, and wait until it serves."""
    [member] = cluster.members
    await member.crash()
    await asyncio.sleep(down_s)
    state = State(backup)
    header = convert_for_new_cluster(state, bump)
    conf = founding_conf(member.config.initial_cluster, member.config.initial_cluster_token)
    log = Log(conf)
    index, term = header.applied_index, header.applied_term
    log.install(SnapshotMeta(index, term, conf), replace(log.hard_state, term=term, commit=index), log.state_name)
    member.disk = replace(member.new_disk(), log=log, state=state)
    member.start()
    while member.node.api.not_serving_reasons:  # noqa: ASYNC110 - in virtual time
        await asyncio.sleep(0.01)
