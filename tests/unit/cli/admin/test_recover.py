"""`recover`: its report, and the command in it that starts the new node.

`run` runs the real command in this process. `survivor` writes the data directory that a member of the lost cluster
`CLUSTER` (n1 to n3) has left behind. `history(name, last)` is its log, all in term 1: five entries that write no key,
one of which publishes the client address 127.0.0.1:9, and then one put per entry, of the keys k006, k007 and so on.
"""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from raftkv.cli.node.command import command as node
from raftkv.state.backups.restoring import BUMP_MIN
from raftkv.storage.set_aside import mark, set_aside
from tests.support.survivors import CLUSTER, history, newest_entry, survivor
from tests.unit.cli.running import run


@pytest.fixture
def old(tmp_path: Path) -> Path:
    """The directory of n3, with 60 log entries of which 50 are known to be committed: 55 keys, at revision 56."""
    return survivor(tmp_path / "old", "n3", history("n3", 60), applied=40, commit=50)


def sections(text: str) -> dict[str, list[str]]:
    """The indented lines, by the heading above them."""
    found: dict[str, list[str]] = {}
    for line in filter(None, text.splitlines()):
        if line.startswith("  "):
            found[next(reversed(found))].append(line.strip())
        else:
            found[line] = []
    return found


def test_it_says_what_was_found_and_what_comes_next(tmp_path: Path, old: Path) -> None:
    done = run("recover", old, "--data-dir", tmp_path / "new")
    assert done.returncode == 0
    assert done.stderr == ""
    head, missing, made, coming = sections(done.stdout).items()
    assert head[0] == f"Found in {old}, which was not changed:"
    facts = {line[:17].strip(): line[17:] for line in head[1]}
    assert facts["node"] == "n3, of a cluster of 3"
    assert facts["revision"] == "56"
    assert facts["keys"] == "55"
    assert facts["last log entry"] == "index 60, term 1"
    assert facts["uncommitted"].startswith("10 of the log entries, as far as this node knew; they are kept")
    assert missing[0] == "What may be missing:"
    assert "acknowledged after this node received its last log entry" in missing[1][0]
    assert "node n3, the only node of a new cluster." in made[0]
    assert [line.split()[0] for line in made[1]] == ["leases", "locks", "sessions", "watches", "clients"]
    # The report ends with a command line that `raftkv node` accepts.
    program, name, *arguments = shlex.split(coming[1][-1])
    assert program == "raftkv"
    assert name == "node"
    parsed = node.make_context("node", arguments).params
    assert parsed["name"] == "n3"
    assert parsed["data_dir"] == tmp_path / "new"
    assert parsed["initial_cluster"] == f"n3={CLUSTER['n3']}"
    assert parsed["listen_peer"] == CLUSTER["n3"]
    assert parsed["listen_client"] == "127.0.0.1:9"


def test_several_nodes_and_several_directories(tmp_path: Path, old: Path) -> None:
    """Of two directories, the one with the longer log is used to make n2 of a new cluster of three.

    With another cluster token, clients must be restarted. With the old token, they find the new cluster.
    """
    shorter = survivor(tmp_path / "n1", "n1", history("n1", 20), applied=10, commit=10)
    members = ",".join(f"{name}={address}" for name, address in CLUSTER.items())
    options = ("--initial-cluster", members, "--name", "n2", "--data-dir", tmp_path / "new")
    shown = run("recover", shorter, old, *options, "--initial-cluster-token", "another one").stdout
    assert shown.startswith(f"Found in {old}, ")
    assert f"{shorter} of node n1, whose log is no newer: index 20, term 1" in shown
    # Only a directory that is registered for a voter counts, and this old cluster has registered none.
    assert f"{shorter} does not count towards a majority" in shown
    assert "node n2, one of the 3 nodes of a new cluster" in shown
    assert "Run this command for n1, n3 too" in shown
    assert "--initial-cluster-token 'another one'" in shown
    assert "clients    must be restarted" in shown
    same = run("recover", old, *options[:-1], tmp_path / "same").stdout
    assert "clients    find the new cluster automatically" in same


def test_preserved_data_is_named_and_both_ways_out_work(tmp_path: Path, old: Path) -> None:
    """A node has set its longer log aside. `recover` names that data, and prints two commands for it that work."""
    # A node that finds that the cluster has lost its writes moves its data into a subdirectory, and begins empty.
    mark(old, {"cause": "lost-writes", "committed": True})
    preserved, _ = set_aside(old)
    survivor(old, "n3", [], applied=0, commit=0)
    assert f"earlier data in {preserved}" in run("recover", old, "--data-dir", tmp_path / "new").stderr
    # The node has caught up to entry 20. The report offers to export the preserved writes, or to recover from them.
    survivor(old, "n3", history("n3", 20), applied=10, commit=10)
    shown = run("recover", old, "--data-dir", tmp_path / "new").stdout
    export, again = (shlex.split(text)[1:] for text in shown.split("`")[1:4:2])
    assert 'put -- "k060"' in run(*export, "--from-revision", "1").stdout
    assert "revision         56" in run(*again[:-1], tmp_path / "other").stdout


def test_damage_is_one_line_and_exit_code_1(tmp_path: Path, old: Path) -> None:
    """A damaged log fails the command, which leaves no files. `--salvage` goes on, but needs the node's name."""
    # This damages the bytes of one log entry on disk.
    newest_entry(old)
    done = run("recover", old, "--data-dir", tmp_path / "new")
    assert done.returncode == 1
    assert done.stdout == ""
    assert done.stderr.startswith(f"Error: {old}/log")
    assert done.stderr.count("\n") == 1
    assert list(tmp_path.iterdir()) == [old]
    named = run("recover", old, "--data-dir", tmp_path / "new", "--salvage")
    assert named.returncode == 2
    assert "--name: is required" in named.stderr
    salvaged = run("recover", old, "--data-dir", tmp_path / "new", "--salvage", "--name", "n3")
    assert f"Unreadable data: {old}/log" in salvaged.stdout


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["--bump-revision", "5"], f"--bump-revision: 5 must be from {BUMP_MIN} to"),
        (["--initial-cluster", "n1"], "--initial-cluster: 'n1' must be NAME=host:port"),
        (["--initial-cluster", "n1=127.0.0.1:1", "--name", "n3"], "--name: 'n3' is not in --initial-cluster: n1"),
        (["--initial-cluster", "n1=127.0.0.1:1"], "--name: 'n3' is not in --initial-cluster: n1"),
    ],
)
def test_bad_usage_names_the_flag(tmp_path: Path, old: Path, words: list[str], text: str) -> None:
    done = run("recover", old, "--data-dir", tmp_path / "new", *words)
    assert done.returncode == 2
    assert text in done.stderr
    assert list(tmp_path.iterdir()) == [old]


def test_an_argument_that_is_missing_is_named(tmp_path: Path, old: Path) -> None:
    assert "Missing argument 'OLD_DIR" in run("recover", "--data-dir", tmp_path / "new").stderr
    assert "Missing option '--data-dir'" in run("recover", old).stderr
    assert f"Directory '{tmp_path / 'x'}' does not exist" in run("recover", tmp_path / "x", "--data-dir", "y").stderr
