"""Live displays stay in place on a small screen. They write to a pseudo-terminal, and an emulator shows the result."""

from __future__ import annotations

import contextlib
import os
import pty
import termios
from collections.abc import Callable, Iterator

import click
import pyte
import pytest

from raftkv.cli.local.cluster import status, status_table_lines
from raftkv.cli.printing import progress
from raftkv.cli.printing.live_text import LiveText
from raftkv.local.status import NodeRow

pytestmark = [pytest.mark.parametrize("columns", [80, 60]), pytest.mark.usefixtures("misleading_width")]


@pytest.fixture
def misleading_width(monkeypatch):
    """Set $COLUMNS to more than the screen has. The displays must ask the terminal for its size."""
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "200")


@contextlib.contextmanager
def terminal(columns: int, redirect=contextlib.redirect_stdout) -> Iterator[Callable[[], list[str]]]:
    """Redirect a stream to a screen of 12 rows, and yield a function that returns the rows with text.

    The result includes rows that have scrolled away, so a redraw that leaves old text behind shows there.
    """
    ours, theirs = pty.openpty()
    termios.tcsetwinsize(theirs, (12, columns))
    screen = pyte.HistoryScreen(columns, 12)
    emulator = pyte.ByteStream(screen)

    def look() -> list[str]:
        # The NUL byte marks the end of what has been written so far.
        os.write(theirs, b"\0")
        data = b""
        while not data.endswith(b"\0"):
            emulator.feed(data := os.read(ours, 65536))
        gone = ["".join(row[x].data for x in range(columns)) for row in screen.history.top]
        return [row.rstrip() for row in gone + screen.display if row.strip()]

    with os.fdopen(ours, "rb"), os.fdopen(theirs, "w", encoding="utf-8") as stream, redirect(stream):
        yield look


def test_long_lines_are_shown_once_and_in_full(columns):
    """Each `show` replaces the previous text exactly, whether that wrapped, filled its row, or had wide characters."""
    with terminal(columns) as look:
        click.echo("banner")
        live = LiveText()
        for note in ("a" * 130, click.style("b" * columns, fg="red"), "c" + "界" * 45, "d" * (columns + 1), "e"):
            live.show(["table", note])
            assert "".join(look()) == "bannertable" + click.unstyle(note)


def test_more_lines_than_the_screen_has(columns):
    """Text of 19 rows is cut off to fit the screen, so that redrawing it does not scroll copies away."""
    with terminal(columns) as look:
        live = LiveText()
        for _ in range(3):
            live.show(["table", *["x" * 90] * 9])
            rows = look()
            assert rows.count("table") == 1
            assert rows[-1] == "… enlarge the window for more"


def test_the_table_drops_columns_to_keep_a_node_on_one_row(columns, monkeypatch, tmp_path):
    rows = [
        NodeRow(name="n1", process="exited", role="", client="127.0.0.1:23790", peer="", exit_code=-9),
        NodeRow(name="n2", process="running", role="leader", client="127.0.0.1:23792", peer="", pid=1234567),
    ]
    lines = status_table_lines(rows, columns)
    assert max(map(len, lines)) <= columns < max(map(len, status_table_lines(rows)))
    assert {"ROLE", "CLIENTS", "TERM", "LAG"} <= set(lines[0].split())
    monkeypatch.setattr("raftkv.local.control.fetch_status", lambda _: rows)
    monkeypatch.setattr("raftkv.cli.local.cluster._fetch_faults", lambda _: [])
    # `cluster status` prints that narrow table, because it finds the width of the terminal.
    with terminal(columns) as look:
        status.callback(tmp_path, "simple", watch=False)
        assert look()[:3] == [click.unstyle(line).rstrip() for line in lines]


def test_a_long_progress_line_keeps_its_figures_and_leaves_nothing(columns, monkeypatch):
    monkeypatch.setattr(progress, "REDRAW_INTERVAL_S", 0)
    with terminal(columns, contextlib.redirect_stderr) as look:
        with progress.progress("n1, n2, n3, n4, n5, n6, n7, n8 catching up, log entries", format_amount=str) as show:
            show(100_000, 200_000)
            (row,) = look()
            assert row.endswith("100000 of 200000, 50 %")
        assert look() == []
