"""Adds connection flags to the commands that raftkv suggests, and asks for a missing `--` before a child command."""

from __future__ import annotations

import itertools
import re
from pathlib import Path

import click
from click.core import ParameterSource

from raftkv.common.user_text import shell_word

# Matches a raftkv command in backticks, except for the commands that contact no cluster and so need no connection
# flags.
_COMMAND = re.compile(r"`raftkv (?!(?:cluster|node|recover|lost-writes|snapshot restore|snapshot status)\b)[^`]+`")
# Matches the colon and the password in `raftkv://user:password@host`, together with the start of the URL.
_URL_PASSWORD = re.compile(r"(://[^:@]*):.*(?=@)", re.DOTALL)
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
                elif name == "endpoints":
                    value = _URL_PASSWORD.sub(r"\1", value)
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


def refuse_options_after_command(ctx: click.Context, args: list[str], own_arguments: int, advice: str) -> None:
    """Refuse an option that follows the child COMMAND without a preceding `--`, because raftkv would read it itself.

    Args:
        own_arguments: the number of raftkv's positional arguments that come before COMMAND.
        advice: the end of the error message, which says where `--` goes.
    """
    if ctx.resilient_parsing:
        return
    options = [each for each in ctx.command.get_params(ctx) if isinstance(each, click.Option)]
    known = {name for each in options for name in (*each.opts, *each.secondary_opts)}
    with_value = {name for each in options if not each.is_flag for name in each.opts}
    words = itertools.takewhile(lambda word: word != "--", args)
    argument_count = 0
    for word in words:
        name = word.partition("=")[0] if word.startswith("--") else word[:2]
        if word == "-" or not word.startswith("-"):
            argument_count += 1
        elif argument_count > own_arguments:
            raise click.UsageError(f"{shell_word(word.partition('=')[0])} would not reach COMMAND; {advice}", ctx)
        elif name not in known:
            # click reports the unknown option. The next word may be its value, and must not be taken for COMMAND.
            return
        if word in with_value:
            next(words, None)
