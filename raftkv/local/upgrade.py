"""A rolling upgrade: restarts the nodes with a new command, each after the previous one serves again.

    check --> followers, one by one --> leadership is transferred --> the last node --> done
                  |                                                       |
                  +--- if a node does not serve, or the upgrade is cancelled: all return to the old command

A cluster of three nodes or more accepts writes all the time.
"""

from __future__ import annotations

import asyncio
import dataclasses
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Literal, TypeAlias

from raftkv.local.errors import LocalClusterError, NotReady, UpgradeFailed
from raftkv.local.layout import command_text
from raftkv.local.status import NoAnswer, NotAllowed

if TYPE_CHECKING:
    from raftkv.local.process import NodeProcess
    from raftkv.local.supervisor import AsyncLocalCluster

NODE_TIMEOUT_S = 30.0
"""How long a node may take until it serves and has caught up."""
ROLL_BACK_TIMEOUT_S = 60.0
"""With the old command, a node has at least this long until it serves. Giving up earlier would leave the cluster with
two versions, perhaps only because the machine is busy."""
_CALL_TIMEOUT_S = 2.0  # of one request to transfer leadership, or of one test write
_POLL_S = 0.025


@dataclasses.dataclass(frozen=True, slots=True)
class UpgradeStep:
    """A step that an upgrade has just done."""

    event: Literal["upgraded", "handed_over", "failed", "returned"]
    """upgraded: the node serves with the new command. handed_over: the node was the leader, and another node leads now.
    failed: the node did not serve, or the upgrade was cancelled. returned: the node serves with the old command again.
    """
    node: str
    took_s: float = 0.0
    """How long the step took; 0 for `failed`."""
    detail: str = ""
    """The new leader, or the reason for a failure."""

    def as_dict(self) -> dict[str, Any]:
        """The step as plain values, for JSON."""
        return dataclasses.asdict(self)


StepCallback: TypeAlias = Callable[[UpgradeStep], None]


class Upgrade:
    """One upgrade of all nodes of a cluster.

    Args:
        cluster: a cluster that serves, with all nodes running.
        command: the new `command` of the nodes, as for `AsyncLocalCluster`.
        node_timeout_s: how long a node may take until it serves and has caught up.
        report: called with each step when it is done.
    """

    def __init__(
        self, cluster: AsyncLocalCluster, command: Sequence[str], node_timeout_s: float, report: StepCallback
    ) -> None:
        self._cluster = cluster
        self._command = tuple(command)
        self._node_timeout_s = node_timeout_s
        self._report = report
        # The former process of each node whose upgrade has begun, by the node's name, in the order of the upgrades.
        self._old_processes: dict[str, NodeProcess] = {}
        # Whether all nodes have followed one leader with the new command. If so, none returns to the old command.
        self._all_upgraded = False

    async def run(self) -> None:
        """Upgrade all nodes.

        Raises:
            UpgradeFailed: a node did not serve. The message says why, and what the nodes run now.
            LocalClusterError: the cluster did not serve before the upgrade; nothing was changed.
        """
        await self._check()
        name = ""
        try:
            while len(self._old_processes) < len(self._cluster.names):
                name = await self._next_node()
                await self._upgrade_node(name)
        except (LocalClusterError, OSError) as error:
            self._report(UpgradeStep("failed", name, detail=str(error)))
            if self._all_upgraded:
                raise UpgradeFailed(name, str(error), _OUTCOME_ALL_UPGRADED) from error
            raise UpgradeFailed(name, str(error), await self._roll_back()) from error
        except asyncio.CancelledError:
            self._report(UpgradeStep("failed", name, detail="the upgrade was cancelled"))
            if not self._all_upgraded:
                await self._roll_back()
            raise

    async def _check(self) -> None:
        """Raise LocalClusterError unless all nodes run and the cluster serves."""
        rows = await self._cluster.status()
        for row in rows:
            if row.process != "running":
                remedy = f"{'resume' if row.process == 'paused' else 'restart'} {row.name}"
                raise LocalClusterError(
                    f"{row.name} is {row.process}: an upgrade needs every node, as it takes one away at a time; "
                    f"`{command_text(remedy, self._cluster.directory)}` first"
                )
        await self._wait_until_serving(rows[0].name, self._node_timeout_s)

    async def _next_node(self) -> str:
        """The next node to upgrade: a follower. The leader comes last, after it has transferred its leadership."""
        leader = await self._cluster.wait_leader(timeout_s=self._node_timeout_s)
        left = [name for name in self._cluster.names if name not in self._old_processes]  # those still to be upgraded
        followers = [name for name in left if name != leader]
        if followers:
            return followers[0]
        if self._old_processes:
            await self._transfer_leadership(leader)
        return leader

    async def _transfer_leadership(self, leader: str) -> None:
        """Make the upgraded node with the highest commit index the leader."""
        began = time.monotonic()
        reason = ""
        while time.monotonic() < began + self._node_timeout_s:
            rows = await self._cluster.status()
            candidates = [row for row in rows if row.name in self._old_processes and row.member_id is not None]
            candidate = max(candidates, key=lambda row: row.commit or 0, default=None)
            if candidate is not None and candidate.member_id is not None:
                try:
                    await self._cluster.probe(leader).move_leader(candidate.member_id, _CALL_TIMEOUT_S)
                except NotAllowed:
                    return  # the leader hands over by itself when it is stopped
                except NoAnswer as error:
                    reason = str(error)  # the leader was too busy, or leads no longer
            new_leader = await self._cluster.leader()
            if new_leader not in (None, leader):
                self._report(UpgradeStep("handed_over", leader, time.monotonic() - began, new_leader or ""))
                return
        raise NotReady(f"handed over by {leader}", self._node_timeout_s, reason or "no other node that leads")

    async def _upgrade_node(self, name: str) -> None:
        began = time.monotonic()
        new = self._cluster.new_process(name, self._command)
        self._old_processes[name] = self._cluster.process(name)
        await self._cluster.replace_process(name, new)
        await self._wait_until_serving(name, self._node_timeout_s)
        self._report(UpgradeStep("upgraded", name, time.monotonic() - began))

    async def _wait_until_serving(self, name: str, timeout_s: float) -> None:
        """Wait until the node serves.

        All nodes must follow one leader. This node must accept a write, and must have applied all entries that were
        committed when it joined.

        Raises:
            NodeExited: the node's process has ended.
            NotReady: the node does not serve in time.
        """
        deadline = time.monotonic() + timeout_s
        self._cluster.process(name).check_alive()
        await self._cluster.wait_healthy(timeout_s=timeout_s)
        self._all_upgraded = len(self._old_processes) == len(self._cluster.names)
        wanted_index = max(row.commit or 0 for row in await self._cluster.status())
        while True:
            self._cluster.process(name).check_alive()
            row = next(row for row in await self._cluster.status() if row.name == name)
            reason = f"{name} has applied {row.applied} of {wanted_index} entries"
            if (row.applied or 0) >= wanted_index:
                try:
                    return await self._cluster.probe(name).write(_CALL_TIMEOUT_S)
                except NotAllowed:
                    return None  # only users may write; the node has caught up and answers, which must be enough
                except NoAnswer as error:
                    reason = f"{name} took no write: {error}"
            if time.monotonic() >= deadline:
                raise NotReady(f"in service with {name}", timeout_s, reason)
            await asyncio.sleep(_POLL_S)

    async def _roll_back(self) -> str:
        """Restart upgraded nodes with the old command, the failed one first, the leader last.

        Returns:
            What the nodes run now, for the message of `UpgradeFailed`.
        """
        leader = await self._cluster.leader()
        names = list(reversed(self._old_processes))
        for name in sorted(names, key=lambda name: name == leader):
            began = time.monotonic()
            try:
                await self._cluster.replace_process(name, self._old_processes[name])
                await self._wait_until_serving(name, max(self._node_timeout_s, ROLL_BACK_TIMEOUT_S))
            except (LocalClusterError, OSError) as error:
                # Restarting another node now could cost the majority.
                upgraded = [other for other in names if other != name and other in self._old_processes]
                return (
                    f"{name} does not serve with the old command either ({error}); "
                    + (f"{', '.join(sorted(upgraded))} stay with the new one, " if upgraded else "")
                    + "the other nodes go on as they are"
                )
            del self._old_processes[name]
            self._report(UpgradeStep("returned", name, time.monotonic() - began))
        return "all nodes run what they ran before, and serve"


# The `outcome` of UpgradeFailed if the upgrade fails when all nodes run the new command.
_OUTCOME_ALL_UPGRADED = (
    "all nodes run the new version by now, so they may have begun what the old one does not understand: "
    "they are left as they are"
)
