"""A backup without history restores like any other.

`Nodes` runs real node processes, and `running` starts one and yields a client.
"""

from __future__ import annotations

import os
import subprocess
import sysconfig

import pytest

from tests.support import places
from tests.support.commands import environment, run_raftkv
from tests.support.nodes import Nodes

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """Write 3 MB of history, and save a backup with the shipped script and the options of its systemd unit.

    Return the backup, the live keys (key/1, key/2 and leased, all with small values), and the id of the lease.
    """
    directory = tmp_path_factory.mktemp("backups")
    unit = (places.FOLDER / "raftkv-backup.service").read_text()
    options = unit.partition("${BACKUPS_KEPT}")[2].partition("\n")[0].split()
    with Nodes(tmp_path_factory.mktemp("node"), 1) as nodes, nodes.running("n1") as client:
        for number in range(30):
            client.put(f"key/{number % 3}", os.urandom(100_000 if number < 27 else 10))
        lease = client.lease(600, keep_alive=False).grant()
        client.put("leased", "1", lease=lease.id)
        client.delete("key/0")
        variables = environment(
            RAFTKV_ENDPOINTS=nodes.client["n1"], PATH=f"{sysconfig.get_path('scripts')}:/usr/bin:/bin"
        )
        subprocess.run(["sh", places.FOLDER / "raftkv-backup", directory, "1", *options], env=variables, check=True)
        # The cluster itself keeps its history.
        assert len(client.get("key/0", revision=2).value) == 100_000
        items = client.range("", prefix=True).items
    (backup,) = directory.iterdir()
    return backup, items, lease.id


def test_a_compact_backup_is_small_and_restores(saved, tmp_path):
    backup, items, lease = saved
    assert backup.stat().st_size < 20_000
    with Nodes(tmp_path, 1) as nodes:
        where = ("--name=n1", f"--data-dir={tmp_path / 'n1'}", f"--initial-cluster=n1={nodes.peer['n1']}")
        run_raftkv("snapshot", "restore", backup, *where, code=0)
        with nodes.running("n1") as client:
            assert client.range("", prefix=True).items == items
            client.revoke_lease(lease)
            client.compact(client.put("key/1", "new").revision, physical=True)
            assert [item.key for item in client.range("", prefix=True)] == [b"key/1", b"key/2"]
