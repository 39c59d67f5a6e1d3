"""Real nodes and commands, on data directories that are full of the user's files."""

import shutil

import pytest

from raftkv.common.node_files import DATA_DIRECTORY
from raftkv.common.own_files import remove_own_files
from tests.integration.recovery.damage import Site
from tests.support.commands import call_raftkv
from tests.support.nodes import Nodes, facts
from tests.support.planted import IN_DATA_DIR, TEXT, Planted
from tests.support.waiting import until

pytestmark = pytest.mark.integration


def test_nodes_send_and_receive_snapshots_and_rejoin(tmp_path):
    with Nodes(tmp_path, 3) as nodes:
        planted = [Planted(tmp_path / name, *IN_DATA_DIR) for name in nodes.names]
        site = Site(nodes)
        site.form()
        nodes.kill("n3")
        site.write("n1", 100)
        for name in ("n1", "n2"):  # their caches of recent entries would still have what the log has not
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
        remove_own_files(each.root, DATA_DIRECTORY)  # which shows that it has the names of all that the nodes wrote
        each.assert_alone()


def test_a_node_refuses_a_directory_in_which_it_would_overwrite_a_file(tmp_path):
    planted = Planted(tmp_path / "n1", "damaged", "store")
    with Nodes(tmp_path, 1) as nodes:
        assert f"{planted.root / 'damaged'}: was not created by raftkv" in nodes.refusal("n1")
    planted.assert_alone()


@pytest.mark.parametrize("command", ["restore", "recover"])
def test_a_restore_moves_only_the_files_in_the_old_databases_and_names_them(tmp_path, command):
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
