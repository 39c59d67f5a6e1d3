"""Fails if the site that scripts/docs has built lacks a public name or a command, or shows an internal constructor."""

import importlib
import inspect
import pkgutil
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import click
from reference import BLOCKING_RECIPES, PARTS_OF_A_CLIENT, WITHOUT_CONSTRUCTOR

from raftkv.cli import cli

MODULES = ("raftkv", "raftkv.recipes", "raftkv.local", "raftkv.testing.checkers")


def public_paths() -> Iterator[str]:
    """Yield the dotted path of each name that the reference must show."""
    for module in MODULES:
        yield from (f"{module}.{name}" for name in importlib.import_module(module).__all__)
    yield from (f"raftkv.recipes.blocking.{name}" for name in BLOCKING_RECIPES)
    for path in PARTS_OF_A_CLIENT:
        members = inspect.getmembers(pkgutil.resolve_name(path))
        yield from (f"{path}.{name}" for name, _ in members if not name.startswith("_"))
    for client in ("AsyncClient", "Client"):
        yield from (f"raftkv.{client}.{name}" for name in ("cluster", "maintenance", "auth", "quotas", "state"))


def commands(command: click.Command, path: str) -> Iterator[str]:
    """Yield the anchor of a command, and those of the commands below it."""
    yield path
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            if (below := command.get_command(context, name)) and not below.hidden:
                yield from commands(below, f"{path}-{name}")


pages = "".join(page.read_text() for page in Path("site/reference").glob("*.html"))
if missing := {*commands(cli, "raftkv"), *public_paths()} - set(re.findall(r'\bid="([^"]+)"', pages)):
    sys.exit(f"missing from the reference: {', '.join(sorted(missing))}")
# A signature directly follows the heading of its class or function.
with_signature = re.findall(r'<h\d id="([^"]+)"(?:(?!</h\d>).)*</h\d>\s*<div class="doc-signature', pages, re.DOTALL)
assert "raftkv.Client" in with_signature, "the signatures have another form now"
if shown := set(WITHOUT_CONSTRUCTOR) & set(with_signature):
    sys.exit(f"only raftkv creates these, but the reference shows their constructors: {', '.join(sorted(shown))}")
