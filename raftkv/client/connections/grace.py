"""`Grace` tracks the program's calls in flight, so that `close(grace_s=...)` can let them finish.

    accepting calls --`wait`--> rejecting new calls

The grace period is the first step of closing. The client's background tasks still run during it, so a call is retried
and fails over as usual, and the locks and leases that a write depends on are still held. The background tasks' own
calls are neither rejected nor awaited.

A call may consist of several requests, and the `Role` of a request says how the grace period treats it. Watches are not
tracked, because they never finish.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
import functools
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, Final, TypeVar, cast

from raftkv.client.connections.tasks import is_background
from raftkv.client.errors import Closed
from raftkv.common.context_variables import own_variable, set_during_block

AsyncMethodT = TypeVar("AsyncMethodT", bound=Callable[..., Coroutine[Any, Any, Any]])


class Role(enum.Enum):
    """The part that a request plays in the program's work."""

    # Each value has two parts: whether the request may begin during a grace period, and whether `close` waits for it.
    NEW_CALL = False, True
    """The request begins a call."""
    FOLLOW_UP = True, True
    """The request completes work that has already begun, such as a call of several requests or the use of a lock."""
    LOCK_WAIT = False, False
    """The request is part of a wait for a lock, which a closing client has no use for."""

    def __init__(self, may_begin: bool, is_awaited: bool) -> None:
        self.may_begin: Final = may_begin
        self.is_awaited: Final = is_awaited


_role: Final = own_variable("raftkv request role", Role.NEW_CALL)


def requests_as(role: Role) -> contextlib.AbstractContextManager[None]:
    """Give `role` to the requests of the `with` body, and of any tasks that it creates."""
    return set_during_block(_role, role)


class Grace:
    """The calls in flight of one `Pool`. Any hashable object can stand for a call."""

    def __init__(self) -> None:
        self._calls: Final[set[object]] = set()
        # This event is set whenever the last call ends. It is None until a grace period begins.
        self._idle: asyncio.Event | None = None

    def check_open(self) -> None:
        """Raise Closed if a grace period has begun, unless the caller is completing earlier work."""
        if self._idle is not None and not (_role.get().may_begin or is_background.get()):
            raise Closed("this client is closed")

    def begin(self, call: object) -> None:
        """Track `call` until `end`. Raise Closed like `check_open`."""
        self.check_open()
        if _role.get().is_awaited and not is_background.get():
            self._calls.add(call)

    def begin_follow_up(self, call: object) -> None:
        """Track `call` until `end`, even during a grace period, because it completes earlier work."""
        self._calls.add(call)

    def end(self, call: object) -> None:
        """Stop tracking `call`. Do nothing if it is not tracked."""
        self._calls.discard(call)
        if self._idle is not None and not self._calls:
            self._idle.set()

    @contextlib.contextmanager
    def one_call(self) -> Iterator[None]:
        """Track the `with` body as one call, whose requests may still begin during a grace period."""
        call = object()
        self.begin(call)
        try:
            with requests_as(Role.FOLLOW_UP if _role.get() is Role.NEW_CALL else _role.get()):
                yield
        finally:
            self.end(call)

    async def wait(self, grace_s: float) -> None:
        """Reject new calls from now on, and wait until no call is in flight, but for at most `grace_s`."""
        idle = self._idle = self._idle or asyncio.Event()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(grace_s):
                # A task whose call has ended may have begun a follow-up before this task runs again.
                while self._calls:
                    idle.clear()
                    await idle.wait()


def as_one_call(method: AsyncMethodT) -> AsyncMethodT:
    """Decorate a client's method that makes several requests, so that a grace period lets all of them finish."""

    @functools.wraps(method)
    async def wrapper(self: Any, *args: Any, **kwargs: Any) -> Any:
        with self._context.pool.grace.one_call():
            return await method(self, *args, **kwargs)

    return cast("AsyncMethodT", wrapper)
