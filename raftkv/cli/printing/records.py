"""Prints what the recipes store, for `jobs`, `locks` and `queues`.

Cells have their control characters escaped even if stdout is a pipe. Otherwise, the text after a line break in a name
or an error could be mistaken for another row.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime

import click

from raftkv.cli.common.options import Settings
from raftkv.cli.printing import fields, output
from raftkv.cli.printing.answers import print_answer


def print_records(
    settings: Settings, lines: Iterable[str], data: object, columns: Sequence[str], rows: Sequence[Sequence[str]]
) -> None:
    """Print `lines` as the simple output, `data` as JSON, or `rows` as a table or as fields."""
    if settings.output == "json":
        # `json.dumps` produces ASCII, which is safe to print on a terminal.
        click.echo(json.dumps(data, separators=(",", ":"), default=datetime.isoformat))
        return
    labels = [column.partition(" (")[0].title().replace(" ", "") for column in columns]
    cells = (f'"{label}" : {fields.quoted(cell)}' for row in rows for label, cell in zip(labels, row, strict=True))
    print_answer(settings.output, simple=lines, json=None, fields=cells, table=(columns, rows))


def fact_lines(facts: Mapping[str, str]) -> list[str]:
    """Return a line of the form "label: text" for each fact, with the texts aligned."""
    width = max(map(len, facts)) + len(": ")
    return [f"{label + ':':<{width}}{text}" for label, text in facts.items()]


def bytes_json(field: str, data: bytes) -> dict[str, str]:
    """Return `{field: text}`, or `{field + "_base64": encoded}` if `data` is not UTF-8, as `raftkv ls` does."""
    try:
        return {field: data.decode()}
    except UnicodeDecodeError:
        return {f"{field}_base64": base64.b64encode(data).decode()}


def bytes_cell(settings: Settings, data: bytes) -> str:
    """Format a name or a value, in hexadecimal if the user asked for that."""
    return output.escaped(output.maybe_hex_escaped(data, hex_=settings.hex))


def text_cell(text: str | None) -> str:
    """Format a text such as an error. None becomes an empty cell."""
    return output.printable_text((text or "").encode(errors="backslashreplace"), hex_=False)


def time_cell(time: datetime | None) -> str:
    """Format a time to the second, or return "-" for None."""
    return "-" if time is None else f"{time:%Y-%m-%d %H:%M:%S}"


def shortened(cell: str, width: int) -> str:
    """Return `cell`, or its start and "..." if it is longer than `width`."""
    return cell if len(cell) <= width else cell[: width - 3] + "..."
