"""The help of every command is readable in a terminal of 80 columns, and in the site's command reference."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

import click
import pytest

from raftkv.cli import cli

# click uses this many of a terminal's 80 columns.
WIDTH = 78


def contexts(command: click.Command, name: str, parent: click.Context | None = None) -> Iterator[click.Context]:
    """Yield the context of `command` and of each visible command below it."""
    yield (context := click.Context(command, parent, name, terminal_width=WIDTH))
    if isinstance(command, click.Group):
        for each in command.list_commands(context):
            if (below := command.get_command(context, each)) and not below.hidden:
                yield from contexts(below, each, context)


@pytest.fixture(scope="module")
def helps() -> dict[str, str]:
    """The help text of each command, by its full name."""
    return {context.command_path: context.get_help() for context in contexts(cli, "raftkv")}


def test_no_summary_is_cut_off(helps: dict[str, str]) -> None:
    """click ends a summary with "..." if it does not fit into a list of commands."""
    lines = [(name, line) for name, text in helps.items() for line in text.partition("\nCommands:\n")[2].splitlines()]
    lines += [("raftkv", line) for line in helps["raftkv"].splitlines()[1:]]
    assert {"raftkv cluster", "raftkv snapshot"} <= dict(lines).keys()
    assert not [(name, line) for name, line in lines if line.endswith("...")]


def test_no_help_shows_the_limit_of_a_64_bit_number(helps: dict[str, str]) -> None:
    assert not [name for name, text in helps.items() if str(2**63 - 1) in text]


@pytest.mark.parametrize("name", ["lock", "cron", "bench", "doctor"])
def test_a_valid_example_follows_the_summary(name: str, helps: dict[str, str]) -> None:
    _usage, _summary, example, *_ = helps[f"raftkv {name}"].split("\n\n")
    # The indentation makes the example a code block in the site.
    assert example.startswith(f"      raftkv {name} ")
    assert "\n" not in example
    command: click.Command | None = cli
    words = shlex.split(example)[1:]
    while isinstance(command, click.Group):
        command = command.get_command(click.Context(command), words.pop(0))
    assert command is not None
    # This parses the arguments and raises if they are invalid, but runs nothing.
    command.make_context(name, words)


def test_no_description_has_a_backspace() -> None:
    """The site would copy click's marker for unwrapped text. Give each example its own indented paragraph instead."""
    assert not [each.command_path for each in contexts(cli, "raftkv") if "\b" in (each.command.help or "")]
