"""Reads a client's user name and password from arguments or the environment."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from typing import Final

from raftkv.client.errors import ConfigError
from raftkv.common.user_text import read_env_variable

VARIABLE_PREFIXES: Final = ("RAFTKV_", "ETCDCTL_")


@dataclass(frozen=True, slots=True)
class Credentials:
    """A user name and password. An invalid value raises ConfigError, which never quotes the value."""

    user: str
    password: str = field(repr=False)

    def __post_init__(self) -> None:
        check_nonempty_text("user", self.user)
        check_nonempty_text("password", self.password)


def check_nonempty_text(name: str, value: object) -> None:
    """Raise ConfigError unless `value` is a non-empty string that UTF-8 can encode.

    The error mentions the setting's `name`, but never its value.
    """
    if not isinstance(value, str):
        raise ConfigError(name, f"must be str, not {type(value).__name__}")
    if not value:
        raise ConfigError(name, "must not be empty")
    # UTF-8 cannot encode surrogate code points.
    if any("\ud800" <= character <= "\udfff" for character in value):
        raise ConfigError(name, "is not UTF-8")


def credentials_from(user: str | None, password: str | None) -> Credentials | None:
    """Combine `user` and `password` into `Credentials`. Return None if both are None."""
    if user is None and password is None:
        return None
    if user is None or password is None:
        raise ConfigError(
            "user" if user is None else "password", "missing: a user and a password must be given together"
        )
    return Credentials(user, password)


def split_user(text: str, password: str | None) -> tuple[str, str | None]:
    """Split `NAME[:PASSWORD]` into name and password. As in etcdctl, `text` is not split if `password` is given."""
    name, colon, inline_password = text.partition(":")
    return (name, inline_password) if colon and password is None else (text, password)


def user_and_password_from_environment(
    user: str | None = None, password: str | None = None
) -> tuple[str | None, str | None]:
    """Return (name, password) from the arguments, falling back to the RAFTKV_ and then the ETCDCTL_ variables.

    `user`, RAFTKV_USER and ETCDCTL_USER have the form `NAME[:PASSWORD]`. Either result may be None.
    """
    users = [user, *(read_env_variable(f"{prefix}USER") for prefix in VARIABLE_PREFIXES)]
    # `read_env_variable` would strip quotes and spaces, which may be part of a password. So read the passwords
    # directly, and strip only the line ending that an env file may leave behind.
    passwords = [password, *(os.environ.get(f"{prefix}PASSWORD", "").rstrip("\r\n") for prefix in VARIABLE_PREFIXES)]
    # The first non-empty entry of `users` and the first of `passwords` are used, so the name and the password may come
    # from different sources.
    for source_index, text in enumerate(users):
        if text:
            # `text` has the form `NAME[:PASSWORD]`. A password in it has the same priority as a separate password from
            # the same source (the arguments, the RAFTKV_ variables or the ETCDCTL_ variables).
            name, passwords[source_index] = split_user(text, passwords[source_index] or None)
            return name, next(filter(None, passwords), None)
    return None, None
