"""Formats results in etcdctl's formats `simple`, `json` and `table`. Also colours text for a terminal."""

from __future__ import annotations

import base64
import binascii
import functools
import json
import os
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, groupby
from operator import attrgetter
from typing import TYPE_CHECKING, Any

import click

if TYPE_CHECKING:
    from google.protobuf.descriptor import FieldDescriptor
    from google.protobuf.message import Message

    from raftkv._pb import kv_pb2

Table = tuple[Sequence[str], Iterable[Sequence[str]]]
"""The column names and the rows."""

# Protobuf fields numbered 100 and above are raftkv extensions. JSON output omits them in order to match etcdctl.
_FIRST_EXTENSION_FIELD = 100
# `print_lines` writes once it has this much, which is what a pipe holds on Linux.
_BLOCK_BYTES = 64 << 10

# Node role or state -> colour. "silent" means that the node is running but does not respond.
COLOURS = {"leader": "green", "exited": "red", "silent": "red", "paused": "yellow", "no leader": "yellow"}


def has_colours() -> bool:
    """Return whether stdout is a terminal with colours, and NO_COLOR is not set."""
    return sys.stdout.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"


def style(text: str, **styles: Any) -> str:
    """Apply `click.style` to the text if stdout supports colours."""
    return click.style(text, **styles) if has_colours() else text


def print_lines(lines: Iterable[str | bytes]) -> None:
    """Print the lines in blocks, because each write costs more than formatting a line.

    All lines have been flushed when this function returns, or when it passes on an error from `lines`. A command that
    waits between its lines must call it once for each group of lines that is ready.
    """
    # click treats text and bytes differently, so a block has only one kind.
    for kind, run in groupby(lines, type):
        newline: Any = b"\n" if kind is bytes else "\n"
        block = []
        size = 0
        try:
            for line in run:
                block.append(line)
                if (size := size + len(line) + 1) >= _BLOCK_BYTES:
                    text, block, size = newline.join(block), [], 0
                    click.echo(text)
        finally:
            if block:
                click.echo(newline.join(block))


# ---- json ----


def as_json(message: Message) -> dict[str, Any]:
    """Convert a protobuf message to the JSON structure that etcdctl prints with Go's encoding/json.

    Field names come from the .proto file, and unset fields are omitted. Bytes become base64 strings. Enums and 64-bit
    integers become JSON numbers. A oneof becomes a nested object.
    """
    fields: dict[str, Any] = {}
    for field, value in message.ListFields():
        name, oneof_name = _json_names(field)
        if oneof_name:
            fields[oneof_name] = {name: _json_value(value)}
        elif name:
            fields[name] = value if type(value) is int else _json_value(value)
    return fields


@functools.cache
def _json_names(field: FieldDescriptor) -> tuple[str, str]:
    """Return the JSON name of a field, which is "" if it is omitted, and that of its oneof, which is "" for none."""
    if field.number >= _FIRST_EXTENSION_FIELD:
        return "", ""
    oneof = field.containing_oneof
    return (field.name, "") if oneof is None else (_go_name(field.name), _go_name(oneof.name))


def _json_value(value: Any) -> Any:
    if isinstance(value, bytes):
        return binascii.b2a_base64(value, newline=False).decode()
    if isinstance(value, (str, int, float)):
        return value
    if hasattr(value, "ListFields"):
        return as_json(value)
    return [_json_value(item) for item in value]


def _go_name(name: str) -> str:
    """Convert a snake_case protobuf name to Go's CamelCase."""
    return "".join(word.capitalize() for word in name.split("_"))


def base64_list(values: Iterable[bytes]) -> list[str]:
    """Encode each value in base64, as Go does for byte strings in JSON."""
    return [base64.b64encode(value).decode() for value in values]


def print_json(value: Any) -> None:
    """Print a value as one line of JSON, as Go writes it. The value may be or contain protobuf messages."""
    text = json.dumps(value, separators=(",", ":"), ensure_ascii=False, default=as_json)
    # Go escapes these characters. A global replace is safe, because JSON has them only inside strings.
    for character in "<>&\u2028\u2029":
        text = text.replace(character, f"\\u{ord(character):04x}")
    if sys.stdout.isatty():
        # JSON allows the control characters 0x7F to 0x9F in strings, but a terminal might interpret them.
        text = re.sub("[\x7f-\x9f]", lambda match: f"\\u{ord(match[0]):04x}", text)
    click.echo(text)


# ---- tables ----


def framed_table(column_names: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a table like etcdctl's: framed, with centred column names and right-aligned cells."""
    body_rows = [list(row) for row in rows]
    widths = [max(map(len, column)) for column in zip(column_names, *body_rows, strict=True)]
    border = "+" + "+".join("-" * (width + 2) for width in widths) + "+"
    table = [
        border,
        "|" + "|".join(f" {_centred(cell, width)} " for cell, width in zip(column_names, widths, strict=True)) + "|",
        border,
    ]
    table += [f"| {' | '.join(map(str.rjust, row, widths, strict=True))} |" for row in body_rows]
    return "\n".join([*table, border])


def _centred(cell: str, width: int) -> str:
    # Unlike str.center, etcdctl always puts a leftover space on the right.
    left_padding = (width - len(cell)) // 2
    return " " * left_padding + cell + " " * (width - len(cell) - left_padding)


def plain_table(
    column_names: Sequence[str], rows: Iterable[Sequence[str]], *, right_aligned: Sequence[int] = ()
) -> list[str]:
    """Return the lines of a borderless table. Cells may be coloured. `right_aligned` lists column indexes."""
    lines = [list(column_names), *(list(row) for row in rows)]
    widths = [max(_visible_length(line[i]) for line in lines) for i in range(len(column_names))]

    def pad(i: int, cell: str) -> str:
        padding = " " * (widths[i] - _visible_length(cell))
        return padding + cell if i in right_aligned else cell + padding

    return ["  ".join(pad(i, cell) for i, cell in enumerate(line)).rstrip() for line in lines]


def _visible_length(cell: str) -> int:
    return len(click.unstyle(cell) if "\x1b" in cell else cell)


def format_size(count: int | None) -> str:
    """Format a byte count in decimal units like etcdctl, such as "20 kB" or "1.5 MB". Return "-" for None."""
    if count is None:
        return "-"
    size = float(count)
    for unit in ("B", "kB", "MB", "GB", "TB"):
        if size < 1000 or unit == "TB":
            return f"{size:.0f} {unit}" if unit == "B" or size >= 10 else f"{size:.1f} {unit}"
        size /= 1000
    raise AssertionError("unreachable")


# ---- simple ----


def maybe_hex_escaped(value: bytes, *, hex_: bool) -> bytes:
    """Return `value` for display. With `hex_`, escape each byte as \\xNN, as etcdctl does."""
    return (b" " + binascii.hexlify(value, b" ")).replace(b" ", b"\\x") if hex_ and value else value


def shown(value: bytes, *, hex_: bool, keep: str = "") -> bytes:
    """Return a key or value as it should be written to stdout.

    With `hex_`, every byte is escaped. Otherwise, a pipe or file gets the raw bytes. For a terminal, which would
    interpret control characters, the unprintable characters that are not in `keep` are escaped.
    """
    return next(all_shown([value], hex_=hex_, keep=keep))


def all_shown(values: Iterable[bytes], *, hex_: bool, keep: str = "") -> Iterator[bytes]:
    """Apply `shown` to each value. This asks only once whether stdout is a terminal, which takes a system call."""
    if hex_:
        return (maybe_hex_escaped(value, hex_=True) for value in values)
    if sys.stdout.isatty():
        return (escaped(value, keep=keep).encode() for value in values)
    return iter(values)


def kv_lines(kvs: Iterable[kv_pb2.KeyValue], *, hex_: bool, value_only: bool = False) -> Iterator[bytes]:
    """Return the lines of the simple output for `kvs`: each key, unless `value_only` is set, and then its value."""
    parts = map(attrgetter("value"), kvs) if value_only else chain.from_iterable(map(attrgetter("key", "value"), kvs))
    return all_shown(parts, hex_=hex_)


def put_lines(response: kv_pb2.PutResponse, *, hex_: bool) -> Iterator[str | bytes]:
    """Yield OK, and the previous key and value if the response has them."""
    yield "OK"
    if response.HasField("prev_kv"):
        yield from kv_lines([response.prev_kv], hex_=hex_)


def delete_lines(response: kv_pb2.DeleteRangeResponse, *, hex_: bool) -> Iterator[str | bytes]:
    """Yield the number of deleted keys, followed by any returned keys and values."""
    yield str(response.deleted)
    yield from kv_lines(response.prev_kvs, hex_=hex_)


def txn_lines(response: kv_pb2.TxnResponse, *, hex_: bool) -> Iterator[str | bytes]:
    """Yield SUCCESS or FAILURE, and then the response to each operation. Empty lines separate the parts."""
    yield "SUCCESS" if response.succeeded else "FAILURE"
    for op_response in response.responses:
        yield ""
        match op_response.WhichOneof("response"):
            case "response_put":
                yield from put_lines(op_response.response_put, hex_=hex_)
            case "response_range":
                yield from kv_lines(op_response.response_range.kvs, hex_=hex_)
            case "response_delete_range":
                yield from delete_lines(op_response.response_delete_range, hex_=hex_)
            case "response_txn":
                yield from txn_lines(op_response.response_txn, hex_=hex_)


def printable_text(value: bytes, *, hex_: bool) -> str:
    """Format bytes as a single-line table cell, escaping unprintable characters."""
    text = maybe_hex_escaped(value, hex_=hex_).decode("utf-8", "backslashreplace")
    return text if text.isprintable() else repr(text)[1:-1]


def escaped(name: bytes, *, keep: str = "") -> str:
    """Format a name for a terminal. Each byte of an unprintable character that is not in `keep` becomes \\xNN."""
    text = name.decode(errors="surrogateescape")
    if text.isprintable():
        return text
    return "".join(
        each
        if each.isprintable() or each in keep
        else maybe_hex_escaped(each.encode(errors="surrogateescape"), hex_=True).decode()
        for each in text
    )


def kv_table(kvs: Iterable[kv_pb2.KeyValue], *, hex_: bool) -> Table:
    """Return a table of keys, values and revisions."""
    return ("KEY", "VALUE", "CREATED", "MODIFIED", "VERSION", "LEASE"), (
        (
            printable_text(kv.key, hex_=hex_),
            printable_text(kv.value, hex_=hex_),
            str(kv.create_revision),
            str(kv.mod_revision),
            str(kv.version),
            f"{kv.lease:x}" if kv.lease else "",
        )
        for kv in kvs
    )
