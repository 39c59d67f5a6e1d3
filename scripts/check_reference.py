"""Fails if an exported name or a command has no entry in the site that scripts/docs has built, or an internal has."""

import importlib
import inspect
import pkgutil
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import click
from internals import internals_of

from raftkv.cli import cli

PAGES = {
    "raftkv": "client",
    "raftkv.recipes": "recipes",
    "raftkv.local": "testing",
    "raftkv.testing.checkers": "testing",
}


def anchors(page: str) -> set[str]:
    """Return the ids of a page of the reference."""
    return set(re.findall(r'\bid="([^"]+)"', Path(f"site/reference/{page}.html").read_text()))


def commands(command: click.Command, path: str) -> Iterator[str]:
    """Yield the anchor of a command, and those of the commands below it."""
    yield path
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            if (below := command.get_command(context, name)) and not below.hidden:
                yield from commands(below, f"{path}-{name}")


missing = set(commands(cli, "raftkv")) - anchors("commands")
shown: set[str] = set()
for module, page in PAGES.items():
    exported, present = {f"{module}.{name}" for name in importlib.import_module(module).__all__}, anchors(page)
    missing |= exported - present
    for path in exported:
        if inspect.isclass(cls := pkgutil.resolve_name(path)):
            shown |= {f"{path}.{name}" for name in internals_of(cls)} & present
if missing:
    sys.exit(f"missing from the reference: {', '.join(sorted(missing))}")
sys.exit(f"internal, but in the reference: {', '.join(sorted(shown))}" if shown else 0)
