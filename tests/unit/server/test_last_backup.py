"""When a node calls its backups overdue."""

from types import SimpleNamespace

from raftkv.server.observe.last_backup import LastBackup


async def test_backups_are_overdue_after_the_limit_whatever_the_clock_did(tmp_path):
    """`overdue` returns a warning or nothing. `start` stands for a restart, which reads the last backup's time."""
    now = SimpleNamespace(running=0, wall=1_000_000)

    def start(limit_s=100):
        return LastBackup(tmp_path, limit_s, lambda: now.running, lambda: now.wall)

    # A damaged file counts as no backup, so the limit of 100 s runs from the node's start.
    (tmp_path / "last-backup").write_bytes(b"\xff damaged")
    last = start()
    assert not last.overdue()
    now.running += 101
    assert "has run for 101 s without a backup" in last.overdue()
    await last.record()
    assert not last.overdue()
    now.wall += 101
    assert "is 101 s old" in start().overdue()
    # A limit of 0 turns the warning off.
    assert not start(limit_s=0).overdue()
    now.wall -= 5000
    assert "in the future" in start().overdue()
