"""Implements `ls --size`, which shows how much of the storage quota each key and folder uses."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import click

from raftkv._pb.usage_pb2 import KeyUsage, SizesRequest, SizesResponse
from raftkv.cli.common.options import Settings
from raftkv.cli.keys.key_file import json_field, json_line
from raftkv.cli.printing import output
from raftkv.client import Client, PermissionDenied, RaftkvError
from raftkv.client.for_cli import Method, RoutingPurpose, prefix_end

_SIZES = Method("/raftkv.v1.Usage/Sizes", SizesRequest.SerializeToString, SizesResponse.FromString)
_COLUMNS = ("KEYS", "CURRENT", "HISTORY", "TOTAL", "NAME")


def print_sizes(settings: Settings, client: Client, name: bytes, recursive: bool) -> bool:
    """Print the size of each entry in the folder `name`. If the folder is empty, print the size of the key `name`.

    Return whether there was any entry to print.
    """
    prefix = name if not name or name.endswith(b"/") else name + b"/"
    total = KeyUsage()
    table = []

    def as_json(row: KeyUsage) -> str:
        kind = "folder" if not recursive and b"/" in row.name[len(prefix) :] else "key"
        numbers = {"keys": row.keys, "bytes": row.current_bytes, "history_bytes": row.history_bytes}
        return json_line(json_field(kind, row.name) | numbers)

    for rows in _parts(client, name, prefix, recursive):
        if settings.output == "json":
            output.print_lines(map(as_json, rows))
        elif settings.output == "table":
            table += [_cells(row, settings.hex) for row in rows]
        else:
            if not total.ByteSize():
                click.echo(_line(_COLUMNS))
            output.print_lines(_line(_cells(row, settings.hex)) for row in rows)
        for row in rows:
            _add(total, row)
    if settings.output == "table":
        click.echo(output.framed_table(_COLUMNS, table))
    elif settings.output != "json" and total.ByteSize():
        click.echo(_line((*_cells(total, False)[:-1], "(total)")))
    return bool(total.ByteSize())


def _parts(client: Client, name: bytes, prefix: bytes, recursive: bool) -> Iterator[list[KeyUsage]]:
    folders_from = None if recursive else len(prefix)
    rows = None
    for rows in _scan(
        client, SizesRequest(key=prefix or b"\0", range_end=prefix_end(prefix), folders_from=folders_from)
    ):
        yield rows
    if rows is None and name != prefix:
        with contextlib.suppress(PermissionDenied):
            yield from _scan(client, SizesRequest(key=name))


def _scan(client: Client, request: SizesRequest) -> Iterator[list[KeyUsage]]:
    """Yield the totals of the keys and folders that each response completes, if it completes any.

    A large folder spans several responses, whose rows are added up.
    """
    rows: list[KeyUsage] = []
    while request.key:
        try:
            part = client.call(_SIZES, request, RoutingPurpose.READ)
        except RaftkvError as error:
            if error.code == "UNIMPLEMENTED":
                raise click.ClickException("--size needs raftkv's nodes; this server reports no sizes") from None
            raise
        for row in part.sizes:
            if rows and rows[-1].name == row.name:
                _add(row, rows.pop())
            rows.append(row)
        if len(rows) > 1:
            yield rows[:-1]
            del rows[:-1]
        request.key = part.next_key
        request.change = part.next_change
    if rows:
        yield rows


def _add(total: KeyUsage, row: KeyUsage) -> None:
    total.keys += row.keys
    total.current_bytes += row.current_bytes
    total.history_bytes += row.history_bytes


def _cells(row: KeyUsage, hex_: bool) -> tuple[str, ...]:
    sizes = row.current_bytes, row.history_bytes, row.current_bytes + row.history_bytes
    name = output.escaped(output.maybe_hex_escaped(row.name, hex_=hex_))
    return str(row.keys), *map(output.format_size, sizes), name


def _line(cells: tuple[str, ...]) -> str:
    """Format one row with fixed column widths, so that rows can be printed before the scan has finished."""
    return "{:>9}  {:>7}  {:>7}  {:>7}  {}".format(*cells)
