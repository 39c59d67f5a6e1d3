"""Text that is redrawn in place, within the size of the terminal."""

from __future__ import annotations

import os
import sys
import unicodedata
from collections.abc import Sequence
from typing import TextIO

import click


def screen_size(stream: TextIO) -> os.terminal_size:
    """Return the size of the stream's terminal. A file or pipe has no limits.

    Unlike `shutil.get_terminal_size`, this ignores $COLUMNS, which does not change where the terminal wraps.
    """
    try:
        columns, lines = os.get_terminal_size(stream.fileno())
    except (OSError, ValueError):
        columns = lines = sys.maxsize
    return os.terminal_size((columns or 80, lines or 24))  # a serial line reports 0


def _extent(line: str, columns: int) -> tuple[int, int]:
    """Return how many rows the terminal wraps `line` into, and how many cells of the last one it fills."""
    rows = 1
    cells = 0
    for character in click.unstyle(line):
        if unicodedata.category(character) not in ("Mn", "Me", "Cf"):  # these take no cell
            width = 2 if unicodedata.east_asian_width(character) in ("W", "F") else 1
            rows, cells = (rows + 1, width) if cells + width > columns else (rows, cells + width)
    return rows, cells


def _height(lines: Sequence[str], columns: int) -> int:
    return sum(_extent(line, columns)[0] for line in lines)


def on_one_row(text: str, columns: int) -> str:
    """Shorten `text` to fit a row. The beginning is dropped, because a progress line has its figures at the end."""
    while len(text) > 1 and _height([text + " "], columns) > 1:  # some terminals wrap as soon as a row is full
        text = "…" + text[2:]
    return text


class LiveText:
    """A block of text that is updated repeatedly.

    On a terminal, the block is redrawn in place. In a file or pipe, the block is printed again whenever it changes.
    """

    def __init__(self) -> None:
        self._can_redraw = sys.stdout.isatty() and os.environ.get("TERM") != "dumb"
        self._drawn: list[str] = []
        self._last_change_key: list[str] = []

    def show(self, lines: Sequence[str], *, change_key: Sequence[str] | None = None) -> None:
        """Display `lines`.

        If stdout is not a terminal, `lines` are printed only if `change_key` differs from the previous call's.
        `change_key` defaults to `lines`. To ignore changes in some columns, pass a key that omits those columns.
        """
        if self._can_redraw:
            self._redraw(list(lines))
        elif list(change_key or lines) != self._last_change_key:
            self._last_change_key = list(change_key or lines)
            click.echo("\n".join(lines))

    def _redraw(self, lines: list[str]) -> None:
        columns, rows = screen_size(sys.stdout)
        while len(lines) > 1 and _height(lines, columns) >= rows:  # the cursor cannot reach what has scrolled away
            lines[-2:] = ["… enlarge the window for more"]
        # Measured at the present width, because most terminals wrap their text again when they are resized.
        text = f"\r\x1b[{_height(self._drawn, columns)}A" if self._drawn else ""
        for line in lines:  # the terminal wraps them, so that a command can be copied in one piece
            is_row_full = _extent(line, columns)[1] == columns  # clearing its rest would erase the last character
            text += f"{line}\n" if is_row_full else f"{line}\x1b[K\n"
        click.echo(text + "\x1b[J", nl=False)
        self._drawn = lines
