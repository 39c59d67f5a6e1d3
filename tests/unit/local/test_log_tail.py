"""Following a log while it is rotated."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from raftkv.local import log_tail


def test_no_line_is_lost_or_repeated_by_any_kind_of_rotation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whenever `tail` sleeps, the next step changes the log: it is created, truncated, renamed or deleted."""
    log = tmp_path / "node.log"
    rotated = tmp_path / "node.log.1"

    def append(path: Path, text: str) -> None:
        with path.open("a") as file:
            file.write(text)

    steps = [
        lambda: None,  # there is no log yet
        lambda: append(log, "first\n"),
        lambda: log.write_text(""),
        lambda: append(log, "truncated\n"),
        lambda: log.write_text("truncated, and longer than before\n"),
        lambda: log.rename(rotated),
        lambda: append(rotated, "renamed\n"),
        log.touch,
        lambda: append(rotated, "the node still has the old file\n"),
        lambda: (append(rotated, "stopping\n"), append(log, "restarted\n")),
        lambda: (log.unlink(), append(log, "deleted\n")),
        lambda: None,
    ]

    def take_step(_: float) -> None:
        if not steps:
            raise KeyboardInterrupt
        steps.pop(0)()

    monkeypatch.setattr(log_tail, "time", SimpleNamespace(sleep=take_step))
    seen: list[str] = []
    with pytest.raises(KeyboardInterrupt):
        seen.extend(log_tail.tail(log, 5, follow=True))
    assert seen == [
        *("first", "truncated", "truncated, and longer than before", "renamed", "the node still has the old file"),
        *("stopping", "restarted", "deleted"),
    ]
