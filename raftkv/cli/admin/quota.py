"""The commands `quota set`, `list` and `delete`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from decimal import Decimal
from typing import Any

import click

from raftkv._pb import quota_pb2
from raftkv.cli.common.calls import call_cluster
from raftkv.cli.common.hints import with_connection
from raftkv.cli.common.options import INT64_MAX, Int64, Settings, SuggestingGroup, client_command
from raftkv.cli.common.ranges import argument_bytes
from raftkv.cli.common.user_input import not_empty
from raftkv.cli.long_calls import write_to_cluster
from raftkv.cli.printing import output
from raftkv.cli.printing.answers import print_response
from raftkv.client.for_cli import RoutingPurpose, methods

_UNITS = "KMGT"
# In "1.5GIB", the three groups match the number "1.5", the unit "G" and the unit's suffix "IB".
_SIZE = re.compile(rf"([0-9]{{1,30}}(?:\.[0-9]{{1,30}})?) ?(?:([{_UNITS}])(I?B?)|B)?")


class Size(click.ParamType):  # type: ignore[type-arg]  # generic only since click 8.4
    """A size in bytes, with GNU-style units: 64M and 64MiB mean 64 * 1024**2, while 64MB means 64 * 1000**2."""

    name = "size"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Convert the option's text to a number of bytes."""
        size = 0
        if match := _SIZE.fullmatch(str(value).strip().upper()):
            number, unit, unit_suffix = match.groups()
            size = int(
                Decimal(number) * (1000 if unit_suffix == "B" else 1024) ** (_UNITS.index(unit) + 1 if unit else 0)
            )
        if not 1 <= size <= INT64_MAX:
            self.fail(f"{value!r} is not a size from 1 to {INT64_MAX} bytes, such as 4096, 64M or 1.5G", param, ctx)
        return size


@click.group(cls=SuggestingGroup)
def quota() -> None:
    """Manage quotas. The cluster rejects writes that would exceed the quota of a key prefix."""


@quota.command("set")
@click.argument("prefix", callback=not_empty)
@click.option("--keys", "max_keys", type=Int64(1), metavar="N", help="Maximum number of keys.")
@click.option("--bytes", "max_bytes", type=Size(), help="Maximum total size of keys and values, such as 64M.")
@client_command
def quota_set(settings: Settings, prefix: str, max_keys: int | None, max_bytes: int | None) -> None:
    """Set the quota for keys that begin with PREFIX.

    The new quota replaces any existing quota of PREFIX, so a limit that you omit is removed.

    In a SIZE, K, M, G and KiB are powers of 1024, whereas kB and MB are powers of 1000.

    Unless you set --timeout, the command gives up only after a minute without progress. You can interrupt the command
    and repeat it.
    """
    if max_keys is None and max_bytes is None:
        raise click.UsageError("give --keys, --bytes or both; `raftkv quota delete` removes a quota")
    # In the request, 0 means no limit.
    request = quota_pb2.QuotaSetRequest(prefix=argument_bytes(prefix), max_keys=max_keys or 0, max_bytes=max_bytes or 0)
    response = write_to_cluster(settings, methods.QUOTA_SET, request, "counting")
    _show_quotas(settings, response, [response.quota])


@quota.command("list")
@client_command
def quota_list(settings: Settings) -> None:
    """Show the quotas and their current usage. In table and field output, 0 means unlimited."""
    response = call_cluster(settings, methods.QUOTA_LIST, quota_pb2.QuotaListRequest())
    _show_quotas(settings, response, response.quotas)


@quota.command("delete")
@click.argument("prefix", callback=not_empty)
@client_command
def quota_delete(settings: Settings, prefix: str) -> None:
    """Remove the quota of PREFIX. Its keys are kept."""
    request = quota_pb2.QuotaDeleteRequest(prefix=argument_bytes(prefix))
    response = call_cluster(settings, methods.QUOTA_DELETE, request, RoutingPurpose.WRITE)
    prefix_text = output.printable_text(request.prefix, hex_=settings.hex)
    if not response.deleted:
        remedy = with_connection("`raftkv quota list` shows the prefixes that have one")
        raise click.ClickException(f"{prefix_text} has no quota; {remedy}")
    print_response(settings, response, [f"Quota of {prefix_text} deleted"])


def _show_quotas(settings: Settings, response: Any, quotas: Sequence[quota_pb2.PrefixQuota]) -> None:
    lines = []
    for entry in quotas:
        keys = f"{entry.used_keys} of {entry.max_keys}" if entry.max_keys else str(entry.used_keys)
        size = _size_text(entry.used_bytes) + (f" of {_size_text(entry.max_bytes)}" if entry.max_bytes else "")
        lines.append(f"{output.printable_text(entry.prefix, hex_=settings.hex)}: {keys} keys, {size}")
    rows = [(entry.prefix, entry.used_keys, entry.max_keys, entry.used_bytes, entry.max_bytes) for entry in quotas]
    print_response(settings, response, lines, ("Prefix", "UsedKeys", "MaxKeys", "UsedBytes", "MaxBytes"), rows)


def _size_text(size: int) -> str:
    """Format a size in powers of 1024, so that a limit entered as "64M" is displayed as "64 MiB"."""
    # `power` is 0 for bytes, 1 for KiB, 2 for MiB, and so on.
    power = min(len(_UNITS), max(0, size.bit_length() - 1) // 10)
    return f"{round(size / 1024**power, 1):g} {_UNITS[power - 1]}iB" if power else f"{size} B"
