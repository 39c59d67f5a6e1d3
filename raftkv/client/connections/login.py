"""The token that a client sends with its calls, and when it gets a new one.

    due --a call needs the token--> logging in --answered--> valid --a node refuses the token--> due
                                               --failed--> due; the calls that waited get the error

One login serves all calls that wait for it. It runs in the background, so it also ends if each caller allows less time
than a node needs to check a password. The client does not know when a token expires: a refused call has changed
nothing, and is sent again.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Final, TypeAlias

from raftkv.client.errors import DeadlineExceeded, NoLeaderInTime, RaftkvError, Unavailable

if TYPE_CHECKING:
    from raftkv.client.connections.pool import Pool

TOKEN_HEADER: Final = "token"
PAUSE_S: Final = 0.1  # at least, after a login that the cluster was not able to answer

TokenMetadata: TypeAlias = tuple[tuple[str, str], ...]
"""The gRPC metadata that carries a token; empty without a token."""
Authenticate: TypeAlias = Callable[["Pool"], Awaitable[str]]
"""Asks the cluster for a token. Returns "" if none is needed."""


class Login:
    """The token of one client and its clones.

    Attributes:
        metadata: carries the latest token, which may have expired.
        is_due: whether calls have to wait for a login. Never true for a client without credentials.
        retry_after_s: the pause that a node's limit on logins has asked of the latest attempt; 0.0 if none.
    """

    __slots__ = ("_authenticate", "_ended", "_failure", "_pool", "is_due", "metadata", "retry_after_s")

    def __init__(self, pool: Pool, authenticate: Authenticate | None) -> None:
        """
        Args:
            authenticate: None for a client without credentials.
        """
        self.metadata: TokenMetadata = ()
        self.is_due = authenticate is not None
        self.retry_after_s = 0.0
        self._pool: Final = pool
        self._authenticate: Final = authenticate
        self._ended: asyncio.Event | None = None  # of the login that is under way
        self._failure: RaftkvError | None = None  # of the last login

    def on_refused(self, sent: TokenMetadata) -> bool:
        """A node has refused the token in `sent`, or has missed one. Returns whether the client can log in."""
        if self._authenticate is None:
            return False
        if sent is self.metadata:  # otherwise, the client has logged in since
            self.is_due = True
        return True

    async def ensure(self, deadline: float | None = None) -> TokenMetadata:
        """The metadata for a call, after a login if one is due.

        Args:
            deadline: in the loop's time; None waits until the cluster answers.
        Raises:
            Unauthenticated: the cluster has refused the name or the password.
            DeadlineExceeded: the cluster did not answer in time.
            Closed: the client is closed.
        """
        while self.is_due:
            self._pool.ensure_open()
            try:
                async with asyncio.timeout_at(deadline):
                    await self._start().wait()
            except TimeoutError:
                raise self.timeout_error() from self._failure
            if self._failure is not None and not isinstance(self._failure, Unavailable):
                raise copy.copy(self._failure)  # each caller gets a traceback of its own
        return self.metadata

    def start_if_due(self) -> None:
        """Log in without waiting for it. A password that the cluster has refused is only tried again for a call."""
        if self.is_due and not self._pool.closed and (self._failure is None or isinstance(self._failure, Unavailable)):
            self._start()

    def close(self) -> None:
        """The client is closed: wake the calls that wait."""
        if self._ended is not None:
            self._ended.set()

    def _start(self) -> asyncio.Event:
        if self._ended is None:
            self._ended = asyncio.Event()
            self._pool.spawn(self._log_in(self._ended), "login")
        return self._ended

    async def _log_in(self, ended: asyncio.Event) -> None:
        assert self._authenticate is not None
        try:
            token = await self._authenticate(self._pool)
        except RaftkvError as error:
            self._failure = error
            if isinstance(error, Unavailable):
                await asyncio.sleep(max(PAUSE_S, error.retry_after_s))
        else:
            self.metadata = ((TOKEN_HEADER, token),) if token else ()
            self.is_due, self._failure = False, None
            self._pool.find_leader()  # the nodes may have refused to say that without a token
        finally:
            self._ended, self.retry_after_s = None, 0.0
            ended.set()

    def timeout_error(self) -> DeadlineExceeded:
        """The error for a call whose time ran out while it waited for the login."""
        pool = self._pool
        if not pool.router.is_another_ready(()):
            return DeadlineExceeded(pool.unreachable_text(), code="UNREACHABLE")
        if pool.no_node_serves():
            return NoLeaderInTime("no node can serve: the cluster has no leader, or no quorum", code="NO_LEADER")
        if self.retry_after_s:
            text = "the login has to wait: too many logins, or too many wrong passwords from this address"
            error = DeadlineExceeded(text, code="TOO_MANY_REQUESTS")
            error.retry_after_s = self.retry_after_s
            return error
        return DeadlineExceeded(f"the login did not end in time: {', '.join(pool.addresses)}", code="DEADLINE_EXCEEDED")
