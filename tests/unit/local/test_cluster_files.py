"""A local cluster deletes and overwrites only its own files.

`Planted` creates files of the user. Its `assert_intact` checks that they are unchanged, and `assert_alone` also that
nothing else is there. `IN_CLUSTER_DIR` has names that resemble raftkv's own, but that raftkv does not need. `leave`
creates empty files that stand for raftkv's own leftovers. `check_directory` is the check before a start, which raises
if a file of the user is in the way.

Most nodes are `STANDIN`, a fake process that only reports a healthy status, or `FAILING`, which exits at once.
"""

import fcntl
import os
import shutil
import socket
import sys
import tempfile
from pathlib import Path

import pytest

from raftkv.local import AsyncLocalCluster, LocalCluster, LocalClusterError, NodeExited, PortInUse
from raftkv.local.certificates import cluster_certificates
from raftkv.local.control import ControlServer
from raftkv.local.layout import Layout, nodes_from_port
from raftkv.local.node_code import CodeOrigin
from raftkv.local.supervisor import check_directory, remove_cluster
from tests.support.commands import call_raftkv, run_raftkv
from tests.support.planted import IN_CLUSTER_DIR, Planted, leave

STANDIN = (sys.executable, str(Path(__file__).with_name("standin.py")))
FAILING = (sys.executable, "-c", "raise SystemExit('no such setting')")
# These paths collide with the files that every cluster needs. The second list is needed only by `raftkv cluster`.
OF_EVERY_CLUSTER = (
    *("cluster.json", "cluster.json/a", "cluster.json.new", "cluster.lock", "cluster-tls", "cluster-tls/ca.pem"),
    *("cluster-tls/root-key.pem", "n1", "n2/node.log", "n1/syncs.jsonl", "n1/data", "n2/data/store"),
)
OF_THE_COMMAND = ("supervisor.log", "upgrade.lock", "cluster.sock", "cluster-12.sock", "code", "code/origin.json")


@pytest.mark.parametrize("name", OF_EVERY_CLUSTER)
def test_the_class_refuses_a_file_with_a_name_that_it_needs(tmp_path, name):
    planted = Planted(tmp_path, name)
    with pytest.raises(LocalClusterError, match=str(tmp_path / name.removesuffix("/a"))):
        LocalCluster(2, directory=tmp_path, command=STANDIN, tls=True).start()
    planted.assert_alone()


@pytest.mark.parametrize("name", OF_EVERY_CLUSTER + OF_THE_COMMAND)
def test_the_command_refuses_a_file_with_a_name_that_it_needs(tmp_path, name):
    planted = Planted(tmp_path, name)
    code, _, error = call_raftkv("cluster", "up", "-n2", "--base-port=0", "--tls", "--detach", "--dir", tmp_path)
    assert code == 1
    assert str(tmp_path / name.removesuffix("/a")) in error.decode()
    planted.assert_alone()


def test_an_empty_lock_file_does_not_make_the_users_logs_ours(tmp_path):
    leave(tmp_path, "cluster.lock")
    for name in ("n1/node.log", "supervisor.log"):
        Planted(tmp_path, name)
        with pytest.raises(LocalClusterError, match=name):
            check_directory(tmp_path, ["n1"], tls=None, for_command=True)


@pytest.mark.parametrize(
    "files",
    [
        {"supervisor.log": "Error: port 2379 on 127.0.0.1 (n1, clients) is already in use\n", "cluster.lock": ""},
        {"supervisor.log": "Error: --python: /opt/python cannot be run\n"},
        {"supervisor.log": "", "cluster.lock": "", "upgrade.lock": "", "cluster.json.new": ""},
        {"cluster.lock": "", "cluster-tls/ca.pem": ""},
        {"supervisor.log": "Usage: raftkv cluster up [OPTIONS]\n"},
        {"cluster.lock": "", "n1/node.log": '{"ts":"2027-01-01T15:26:35Z","level":"info","event":"node_started"}\n'},
    ],
)
def test_what_a_failed_first_start_has_left_is_not_in_the_way(tmp_path, files):
    """raftkv recognizes its own leftovers by their content. They allow a start, and are removed with the cluster."""
    for path, text in zip(leave(tmp_path, *files), files.values(), strict=True):
        path.write_text(text)
    check_directory(tmp_path, ["n1"], tls=True, for_command=True)
    remove_cluster(Layout(tmp_path, "127.0.0.1", nodes_from_port(2000, 1)))
    assert not tmp_path.exists()


@pytest.mark.integration
def test_a_nodes_own_log_is_not_in_the_way_after_the_other_files_were_deleted(tmp_path):
    with LocalCluster(1, directory=tmp_path, base_port=None):
        pass
    for path in tmp_path.glob("cluster.*"):
        path.unlink()
    shutil.rmtree(tmp_path / "n1" / "data")
    check_directory(tmp_path, ["n1"], tls=None, for_command=True)


@pytest.mark.parametrize("line", ['{"event": "login"}', '{"ts":"1","level":"info","event":"login","node":"web"}'])
def test_the_json_log_of_another_program_is_in_the_way(tmp_path, line):
    (log,) = leave(tmp_path, "n1/node.log")
    log.write_text(line + "\n")
    with pytest.raises(LocalClusterError, match=r"node\.log"):
        check_directory(tmp_path, ["n1"], tls=None, for_command=True)


@pytest.mark.parametrize("tls", [False, True])
def test_a_failed_first_start_removes_only_its_own_files(tmp_path, tls):
    # The class does not need the names of the command. `code` is left out because the other files need it as a folder.
    planted = Planted(tmp_path, *IN_CLUSTER_DIR, *OF_THE_COMMAND[:-2], "code/origin.json")
    with pytest.raises(NodeExited):
        LocalCluster(2, directory=tmp_path, command=FAILING, tls=tls).start()
    planted.assert_alone()


async def test_a_taken_port_leaves_nothing_and_keeps_the_users_directory(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        for directory in (tmp_path / "new", tmp_path):
            with pytest.raises(PortInUse):
                await AsyncLocalCluster(1, directory=directory, base_port=taken.getsockname()[1]).start()
    assert list(tmp_path.iterdir()) == []


async def test_a_failed_first_start_keeps_the_data_that_a_node_had_before(tmp_path):
    earlier = leave(tmp_path, "n1/data/log.reached-5", "n1/data/log/000007.ldb")
    with pytest.raises(NodeExited):
        await AsyncLocalCluster(2, directory=tmp_path, command=FAILING).start()
    assert all(path.exists() for path in earlier)
    assert [path.name for path in tmp_path.iterdir()] == ["n1"]


async def test_a_cluster_runs_beside_the_users_files_and_is_removed_without_them(tmp_path):
    """The user's files in cluster-tls are in the way only for a cluster with TLS."""
    planted = Planted(tmp_path / "raftkv-control-room", *IN_CLUSTER_DIR, "cluster-tls/ca.pem", "cluster-tls/root.pem")
    async with AsyncLocalCluster(1, directory=planted.root, command=STANDIN) as cluster, ControlServer(cluster):
        layout = cluster.layout
    planted.assert_intact()
    with pytest.raises(LocalClusterError, match=r"ca\.pem"):
        await AsyncLocalCluster(directory=planted.root, command=STANDIN, tls=True).start()
    remove_cluster(layout)
    planted.assert_alone()


async def test_links_are_followed_only_in_the_place_of_fixed_folders(tmp_path):
    """The user has linked parts of the cluster's directory to another disk. The user's files and these links survive.

    raftkv works through links that stand for its folders of fixed names, and removes its own files behind them.
    """
    disk = Planted(tmp_path / "disk", "code/a", "tls/a", "n1/a", "data/a", "log/a", "db/CURRENT", "copy/raftkv/a", "f")
    planted = Planted(tmp_path / "cluster")
    for name, target in {"code": "code", "cluster-tls": "tls", "n1": "n1"}.items():
        planted.link(name, disk.root / target)
    # state-7 and new-12345678 have the form of generated names, so raftkv must not delete what is behind them.
    for name, target in {
        "n1/data": "data",
        "data/log": "log",
        "data/state-7": "db",
        "code/new-12345678": "copy",
    }.items():
        disk.link(name, disk.root / target)
    (tmp_path / "link").symlink_to(planted.root)
    async with AsyncLocalCluster(1, directory=tmp_path / "link", command=STANDIN) as cluster:
        layout = cluster.layout
        await cluster.kill("n1")
        # Links in the place of files must not be written through.
        layout.log("n1").unlink()
        for path in (layout.log("n1"), planted.root / "cluster.json.new"):
            path.symlink_to(disk.root / "f")
        await cluster.restart("n1")
    # These files of raftkv lie behind the folders' links, and must be removed.
    cluster_certificates(disk.root / "tls", "127.0.0.1")
    leave(disk.root, "log/CURRENT", "code/new-abcd1234/raftkv/__init__.py")
    remove_cluster(layout)
    disk.assert_alone()
    planted.assert_alone()


def test_a_supervisor_that_ends_before_it_reports_leaves_its_error_and_no_log(tmp_path):
    # As from the shell's <(…), which the supervisor does not inherit. Its own descriptors have lower numbers.
    with tempfile.TemporaryFile() as file, os.fdopen(fcntl.fcntl(file, fcntl.F_DUPFD, 200), "rb") as config:
        words = ("--config", f"/dev/fd/{config.fileno()}", "--base-port=0", "--detach", "--dir", tmp_path)
        error = run_raftkv("cluster", "up", *words, pass_fds=[number := config.fileno()], code=1).stderr
    assert f"/dev/fd/{number}" in error
    assert list(tmp_path.iterdir()) == []


def test_only_copies_of_the_code_are_removed(tmp_path):
    """A cluster runs from a copy of raftkv in `code`. A new copy replaces old and unfinished ones, and nothing else."""
    planted = Planted(tmp_path, *IN_CLUSTER_DIR)
    leave(tmp_path / "code", "0.2.0-0123456789ab/raftkv/a.py", "0.9.0.dev1-0123456789ab/__main__.py")
    leave(tmp_path / "code", "new-k3_x9a0b/raftkv/a.py", "new-k3_x9a0b/__main__.py", "origin.json.new")
    (tmp_path / "code/new-k3_x9a0b").chmod(0o700)
    tempfile.mkdtemp(prefix="new-", dir=tmp_path / "code")
    code = CodeOrigin().prepare(tmp_path)
    code.make_current(tmp_path, CodeOrigin())
    planted.assert_intact()
    assert {name.split("/")[1] for name in planted.others()} == {code.copy.name, "origin.json"}


def test_a_damaged_state_file_is_removed_only_beside_a_clusters_data(tmp_path):
    """An unreadable cluster.json may be the user's file.

    It counts as raftkv's only once a node's data lies beside it.
    """
    planted = Planted(tmp_path, "cluster.json", "n2/node.log")
    leave(tmp_path, "cluster.lock")
    code, _, _ = call_raftkv("cluster", "down", "--remove", "--dir", tmp_path)
    assert code == 1
    planted.assert_intact()
    leave(tmp_path, "n1/data/log.reached-5", "n1/node.log")
    assert "down --remove" in call_raftkv("cluster", "up", "--base-port=0", "--dir", tmp_path)[2].decode()
    code, out, _ = call_raftkv("cluster", "down", "--remove", "--dir", tmp_path)
    assert code == 0
    assert out.decode() == f"removed the cluster from {tmp_path}; other files stay\n"
    assert sorted(tmp_path.rglob("*")) == [tmp_path / "n2", tmp_path / "n2/node.log"]


@pytest.mark.parametrize("words", ["upgrade", "down --remove", "status", "logs n1"])
def test_other_commands_leave_a_directory_without_a_cluster_alone(tmp_path, words):
    planted = Planted(tmp_path, *IN_CLUSTER_DIR, "supervisor.log", "upgrade.lock")
    assert call_raftkv("cluster", *words.split(), "--dir", tmp_path)[0] == 1
    planted.assert_alone()
