"""Real nodes and commands leave the user's own files in a data directory alone.

`Planted(root, *names)` creates files with the content `TEXT`. Its `assert_intact` asserts that their content and modes
are unchanged, and `assert_alone` also that the directory holds nothing else. `IN_DATA_DIR` lists names that resemble a
node's own, such as log/app.log, state-1/README and snapshots/mine.snap.

`NodesWithWrites` runs nodes with --rejoin that compact their logs after every 20 entries. Its `harm` deletes a node's
log/CURRENT, and its `assert_whole` waits until a node has every write and votes. `call_raftkv` runs a command, and
returns its exit code, stdout and stderr.
"""

import shutil

import pytest

from raftkv.common.node_files import DATA_DIRECTORY
from raftkv.common.own_files import remove_own_files
from tests.integration.recovery.damage import NodesWithWrites
from tests.support.commands import call_raftkv
from tests.support.nodes import Nodes, facts
from tests.support.planted import IN_DATA_DIR, TEXT, Planted
from tests.support.waiting import until

pytestmark = pytest.mark.integration


def test_nodes_send_and_receive_snapshots_and_rejoin(tmp_path):
    """n3 installs a snapshot, replaces damaged data and saves a backup. No planted file changes on any node."""
    with Nodes(tmp_path, 3) as nodes:
        planted = [Planted(tmp_path / name, *IN_DATA_DIR) for name in nodes.names]
        site = NodesWithWrites(nodes)
        site.form()
        nodes.kill("n3")
        site.write("n1", 100)
        # A restart empties the caches of recent entries, from which n3 could still catch up.
        for name in ("n1", "n2"):
            until(lambda name=name: any(each["index"] > 50 for each in facts(nodes, name, "compacted")))
            nodes.stop(name)
            site.start(name)
        site.start("n3")
        site.assert_whole("n3")
        until(lambda: facts(nodes, "n3", "snapshot_installed"), "a snapshot")
        until(lambda: not (tmp_path / "n3/state-1/CURRENT").exists(), "the removal of the replaced state")
        nodes.kill("n3")
        site.harm("n3")
        site.start("n3")
        site.assert_whole("n3")
        assert len(until(lambda: facts(nodes, "n3", "replica_set_aside"))) == 1
        backup = tmp_path / "n3/snapshots/new.backup"
        assert call_raftkv("snapshot", "save", backup, "--endpoints", nodes.client["n3"], "--timeout=60s")[0] == 0
        backup.unlink()
    for each in planted:
        # If only the planted files remain, `DATA_DIRECTORY` has the names of all files that the nodes wrote.
        remove_own_files(each.root, DATA_DIRECTORY)
        each.assert_alone()


def test_a_node_refuses_a_directory_in_which_it_would_overwrite_a_file(tmp_path):
    planted = Planted(tmp_path / "n1", "damaged", "store")
    with Nodes(tmp_path, 1) as nodes:
        assert f"{planted.root / 'damaged'}: was not created by raftkv" in nodes.refusal("n1")
    planted.assert_alone()


@pytest.mark.parametrize("command", ["restore", "recover"])
def test_a_restore_moves_only_the_files_in_the_old_databases_and_names_them(tmp_path, command):
    """--replace moves the old data into a `replaced-*` folder, with the user's files that are inside its folders.

    The output names each of those files or its folder. All other planted files stay where they are.
    """
    data = tmp_path / "n1"
    backup = data / "snapshots/new.backup"
    moved = [name for name in IN_DATA_DIR if name.startswith(("log/", "state-1/", "preserved-"))]
    if command == "recover":
        moved.append("recovered-from/disk2/a.txt")
    planted = Planted(data, *(name for name in IN_DATA_DIR if name not in moved))
    Planted(data, *moved)
    with Nodes(tmp_path, 1) as nodes:
        with nodes.running("n1") as client:
            client.put("k", "v")
            client.maintenance.save_snapshot(backup)
        options = ("--name=n1", f"--data-dir={data}", f"--initial-cluster=n1={nodes.peer['n1']}", "--replace")
        words = ("snapshot", "restore") if command == "restore" else ("recover",)
        # A first attempt fails, because its source is neither a backup nor a data directory.
        damaged = shutil.copy(data / "notes.txt", tmp_path) if command == "restore" else tmp_path
        assert call_raftkv(*words, damaged, *options)[0] == 1
        planted.assert_intact()
        code, out, error = call_raftkv(*words, backup if command == "restore" else data, *options)
        assert code == 0, error
        with nodes.running("n1") as client:
            assert client.get("k").value == b"v"
    planted.assert_intact()
    (replaced,) = data.glob("replaced-2*")
    named = [line.strip() for line in out.decode().splitlines() if line.strip().startswith(f"{replaced}/")]
    for name in moved:
        assert (replaced / name).read_text() == TEXT
        assert any((replaced / name).is_relative_to(path) for path in named)
    assert backup.exists()
