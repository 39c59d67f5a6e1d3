"""The name and password with which a client logs in: from arguments, or from the environment."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from typing import Final

from raftkv.client.errors import ConfigError
from raftkv.user_text import variable

VARIABLE_PREFIXES: Final = ("RAFTKV_", "ETCDCTL_")


@dataclass(frozen=True, slots=True)
class Credentials:
    """A user's name and password. Raises ConfigError, which shows neither, if one of them cannot be sent."""

    user: str
    password: str = field(repr=False)

    def __post_init__(self) -> None:
        check_text("user", self.user)
        check_text("password", self.password)


def check_text(name: str, value: object) -> None:
    """Raise ConfigError unless `value` is text that UTF-8 can encode, and not empty. The error does not show it."""
    if not isinstance(value, str):
        raise ConfigError(name, f"must be str, not {type(value).__name__}")
    if not value:
        raise ConfigError(name, "must not be empty")
    if any("\ud800" <= character <= "\udfff" for character in value):
        raise ConfigError(name, "is not UTF-8")


def credentials_from(user: str | None, password: str | None) -> Credentials | None:
    """The credentials for the arguments of a client; None if both are None."""
    if user is None and password is None:
        return None
    if user is None or password is None:
        raise ConfigError("user" if user is None else "password", "missing: a user and a password go together")
    return Credentials(user, password)


def split_user(text: str, password: str | None) -> tuple[str, str | None]:
    """Name and password from `NAME[:PASSWORD]`. As in etcdctl, all of `text` is the name if `password` is given."""
    name, colon, rest = text.partition(":")
    return (name, rest) if colon and password is None else (text, password)


def from_environment(user: str | None = None, password: str | None = None) -> tuple[str | None, str | None]:
    """Name and password from the arguments, else RAFTKV_USER and RAFTKV_PASSWORD, else etcdctl's variables.

    Each user is `NAME[:PASSWORD]`. Either result may be missing.
    """
    users = [user, *(variable(f"{prefix}USER") for prefix in VARIABLE_PREFIXES)]
    # Quotes and blanks may be part of a password. Only the line end of an env file is not.
    passwords = [password, *(os.environ.get(f"{prefix}PASSWORD", "").rstrip("\r\n") for prefix in VARIABLE_PREFIXES)]
    for source, text in enumerate(users):
        if text:
            name, passwords[source] = split_user(text, passwords[source] or None)
            return name, next(filter(None, passwords), None)
    return None, None
