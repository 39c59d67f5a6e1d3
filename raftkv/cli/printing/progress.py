"""A single-line progress indicator, which is redrawn in place and erased when the work is done.

The indicator appears only when stderr is a terminal. We avoid click's progress bar, which leaves the cursor hidden if
the process is killed or suspended.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
from collections.abc import Callable, Iterator

import click

from raftkv.cli.printing.live_text import on_one_row, screen_size
from raftkv.cli.printing.output import format_size

REDRAW_INTERVAL_S = 0.1
# This escape sequence moves the cursor to the start of the line and clears the line.
CLEAR_LINE = "\r\x1b[K"

ShowProgress = Callable[[int, int | None], None]
"""A progress callback, called as `callback(done, total)`. `total` is None if it is unknown."""


def stderr_is_terminal() -> bool:
    """Return whether stderr is a terminal on which a line can be redrawn."""
    return sys.stderr is not None and sys.stderr.isatty() and os.environ.get("TERM") != "dumb"


@contextlib.contextmanager
def progress(
    task: str, *, format_amount: Callable[[int], str] = format_size, shown: bool = True
) -> Iterator[ShowProgress]:
    """Show a progress line during the `with` block. Yield the callback that updates the line.

    Args:
        task: a label for the work, such as "saving".
        format_amount: converts an amount of work to text.
        shown: pass False to disable the indicator, for example when the output format is JSON.
    """
    if not (shown and stderr_is_terminal()):
        yield lambda done, total: None
        return
    drawn_at = 0.0

    def draw(done: int, total: int | None) -> None:
        nonlocal drawn_at
        if time.monotonic() < drawn_at + REDRAW_INTERVAL_S:
            return
        drawn_at = time.monotonic()
        line = on_one_row(f"{task} … {progress_text(done, total, format_amount)}", screen_size(sys.stderr).columns)
        # `color=True` keeps click from stripping the escape sequence in CLEAR_LINE.
        click.echo(CLEAR_LINE + line, err=True, nl=False, color=True)

    draw(0, None)
    try:
        yield draw
    finally:
        click.echo(CLEAR_LINE, err=True, nl=False, color=True)


def progress_text(done: int, total: int | None, format_amount: Callable[[int], str] = format_size) -> str:
    """Return the progress as text, such as `1.2 GB of 3.4 GB, 35 %`."""
    if not total:
        return format_amount(done)
    return f"{format_amount(done)} of {format_amount(total)}, {min(done, total) * 100 // total} %"
