"""The progress line of long work: its text, and when it is not shown."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv.cli.local import catch_up_progress
from raftkv.cli.printing import progress
from raftkv.local.status import NodeRow

CLEAR = "\r\x1b[K"


def row(name: str, role: str, applied: int | None, commit: int | None = None) -> NodeRow:
    return NodeRow(name=name, process="running", role=role, client="", peer="", applied=applied, commit=commit)


@pytest.fixture
def terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    """Pretend that stderr is a terminal, and remove the pauses between redraws and between polls."""
    monkeypatch.setattr(progress, "stderr_is_terminal", lambda: True)
    monkeypatch.setattr(catch_up_progress, "stderr_is_terminal", lambda: True)
    monkeypatch.setattr(progress, "REDRAW_INTERVAL_S", 0.0)
    monkeypatch.setattr(catch_up_progress, "POLL_S", 0.0)


def test_share_and_amount() -> None:
    assert progress.progress_text(1_200_000, 4_800_000) == "1.2 MB of 4.8 MB, 25 %"
    assert progress.progress_text(1_200_000, None) == "1.2 MB"
    assert progress.progress_text(7, 5, str) == "7 of 5, 100 %"


@pytest.mark.usefixtures("terminal")
def test_the_progress_line_is_removed_even_after_an_interrupt(capsys: pytest.CaptureFixture[str]) -> None:
    def interrupted() -> None:
        with progress.progress("saving") as show:
            show(5, 10)
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupted()
    shown = capsys.readouterr()
    assert shown.err == f"{CLEAR}saving … 0 B{CLEAR}saving … 5 B of 10 B, 50 %{CLEAR}"
    assert shown.out == ""
    with progress.progress("saving", shown=False) as show:
        show(5, 10)
    assert capsys.readouterr().err == ""


@pytest.mark.usefixtures("terminal")
def test_a_node_that_catches_up(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    """A node has caught up when it has applied what was committed at the beginning, even if more is written meanwhile.

    `looks` has the result of each poll. n2 is first seen at entry 20 with 100 committed, so it has 80 entries to go.
    """
    looks = iter(
        [
            [row("n1", "no leader", 100), row("n2", "silent", None)],
            [row("n1", "leader", 100, 100), row("n2", "follower", 20)],
            [row("n1", "leader", 200, 200), row("n2", "follower", 60)],
            [row("n1", "leader", 300, 300), row("n2", "follower", 100)],
        ]
    )
    monkeypatch.setattr(catch_up_progress, "fetch_status", lambda _: next(looks))
    catch_up_progress.show_catch_up_progress(Path(), ["n2"])
    assert next(looks, None) is None
    # The first two parts are the empty text before the first redraw, and the line before any figures are known.
    told = capsys.readouterr().err.split(CLEAR)
    assert told[2:] == [
        "n2 catching up, log entries … 0 of 80, 0 %",
        "n2 catching up, log entries … 40 of 80, 50 %",
        "",
    ]


@pytest.mark.usefixtures("terminal")
def test_after_a_while_the_user_is_told_once_how_to_leave(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    silent = [row("n1", "leader", 100, 100), row("n2", "silent", None)]
    looks = iter([silent, silent, [row("n1", "leader", 100, 100), row("n2", "follower", 100)]])
    monkeypatch.setattr(catch_up_progress, "fetch_status", lambda _: next(looks))
    monkeypatch.setattr(catch_up_progress, "HINT_AFTER_S", -1.0)
    catch_up_progress.show_catch_up_progress(Path(), ["n2"])
    assert capsys.readouterr().err.count(f"{CLEAR}Press Ctrl-C to stop waiting; the nodes keep running\n") == 1
