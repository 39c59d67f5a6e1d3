"""The options --user and --password, and how commands read passwords and keep them out of process lists."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

import click

from raftkv.cli.user_input import stdin_bytes
from raftkv.user_text import decoded

if TYPE_CHECKING:
    from raftkv.client.connections.credentials import Credentials

PARAMETERS = ("user", "password")
STDIN_BYTES_MAX = 4096  # far more than any password


def hides_password(ctx: click.Context, param: click.Parameter, value: str | None) -> str | None:
    """Remove the arguments of this process from process lists if a password is given. This is a callback for click."""
    if value and not ctx.resilient_parsing:
        os.environ.setdefault("SPT_NOENV", "1")  # setproctitle would overwrite /proc/PID/environ too
        from setproctitle import setproctitle

        setproctitle(ctx.command_path)
    return value


def hides_password_in_name(ctx: click.Context, param: click.Parameter, value: str | None) -> str | None:
    """As `hides_password`, for NAME[:PASSWORD]. An empty value, as from an unset variable, is refused."""
    if value == "":
        raise click.BadParameter("must not be empty", ctx, param)
    hides_password(ctx, param, (value or "").partition(":")[2])
    return value


OPTIONS: tuple[Callable[[Callable[..., Any]], Callable[..., Any]], ...] = (
    click.option(
        "--user",
        metavar="NAME[:PASSWORD]",
        callback=hides_password_in_name,
        help="Log in as this user; a missing password is asked for. [env: RAFTKV_USER, ETCDCTL_USER]",
    ),
    click.option(
        "--password",
        callback=hides_password,
        help="The user's password. The variable is safer than the flag. [env: RAFTKV_PASSWORD, ETCDCTL_PASSWORD]",
    ),
)


def credentials_from(given: Mapping[str, str | None], *, may_ask: bool = True) -> Credentials | None:
    """The credentials from the flags, else from the environment, else from the terminal. None if no user is named.

    Args:
        given: the values of `PARAMETERS`.
    Raises:
        click.UsageError: the user or the password is missing.
    """
    from raftkv.client.connections.credentials import Credentials, from_environment

    user, password = from_environment(given["user"], given["password"])
    if user is None:
        if given["password"]:
            raise click.UsageError("--password needs --user")
        return None
    if password is None:
        if not (may_ask and _can_ask()):
            raise click.UsageError("the user has no password, and there is no terminal to ask at: set RAFTKV_PASSWORD")
        password = click.prompt("Password", hide_input=True, err=True)
    return Credentials(user, password)


def read_new_password(name: str, *, interactive: bool) -> str:
    """A new password for a user: typed twice if stdin is a terminal, else the first line of stdin."""
    stdin = stdin_bytes()
    if stdin is not None and stdin.isatty():
        return str(click.prompt(f"Password of {name}", hide_input=True, confirmation_prompt=interactive, err=True))
    try:
        password = decoded(b"" if stdin is None else stdin.read(STDIN_BYTES_MAX)).partition("\n")[0]
    except ValueError:  # its text would show a byte of the password
        raise click.UsageError("the password on stdin is not UTF-8") from None
    if not password:
        raise click.UsageError("the first line of stdin must be the new password, and it is empty")
    return password


def _can_ask() -> bool:
    """Whether a prompt reaches a terminal. Without one, it would take a line of stdin, which may be a value."""
    if sys.stdin is not None and sys.stdin.isatty():
        return True
    try:
        os.close(os.open("/dev/tty", os.O_RDWR))
    except OSError:
        return False
    return sys.stderr.isatty()
