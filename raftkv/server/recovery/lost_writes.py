"""Raises the alarm LOST_WRITES for each preserved directory of this node; see docs/operate/recovery.md.

A *preserved directory* holds data that the node has set aside, and that may contain writes which the cluster lacks. It
counts as reported only after the alarm is committed, so a crash leads to a second report at worst. The state machine
ignores the second report.

The node hides this alarm from etcdctl's `alarm list`, because recent versions of etcdctl consider an endpoint unhealthy
while that list has any entry. etcdctl shows the alarm only in `endpoint status`.

The alarm stays until an operator clears it, even if its member is removed from the cluster.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from pathlib import Path

import structlog

from raftkv._pb.maintenance_pb2 import LOST_WRITES, AlarmRequest, LostWrites
from raftkv.common.unreadable import Unreadable
from raftkv.common.user_text import shell_word
from raftkv.server.errors import NoRoom, RequestError
from raftkv.server.node_api import NodeApi
from raftkv.server.recovery import preserved
from raftkv.server.recovery.restore import RestoreFailed
from raftkv.server.tasks import in_stoppable_thread, to_thread_uncancellable
from raftkv.state.commands import CommandKind
from raftkv.state.reading.mvcc import Reader
from raftkv.state.results import Refusal
from raftkv.storage.set_aside import mark_reported, unreported

RETRY_S = 0.5
# This directory is named like an unfinished state directory, so that the next start removes it after a crash.
_SCRATCH_DIR = "state-000.tmp"


async def report_lost_writes(node: NodeApi) -> None:
    """Raise the alarm LOST_WRITES for each preserved directory that has not been reported yet. Retry without limit."""
    log = structlog.get_logger().bind(node=node.config.name)
    directories = unreported(node.config.data_dir.absolute())
    for directory in directories:
        log.error(
            "writes_preserved",
            path=str(directory),
            detail="this node had writes that its cluster may lack. It finds them once it has caught up, and raises "
            "the alarm LOST_WRITES",
            way_out=f"keep the directory; {_way_out(directory)}",
        )
    # Compare all directories with the cluster's state before proposing any alarm. A proposal may have to wait for other
    # members, and the cluster may compact the history that the comparison needs in the meantime.
    losses = [preserved.load_loss(directory) or await _compare(node, directory) for directory in directories]
    for directory, loss in zip(directories, losses, strict=True):
        loss.directory = str(directory).encode(errors="replace").decode()
        loss.detail = f"{preserved.describe(loss)}; on {node.config.name}, {_way_out(directory)}"
        log.error("lost_writes", path=loss.directory, detail=loss.detail)
    for directory, loss in zip(directories, losses, strict=True):
        request = AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=node.node_id, alarm=LOST_WRITES, lost_writes=loss)
        while not await _propose(node, request):  # noqa: ASYNC110 - a retry
            await asyncio.sleep(RETRY_S)
        # Ignore a failure to mark the directory as reported, because the operator may have moved the directory.
        with contextlib.suppress(OSError):
            await to_thread_uncancellable(mark_reported, directory)


def _way_out(directory: Path) -> str:
    return f"export them with `raftkv lost-writes {shell_word(directory)}`"


async def _compare(node: NodeApi, directory: Path) -> LostWrites:
    """Wait until this node has caught up, and return the writes that `directory` has and the node's state lacks."""
    while True:
        with contextlib.suppress(RequestError):
            await node.read_barrier(None)
            break
        await asyncio.sleep(RETRY_S)
    stopped = threading.Event()

    def compare(cluster: Reader) -> LostWrites:
        try:
            with preserved.open_preserved(directory, directory.with_name(_SCRATCH_DIR)) as (own, is_whole):
                loss = preserved.compare(own, cluster, stopped.is_set)
        except RestoreFailed as error:
            return unknown(error)
        loss.exact &= is_whole
        if not stopped.is_set():
            # A failure to save the result is tolerable, because the alarm also names the lost revisions.
            with contextlib.suppress(OSError):
                preserved.save_loss(directory, loss)
        return loss

    def unknown(error: Exception) -> LostWrites:
        # The alarm must be raised even if the comparison has failed, so return a result that names no revisions.
        structlog.get_logger().error("lost_writes_unknown", node=node.config.name, detail=str(error))
        return LostWrites()

    try:
        async with node.disk_budget.reserve("comparing the preserved data", preserved.copy_bytes(directory)):
            with contextlib.closing(node.machine.view()) as view:
                return await in_stoppable_thread(stopped.set, compare, node.machine.reader(view))
    except (NoRoom, OSError, Unreadable) as error:
        return unknown(error)


async def _propose(node: NodeApi, request: AlarmRequest) -> bool:
    """Try to raise the alarm, and return whether it is committed."""
    try:
        return not isinstance(await node.propose(CommandKind.ALARM, request.SerializeToString(), None), Refusal)
    except RequestError:
        return False
