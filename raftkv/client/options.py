"""Options of a client and its calls: time limits, routing and consistency."""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

from raftkv.client.errors import ConfigError

Consistency: TypeAlias = Literal["linearizable", "serializable", "read-your-writes"]  # of reads; see `AsyncClient`
Routing: TypeAlias = Literal["auto", "leader", "any"]  # "auto" depends on the request; see `AsyncClient`

CONSISTENCIES: Final[tuple[Consistency, ...]] = ("linearizable", "serializable", "read-your-writes")
ROUTINGS: Final[tuple[Routing, ...]] = ("auto", "leader", "any")


class Default(enum.Enum):
    """The type of `DEFAULT`. None cannot stand for the default, because it means "wait for ever"."""

    DEFAULT = "the client's default"


DEFAULT: Final = Default.DEFAULT  # as an argument: use the client's own setting


@dataclass(frozen=True, slots=True, kw_only=True)
class Timeout:
    """Time limits, in seconds. None is without limit.

    A call may also take a plain number: it sets `total`, and the rest stays as in the client's default.
    """

    total: float | None = 5.0
    """For a whole call with all its attempts and waits."""
    attempt: float | None = 0.5
    """For one attempt of a read. After this time, the read moves on to another endpoint, because the node may be
    frozen. The limit doubles with each attempt, so that a read that simply takes long still succeeds. If no other
    endpoint is connected, an attempt may take all of `total`, and so may every attempt of a write."""
    connect: float | None = None
    """For waiting until any endpoint is connected, within `total`."""

    def __post_init__(self) -> None:
        for name in ("total", "attempt", "connect"):
            value = getattr(self, name)
            if value is not None:
                check_seconds(f"timeout.{name}", value)


TimeoutArg: TypeAlias = float | Timeout | Default | None


def check_seconds(field: str, value: object) -> None:
    """Raise ConfigError unless `value` is a finite number of seconds above zero."""
    number = isinstance(value, (int, float)) and not isinstance(value, bool)
    if not number or not math.isfinite(value) or value <= 0:  # type: ignore[arg-type, operator]
        raise ConfigError(field, f"{value!r} is not a number of seconds above 0")


def timeout_from(value: TimeoutArg, default: Timeout, field: str = "timeout") -> Timeout:
    """The time limits of a call whose `timeout` argument is `value`, in a client whose own limits are `default`."""
    if value is DEFAULT:
        return default
    if isinstance(value, Timeout):
        return value
    if value is not None:
        check_seconds(field, value)
        if value == default.total:
            return default
    return Timeout(total=value, attempt=default.attempt, connect=default.connect)
