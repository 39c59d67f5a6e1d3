"""Manages a client's auth token, and logs in whenever a new token is needed.

A login is required before the first call, and again whenever a node rejects the token. Calls wait for the login. If
the login fails because the cluster is unavailable, the client retries it. If it fails for another reason, the waiting
calls fail too, and the next call starts a new login.

All waiting calls share one background login, which continues even if every caller times out. The client does not track
token expiry. If a call's token has expired, the node rejects the call unexecuted, and the client resends it.
"""

from __future__ import annotations

import asyncio
import copy
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, Protocol, TypeAlias

from raftkv.client.connections.tasks import Tasks
from raftkv.client.errors import DeadlineExceeded, RaftkvError, Unavailable
from raftkv.rpc.grpc_library import grpc

TOKEN_HEADER: Final = "token"
# The gRPC status codes with which a node rejects a token that has expired or is missing.
BAD_TOKEN_CODES: Final = ("UNAUTHENTICATED", "INVALID_ARGUMENT")
# The minimum delay after a login has failed because the cluster was unavailable.
RETRY_DELAY_S: Final = 0.1

TokenMetadata: TypeAlias = tuple[tuple[str, str], ...]
"""The gRPC metadata that carries a token; empty without a token."""


class LoginPool(Protocol):
    """The parts of `Pool` that `Login` uses."""

    tasks: Tasks

    @property
    def closed(self) -> bool: ...
    def ensure_open(self) -> object: ...


class Login:
    """The auth token that a client shares with the clones that its `with_options` method makes.

    Attributes:
        metadata: carries the latest token, which may have expired.
        is_required: whether calls have to wait for a login. Never true for a client without credentials.
        retry_after_s: the delay that a node requested when it rate-limited the latest login attempt, or 0.0.
            `calls/unary.py` sets this value, and `timeout_error` reports it.
    """

    __slots__ = (
        "_authenticate",
        "_done_event",
        "_explain_timeout",
        "_last_login_error",
        "_on_login",
        "_pool",
        "is_required",
        "metadata",
        "retry_after_s",
    )

    def __init__(
        self,
        pool: LoginPool,
        authenticate: Callable[[], Awaitable[str]] | None,
        on_login: Callable[[], None],
        explain_timeout: Callable[[float], DeadlineExceeded],
    ) -> None:
        """Create the login state, without logging in yet.

        Args:
            authenticate: fetches a token. It is None for a client without credentials.
            explain_timeout: takes `retry_after_s`, and returns the error for a call that timed out waiting for the
                login.
        """
        self.metadata: TokenMetadata = ()
        self.is_required = authenticate is not None
        self.retry_after_s = 0.0
        self._pool: Final = pool
        self._authenticate: Final = authenticate
        self._on_login = on_login
        self._explain_timeout = explain_timeout
        # This event signals the end of the login in progress. It is None while no login is in progress.
        self._done_event: asyncio.Event | None = None
        # The error of the last login, or None if it succeeded.
        self._last_login_error: RaftkvError | None = None

    def request_relogin(self, sent_metadata: TokenMetadata) -> bool:
        """Record that a node rejected the token in `sent_metadata` as invalid or missing.

        Return whether the client has credentials to log in with.
        """
        if self._authenticate is None:
            return False
        # Log in again only if no newer token has already replaced the rejected token.
        if sent_metadata is self.metadata:
            self.is_required = True
        return True

    def renew_if_rejected(self, error: grpc.aio.AioRpcError, sent_metadata: TokenMetadata) -> bool:
        """Return whether a background call has failed because of its token. If so, start a login."""
        is_rejected = error.code().name in BAD_TOKEN_CODES
        if is_rejected and self.request_relogin(sent_metadata):
            self.start_if_required()
        return is_rejected

    async def ensure_logged_in(self, deadline: float | None = None) -> TokenMetadata:
        """Return the auth metadata for a call, logging in first if necessary.

        Args:
            deadline: a `loop.time()` value; None waits until the cluster responds.
        Raises:
            Unauthenticated: the cluster has refused the name or the password.
            DeadlineExceeded: the cluster did not respond in time.
            Closed: the client is closed.
        """
        while self.is_required:
            self._pool.ensure_open()
            try:
                async with asyncio.timeout_at(deadline):
                    await self._start().wait()
            except TimeoutError:
                raise self.timeout_error() from self._last_login_error
            if self._last_login_error is not None and not isinstance(self._last_login_error, Unavailable):
                # Raise a copy, so that each caller gets a traceback of its own.
                raise copy.copy(self._last_login_error)
        return self.metadata

    def start_if_required(self) -> None:
        """Start a background login if one is required.

        Do nothing if the previous login failed with an error other than `Unavailable`, such as a wrong password. Only
        `ensure_logged_in` tries again in that case.
        """
        if (
            self.is_required
            and not self._pool.closed
            and (self._last_login_error is None or isinstance(self._last_login_error, Unavailable))
        ):
            self._start()

    def close(self) -> None:
        """Wake the waiting calls because the client is closing."""
        if self._done_event is not None:
            self._done_event.set()

    def _start(self) -> asyncio.Event:
        if (done_event := self._done_event) is None:
            done_event = self._done_event = asyncio.Event()
            self._pool.tasks.spawn(partial(self._log_in, done_event), "login", restarts=True)
        # Return the local variable, because an eager task may already have cleared `_done_event`.
        return done_event

    async def _log_in(self, done_event: asyncio.Event) -> None:
        assert self._authenticate is not None
        try:
            token = await self._authenticate()
        except RaftkvError as error:
            self._last_login_error = error
            if isinstance(error, Unavailable):
                await asyncio.sleep(max(RETRY_DELAY_S, error.retry_after_s))
        else:
            self.metadata = ((TOKEN_HEADER, token),) if token else ()
            self.is_required = False
            self._last_login_error = None
            self._on_login()
        self._done_event = None
        self.retry_after_s = 0.0
        done_event.set()

    def timeout_error(self) -> DeadlineExceeded:
        """Return the error for a call that timed out while waiting for the login."""
        return self._explain_timeout(self.retry_after_s)
