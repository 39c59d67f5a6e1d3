"""Makes the commands in a message reach the same cluster as the command that prints them."""

from __future__ import annotations

import re
from pathlib import Path

import click
from click.core import ParameterSource

from raftkv.user_text import shell_word

# These commands call no cluster.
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
    while context is not None:  # a flag after the command's name wins
        for name, flag in _FLAGS.items():
            if context.get_parameter_source(name) is ParameterSource.COMMANDLINE and (value := context.params[name]):
                if name == "user":
                    value = value.partition(":")[0]
                flags.setdefault(flag, str(Path(value).absolute()) if name.startswith("tls_") else value)
        context = context.parent
    return flags


def with_connection(text: str) -> str:
    """Add `connection_flags` to each client command that `text` has in backticks.

    Without them, a pasted `raftkv member remove n3` would go to the default cluster.
    """

    def complete(command: re.Match[str]) -> str:
        words = command[0].strip("`").split(" ")
        missing = (f"{flag} {shell_word(value)}" for flag, value in connection_flags().items() if flag not in words)
        return f"`{' '.join([*words, *missing])}`"

    return _COMMAND.sub(complete, text)
