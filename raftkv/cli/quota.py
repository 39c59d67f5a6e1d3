"""The commands `quota set`, `list` and `delete`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from decimal import Decimal
from typing import Any

import click

from raftkv._pb import quota_pb2
from raftkv.cli import output
from raftkv.cli.answers import show_answer
from raftkv.cli.calls import call
from raftkv.cli.options import INT64_MAX, Settings, SuggestingGroup, client_command
from raftkv.cli.ranges import argument_bytes
from raftkv.cli.user_input import not_empty
from raftkv.client.connections.routing import Purpose
from raftkv.client.methods import QUOTA_DELETE, QUOTA_LIST, QUOTA_SET

_UNITS = "KMGT"
_SIZE = re.compile(rf"([0-9]{{1,30}}(?:\.[0-9]{{1,30}})?) ?(?:([{_UNITS}])(I?B?)|B)?")


class Size(click.ParamType[int]):
    """Bytes, with units as GNU's tools read them: 64M and 64MiB are powers of 1024, 64MB is a power of 1000."""

    name = "size"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Convert the option's text to bytes."""
        size = 0
        if found := _SIZE.fullmatch(str(value).strip().upper()):
            number, unit, rest = found.groups()
            size = int(Decimal(number) * (1000 if rest == "B" else 1024) ** (_UNITS.index(unit) + 1 if unit else 0))
        if not 1 <= size <= INT64_MAX:
            self.fail(f"{value!r} is not a size from 1 to {INT64_MAX} bytes, such as 4096, 64M or 1.5G", param, ctx)
        return size


@click.group(cls=SuggestingGroup)
def quota() -> None:
    """Quotas. The cluster refuses a write that would take a prefix beyond its limits."""


@quota.command("set")
@click.argument("prefix", callback=not_empty)
@click.option("--keys", "max_keys", type=click.IntRange(1, INT64_MAX), metavar="N", help="The most keys.")
@click.option("--bytes", "max_bytes", type=Size(), help="The most bytes of keys and values, such as 64M.")
@client_command
def quota_set(settings: Settings, prefix: str, max_keys: int | None, max_bytes: int | None) -> None:
    """Limit the keys that begin with PREFIX. This replaces both limits: one that is left out no longer applies."""
    if max_keys is None and max_bytes is None:
        raise click.UsageError("give --keys, --bytes or both; `raftkv quota delete` removes a quota")
    request = quota_pb2.QuotaSetRequest(prefix=argument_bytes(prefix), max_keys=max_keys or 0, max_bytes=max_bytes or 0)
    response = call(settings, QUOTA_SET, request, Purpose.WRITE)
    _show(settings, response, [response.quota])


@quota.command("list")
@client_command
def quota_list(settings: Settings) -> None:
    """Show the quotas, and how much of them is used."""
    response = call(settings, QUOTA_LIST, quota_pb2.QuotaListRequest())
    _show(settings, response, response.quotas)


@quota.command("delete")
@click.argument("prefix", callback=not_empty)
@client_command
def quota_delete(settings: Settings, prefix: str) -> None:
    """Remove the quota of PREFIX. Its keys stay."""
    request = quota_pb2.QuotaDeleteRequest(prefix=argument_bytes(prefix))
    response = call(settings, QUOTA_DELETE, request, Purpose.WRITE)
    shown = output.cell_text(request.prefix, hex_=settings.hex)
    if not response.deleted:
        raise click.ClickException(f"{shown} has no quota; `raftkv quota list` shows the prefixes that have one")
    show_answer(settings, response, [f"Quota of {shown} deleted"])


def _show(settings: Settings, response: Any, quotas: Sequence[quota_pb2.PrefixQuota]) -> None:
    lines = []
    for each in quotas:
        keys = f"{each.used_keys} of {each.max_keys}" if each.max_keys else str(each.used_keys)
        size = _size_text(each.used_bytes) + (f" of {_size_text(each.max_bytes)}" if each.max_bytes else "")
        lines.append(f"{output.cell_text(each.prefix, hex_=settings.hex)}: {keys} keys, {size}")
    rows = [(each.prefix, each.used_keys, each.max_keys, each.used_bytes, each.max_bytes) for each in quotas]
    show_answer(settings, response, lines, ("Prefix", "UsedKeys", "MaxKeys", "UsedBytes", "MaxBytes"), rows)


def _size_text(size: int) -> str:
    """In powers of 1024, unlike `output.bytes_text`, so that a limit looks as it was given."""
    power = min(len(_UNITS), max(0, size.bit_length() - 1) // 10)
    return f"{round(size / 1024**power, 1):g} {_UNITS[power - 1]}iB" if power else f"{size} B"
