"""The command `ls`, which shows keys as a tree of folders, with "/" as the separator."""

from __future__ import annotations

import contextlib
import itertools
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING

import click

from raftkv.cli.common.completers import complete_keys
from raftkv.cli.common.options import ClientCommand, Settings, client_command
from raftkv.cli.common.ranges import argument_bytes
from raftkv.cli.printing import output
from raftkv.cli.printing.answers import print_answer

if TYPE_CHECKING:
    from raftkv.client import Client

Name = tuple[str, bytes]
"""One entry of a listing: its kind ("key" or "folder") and its full name."""


@click.command(cls=ClientCommand)
@click.argument("folder", default="", shell_complete=complete_keys)
@click.option("-r", "-R", "--recursive", is_flag=True, help="List every key below FOLDER.")
@click.option("-s", "--size", is_flag=True, help="Show each entry's key count, current size and history size.")
@client_command
def ls(settings: Settings, folder: str, recursive: bool, size: bool) -> None:
    """List the keys and folders in FOLDER, or at the top level.

    A folder is a prefix that ends with "/". Names are printed in full and in byte order, and are all read at the same
    revision. If names may contain line breaks, use `-o json`, which prints one object per name.

    --size shows the bytes that count toward the storage quota, including about 100 bytes of overhead for each version
    of a key. It also lists deleted keys that still have history. The node reads every version in the folder in the
    background, so writes during this scan may or may not be counted. With `-o json`, the figures are in the fields
    `keys`, `bytes` and `history_bytes`.

    For this command, --timeout applies to each request, and defaults to 30 s.
    """
    from raftkv.cli.keys.pages import connect
    from raftkv.cli.keys.sizes import print_sizes
    from raftkv.client import Compacted, PermissionDenied

    with connect(settings) as client:
        try:
            if size:
                has_keys = print_sizes(settings, client, argument_bytes(folder), recursive)
            else:
                pages = _list(client, argument_bytes(folder), recursive)
                has_keys = bool(first_page := next(pages))
                _print(settings, itertools.chain([first_page], pages))
            if not has_keys:
                click.echo(f"there are no keys in {folder!r}" if folder else "there are no keys", err=True)
        except Compacted:
            raise click.ClickException("the list is incomplete, because its revision was compacted; retry") from None
        except PermissionDenied as error:
            raise click.ClickException(f"{error.message}; name a folder that this user may read in full") from None


def _list(client: Client, name: bytes, recursive: bool) -> Iterator[list[Name]]:
    from raftkv.cli.keys.pages import read_pages
    from raftkv.client import PermissionDenied
    from raftkv.client.for_cli import prefix_end

    prefix = name if not name or name.endswith(b"/") else name + b"/"

    def listed_as(key: bytes) -> Name:
        slash = -1 if recursive else key.find(b"/", len(prefix))
        return ("key", key) if slash < 0 else ("folder", key[: slash + 1])

    def next_key(key: bytes) -> bytes:
        kind, listed = listed_as(key)
        # If a page ends inside a folder, start the next page after that folder, so that its other keys are never
        # fetched.
        return prefix_end(listed) if kind == "folder" else key + b"\0"

    for number, page in enumerate(read_pages(client, prefix, keys_only=True, next_key=next_key)):
        names = list(dict.fromkeys(listed_as(kv.key) for kv in page.kvs))
        # If no folder has this name, list the key with this name instead, as ls(1) does for a file.
        if number == 0 and not names and name != prefix:
            with contextlib.suppress(PermissionDenied):
                names = [("key", item.key) for item in client.range(name, keys_only=True)]
        yield names


def _print(settings: Settings, pages: Iterator[list[Name]]) -> None:
    from raftkv.cli.keys.key_file import json_field, json_line

    def text(name: bytes) -> str:
        return output.escaped(output.maybe_hex_escaped(name, hex_=settings.hex))

    if settings.output == "table":
        rows = ((text(name), kind) for page in pages for kind, name in page)
        print_answer("table", simple=[], json=None, table=(("NAME", "KIND"), rows))
    elif settings.output == "json":
        for page in pages:
            output.print_lines(json_line(json_field(kind, name)) for kind, name in page)
    else:
        is_escaped = settings.hex or sys.stdout.isatty()
        for page in pages:
            output.print_lines(text(name) if is_escaped else name for _, name in page)
