"""Prints the results of the `queues` commands."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from raftkv.cli.common.options import Settings
from raftkv.cli.common.ranges import argument_text
from raftkv.cli.printing import output
from raftkv.cli.printing.records import (
    bytes_cell,
    bytes_json,
    fact_lines,
    print_records,
    shortened,
    text_cell,
    time_cell,
)
from raftkv.common.user_text import shell_word

if TYPE_CHECKING:
    from raftkv.recipes import ItemInfo, QueueCounts
    from raftkv.recipes.for_cli import FoundQueue

QUEUE_COLUMNS = ("NAME", "KIND", "WAITING", "CLAIMED", "DELAYED", "DEAD", "IDLE WORKERS")
ITEM_COLUMNS = ("ID", "STATE", "DELIVERIES", "VALUE", "FAILED (UTC)", "WORKER", "ERROR")
# The maximum widths of the cells in a list of items. The view of one item has the full texts.
CELL_WIDTHS = {"STATE": 70, "VALUE": 40, "WORKER": 60, "ERROR": 100}


@dataclasses.dataclass(frozen=True, slots=True)
class Listing:
    """A queue and some of its items."""

    queue: FoundQueue
    counts: QueueCounts
    items: list[ItemInfo] = dataclasses.field(default_factory=list)
    more: dict[str, bytes] = dataclasses.field(default_factory=dict)
    """The id of the last listed item of each state that has further items."""


def print_queues(settings: Settings, queues: Sequence[tuple[FoundQueue, QueueCounts]]) -> None:
    """Print one row for each queue."""
    rows = [_queue_row(settings, *each) for each in queues]
    lines = output.plain_table(QUEUE_COLUMNS, rows, right_aligned=range(2, 7)) if rows else []
    print_records(settings, lines, {"queues": [_queue_json(*each) for each in queues]}, QUEUE_COLUMNS, rows)


def print_listing(settings: Settings, listing: Listing) -> None:
    """Print a queue's counts and one row for each listed item. Say on stderr how to list further items."""
    facts = dict(zip(map(str.lower, QUEUE_COLUMNS), _queue_row(settings, listing.queue, listing.counts), strict=True))
    lines = fact_lines({**facts, "revision": str(listing.counts.revision)})
    rows = [_short_item_row(settings, info) for info in listing.items]
    lines += ["", *output.plain_table(ITEM_COLUMNS, rows, right_aligned=[2])] if rows else []
    data = {
        **_queue_json(listing.queue, listing.counts),
        "items": [_item_json(info) for info in listing.items],
        "more": {state: argument_text(id) for state, id in listing.more.items()},
    }
    print_records(settings, lines, data, ITEM_COLUMNS, rows)
    for state, id in listing.more.items():
        click.echo(f"For more {state} items, pass --state {state} --after {shell_word(argument_text(id))}", err=True)


def print_item(settings: Settings, info: ItemInfo) -> None:
    """Print one item with its whole value and error."""
    row = id, state, deliveries, value, failed, worker, error = _item_row(settings, info, info.item.data)
    facts = {"id": id, "state": state, "deliveries": deliveries}
    if info.failure is not None:
        facts |= {"failed": failed + (" UTC" if info.failure.time else ""), "worker": worker, "error": error}
    print_records(settings, fact_lines({**facts, "value": value}), _item_json(info), ITEM_COLUMNS, [row])


def print_retried(settings: Settings, id: bytes, new_id: bytes) -> None:
    """Print that the item `id` is back in its queue as `new_id`."""
    row = [output.escaped(id), output.escaped(new_id)]
    data = {**bytes_json("id", id), **bytes_json("new_id", new_id)}
    print_records(settings, [f"{row[0]}: retried as {row[1]}"], data, ("ID", "NEW ID"), [row])


def print_removed(settings: Settings, id: bytes) -> None:
    """Print that the item `id` is removed."""
    text = output.escaped(id)
    print_records(settings, [f"{text}: removed"], {**bytes_json("id", id), "removed": True}, ["REMOVED"], [[text]])


def print_changed_dead(settings: Settings, verb: str, count: int) -> None:
    """Print how many dead letters were "retried" or "removed"."""
    line = f"{verb} {count:,} dead letter{'s' * (count != 1)}"
    print_records(settings, [line], {verb: count}, [verb.upper()], [[str(count)]])


def _queue_row(settings: Settings, queue: FoundQueue, counts: QueueCounts) -> list[str]:
    numbers = (counts.waiting, counts.claimed, counts.delayed, counts.dead, queue.idle_workers)
    return [bytes_cell(settings, queue.name), queue.kind, *map(str, numbers)]


def _queue_json(queue: FoundQueue, counts: QueueCounts) -> dict[str, Any]:
    name = bytes_json("name", queue.name)
    return {**name, "kind": queue.kind, **dataclasses.asdict(counts), "idle_workers": queue.idle_workers}


def _short_item_row(settings: Settings, info: ItemInfo) -> list[str]:
    # Escaping a large value is slow, so cut it first. A character has up to four bytes.
    row = _item_row(settings, info, info.item.data[: 4 * (CELL_WIDTHS["VALUE"] + 1)])
    return [shortened(cell, CELL_WIDTHS.get(column, len(cell))) for column, cell in zip(ITEM_COLUMNS, row, strict=True)]


def _item_row(settings: Settings, info: ItemInfo, value: bytes) -> list[str]:
    deliveries = "-" if info.deliveries is None else str(info.deliveries)
    row = [output.escaped(info.id), _state(info), deliveries, bytes_cell(settings, value)]
    if (failure := info.failure) is None:
        return [*row, "-", "-", "-"]
    return [*row, time_cell(failure.time), text_cell(failure.worker) or "-", text_cell(failure.error)]


def _state(info: ItemInfo) -> str:
    if info.delay_s is not None:
        return f"{info.state} for {info.delay_s:.0f} s"
    if not info.owner:
        return info.state
    return f"{'dead, ' if info.state == 'dead' else ''}claimed by {text_cell(info.owner)}"


def _item_json(info: ItemInfo) -> dict[str, Any]:
    return {
        **bytes_json("id", info.id),
        "state": info.state,
        "deliveries": info.deliveries,
        "owner": info.owner,
        "delay_s": info.delay_s,
        "failure": None if info.failure is None else dataclasses.asdict(info.failure),
        **bytes_json("value", info.item.data),
    }
