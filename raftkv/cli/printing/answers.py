"""Prints a command's result in the output format that the user selected: simple, json, fields or table."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import click

from raftkv.cli.common.options import Settings
from raftkv.cli.printing import output
from raftkv.cli.printing.fields import format_header, quoted

Cell = str | bytes | int


def print_answer(
    output_format: str,
    *,
    simple: Iterable[str | bytes] | Callable[[], None],
    json: Any,
    fields: Iterable[str] | None = None,
    table: output.Table | None = None,
) -> None:
    """Print a command's result in `output_format`. If the selected `fields` or `table` is None, print `simple`.

    Only the argument for the selected format is iterated, so long outputs should be passed as generators.

    Args:
        simple: the lines, which are printed in blocks, or a function that prints them.
        json: a protobuf message, or plain data that may contain messages.
        fields: etcdctl's `"Name" : value` lines.
    """
    if output_format == "json":
        output.print_json(json)
    elif output_format == "fields" and fields is not None:
        # The fields are UTF-8 in every locale, as etcdctl's are.
        output.print_lines(map(str.encode, fields))
    elif output_format == "table" and table is not None:
        click.echo(output.framed_table(*table))
    elif callable(simple):
        simple()
    else:
        output.print_lines(simple)


def is_read_by_person(settings: Settings) -> bool:
    """Return whether stdout is a terminal and the user chose no output format.

    In that case, the simple output may differ from etcdctl's, because a person reads it.
    """
    return settings.is_output_default and sys.stdout.isatty()


def print_response(
    settings: Settings,
    response: Any,
    lines: Iterable[str],
    columns: Sequence[str] = (),
    rows: Sequence[Sequence[Cell]] = (),
) -> None:
    """Print a protobuf response in the selected output format.

    `lines` is the simple output. The `fields` and `table` formats both show `rows` under `columns`, whose names are in
    CamelCase.
    """
    field_lines = [f'"{name}" : {_format_field(cell)}' for row in rows for name, cell in zip(columns, row, strict=True)]
    titles = [re.sub("(?<=.)(?=[A-Z])", " ", name).upper() for name in columns]  # "RangeEnd" becomes "RANGE END"
    cells = ([_format_table_cell(cell, settings.hex) for cell in row] for row in rows)
    print_answer(
        settings.output,
        simple=output.all_shown((line.encode(errors="surrogateescape") for line in lines), hex_=False, keep="\t"),
        json=response,
        fields=[*format_header(response.header), *field_lines],
        table=(titles, cells) if columns else None,
    )


def _format_field(cell: Cell) -> str:
    # A bool is an int too, and is printed as "true" or "false".
    return str(cell).lower() if isinstance(cell, int) else quoted(cell)


def _format_table_cell(cell: Cell, bytes_as_hex: bool) -> str:
    if isinstance(cell, int):
        return _format_field(cell)
    return (
        output.printable_text(cell, hex_=bytes_as_hex)
        if isinstance(cell, bytes)
        else output.printable_text(cell.encode(), hex_=False)
    )
