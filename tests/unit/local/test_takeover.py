"""How the supervisor of a new version takes a cluster over."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from raftkv.local import takeover
from raftkv.local.errors import ClusterUnreachable
from raftkv.local.layout import UPGRADE_LOCK_FILE, Layout, NodeSpec
from raftkv.local.supervisor import remove_cluster, take_lock
from raftkv.local.takeover import SuccessorSupervisor, _common_arguments


@pytest.mark.parametrize("shared", [(), ("--rejoin",), ("--rejoin", "--heartbeat-ms", "60"), ("--max-txn-ops", "9")])
def test_the_options_of_a_topology_file_are_found_again(shared: tuple[str, ...], tmp_path: Path) -> None:
    """The successor reads the `shared` flags from a running node's command line, after the node's `own` flags."""
    node = NodeSpec("n1", 1, 2)
    own = Layout(tmp_path, "127.0.0.1", (node,)).arguments(node)
    command = [sys.executable, "-c", "print(flush=True); input()", *own, *shared]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        # For a moment after its start, a process has no command line.
        process.stdout.readline()
        assert _common_arguments([process.pid]) == shared
        process.communicate(b"\n")


async def test_no_data_can_be_removed_while_the_supervisor_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The successor holds the upgrade lock until it has the directory's lock, so a removal fails at every moment.

    The former supervisor is a mock. `take_lock_late` tries the removal just before the directory's lock is taken.
    """
    layout = Layout(tmp_path / "c", "127.0.0.1", ())
    successor = SuccessorSupervisor(layout.directory)
    successor._layout = layout
    successor._former = AsyncMock()
    successor._lock_fd = take_lock(layout.directory, UPGRADE_LOCK_FILE)
    layout.save(None)

    def take_lock_late(directory: Path) -> int:
        with pytest.raises(ClusterUnreachable):
            remove_cluster(layout)
        return take_lock(directory)

    monkeypatch.setattr(takeover, "take_lock", take_lock_late)
    await successor.take_over("cluster.sock")
    with pytest.raises(ClusterUnreachable):
        remove_cluster(layout)
    await successor.close()
    remove_cluster(layout)
    assert not layout.directory.exists()
