"""Performs a rolling upgrade of a local cluster by restarting its nodes one at a time with a new command.

After an initial health check, the followers are upgraded first. Each must serve requests again before the next is
restarted. The leader then transfers its leadership and is upgraded last. If a node fails or the upgrade is cancelled,
the upgraded nodes are rolled back to the old command.

A cluster of three or more nodes keeps accepting writes throughout.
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
"""The default timeout for a restarted node to serve requests and catch up."""
ROLL_BACK_TIMEOUT_S = 60.0
"""The minimum per-node timeout during a rollback.

It is generous because giving up on a node that is merely slow would leave the cluster with mixed versions.
"""
# The timeout of one request to transfer leadership, or of one test write.
_CALL_TIMEOUT_S = 2.0
_POLL_S = 0.025


@dataclasses.dataclass(frozen=True, slots=True)
class UpgradeStep:
    """A progress report for one completed step of an upgrade."""

    event: Literal["upgraded", "handed_over", "failed", "returned"]
    """What happened to the node.

    - "upgraded": it is serving requests with the new command.
    - "handed_over": it transferred leadership to another node.
    - "failed": it did not become ready, or the upgrade was cancelled.
    - "returned": it was rolled back and is serving requests with the old command.
    """
    node: str
    took_s: float = 0.0
    """How long the step took; 0 for `failed`."""
    detail: str = ""
    """For "handed_over", the new leader's name. For "failed", the reason."""

    def as_dict(self) -> dict[str, Any]:
        """Return the step as a JSON-serializable dict."""
        return dataclasses.asdict(self)


StepCallback: TypeAlias = Callable[[UpgradeStep], None]


class Upgrade:
    """One upgrade of all nodes of a cluster.

    Args:
        cluster: a healthy cluster with all nodes running.
        command: the new command that starts a node.
        node_timeout_s: the timeout for each restarted node to serve requests and catch up.
        report: called after each step.
    """

    def __init__(
        self, cluster: AsyncLocalCluster, command: Sequence[str], node_timeout_s: float, report: StepCallback
    ) -> None:
        self._cluster = cluster
        self._command = tuple(command)
        self._node_timeout_s = node_timeout_s
        self._report = report
        # Node name -> the node's old process, which a rollback starts again. A node is added when its upgrade begins.
        self._old_processes: dict[str, NodeProcess] = {}
        # True once all nodes run the new command and agree on a leader. Rolling back is then unsafe, because the nodes
        # may have started using features that the old version does not understand.
        self._all_upgraded = False

    async def run(self) -> None:
        """Upgrade all nodes.

        Raises:
            UpgradeFailed: a node failed to serve requests. The message says why, and which version the nodes now run.
            LocalClusterError: the cluster was unhealthy before the upgrade, so nothing was changed.
        """
        await self._check_preconditions()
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

    async def _check_preconditions(self) -> None:
        """Raise LocalClusterError unless all nodes are running and the cluster is serving requests."""
        statuses = await self._cluster.status()
        for status in statuses:
            if status.process != "running":
                remedy = f"{'resume' if status.process == 'paused' else 'restart'} {status.name}"
                raise LocalClusterError(
                    f"{status.name} is {status.process}: an upgrade needs every node, because it stops each in turn; "
                    f"run `{command_text(remedy, self._cluster.directory, for_any_terminal=True)}` first"
                )
        await self._wait_until_serving(statuses[0].name, self._node_timeout_s)

    async def _next_node(self) -> str:
        """Return the next node to upgrade. If only the leader remains, transfer its leadership first."""
        leader = await self._cluster.wait_leader(timeout_s=self._node_timeout_s)
        remaining_names = [name for name in self._cluster.names if name not in self._old_processes]
        followers = [name for name in remaining_names if name != leader]
        if followers:
            return followers[0]
        # Transfer leadership only if an upgraded node exists to take over. A single-node cluster has no such node.
        if self._old_processes:
            await self._transfer_leadership(leader)
        return leader

    async def _transfer_leadership(self, leader: str) -> None:
        """Transfer leadership to the upgraded node with the highest commit index."""
        started_at = time.monotonic()
        reason = ""
        while time.monotonic() < started_at + self._node_timeout_s:
            statuses = await self._cluster.status()
            candidates = [
                status for status in statuses if status.name in self._old_processes and status.member_id is not None
            ]
            candidate = max(candidates, key=lambda status: status.commit or 0, default=None)
            if candidate is not None and candidate.member_id is not None:
                try:
                    await self._cluster._probe(leader).move_leader(candidate.member_id, _CALL_TIMEOUT_S)
                except NotAllowed:
                    # Authentication is enabled, and the supervisor has no credentials. The transfer can be skipped,
                    # because the leader also transfers leadership when it shuts down.
                    return
                except NoAnswer as error:
                    # The request failed, because the leader was too busy or has lost its leadership.
                    reason = str(error)
            new_leader = await self._cluster.leader()
            if new_leader not in (None, leader):
                self._report(UpgradeStep("handed_over", leader, time.monotonic() - started_at, new_leader or ""))
                return
        raise NotReady(
            wanted=f"led by a node other than {leader}",
            timeout_s=self._node_timeout_s,
            seen=reason or "no other leader",
        )

    async def _upgrade_node(self, name: str) -> None:
        started_at = time.monotonic()
        replacement = self._cluster._new_process(name, self._command)
        self._old_processes[name] = self._cluster.process(name)
        await self._cluster._replace_process(name, replacement)
        await self._wait_until_serving(name, self._node_timeout_s)
        self._report(UpgradeStep("upgraded", name, time.monotonic() - started_at))

    async def _wait_until_serving(self, name: str, timeout_s: float) -> None:
        """Wait until the node is serving requests.

        First, all nodes must agree on a leader. Next, the node must apply every entry committed so far.
        Finally, the node must accept a test write.

        Raises:
            NodeExited: the node's process has exited.
            NotReady: the node did not become ready in time.
        """
        deadline = time.monotonic() + timeout_s
        self._cluster.process(name).check_alive()
        await self._cluster.wait_healthy(timeout_s=timeout_s)
        # The nodes agree on a leader. If the last node has just been upgraded, it is now too late to roll back.
        self._all_upgraded = len(self._old_processes) == len(self._cluster.names)
        target_index = max(status.commit or 0 for status in await self._cluster.status())
        while True:
            self._cluster.process(name).check_alive()
            status = next(status for status in await self._cluster.status() if status.name == name)
            reason = f"{name} has applied {status.applied} of {target_index} entries"
            if (status.applied or 0) >= target_index:
                try:
                    return await self._cluster._probe(name).check_write(_CALL_TIMEOUT_S)
                except NotAllowed:
                    # We have no credentials for the test write. The node has caught up, so treat it as ready.
                    return None
                except NoAnswer as error:
                    reason = f"{name} did not accept a write: {error}"
            if time.monotonic() >= deadline:
                raise NotReady(wanted=f"serving requests on {name}", timeout_s=timeout_s, seen=reason)
            await asyncio.sleep(_POLL_S)

    async def _roll_back(self) -> str:
        """Restart the upgraded nodes with the old command, in the reverse order of their upgrade, but the leader last.

        Return a description of the resulting cluster state, for the `UpgradeFailed` message.
        """
        leader = await self._cluster.leader()
        names = list(reversed(self._old_processes))
        for name in sorted(names, key=lambda name: name == leader):
            started_at = time.monotonic()
            try:
                await self._cluster._replace_process(name, self._old_processes[name])
                await self._wait_until_serving(name, max(self._node_timeout_s, ROLL_BACK_TIMEOUT_S))
            except (LocalClusterError, OSError) as error:
                # Stop here. With this node down, restarting another node could lose quorum.
                upgraded_names = [other for other in names if other != name and other in self._old_processes]
                return (
                    f"{name} does not serve requests with the old command either ({error}); "
                    + (
                        f"the new command stays in use on {', '.join(sorted(upgraded_names))}; "
                        if upgraded_names
                        else ""
                    )
                    + "the other nodes are left as they are"
                )
            del self._old_processes[name]
            self._report(UpgradeStep("returned", name, time.monotonic() - started_at))
        return "all nodes are running the previous version and serving requests"


# The end of the UpgradeFailed message when it is too late to roll back.
_OUTCOME_ALL_UPGRADED = (
    "the nodes were not rolled back, because all of them already run the new version "
    "and may be using features that the old version does not understand"
)
