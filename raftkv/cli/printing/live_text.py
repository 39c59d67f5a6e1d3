"""Text that is redrawn in place, within the size of the terminal."""

from __future__ import annotations

import os
import sys
import unicodedata
from collections.abc import Sequence
from typing import TextIO

import click


def screen_size(stream: TextIO) -> os.terminal_size:
    """Return the size of the stream's terminal. For a file or pipe, both dimensions are `sys.maxsize`.

    Unlike `shutil.get_terminal_size`, this ignores $COLUMNS, which does not change where the terminal wraps.
    """
    try:
        columns, lines = os.get_terminal_size(stream.fileno())
    except OSError, ValueError:
        columns = lines = sys.maxsize
    # A terminal on a serial line reports a size of 0, so assume 80 by 24.
    return os.terminal_size((columns or 80, lines or 24))


def _extent(line: str, columns: int) -> tuple[int, int]:
    """Return how many rows the terminal wraps `line` into, and how many cells of the last one it fills."""
    rows = 1
    cells = 0
    for character in click.unstyle(line):
        # Combining marks and format characters occupy no cell on the screen.
        if unicodedata.category(character) not in ("Mn", "Me", "Cf"):
            width = 2 if unicodedata.east_asian_width(character) in ("W", "F") else 1
            rows, cells = (rows + 1, width) if cells + width > columns else (rows, cells + width)
    return rows, cells


def _height(lines: Sequence[str], columns: int) -> int:
    return sum(_extent(line, columns)[0] for line in lines)


def on_one_row(text: str, columns: int) -> str:
    """Shorten `text` to fit one row. Cut off its beginning, because a progress line has its numbers at the end."""
    # The added space keeps the last cell free, because some terminals wrap as soon as a row is full.
    while len(text) > 1 and _height([text + " "], columns) > 1:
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
        # Shorten the block to fit the window, because the cursor cannot move back to lines that have scrolled off.
        while len(lines) > 1 and _height(lines, columns) >= rows:
            lines[-2:] = ["… enlarge the window for more"]
        # Move the cursor up to the start of the previous block. Compute that block's height at the current width,
        # because most terminals rewrap their text when they are resized.
        text = f"\r\x1b[{_height(self._drawn, columns)}A" if self._drawn else ""
        # Leave the wrapping of long lines to the terminal, so that a command can be copied in one piece.
        for line in lines:
            # If the line fills its last row, clearing the rest of that row would erase the last character.
            is_row_full = _extent(line, columns)[1] == columns
            text += f"{line}\n" if is_row_full else f"{line}\x1b[K\n"
        click.echo(text + "\x1b[J", nl=False)
        self._drawn = lines
