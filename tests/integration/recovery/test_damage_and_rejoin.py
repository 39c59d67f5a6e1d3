"""With --rejoin, a node that damage keeps from running returns as after a lost disk, if a majority can spare it.

Such a node moves its data into a `preserved-*` folder, which `site.copies(name)` lists, and fetches the cluster's data.
`site` is three real nodes with the directories `tmp_path/NAME`. `site.start` uses `FLAGS`, which has --rejoin.

`site.write` puts the keys k/00000, k/00001, ... and records them in `site.written`. `site.fill_and_kill` writes until
the node has files of every kind, and kills it. `site.harm` damages the largest matching file, and by default deletes
log/CURRENT. `site.assert_whole(name)` restarts the node whenever it exits, and waits until it has every write and
votes. `nodes.refusal(name, *flags)` starts a node with only those flags, asserts that it exits with code 1, and returns
its log. `facts` returns the log lines of one event.
"""

from __future__ import annotations

import itertools
import os
import shutil
import sys

import pytest

from tests.integration.recovery.damage import FLAGS, HARMS, NodesWithWrites
from tests.support.commands import run_raftkv
from tests.support.nodes import Nodes, facts
from tests.support.remedies import Operator
from tests.support.tables import flip_bit
from tests.support.waiting import until
from tests.unit.storage.stores import flip

pytestmark = pytest.mark.integration

FILES = [
    *(f"{database}/{name}" for database in ("log", "state-*") for name in ("*.log", "*.ldb", "MANIFEST-*", "CURRENT")),
    *("log.watermark", "log", "state-*"),
]
"""The files and folders of a data directory. `log` and `state-*` are the two LevelDB databases."""
DAMAGED_FILES = [
    pytest.param(pattern, harm, marks=() if harm == "truncated" and "MANIFEST" in pattern else pytest.mark.full)
    for pattern in FILES
    for harm in HARMS
    if harm == "deleted" or pattern not in ("log", "state-*")
]
"""Each file is flipped in one bit, truncated, emptied and deleted. A whole database is only deleted."""


@pytest.fixture
def site(tmp_path):
    with Nodes(tmp_path, 3) as nodes:
        site = NodesWithWrites(nodes)
        site.form()
        yield site


@pytest.mark.parametrize(("pattern", "harm"), DAMAGED_FILES)
def test_one_damaged_file_needs_no_person(site, pattern, harm):
    """Whichever file of n3 is damaged, n3 returns with every write and counts towards the majority again."""
    site.fill_and_kill("n3")
    site.harm("n3", pattern, harm)
    site.write("n1", 3)
    site.start("n3")
    site.assert_whole("n3")
    # Without n1, a write needs n3 for its majority.
    site.nodes.kill("n1")
    site.write("n3", 1)
    # A node copies a suspect state to this folder before LevelDB opens it. No such copy may be left over.
    assert not (site.nodes.directory / "n3" / "uncut-state").exists()


# This program runs a node that ends as if killed. Its first argument is the number of renames, removals, new
# directories and syncs that succeed before that.
CRASHING = """
import os, sys
steps_left = int(sys.argv.pop(1))
def crashing(function):
    def call(*args, **options):
        global steps_left
        is_scratch_file = function.__name__ == "unlink" and ".tmp/" in str(args[0])  # a start removes a thousand
        if not is_scratch_file and (steps_left := steps_left - 1) < 0:
            os._exit(9)
        return function(*args, **options)
    return call
from raftkv.cli import main
for name in ("rename", "replace", "unlink", "mkdir", "fsync", "fdatasync"):
    if hasattr(os, name):
        setattr(os, name, crashing(getattr(os, name)))
main(["node", *sys.argv[1:]])
"""


@pytest.mark.full
@pytest.mark.timeout(900)
@pytest.mark.parametrize("pattern", ["log/CURRENT", "state-*/*.log"])
def test_a_crash_at_each_step(site, tmp_path, pattern):
    """The damaged node crashes at its first file operation, then at its second, and so on, until it has started.

    After each crash, a normal start must make it whole, and leave exactly one folder that preserves both databases.
    """
    nodes = site.nodes
    directory = tmp_path / "n3"
    plain = site.nodes.command
    site.fill_and_kill("n3")
    # The damage is in the first record, because after a later gap the Raft log might restore the state.
    flip(max(directory.glob(pattern)), 8)
    damaged = directory.rename(tmp_path / "damaged")
    for steps in itertools.count():
        shutil.copytree(damaged, directory)
        (tmp_path / "n3.log").unlink()
        nodes.command = [sys.executable, "-c", CRASHING, str(steps)]
        site.start("n3")
        nodes.command = plain
        until(lambda: nodes.processes["n3"].poll() is not None or facts(nodes, "n3", "node_started"))
        has_started = bool(facts(nodes, "n3", "node_started"))
        site.assert_whole("n3")
        nodes.kill("n3")
        (copy,) = site.copies("n3")
        assert all((copy / path.name).exists() for path in (damaged / "log", *damaged.glob("state-*")))
        shutil.rmtree(directory)
        if has_started:
            break
    # The crashes did happen, at many different steps.
    assert steps > 15


def test_a_compaction_meets_damage(site):
    """A bit flips in a table of the running n3. LevelDB's compaction finds it, and n3 exits and then rejoins."""
    site.write("n3")
    # The scrub reads all data, so it must be over or it would meet the damage first.
    site.nodes.wait_logged("n3", "scrub_finished")
    with site.client("n3") as client:
        client.maintenance.defragment()
    flip_bit(next((site.nodes.directory / "n3").glob("state-*")), site.written[b"k/00007"])
    # Large values make LevelDB compact its tables.
    with site.client("n1") as client:
        until(lambda: client.put("ballast", os.urandom(1 << 20)) and site.nodes.processes["n3"].poll() is not None)
    last_line = site.nodes.log("n3").splitlines()[-1]
    assert "Corruption" in last_line
    assert "or start the node again, and it replaces its data by itself" in last_line
    site.assert_whole("n3")
    assert len(site.copies("n3")) == 1


@pytest.mark.parametrize(("pattern", "is_checked"), [("log.watermark", True), ("log/CURRENT", False)])
def test_the_first_node_of_a_cluster_and_one_that_has_joined_it(tmp_path, pattern, is_checked):
    """Both rejoin after damage, although the settings of n1 name no other member, and those of n2 only n1.

    `is_checked` says whether the damage still lets the node compare its history with the cluster's. If it does not,
    `raftkv doctor` advises keeping the preserved folder. Doctor's finding ends when the folder is moved away.
    """
    with Nodes(tmp_path, 1, joining=2) as nodes:
        site = NodesWithWrites(nodes)
        site.form()
        for count, name in enumerate(("n2", "n3"), 2):
            site.start(name, flags=(*FLAGS, "--join", nodes.client["n1"]))
            site.assert_whole(name, voters=count)
        for name in ("n1", "n2"):
            site.write(name)
            nodes.kill(name)
            site.harm(name, pattern)
            # As after an upgrade, n2 lacks the file in which it remembers its peers.
            (tmp_path / "n2" / "peer-addresses").unlink(missing_ok=True)
            site.start(name)
            nodes.wait_logged(name, "replica_set_aside")
            site.assert_whole(name)
            operator = Operator(nodes.client.values())
            finding = str(operator.find("rejoined_after_damage"))
            (copy,) = site.copies(name)
            assert copy.name in finding
            assert ("keep it if in doubt" in finding) == (not is_checked), finding
            copy.rename(tmp_path / copy.name)
            operator.sees_it_clear()


def test_two_of_three_keep_their_data_and_the_advice_works(site, tmp_path):
    """Two damaged nodes of three exit without changing a file, and `raftkv recover` on the third saves every write."""
    nodes = site.nodes
    site.write("n1")
    for name in ("n2", "n3"):
        nodes.kill(name)
        site.harm(name)
    before = site.files("n2") | site.files("n3")
    site.start("n2", "n3")
    for name in ("n2", "n3"):
        assert nodes.processes[name].wait(60) == 1
        message = nodes.log(name).splitlines()[-1]
        assert "no majority of its cluster has confirmed a read without it" in message
        assert "rebuild the cluster with `raftkv recover`" in message
    assert site.files("n2") | site.files("n3") == before

    # The operator follows the advice, and makes n1 a cluster of its own.
    nodes.stop("n1")
    run_raftkv("recover", (tmp_path / "n1").rename(tmp_path / "old"), "--data-dir", tmp_path / "n1", code=0)
    site.flags["n1"] = (f"--initial-cluster=n1={nodes.peer['n1']}",)
    site.start("n1")
    nodes.processes = {"n1": nodes.processes["n1"]}
    site.assert_whole("n1", voters=1)


@pytest.mark.full
def test_the_node_asks_again_at_its_next_start(site):
    """The damaged n3 keeps its data while n2 is down, and rejoins when it is started again together with n2."""
    site.write("n1")
    site.nodes.kill("n2")
    # Only n1 and n3 have these writes.
    site.write("n1")
    site.nodes.kill("n3")
    site.harm("n3")
    assert "start them and then this node" in site.nodes.refusal("n3", *FLAGS)
    site.start("n2", "n3")
    site.assert_whole("n3")


def test_what_is_no_reason_to_give_up_data(site, tmp_path):
    """A damaged node keeps its data without --rejoin, if its cluster is unknown, or if its disk keeps failing."""
    nodes, directory = site.nodes, tmp_path / "n3"
    site.write("n3")
    nodes.stop("n3")
    site.harm("n3")
    # This start lacks --rejoin.
    assert "or start the node with --rejoin" in nodes.refusal("n3")

    # The watermark is the only other file that has the cluster ID.
    watermark = (directory / "log.watermark").rename(tmp_path / "watermark")
    assert "the cluster ID in the data directory cannot be read" in nodes.refusal("n3", *FLAGS)
    watermark.rename(directory / "log.watermark")

    # Three earlier copies of damaged data are the limit. With two, the node rejoins.
    for number in range(3):
        (directory / f"preserved-{number}").mkdir()
        (directory / f"preserved-{number}" / "differs").write_text('{"cause": "damage"}')
    before = site.files("n3")
    assert "this disk is probably failing" in nodes.refusal("n3", *FLAGS)
    assert site.files("n3") == before
    shutil.rmtree(directory / "preserved-1")
    site.start("n3")
    site.assert_whole("n3")


@pytest.mark.full
def test_the_damaged_directory_of_another_node_is_kept(site, tmp_path):
    """n4 is started on the damaged directory of n2 by mistake. It exits, and does not set that data aside."""
    site.write("n2")
    site.nodes.stop("n2")
    site.harm("n2")
    site.nodes.start("n4", *FLAGS, "--join", site.nodes.client["n1"], f"--data-dir={tmp_path / 'n2'}")
    assert site.nodes.processes["n4"].wait(60) == 1
    assert "the data belongs to n2" in site.nodes.log("n4")
    assert not site.copies("n2")


def test_a_single_node_keeps_the_records_after_a_gap(tmp_path):
    """LevelDB drops records when it opens a damaged write-ahead log, so the node first copies the state.

    The copy in `uncut-state` must still equal the damaged file after three refused starts.
    """
    with Nodes(tmp_path, 1) as nodes:
        site = NodesWithWrites(nodes)
        site.form()
        site.write("n1", 100)
        nodes.stop("n1")
        (log,) = (tmp_path / "n1").glob("state-*/*.log")
        flip(log, 500)
        damaged = log.read_bytes()
        for _ in range(2):
            message = nodes.refusal("n1")
            assert "uncut-state has the files as they were" in message
            assert "nothing was changed" not in message
        assert "knows no other member" in nodes.refusal("n1", *FLAGS)
        assert (tmp_path / "n1" / "uncut-state" / log.name).read_bytes() == damaged


def lengthen_a_record(directory):
    """Flip a high bit in the length of a record in the middle of the Raft log's write-ahead log."""
    data = bytearray((log := max(directory.glob("log/*.log"))).read_bytes())
    offset = 0
    # A record has a header of 7 bytes: a checksum of 4, the length in 2, and a type.
    while offset < 2000:
        offset += 7 + int.from_bytes(data[offset + 4 : offset + 6], "little")
    data[offset + 5] ^= 0x40
    log.write_bytes(data)


def lose_log_and_watermark(directory):
    shutil.rmtree(directory / "log")
    (directory / "log.watermark").unlink()
    # The state has this name after the node has installed a snapshot.
    (directory / "state-1").rename(directory / "state-2")


def lose_current(directory):
    (directory / "log" / "CURRENT").unlink()


@pytest.mark.parametrize("harm", [lengthen_a_record, lose_log_and_watermark, lose_current])
def test_a_refused_start_leaves_the_only_copy_alone(tmp_path, harm):
    """A single damaged node refuses to start, also with --join, and every file keeps its content."""
    with Nodes(tmp_path, 1) as nodes:
        site = NodesWithWrites(nodes)
        site.start("n1", flags=())
        site.write("n1", 20)
        nodes.kill("n1")
        harm(tmp_path / "n1")
        files = site.files("n1")
        for flags in ((), ("--join", nodes.peer["n2"])):
            assert "nothing was changed" in nodes.refusal("n1", *flags)
            assert files.items() <= site.files("n1").items()
