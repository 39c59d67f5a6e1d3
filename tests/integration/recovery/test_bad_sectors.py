"""A file that cannot be read is damage. A failed write, or a read that fails only once, costs a node no data.

Three real nodes run with --rejoin, with which a damaged node moves its data into a `preserved-*` folder, logs
`replica_set_aside`, and fetches the cluster's data. `site.copies(name)` lists those folders. `site.write` puts the keys
k/00000, k/00001, ..., and `site.fill_and_kill` writes until the node has files of every kind and then kills it.
`site.assert_whole(name)` restarts the node whenever it exits, and waits until it has every write and votes.
`site.nodes.refusal` starts a node, asserts that it exits with code 1, and returns its log.

Only the disk of n3 is faked: the preloaded library `bad_disk.c` makes chosen system calls fail with EIO.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.recovery.damage import FLAGS, NodesWithWrites
from tests.support.nodes import OFTEN, Nodes, facts
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.system]

FILES = [
    *(f"{database}/{name}" for database in ("log", "state-*") for name in ("*.log", "*.ldb", "MANIFEST-*", "CURRENT")),
    *("log.watermark", "store", "store.spare", "peer-addresses"),
]
"""Every kind of file in a data directory. `log` and `state-*` are the two LevelDB databases."""


@pytest.fixture
def disk(tmp_path):
    """Build `bad_disk.c`, and return the directory whose files control it.

    With `file` and `offset`, every read of that byte of that file fails. With `once`, only the next such read fails,
    and deletes `offset`. With `write` or `sync`, every write or sync of a LevelDB table fails.
    """
    (disk := tmp_path / "disk").mkdir()
    source = Path(__file__).with_name("bad_disk.c")
    subprocess.run(["cc", "-shared", "-fPIC", f'-DBAD_DISK="{disk}"', "-o", disk / "so", source, "-ldl"], check=True)
    return disk


@pytest.fixture
def site(tmp_path, disk):
    """Three nodes, of which n3 has the bad disk."""
    with Nodes(tmp_path, 3) as nodes:
        site = NodesWithWrites(nodes)
        site.start("n1", "n2")
        nodes.command = ["env", f"LD_PRELOAD={disk / 'so'}", sys.executable, "-m", "raftkv", "node"]
        site.start("n3")
        site.assert_whole("n3")
        yield site


def spoil(disk, file, offset=0):
    """Make the byte at `offset` of `file` unreadable. The size of the control file `offset` gives the position."""
    (disk / "offset").write_bytes(bytes(offset))
    (disk / "file").hardlink_to(file)


def spoil_a_value(site, disk):
    """Make one value in a table of n3's state unreadable. The value's block holds nothing that a start reads."""
    site.write("n3", 100)
    # The scrub reads all data, so it must be over or it would meet the bad sector first.
    site.nodes.wait_logged("n3", "scrub_finished")
    with site.client("n3") as client:
        client.maintenance.defragment()
    value = site.written[b"k/00050"]
    table = next(path for path in site.nodes.directory.glob("n3/state-*/*.ldb") if value in path.read_bytes())
    spoil(disk, table, table.read_bytes().index(value))


def write_until_exit(site):
    """Write until LevelDB's background work on n3 meets the I/O error and n3 exits. Return n3's fatal message."""
    with site.client("n1") as client:
        until(lambda: client.put("ballast", os.urandom(1 << 20)) and site.nodes.processes["n3"].poll() is not None)
    (line,) = {line for line in site.nodes.log("n3").splitlines() if line.startswith("raftkv: fatal")}
    assert "Input/output error" in line
    return line


@pytest.mark.full
def test_a_compaction_meets_a_bad_sector(site, disk):
    """The node exits, and at its next start it preserves its old data and fetches the cluster's."""
    spoil_a_value(site, disk)
    assert "it replaces its data by itself" in write_until_exit(site)
    site.assert_whole("n3")
    assert len(site.copies("n3")) == 1


def test_without_rejoin_the_next_start_knows_of_the_damage(site, disk):
    """Restarted without --rejoin, the node reports the damage that ended its last run, and keeps its data in place."""
    spoil_a_value(site, disk)
    assert "it replaces its data by itself" in write_until_exit(site)
    # `OFTEN` is the usual flags without --rejoin.
    site.nodes.start("n3", *OFTEN)
    site.nodes.wait_logged("n3", "a LevelDB compaction found a damaged table")
    assert not site.copies("n3")


@pytest.mark.full
def test_a_read_that_fails_once_is_no_damage(site, disk):
    """The node exits and blames a "full or failing" disk, but then starts again with its own data."""
    (disk / "once").touch()
    spoil_a_value(site, disk)
    assert "full or failing" in write_until_exit(site)
    site.assert_whole("n3")
    assert not facts(site.nodes, "n3", "replica_set_aside")


@pytest.mark.parametrize("call", ["write", pytest.param("sync", marks=pytest.mark.full)])
def test_a_table_that_cannot_be_written_is_no_damage(site, disk, call):
    """The node exits and cannot start while the disk fails. Once the disk works, it starts with its own data."""
    site.write("n3")
    (disk / call).touch()
    assert "full or failing" in write_until_exit(site)
    assert "full or failing" in site.nodes.refusal("n3", *FLAGS)
    (disk / call).unlink()
    site.assert_whole("n3")
    assert not facts(site.nodes, "n3", "replica_set_aside")


@pytest.mark.full
def test_a_read_that_fails_once_during_the_start_is_no_damage(site, disk):
    site.fill_and_kill("n3")
    (disk / "once").touch()
    spoil(disk, max(site.nodes.directory.glob("n3/log/*.ldb")))
    site.start("n3")
    site.assert_whole("n3")
    # The library has deleted this file, so the read did fail.
    assert not (disk / "offset").exists()
    assert not site.copies("n3")


@pytest.mark.full
def test_a_bad_sector_in_preserved_data_stops_no_node(site, disk):
    """The node starts and takes writes although it cannot read `differs`, which says why the data was preserved."""
    site.nodes.kill("n3")
    # This deletes log/CURRENT, so the next start preserves the old data.
    site.harm("n3")
    site.start("n3")
    site.assert_whole("n3")
    site.nodes.kill("n3")
    spoil(disk, site.copies("n3")[0] / "differs")
    site.start("n3")
    site.write("n3")


@pytest.mark.full
@pytest.mark.parametrize("pattern", FILES)
def test_one_unreadable_file_needs_no_person(site, disk, pattern):
    site.fill_and_kill("n3")
    spoil(disk, max((site.nodes.directory / "n3").glob(pattern), key=lambda path: path.stat().st_size))
    site.start("n3")
    site.assert_whole("n3")
    # Without n1, a write needs n3 for its majority.
    site.nodes.kill("n1")
    site.write("n3", 1)
