"""Describes which keys fill the storage quota, for `doctor`. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterator

from raftkv._pb.usage_pb2 import KeyUsage, LargestResponse
from raftkv.cli.printing.output import escaped, format_size

ABOUT_THE_QUOTA = ("nospace", "database_full", "quota_filling")
"""The conditions about the storage quota, most severe first. `doctor` lists the largest key folders for them."""
FOLDERS_MAX = 5

_DEAD_LETTERS = "dead letters, which stay until you retry or remove them; see `raftkv queues`"
_QUEUE = "items of a queue, which `raftkv queues` counts; limit them with a quota on the prefix"
# The advice for the keys that each recipe stores, by key prefix. The first prefix that matches is used.
_RECORDS = {
    b".saga/": "sagas; limit them with Saga(keep=...), and remove the finished ones with delete_finished()",
    b".once/": "stored results; limit them with keep= of once() or of the idempotency middleware",
    b".log/snapshots/": "snapshots of event logs; remove old ones with delete_snapshots()",
    b".log/parts/": "snapshots of event logs; remove old ones with delete_snapshots()",
    b".log/": "event logs, which are kept until you delete a log's prefix; limit them with a quota on the prefix",
    b".queue/dlq/": _DEAD_LETTERS,
    b".priority-queue/dlq/": _DEAD_LETTERS,
    b".queue/": _QUEUE,
    b".priority-queue/": _QUEUE,
    b".schedule/": "records of jobs, which stay until you remove the job",
}


def largest_lines(largest: LargestResponse) -> Iterator[str]:
    """Yield lines that describe the largest key folders, and the size of the history if it is significant."""
    if 20 * largest.total.history_bytes > largest.total.current_bytes:
        yield f"History: {format_size(largest.total.history_bytes)}. Shorten --auto-compaction-retention to free it."
    for folder in largest.folders[:FOLDERS_MAX]:
        has_listed_parts = any(each.name.startswith(folder.name) for each in largest.folders if each != folder)
        # Escape backticks in the folder's name, because doctor's output treats text in backticks as a command.
        name = escaped(folder.name).replace("`", "\\x60") or "the top level"
        keys = f"{folder.keys:,} key{'s' * (folder.keys != 1)}"
        yield (
            f"{'The rest of' if has_listed_parts else 'Prefix' if folder.name else 'At'} {name}: "
            f"{format_size(folder.current_bytes)} in {keys}.{_advice(folder)}"
        )


def _advice(folder: KeyUsage) -> str:
    return next(
        (f" These are {text}." for start, text in _RECORDS.items() if folder.hidden_folder.startswith(start)), ""
    )
