"""Implements --user and --password. Reads passwords, and keeps them out of process lists."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

import click

from raftkv.cli.common.user_input import stdin_bytes
from raftkv.common import process_title
from raftkv.common.user_text import decode_text

if TYPE_CHECKING:
    from raftkv.client.for_cli import Credentials

# The names under which click passes --user and --password to a command.
PARAMETERS = ("user", "password")
# The limit on reading a new password from stdin, which is far more than any password needs.
STDIN_BYTES_MAX = 4096


def hide_password(ctx: click.Context, param: click.Parameter, value: str | None) -> str | None:
    """Remove this process's arguments from process lists if a password is given. This is a click callback.

    The `raftkv` script already hides its arguments at startup. This callback matters only if another Python program
    runs the CLI's commands in its own process.
    """
    if value and not ctx.resilient_parsing:
        process_title.set_title(ctx.command_path)
    return value


def hide_password_in_name(ctx: click.Context, param: click.Parameter, value: str | None) -> str | None:
    """Apply `hide_password` to NAME[:PASSWORD]. Reject "", which probably comes from an unset shell variable."""
    if value == "":
        raise click.BadParameter("must not be empty", ctx, param)
    hide_password(ctx, param, (value or "").partition(":")[2])
    return value


OPTIONS: tuple[Callable[[Callable[..., Any]], Callable[..., Any]], ...] = (
    click.option(
        "--user",
        metavar="NAME[:PASSWORD]",
        callback=hide_password_in_name,
        help="Log in as this user; prompts for a missing password. [env: RAFTKV_USER, ETCDCTL_USER]",
    ),
    click.option(
        "--password",
        callback=hide_password,
        help="The user's password. The variable is safer than the flag. [env: RAFTKV_PASSWORD, ETCDCTL_PASSWORD]",
    ),
)


def credentials_from(options: Mapping[str, str | None], *, may_prompt: bool = True) -> Credentials | None:
    """Return credentials from flags, the environment or a prompt, in that order. Return None if no user is set.

    Args:
        options: the values of --user and --password, keyed by the names in `PARAMETERS`.
        may_prompt: whether to prompt for a missing password.
    Raises:
        click.UsageError: the user or the password is missing.
    """
    from raftkv.client.for_cli import Credentials, user_and_password_from_environment

    # The flags take precedence over the environment.
    user, password = user_and_password_from_environment(options["user"], options["password"])
    if user is None:
        if options["password"]:
            raise click.UsageError("--password needs --user")
        return None
    if password is None:
        if not (may_prompt and _can_prompt()):
            raise click.UsageError("no password was given, and prompting needs a terminal; set RAFTKV_PASSWORD")
        password = click.prompt("Password", hide_input=True, err=True)
    return Credentials(user, password)


def read_new_password(name: str, *, interactive: bool) -> str:
    """Prompt for a new password for the user `name`. If stdin is not a terminal, read the first line of stdin instead.

    With `interactive`, the prompt asks for the password a second time as confirmation.
    """
    stdin = stdin_bytes()
    if stdin is not None and stdin.isatty():
        return str(click.prompt(f"Password of {name}", hide_input=True, confirmation_prompt=interactive, err=True))
    try:
        password = decode_text(b"" if stdin is None else stdin.read(STDIN_BYTES_MAX)).partition("\n")[0].rstrip("\r")
    except ValueError:
        # Hide the original error, which would reveal a byte of the password.
        raise click.UsageError("the password on stdin is not UTF-8") from None
    if not password:
        raise click.UsageError("the first line of stdin must be the new password, but it is empty")
    return password


def _can_prompt() -> bool:
    """Return whether there is a terminal on which to prompt for a password.

    Without a terminal, the prompt would consume a line of the command's input from stdin.
    """
    if sys.stdin is not None and sys.stdin.isatty():
        return True
    try:
        os.close(os.open("/dev/tty", os.O_RDWR))
    except OSError:
        return False
    # The prompt is written to stderr, so stderr must be a terminal too.
    return sys.stderr.isatty()
