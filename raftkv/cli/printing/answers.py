"""Prints a tabular response in the output format that the user selected: simple, json, table or fields.

As in etcdctl, the "fields" format prints one `"Name" : value` line per field.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Any

import click

from raftkv.cli.common.options import Settings
from raftkv.cli.printing import fields, output

Cell = str | bytes | int


def print_response(
    settings: Settings,
    response: Any,
    lines: Iterable[str],
    columns: Sequence[str] = (),
    rows: Sequence[Sequence[Cell]] = (),
) -> None:
    """Print a response in the format given by `settings.output`.

    Args:
        settings: the shared options, such as --output and --hex.
        response: the protobuf message, printed in the "json" format.
        lines: the text for the "simple" format. If `columns` is empty, the "table" format also prints this text.
        columns: the column names in CamelCase, such as `RangeEnd`.
        rows: the values printed in the "table" and "fields" formats.
    """
    if settings.output == "json":
        output.print_json(output.as_json(response))
    elif settings.output == "fields":
        field_lines = [
            f'"{name}" : {_format_field(cell)}' for row in rows for name, cell in zip(columns, row, strict=True)
        ]
        fields.print_lines([*fields.format_header(response.header), *field_lines])
    elif settings.output == "table" and columns:
        # For example, "RangeEnd" becomes "RANGE END".
        titles = [re.sub("(?<=.)(?=[A-Z])", " ", name).upper() for name in columns]
        output.print_table(titles, [[_format_table_cell(cell, settings.hex) for cell in row] for row in rows])
    else:
        for line in lines:
            click.echo(line)


def _format_field(cell: Cell) -> str:
    # A bool is an int too, and is printed as "true" or "false".
    return str(cell).lower() if isinstance(cell, int) else fields.quoted(cell)


def _format_table_cell(cell: Cell, bytes_as_hex: bool) -> str:
    if isinstance(cell, int):
        return _format_field(cell)
    return (
        output.printable_text(cell, hex_=bytes_as_hex)
        if isinstance(cell, bytes)
        else output.printable_text(cell.encode(), hex_=False)
    )
