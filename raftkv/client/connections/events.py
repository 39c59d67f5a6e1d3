"""The events that a client reports to the user's hooks. Each event has its own frozen dataclass."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from raftkv.client.callbacks import call_logged
from raftkv.client.connections.addresses import did_you_mean_hint
from raftkv.client.errors import ConfigError
from raftkv.common.pickles import loads_older_pickles

if TYPE_CHECKING:
    from raftkv.client.connections.breaker import BreakerState
    from raftkv.client.connections.pool import ConnectionState


@loads_older_pickles
@dataclass(frozen=True, slots=True)
class AttemptFailed:
    """Event `attempt_failed`: one attempt of a call failed. The client may retry the call.

    This covers every call, and the streams of watches, leases and locks.
    """

    method: str
    """The gRPC method's name without its service, such as Range."""
    endpoint: str
    """The address that the attempt was sent to."""
    code: str
    """raftkv's error code, such as NOT_LEADER."""
    text: str
    """A human-readable description of the error."""
    attempt: int
    """Number of this attempt, counted from 1."""
    delay_s: float | None
    """The delay before the next attempt, or None if the call is not retried."""
    name: str = field(default="", compare=False)
    """The name of the member at `endpoint`, or "" if it is not known yet."""


@loads_older_pickles
@dataclass(frozen=True, slots=True)
class BreakerChanged:
    """Event `breaker`: the circuit breaker of an endpoint changed its state."""

    endpoint: str
    state: BreakerState
    name: str = field(default="", compare=False)
    """The name of the member at `endpoint`, or "" if it is not known yet."""


@loads_older_pickles
@dataclass(frozen=True, slots=True)
class LeaderSeen:
    """Event `leader`: a new leader became known."""

    member_id: int
    term: int
    endpoint: str | None
    """The leader's address, or None if the client cannot match the leader to an endpoint."""
    name: str = field(default="", compare=False)
    """The leader's name, or "" if it is not known yet."""

    def __repr__(self) -> str:
        # Show the member ID in hexadecimal, as logs and the command line do.
        fields = f"member_id={self.member_id:#x}, term={self.term}, endpoint={self.endpoint!r}, name={self.name!r}"
        return f"LeaderSeen({fields})"


@dataclass(frozen=True, slots=True)
class ConnectionChanged:
    """Event `connection`: the client's overall connection state changed."""

    state: ConnectionState


EVENTS: Final = ("attempt_failed", "breaker", "leader", "connection")

# A hook is called with an instance of an event class. Its result is ignored.
Hook = Callable[[Any], object]


class Hooks:
    """The user's callbacks by event name, from the client's `event_hooks` argument.

    The callbacks run in the client's asyncio loop and must not block. Their exceptions are logged and not propagated.
    """

    __slots__ = ("_by_event",)

    def __init__(self, hooks: Mapping[str, Hook | Sequence[Hook]] | None) -> None:
        self._by_event: dict[str, tuple[Hook, ...]] = {}
        for event, hook_or_hooks in (hooks or {}).items():
            if event not in EVENTS:
                raise ConfigError("event_hooks", f"unknown event {event!r}{did_you_mean_hint(event, EVENTS)}")
            callbacks = tuple(hook_or_hooks) if isinstance(hook_or_hooks, Sequence) else (hook_or_hooks,)
            for callback in callbacks:
                if not callable(callback):
                    raise ConfigError("event_hooks", f"{event}: {callback!r} is not callable")
            self._by_event[event] = callbacks

    def fire(self, event: str, details: object) -> None:
        """Call the callbacks of `event` with its `details`, an instance of the event's class."""
        for callback in self._by_event.get(event, ()):
            call_logged("raftkv client: the hook for %r failed", event, callback, details)
