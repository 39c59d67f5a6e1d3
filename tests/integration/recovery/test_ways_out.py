"""The manual's advice on copied and lost disks, each row followed until the cluster is healthy."""

from __future__ import annotations

import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from raftkv.state.commands import JUMP_SIZE
from tests.support.backups import BUMP
from tests.support.commands import RAFTKV
from tests.support.nodes import wait_replaceable
from tests.support.operated import OperatedNodes, forget_key, lose_a_write
from tests.support.waiting import until

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.timeout(240)]


def test_a_directory_moves_to_another_disk(site: OperatedNodes) -> None:
    site.down("n2")
    shutil.copytree(shutil.move(site.directory / "n2", site.directory / "old disk"), site.directory / "n2")
    site.up("n2")
    advice = site.advice("n2", "store_not_on_record", "member replace")
    wait_replaceable(site, "n2")
    site.run("n1", *shlex.split(advice.split("`")[1])[1:])
    site.wait_healthy(*site.names)
    site.down("n1")
    assert site.put("n2", "k", "needs the vote of n2") < JUMP_SIZE


def test_copies_that_would_repeat_numbers_are_recovered_from(site: OperatedNodes) -> None:
    """Each round uses the same copies, so it must go beyond the numbers of all rounds before."""
    site.down()
    copies = [shutil.copytree(site.directory / name, site.directory / f"copy-{name}") for name in site.names]
    for name, copy in zip(site.names, copies, strict=True):
        shutil.rmtree(site.directory / name)
        shutil.copytree(copy, site.directory / name)
    site.up(*site.names)
    last = site.put("n1", "k", "gone with the next round")
    for options in ((), (f"--bump-revision={2 * BUMP}",)):
        site.recover_from(copies, *options)
        site.wait_healthy(*site.names)
        assert site.get("n2", "k") == b"old"
        revision = site.put("n1", "k", "gone with the next round")
        assert revision > last + JUMP_SIZE
        last = revision


def test_a_cluster_is_recovered_from_preserved_data(site: OperatedNodes) -> None:
    lose_a_write(site, elections=1)
    site.up("n1")
    until(lambda: site.call("n3", "maintenance/alarm").get("alarms"))
    site.down()
    old = Path(shutil.move(site.directory / "n1", site.directory / "old"))
    (preserved,) = old.glob("preserved-*")
    assert str(preserved) in site.run("n1", "recover", str(old), f"--data-dir={site.directory / 'unused'}")
    site.recover_from([preserved])
    site.wait_healthy(*site.names)
    assert (site.get("n2", "k"), site.get("n2", "later")) == (b"acknowledged", None)


def test_three_replicas_that_disagree_are_recovered_from_the_correct_one(site: OperatedNodes) -> None:
    site.put("n1", "other", "old")
    lost = {"n2": "k", "n3": "other"}
    for name, key in lost.items():
        site.get(name, key)
    site.down(*lost)  # both at once, or a sound majority would repair the first
    for name, key in lost.items():
        forget_key(site.directory / name, key.encode())
    site.up(*lost)

    def is_led_by_n1() -> bool:  # a damaged leader hands over
        status = site.call("n1", "maintenance/status")
        has_verdicts = all(site.events(name, "replica_differs") for name in lost)
        return has_verdicts and "leader" in status and status["leader"] == status["header"]["member_id"]

    until(is_led_by_n1)
    site.run("n1", "del", "k", "p")  # which has another effect on each node
    site.advice("n1", "replicas_disagree", "run `raftkv recover` on the correct one")
    site.follow_recover_advice("n1")
    site.wait_healthy(*site.names)
    assert [site.get(name, key) for name in site.names for key in ("k", "other")] == [None] * 6


RESTORE_ON_A_NEW_DISK = """
set -e
disk=$1 size=$2 kept=$3; shift 3
mount -t tmpfs -o "size=$size" tmpfs "$disk"
"$@" || { ls -A "$disk"; exit 1; }
cp -a "$disk/." "$kept"
"""


@pytest.mark.system
def test_a_restore_takes_a_mount_point_and_refuses_a_full_disk(tmp_path: Path) -> None:
    disk = tmp_path / "disk"
    disk.mkdir()

    def restore(name: str, size: str, target: Path) -> tuple[int, str, str]:
        """The disk ends with the command's namespace, so its content is kept in `tmp_path`."""
        kept = tmp_path / name if target == disk else tmp_path
        shell = ["unshare", "--map-root-user", "--mount", "sh", "-c", RESTORE_ON_A_NEW_DISK, "sh"]
        tool = [*shell, str(disk), size, str(kept), *RAFTKV, "snapshot", "restore", backup]
        settings = (f"--name={name}", f"--data-dir={target}", f"--initial-cluster={site.initial_cluster}")
        done = subprocess.run([*tool, *settings], capture_output=True, text=True, timeout=60, check=False)
        return done.returncode, done.stdout, done.stderr

    with OperatedNodes(tmp_path) as site:
        site.up(*site.names)
        site.put("n1", "k", "v" * 1_000_000)
        backup = site.save("n1", "backup")
        site.down()
        for target in (disk, disk / "n1"):
            code, left_behind, error = restore("n1", "512k", target)
            assert (code, left_behind, "No space" in error) == (1, "", True), error
        for name in site.names:
            shutil.rmtree(tmp_path / name)
            assert restore(name, "400m", disk if name == "n3" else disk / name)[0] == 0
        site.up(*site.names)
        site.wait_healthy(*site.names)
        assert site.get("n3", "k") == b"v" * 1_000_000
