"""Prints an answer that is a list of rows, in each of the output formats."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Any

import click

from raftkv.cli import fields, output
from raftkv.cli.options import Settings

Cell = str | bytes | int


def show_answer(
    settings: Settings,
    response: Any,
    lines: Iterable[str],
    columns: Sequence[str] = (),
    rows: Sequence[Sequence[Cell]] = (),
) -> None:
    """Print `response` as JSON, `rows` as a table or as fields, or else `lines`.

    Args:
        columns: the names of the fields, such as `RangeEnd`. Without any, `lines` stand in for the table too.
    """
    if settings.output == "json":
        output.print_json(output.as_json(response))
    elif settings.output == "fields":
        named = [f'"{name}" : {_field(cell)}' for row in rows for name, cell in zip(columns, row, strict=True)]
        fields.show([*fields.header(response.header), *named])
    elif settings.output == "table" and columns:
        titles = [re.sub("(?<=.)(?=[A-Z])", " ", name).upper() for name in columns]
        output.print_table(titles, [[_cell(cell, settings.hex) for cell in row] for row in rows])
    else:
        for line in lines:
            click.echo(line)


def _field(cell: Cell) -> str:
    return str(cell).lower() if isinstance(cell, int) else fields.quoted(cell)


def _cell(cell: Cell, hex_: bool) -> str:
    if isinstance(cell, int):
        return _field(cell)
    return output.cell_text(cell, hex_=hex_) if isinstance(cell, bytes) else output.cell_text(cell.encode(), hex_=False)
