"""Options of a client and its calls: timeouts, routing and consistency."""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass
from datetime import timedelta
from typing import Final, Literal, TypeAlias

from raftkv.client.errors import ConfigError

Duration: TypeAlias = float | timedelta
"""A length of time: a number of seconds, or a `timedelta`."""

# How fresh a read must be. A "serializable" read may be stale. A "read-your-writes" read may be stale too, but is never
# older than what this client has written or read.
Consistency: TypeAlias = Literal["linearizable", "serializable", "read-your-writes"]
# Which member receives a request: the leader, any member, or ("auto") a member that suits the request. With "auto",
# linearizable reads and retryable writes go to the leader, and other requests to a follower. On etcd, "auto" sends all
# writes to the leader.
Routing: TypeAlias = Literal["auto", "leader", "any"]

# Which members a client uses besides its configured endpoints. "replacements" uses all members once the member behind
# an endpoint has been removed, "all" uses all members from the start, and "none" uses no others.
Discovery: TypeAlias = Literal["replacements", "all", "none"]

# The gRPC implementation that a client uses. "grpcio" is grpc.aio. "auto" is the SDK's own implementation, unless
# another option needs grpc.aio.
Transport: TypeAlias = Literal["auto", "grpcio"]

TRANSPORTS: Final[tuple[Transport, ...]] = ("auto", "grpcio")
DISCOVERIES: Final[tuple[Discovery, ...]] = ("replacements", "all", "none")
CONSISTENCIES: Final[tuple[Consistency, ...]] = ("linearizable", "serializable", "read-your-writes")
ROUTINGS: Final[tuple[Routing, ...]] = ("auto", "leader", "any")


class Default(enum.Enum):
    """The type of `DEFAULT`. None cannot stand for the default, because None means "wait forever"."""

    DEFAULT = "the client's default"


DEFAULT: Final = Default.DEFAULT
"""Pass this as an argument to use the client's own setting."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Timeout:
    """The time limits of a call, in seconds. None means no limit.

    A call also accepts a plain number, which sets `total` and keeps the client's other timeouts.

    ```python
    client.get("color", timeout=raftkv.Timeout(total=10, attempt=2))
    client.get("color", timeout=10)
    ```
    """

    total: float | None = 5.0
    """The timeout for a whole call, including all retries."""
    attempt: float | None = 0.5
    """The timeout for one attempt of a read. On timeout, the read switches nodes, because the node may be frozen.

    The timeout doubles with each attempt, so that a slow read still succeeds. It applies only if the read can switch to
    another endpoint that is connected or, for the first attempt, still connecting.

    It does not apply to your own writes. Locks, leases and recipes make some writes that are safe to repeat. On etcd,
    the first attempt of such a write gets twice this time.
    """
    connect: float | None = None
    """How long a call waits for a connected endpoint. The wait also counts towards `total`."""

    def __post_init__(self) -> None:
        for name in ("total", "attempt", "connect"):
            value = getattr(self, name)
            # Acquiring a lock creates four `Timeout` objects, so a valid float skips the slower `check_seconds`.
            if value is not None and not (type(value) is float and 0 < value < math.inf):
                object.__setattr__(self, name, check_seconds(f"timeout.{name}", value))


@dataclass(frozen=True, slots=True, kw_only=True)
class RepeatableTimeout(Timeout):
    """The timeouts of a write that its caller repeats after OutcomeUnknown.

    `attempt` normally limits only reads. On etcd, it also limits each attempt of such a write.
    """


TimeoutArg: TypeAlias = Duration | Timeout | Default | None
"""The `timeout` argument of a call.

It is the total time for the call, a `Timeout`, `DEFAULT` to use the client's setting, or None to wait forever.
"""


def to_seconds(value: Duration) -> float:
    """Convert a timedelta to seconds. Return anything else unchanged."""
    return value.total_seconds() if isinstance(value, timedelta) else value


def check_seconds(field: str, value: object, *, allow_zero: bool = False) -> float:
    """Return `value` in seconds. Raise ConfigError for the option `field` unless it is finite and above zero."""
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    if isinstance(seconds, (int, float)) and not isinstance(seconds, bool):  # noqa: SIM102 - narrows the type
        if 0 < seconds < math.inf or (allow_zero and seconds == 0):
            return seconds
    raise ConfigError(field, f"{value!r} is not a number of seconds {'from 0 on' if allow_zero else 'above 0'}")


def check_choice(field: str, value: str, choices: tuple[str, ...]) -> None:
    """Raise ConfigError for the option `field` unless `value` is one of `choices`."""
    if value not in choices:
        raise ConfigError(field, f"{value!r} is not one of {', '.join(choices)}")


def timeout_from(value: TimeoutArg, default: Timeout, field: str = "timeout") -> Timeout:
    """Convert a call's `timeout` argument to a `Timeout`.

    A number or None sets `total`, and the other timeouts come from `default`. `field` names the argument in errors.
    """
    if value is DEFAULT:
        return default
    if isinstance(value, Timeout):
        return value
    if value is not None:
        value = check_seconds(field, value)
        if value == default.total:
            return default
    return Timeout(total=value, attempt=default.attempt, connect=default.connect)


def repeatable_timeout(timeout: Timeout, unknown_count: int) -> RepeatableTimeout:
    """Return the timeouts for a write that can be repeated, after `unknown_count` attempts with an unknown outcome.

    A write that has reached a frozen etcd leader hangs, even after another leader is elected. So a single attempt must
    not use up the total timeout. The limit doubles with each attempt, so that a slow write still succeeds.
    """
    attempt_s = None if timeout.attempt is None else timeout.attempt * 2.0 ** min(unknown_count + 1, 32)
    return RepeatableTimeout(total=timeout.total, attempt=attempt_s, connect=timeout.connect)
