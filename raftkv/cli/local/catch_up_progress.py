"""Shows on a terminal how far nodes have caught up with the leader after a restart or a pause."""

from __future__ import annotations

import time
from collections.abc import Sequence
from pathlib import Path

import click

from raftkv.cli.printing.progress import CLEAR_LINE, progress, stderr_is_terminal
from raftkv.local.control import fetch_status
from raftkv.local.status import NodeRow

POLL_S = 0.2
LEADER_TIMEOUT_S = 10.0
"""The progress display ends if no leader appears within this time, because it needs the leader's commit index."""

# A node might never catch up. After this many seconds, a hint tells the user that Ctrl-C stops the wait.
HINT_AFTER_S = 10.0


def show_catch_up_progress(directory: Path, names: Sequence[str]) -> None:
    """Show a progress bar until the named nodes have applied every entry that has been committed so far.

    `directory` is the directory of a cluster that runs on this machine. Return immediately if stderr is not a terminal.
    """
    if not stderr_is_terminal():
        return
    started_at = time.monotonic()
    # The leader's commit index at the beginning.
    target_index: int | None = None
    # The lowest applied index of the nodes at the beginning.
    start_index: int | None = None
    hint_shown = False
    # `format_amount=str` shows plain counts instead of byte sizes. The callback is `show_progress(done, total)`.
    with progress(f"{', '.join(names)} catching up, log entries", format_amount=str) as show_progress:
        while True:
            rows = fetch_status(directory)
            if target_index is None:
                target_index = next(
                    (row.commit for row in rows if row.role == "leader" and row.commit is not None), None
                )
                if target_index is None and time.monotonic() - started_at > LEADER_TIMEOUT_S:
                    return
            lagging_nodes = [
                row for row in rows if row.name in names and row.process == "running" and _is_behind(row, target_index)
            ]
            if not lagging_nodes:
                return
            # `row.applied` is None if the node did not respond, for example because it is busy.
            applied_indexes = [row.applied for row in lagging_nodes if row.applied is not None]
            if target_index is not None and applied_indexes:
                start_index = min(applied_indexes) if start_index is None else start_index
                show_progress(min(applied_indexes) - start_index, target_index - start_index)
            if not hint_shown and time.monotonic() - started_at > HINT_AFTER_S:
                # `color=True` keeps click from stripping the escape sequence in CLEAR_LINE.
                click.echo(f"{CLEAR_LINE}Press Ctrl-C to stop waiting; the nodes keep running", err=True, color=True)
                hint_shown = True
            time.sleep(POLL_S)


def _is_behind(row: NodeRow, target_index: int | None) -> bool:
    """Return True if the node has not yet applied `target_index`, or if either index is still unknown."""
    return target_index is None or row.applied is None or row.applied < target_index
