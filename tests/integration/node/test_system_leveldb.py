"""A real node on the system's LevelDB library, and on a machine that has none.

By default a node uses the LevelDB inside the package plyvel. With RAFTKV_LEVELDB=system, it loads the system's library.
"""

import re

import psutil
import pytest

import raftkv
from raftkv.local import LocalCluster, NodeExited
from tests.support.commands import NODE, Terminal, environment, run_raftkv
from tests.support.nodes import OFTEN, Nodes, facts

pytestmark = pytest.mark.integration

# As sitecustomize.py, this code makes the import of plyvel and the loading of the system's library fail.
NO_LEVELDB = """
import ctypes, sys
sys.modules.update(plyvel=None, plyvel_next=None)
init = ctypes.CDLL.__init__
ctypes.CDLL.__init__ = lambda self, name, *a, **k: init(self, name and name.replace("leveldb", "absent"), *a, **k)
"""
ADVICE = "raftkv needs the library of LevelDB 1.22 or later"


@pytest.mark.system
def test_a_killed_nodes_data_moves_between_the_bindings(tmp_path):
    """The node runs on plyvel, on the system's library, and on plyvel again. Each run finds all earlier writes."""
    stored = {}
    with Nodes(tmp_path, 1) as nodes:
        for turn, choice in enumerate(["", "system", ""]):
            nodes.command = ("env", f"RAFTKV_LEVELDB={choice}", *NODE)
            nodes.start("n1", *OFTEN)
            with raftkv.Client(nodes.client["n1"], timeout=60) as client:
                assert {item.key.decode(): item.text for item in client.range("k", prefix=True)} == stored
                for number in range(30):
                    stored[f"k{turn * 20 + number}"] = value = f"{turn}" * 1000
                    client.put(f"k{turn * 20 + number}", value)
            if choice == "system":
                # The variable has had its effect: the process has not loaded plyvel's extension module.
                mapped_files = psutil.Process(nodes.processes["n1"].pid).memory_maps()
                assert not [each.path for each in mapped_files if "_plyvel" in each.path]
            nodes.kill("n1")
        # A node logs this warning if it cannot keep LevelDB from mapping its tables into memory.
        assert not facts(nodes, "n1", "tables_mapped")
        assert "RAFTKV_LEVELDB" not in nodes.log("n1"), "it is a known variable"


@pytest.fixture
def without_leveldb(tmp_path):
    """The variables that hide every LevelDB from Python."""
    (tmp_path / "sitecustomize.py").write_text(NO_LEVELDB)
    return {"PYTHONPATH": str(tmp_path)}


def assert_advises(errors):
    """Assert that the error output is a single line with the advice, and so no traceback."""
    (line,) = errors.splitlines()
    assert ADVICE in line


def test_node_and_restore_say_how_to_get_the_library(tmp_path, without_leveldb):
    data = f"--data-dir={tmp_path / 'data'}"
    (tmp_path / "backup").touch()
    with Nodes(tmp_path, 1) as nodes:
        peer = nodes.peer["n1"]
        for words in (
            ("node", f"--listen-client={nodes.client['n1']}", f"--listen-peer={peer}"),
            ("snapshot", "restore", tmp_path / "backup", f"--initial-cluster=n1={peer}"),
        ):
            assert_advises(run_raftkv(*words, "--name=n1", data, code=1, env=environment(**without_leveldb)).stderr)
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize("words", [("cluster", "up", "--nodes=1"), ("demo", "--nodes=3")], ids=["cluster", "demo"])
def test_local_clusters_say_how_to_get_the_library(tmp_path, without_leveldb, words):
    with Terminal(tmp_path / "cluster", TMPDIR=str(tmp_path), **without_leveldb) as terminal:
        errors = terminal.run(*words, "--base-port=0", code=1)
    assert_advises(re.sub(r"\Astarting the nodes .*\n", "", errors))


def test_local_cluster_says_how_to_get_the_library(without_leveldb):
    with pytest.raises(NodeExited, match=ADVICE), LocalCluster(1, environment=without_leveldb):
        pass
