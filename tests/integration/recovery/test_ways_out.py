"""The manual's advice on copied and lost disks, each row followed until the cluster is healthy.

`site` is three real nodes, n1 to n3, that hold k=old. `up` starts nodes, `down` kills them (all by default), and `put`,
`get`, `run` (a command) and `call` (the HTTP gateway) go to the node that they name first. `advice(name, event, words)`
waits until the node logs advice with those words. `recover_from` and `follow_recover_advice` rebuild all three nodes
with `raftkv recover`, and `wait_healthy` waits until all named nodes vote.

A cluster that starts from copies of all its directories skips more than `JUMP_SIZE` (100,000,000) revisions.
"""

from __future__ import annotations

import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from raftkv.state.commands import JUMP_SIZE
from tests.support.commands import RAFTKV
from tests.support.nodes import wait_replaceable
from tests.support.operated import OperatedNodes, forget_key, lose_a_write
from tests.support.waiting import until

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.timeout(240)]


def test_a_directory_moves_to_another_disk(site: OperatedNodes) -> None:
    """n2 starts on a copy of its directory, and votes after the advised `member replace`. No revision is skipped."""
    site.down("n2")
    shutil.copytree(shutil.move(site.directory / "n2", site.directory / "old disk"), site.directory / "n2")
    site.up("n2")
    advice = site.advice("n2", "store_not_on_record", "member replace")
    wait_replaceable(site, "n2")
    # The advice has the command between backticks.
    site.run("n1", *shlex.split(advice.split("`")[1])[1:])
    site.wait_healthy(*site.names)
    site.down("n1")
    assert site.put("n2", "k", "needs the vote of n2") < JUMP_SIZE


def test_the_same_copies_are_started_and_recovered_from_without_repeating_a_revision(site: OperatedNodes) -> None:
    """The cluster begins three times with the same copies: by a plain start, and then by two recoveries."""
    site.down()
    copies = [shutil.copytree(site.directory / name, site.directory / f"copy-{name}") for name in site.names]
    for name, copy in zip(site.names, copies, strict=True):
        shutil.rmtree(site.directory / name)
        shutil.copytree(copy, site.directory / name)
    site.up(*site.names)
    last = site.put("n1", "k", "gone with the next round")
    for _ in range(2):
        site.recover_from(copies)
        site.wait_healthy(*site.names)
        assert site.get("n2", "k") == b"old"
        revision = site.put("n1", "k", "gone with the next round")
        assert revision > last
        last = revision


def test_a_cluster_is_recovered_from_preserved_data(site: OperatedNodes) -> None:
    """Only n1 has the write k=acknowledged, and the others have gone on with the key `later`.

    n1 returns, and moves its data into a `preserved-*` folder. `recover` mentions that folder, and a recovery from it
    has the lost write but not the later one.
    """
    lose_a_write(site, elections=1)
    site.up("n1")
    until(lambda: site.call("n3", "maintenance/alarm").get("alarms"))
    site.down()
    old = Path(shutil.move(site.directory / "n1", site.directory / "old"))
    (preserved,) = old.glob("preserved-*")
    assert str(preserved) in site.run("n1", "recover", str(old), f"--data-dir={site.directory / 'unused'}")
    site.recover_from([preserved])
    site.wait_healthy(*site.names)
    assert site.get("n2", "k") == b"acknowledged"
    assert site.get("n2", "later") is None


def test_three_replicas_that_disagree_are_recovered_from_the_correct_one(site: OperatedNodes) -> None:
    """n2 and n3 each lose a different key from their state, so no two replicas agree. The operator chooses n1."""
    site.put("n1", "other", "old")
    lost = {"n2": "k", "n3": "other"}
    for name, key in lost.items():
        site.get(name, key)
    # Both nodes are changed at once, or a sound majority would repair the first.
    site.down(*lost)
    for name, key in lost.items():
        forget_key(site.directory / name, key.encode())
    site.up(*lost)

    def is_led_by_n1() -> bool:
        """A damaged leader hands over, so n1 leads in the end."""
        status = site.call("n1", "maintenance/status")
        has_verdicts = all(site.events(name, "replica_differs") for name in lost)
        return has_verdicts and "leader" in status and status["leader"] == status["header"]["member_id"]

    until(is_led_by_n1)
    # The range from k to p holds both keys, so the deletion has a different effect on each node.
    site.run("n1", "del", "k", "p", "--range")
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
    """A restore of 1 MB onto a disk of 512 kB fails and leaves nothing behind. On a large disk it succeeds.

    Both hold whether the data directory is the mount point itself or a folder in it.
    """
    disk = tmp_path / "disk"
    disk.mkdir()

    def restore(name: str, size: str, target: Path) -> tuple[int, str, str]:
        """Restore onto a new tmpfs, and return the exit code, stdout and stderr.

        After a failure, stdout lists what is left on the disk. The disk ends with the command's namespace, so its
        content is copied to `tmp_path`.
        """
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
            assert code == 1, error
            assert left_behind == "", error
            assert "No space" in error, error
        for name in site.names:
            shutil.rmtree(tmp_path / name)
            assert restore(name, "400m", disk if name == "n3" else disk / name)[0] == 0
        site.up(*site.names)
        site.wait_healthy(*site.names)
        assert site.get("n3", "k") == b"v" * 1_000_000
