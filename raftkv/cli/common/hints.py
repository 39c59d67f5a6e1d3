"""Adds connection flags to the commands that raftkv suggests, and warns if `--` is missing before a child command."""

from __future__ import annotations

import re
from pathlib import Path

import click
from click.core import ParameterSource

from raftkv.common.user_text import shell_word

# Matches a raftkv command in backticks, except for the commands that contact no cluster and so need no connection
# flags.
_COMMAND = re.compile(r"`raftkv (?!(?:cluster|node|recover|lost-writes|snapshot restore|snapshot status)\b)[^`]+`")
_FLAGS = {
    "endpoints": "--endpoints",
    "tls_cacert": "--cacert",
    "tls_cert": "--cert",
    "tls_key": "--key",
    "user": "--user",
}


def connection_flags() -> dict[str, str]:
    """Return the connection flags on this command line with their values, except for any password."""
    flags: dict[str, str] = {}
    context = click.get_current_context(silent=True)
    # Go from the subcommand to the root, so that a flag after the command's name wins over one before it.
    while context is not None:
        for name, flag in _FLAGS.items():
            if context.get_parameter_source(name) is ParameterSource.COMMANDLINE and (value := context.params[name]):
                if name == "user":
                    value = value.partition(":")[0]
                flags.setdefault(flag, str(Path(value).absolute()) if name.startswith("tls_") else value)
        context = context.parent
    return flags


def with_connection(text: str) -> str:
    """Return `text` with this command line's connection flags added to each client command in backticks.

    Without flags such as --endpoints, a pasted `raftkv member remove n3` would go to the default cluster.
    """

    def complete(command: re.Match[str]) -> str:
        words = command[0].strip("`").split(" ")
        missing = (f"{flag} {shell_word(value)}" for flag, value in connection_flags().items() if flag not in words)
        return f"`{' '.join([*words, *missing])}`"

    return _COMMAND.sub(complete, text)


def warn_of_options_after_command(ctx: click.Context, args: list[str], own_arguments: int) -> None:
    """Warn if options follow the child COMMAND without a preceding `--`, because raftkv then reads them itself.

    `own_arguments` is the number of raftkv's positional arguments that come before COMMAND.
    """
    params = ctx.command.get_params(ctx)
    with_value = {name for each in params if isinstance(each, click.Option) and not each.is_flag for name in each.opts}
    words = iter(args)
    argument_count = 0
    options = []
    for word in words:
        if word == "--":
            break
        if word == "-" or not word.startswith("-"):
            argument_count += 1
        elif argument_count > own_arguments:
            options.append(shell_word(word.partition("=")[0]))
        if word in with_value:
            next(words, None)
    if options and not ctx.resilient_parsing:
        text = f"Warning: raftkv reads {', '.join(options)} itself; to pass options to COMMAND, put -- before COMMAND"
        click.echo(text, err=True)
