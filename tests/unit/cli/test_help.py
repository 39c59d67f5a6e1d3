"""The help of every command is readable in a terminal of 80 columns, and in the site's command reference."""

from __future__ import annotations

import shlex
from collections.abc import Iterator

import click
import pytest

from raftkv.cli import cli

WIDTH = 78  # what click uses of 80 columns


def contexts(command: click.Command, name: str, parent: click.Context | None = None) -> Iterator[click.Context]:
    yield (context := click.Context(command, parent, name, terminal_width=WIDTH))
    if isinstance(command, click.Group):
        for each in command.list_commands(context):
            if (below := command.get_command(context, each)) and not below.hidden:
                yield from contexts(below, each, context)


@pytest.fixture(scope="module")
def helps() -> dict[str, str]:
    return {context.command_path: context.get_help() for context in contexts(cli, "raftkv")}


def test_no_summary_is_cut_off(helps: dict[str, str]) -> None:
    lines = [(name, line) for name, text in helps.items() for line in text.partition("\nCommands:\n")[2].splitlines()]
    lines += [("raftkv", line) for line in helps["raftkv"].splitlines()[1:]]
    assert {"raftkv cluster", "raftkv snapshot"} <= dict(lines).keys()
    assert not [(name, line) for name, line in lines if line.endswith("...")]


def test_no_help_shows_the_limit_of_a_64_bit_number(helps: dict[str, str]) -> None:
    assert not [name for name, text in helps.items() if str(2**63 - 1) in text]


@pytest.mark.parametrize("name", ["lock", "cron", "bench", "doctor"])
def test_a_valid_example_follows_the_summary(name: str, helps: dict[str, str]) -> None:
    _usage, _summary, example, *_ = helps[f"raftkv {name}"].split("\n\n")
    assert example.startswith(f"      raftkv {name} ")  # the indentation makes it a code block in the site
    assert "\n" not in example
    command: click.Command | None = cli
    words = shlex.split(example)[1:]
    while isinstance(command, click.Group):
        command = command.get_command(click.Context(command), words.pop(0))
    assert command is not None
    command.make_context(name, words)  # parses the arguments, and runs nothing


def test_no_description_has_a_backspace() -> None:
    """The site would copy click's marker for unwrapped text. Give each example its own indented paragraph instead."""
    assert not [each.command_path for each in contexts(cli, "raftkv") if "\b" in (each.command.help or "")]
