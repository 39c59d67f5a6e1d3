"""With --rejoin, a node that damage keeps from running returns as after a lost disk, if a majority can spare it."""

from __future__ import annotations

import itertools
import os
import shutil
import sys

import pytest

from tests.integration.recovery.damage import FLAGS, HARMS, Site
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
TABLE = [
    pytest.param(pattern, harm, marks=() if harm == "truncated" and "MANIFEST" in pattern else pytest.mark.full)
    for pattern in FILES
    for harm in HARMS
    if harm == "deleted" or pattern not in ("log", "state-*")
]


@pytest.fixture
def site(tmp_path):
    with Nodes(tmp_path, 3) as nodes:
        site = Site(nodes)
        site.form()
        yield site


@pytest.mark.parametrize(("pattern", "harm"), TABLE)
def test_one_damaged_file_needs_no_person(site, pattern, harm):
    site.fill_and_kill("n3")
    site.harm("n3", pattern, harm)
    site.write("n1", 3)
    site.start("n3")
    site.assert_whole("n3")
    site.nodes.kill("n1")
    site.write("n3", 1)
    assert not (site.nodes.directory / "n3" / "uncut-state").exists()


# The node ends as if killed, at the given one of its renames, removals, new directories and syncs.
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
    nodes, directory, plain = site.nodes, tmp_path / "n3", site.nodes.command
    site.fill_and_kill("n3")
    flip(max(directory.glob(pattern)), 8)  # after a later gap, the Raft log might restore the state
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
    assert steps > 15


def test_a_compaction_meets_damage(site):
    site.write("n3")
    site.nodes.wait_logged("n3", "scrub_finished")
    with site.client("n3") as client:
        client.maintenance.defragment()
    flip_bit(next((site.nodes.directory / "n3").glob("state-*")), site.written[b"k/00007"])
    with site.client("n1") as client:
        until(lambda: client.put("ballast", os.urandom(1 << 20)) and site.nodes.processes["n3"].poll() is not None)
    last_line = site.nodes.log("n3").splitlines()[-1]
    assert "Corruption" in last_line
    assert "or start the node again, and it replaces its data by itself" in last_line
    site.assert_whole("n3")
    assert len(site.copies("n3")) == 1


@pytest.mark.parametrize(("pattern", "is_checked"), [("log.watermark", True), ("log/CURRENT", False)])
def test_the_first_node_of_a_cluster_and_one_that_has_joined_it(tmp_path, pattern, is_checked):
    """The settings of n1 name no other member, and those of n2 only n1."""
    with Nodes(tmp_path, 1, joining=2) as nodes:
        site = Site(nodes)
        site.form()
        for count, name in enumerate(("n2", "n3"), 2):
            site.start(name, flags=(*FLAGS, "--join", nodes.client["n1"]))
            site.assert_whole(name, voters=count)
        for name in ("n1", "n2"):
            site.write(name)
            nodes.kill(name)
            site.harm(name, pattern)
            (tmp_path / "n2" / "peer-addresses").unlink(missing_ok=True)  # as after an upgrade
            site.start(name)
            nodes.wait_logged(name, "replica_set_aside")
            site.assert_whole(name)
            operator = Operator(nodes.client.values())
            finding = str(operator.find("rejoined_after_damage"))
            (copy,) = site.copies(name)
            assert (copy.name in finding, "keep it if in doubt" in finding) == (True, not is_checked), finding
            copy.rename(tmp_path / copy.name)
            operator.sees_it_clear()


def test_two_of_three_keep_their_data_and_the_advice_works(site, tmp_path):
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
    nodes.stop("n1")
    run_raftkv("recover", (tmp_path / "n1").rename(tmp_path / "old"), "--data-dir", tmp_path / "n1", code=0)
    site.flags["n1"] = (f"--initial-cluster=n1={nodes.peer['n1']}",)
    site.start("n1")
    nodes.processes = {"n1": nodes.processes["n1"]}
    site.assert_whole("n1", voters=1)


@pytest.mark.full
def test_the_node_asks_again_at_its_next_start(site):
    site.write("n1")
    site.nodes.kill("n2")
    site.write("n1")  # only n1 and n3 have these
    site.nodes.kill("n3")
    site.harm("n3")
    assert "start them and then this node" in site.nodes.refusal("n3", *FLAGS)
    site.start("n2", "n3")
    site.assert_whole("n3")


def test_what_is_no_reason_to_give_up_data(site, tmp_path):
    nodes, directory = site.nodes, tmp_path / "n3"
    site.write("n3")
    nodes.stop("n3")
    site.harm("n3")
    assert "or start the node with --rejoin" in nodes.refusal("n3")

    watermark = (directory / "log.watermark").rename(tmp_path / "watermark")
    assert "the cluster ID in the data directory cannot be read" in nodes.refusal("n3", *FLAGS)
    watermark.rename(directory / "log.watermark")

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
    site.write("n2")
    site.nodes.stop("n2")
    site.harm("n2")
    site.nodes.start("n4", *FLAGS, "--join", site.nodes.client["n1"], f"--data-dir={tmp_path / 'n2'}")
    assert site.nodes.processes["n4"].wait(60) == 1
    assert "the data belongs to n2" in site.nodes.log("n4")
    assert not site.copies("n2")


def test_a_single_node_keeps_the_records_after_a_gap(tmp_path):
    with Nodes(tmp_path, 1) as nodes:
        site = Site(nodes)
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
    data = bytearray((log := max(directory.glob("log/*.log"))).read_bytes())
    offset = 0
    while offset < 2000:
        offset += 7 + int.from_bytes(data[offset + 4 : offset + 6], "little")
    data[offset + 5] ^= 0x40
    log.write_bytes(data)


def lose_log_and_watermark(directory):
    shutil.rmtree(directory / "log")
    (directory / "log.watermark").unlink()
    (directory / "state-1").rename(directory / "state-2")  # as after a snapshot


def lose_current(directory):
    (directory / "log" / "CURRENT").unlink()


@pytest.mark.parametrize("harm", [lengthen_a_record, lose_log_and_watermark, lose_current])
def test_a_refused_start_leaves_the_only_copy_alone(tmp_path, harm):
    with Nodes(tmp_path, 1) as nodes:
        site = Site(nodes)
        site.start("n1", flags=())
        site.write("n1", 20)
        nodes.kill("n1")
        harm(tmp_path / "n1")
        files = site.files("n1")
        for flags in ((), ("--join", nodes.peer["n2"])):
            assert "nothing was changed" in nodes.refusal("n1", *flags)
            assert files.items() <= site.files("n1").items()
