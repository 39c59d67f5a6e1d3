"""ASGI middleware that runs a request once per `Idempotency-Key`, and answers its retries with the stored response.

    app.add_middleware(IdempotencyMiddleware)

The application runs inside the recipe `once`, in its own task. Its response is held back until the cluster has stored
it, so a caller never sees a success that could be lost. The task then continues, for example with the framework's
background tasks.

A stored response is a line of JSON, `{"status": 201, "headers": [[name, value], ...]}` with Latin-1 text, followed by
the body. If the response itself could not be kept, `headers` is null, and the record only shows that the request was
done. The JSON field `sender` holds digests of the request's headers. A stored record may lack that field.

See: draft-ietf-httpapi-idempotency-key-header, RFC 8941 3.3.3 (the key's syntax), RFC 9457 (error bodies).
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import json
import logging
import re
import sys
from collections.abc import Awaitable, Callable, Collection, MutableMapping
from contextvars import ContextVar
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from http import HTTPStatus
from typing import Any, Final, TypeAlias
from uuid import UUID

from raftkv import (
    AsyncClient,
    Closed,
    ConditionFailed,
    ConfigError,
    Duration,
    Guard,
    LockLost,
    LockTimeout,
    OutcomeUnknown,
    QuotaExceeded,
    RaftkvError,
    Unavailable,
)
from raftkv.common.context_variables import own_variable
from raftkv.integrations.asgi import retries
from raftkv.integrations.asgi.cancelling import Canceller
from raftkv.recipes import TimeIsUp, current_attempt, once

__all__ = ["IdempotencyMiddleware", "is_final", "keep_writes"]

Scope: TypeAlias = MutableMapping[str, Any]
Message: TypeAlias = MutableMapping[str, Any]
Receive: TypeAlias = Callable[[], Awaitable[Message]]
Send: TypeAlias = Callable[[Message], Awaitable[None]]
App: TypeAlias = Callable[[Scope, Receive, Send], Awaitable[None]]
UserId: TypeAlias = str | int | UUID | None

LOG: Final = logging.getLogger("raftkv")
KEY_LENGTH_MAX: Final = 255
# This is the largest result that `once` can store.
RESPONSE_BYTES_MAX: Final = 1 << 20
RELEASE_TIMEOUT_S: Final = 2.0
SURVIVOR_POLL_S: Final = 0.25
# The time for which a server shutdown, or closing the client, waits for the handlers of cancelled requests.
CLOSE_WAIT_S: Final = 10.0
# The IETF draft for `Idempotency-Key` requires a quoted string, which may have parameters. This pattern also accepts an
# unquoted word, which most clients send.
_KEY: Final = re.compile(rb'"(?P<quoted>(?:[ !#-\[\]-~]|\\["\\])*)"(?:;[^,]*)?|(?P<bare>[!#-+\--~]*)')
_UNRECORDED_EXTENSIONS: Final = {"http.response.pathsend", "http.response.trailers", "http.response.zerocopysend"}
# The request whose handler is running.
_current_exchange: Final[ContextVar[_Exchange | None]] = own_variable("raftkv asgi exchange", default=None)


def is_final(status: int) -> bool:
    """Return whether a response with this status should be stored and replayed to retries.

    This is the default for the `store` argument of `IdempotencyMiddleware`. It returns False for 5xx, and for the
    statuses which mean that the request was not carried out, such as 401 and 429.
    """
    return status < 500 and status not in (307, 308, 401, 403, 404, 405, 408, 409, 425, 429)


def keep_writes() -> None:
    """Commit this request's `current_attempt().write` operations even if its response has a status of 400 or more.

    Call it in a handler that records a rejection, such as a declined payment. The writes commit together with the
    response, so they are still dropped if the response is not stored; see `store` of `IdempotencyMiddleware`.

    Raises:
        ConfigError: the caller is not the handler of a request with an idempotency key.
    """
    if (exchange := _current_exchange.get()) is None:
        raise ConfigError("attempt", "keep_writes() works only in the handler of a request with an Idempotency-Key")
    exchange.keeps_writes = True


class IdempotencyMiddleware:
    """ASGI middleware that runs a request with an `Idempotency-Key` header once, across all processes.

    A retry with the same key gets the stored response of the first request. By default, a 5xx response, or one such as
    409 or 429, is not stored, so a retry runs the handler again; see `store`. WebSockets, lifespan events and requests
    without a key pass through. The statuses 400, 409 and 422 are those of the IETF draft *The Idempotency-Key HTTP
    Header Field*. docs/build/web.md has the details.

    ```python
    import uuid

    from fastapi import FastAPI
    from fastapi.testclient import TestClient

    app = FastAPI()
    app.add_middleware(IdempotencyMiddleware, name="shop/once")  # or app = IdempotencyMiddleware(app)

    @app.post("/payments")
    def pay() -> dict[str, str]:
        return {"receipt": str(uuid.uuid4())}

    with TestClient(app, headers={"Idempotency-Key": "order-17"}) as web:
        assert web.post("/payments").json()["receipt"] == web.post("/payments").json()["receipt"]
    ```

    Args:
        app: the ASGI application.
        client: a client, which you must close. Its namespace also applies to the writes that a handler makes with
            `current_attempt().write`. By default, the middleware creates a client from the `RAFTKV_` variables at the
            first request with a key, and closes that client at shutdown.
        name: responses are stored under `<name>/.once/`. Each service needs its own name.
        user: a function that returns the user's verified ID (`str`, `int` or `UUID`) from the ASGI scope, or None. It
            may be async. Each user has separate idempotency keys, and all requests without a user share one set.
        required: whether a request without a key is rejected with status 400. This may also be a function that decides
            from the ASGI scope.
        methods: the HTTP methods to handle. Requests with other methods pass through.
        store: a function that decides from the status whether a response is stored, including the response to an
            `HTTPException`. If the response is not stored, a retry runs the handler again.
        keep: the seconds to keep a response, or None to keep it forever. It may stay up to 10% longer. Afterwards, a
            request with the same key counts as new.
        ttl: the seconds until the idempotency keys of a dead worker are released. A live worker keeps a key however
            long the handler takes, even if the handler blocks the event loop.
        cancel_after: the seconds for which a handler may run after its caller has disconnected, or None for no limit.
            The middleware then cancels the handler and logs an error with the key. It repeats this until the handler
            and all its tasks have stopped. Until then, retries get 409.
        request_bytes_max: a request with a key and a longer body gets 413. The body is read into memory before the
            handler runs.
        response_bytes_max: the size limit for a stored response, including its headers. A longer response is sent but
            not kept, and a retry gets 410. The limit can be at most 1 MiB. The response and the handler's writes
            together must also fit the cluster's size limit for a request.
        docs_url: the URL of your API's page about idempotency keys. It is sent as the `type` field of error responses.
        strict: whether a retry also gets 422 if it differs from the first request in a header that is not listed below.
            If False, such a difference is only logged. By default, the middleware is strict unless `user` has
            identified the caller. Headers for tracing, request IDs, retry counts, client addresses and transport may
            always differ.
        varying_headers: additional headers in which a retry may differ. Without `user`, cookies and headers such as
            `Authorization` and `X-Api-Key` are compared even if you list them here.

    Raises:
        ConfigError: an argument or an environment variable is invalid.

    A key has 1 to 255 printable ASCII characters. It needs quotes only if it contains a space, a comma or a quote.

    A retry gets 422 if it differs from the first request in its method, path, query or body, or in one of these:

    - The host, which is the name in `X-Forwarded-Host` or `Forwarded`, or else in `Host`.
    - The organization: headers such as `X-Tenant`, `X-Org-Id` and `OpenAI-Project`.
    - Without `user`, the credentials: the TLS client certificate, cookies, and headers such as `Authorization`,
      `X-Api-Key` and `X-Consumer-Id`.

    The boundary of a multipart body may differ, because clients choose a new boundary for each attempt.

    A handler's `current_attempt().write` operations commit with the stored response if its status is below 400.
    Otherwise they are dropped with a warning in the log, unless the handler has called `keep_writes`.

    A handler keeps running after its caller has disconnected, so that a retry finds the response. A shutdown waits up
    to 10 s for such handlers. A request that is waiting for a thread, such as a `def` handler or Django's synchronous
    middleware, is not cancelled by `cancel_after`, and its response is stored.
    """

    def __init__(
        self,
        app: App,
        client: AsyncClient | None = None,
        *,
        name: str = "idempotency",
        user: Callable[[Scope], UserId | Awaitable[UserId]] | None = None,
        required: bool | Callable[[Scope], bool] = False,
        methods: Collection[str] = ("POST", "PATCH"),
        store: Callable[[int], bool] = is_final,
        keep: Duration | None = 86_400.0,
        ttl: Duration = 10.0,
        cancel_after: Duration | None = 600.0,
        request_bytes_max: int = 10 << 20,
        response_bytes_max: int = 256 << 10,
        docs_url: str = "about:blank",
        strict: bool | None = None,
        varying_headers: Collection[str] = (),
    ) -> None:
        for field, names in (("methods", methods), ("varying_headers", varying_headers)):
            if isinstance(names, str):
                raise ConfigError(field, f"must be a list, such as [{names!r}]")
        if not callable(required) and not isinstance(required, bool):
            raise ConfigError("required", f"{required!r} is neither a bool nor a function of the scope")
        for field, function in (("user", user or is_final), ("store", store)):
            if not callable(function):
                raise ConfigError(field, f"{function!r} is not a function")
        _check_size("request_bytes_max", request_bytes_max, sys.maxsize)
        _check_size("response_bytes_max", response_bytes_max, RESPONSE_BYTES_MAX)
        seconds = cancel_after.total_seconds() if isinstance(cancel_after, timedelta) else cancel_after
        if seconds is not None and (type(seconds) not in (int, float) or not seconds > 0):
            raise ConfigError("cancel_after", f"{cancel_after!r} is neither None nor a number of seconds above 0")
        self._cancel_after_s = seconds
        self.app = app
        self._client = client
        self._user = user
        self._required = required
        self._store = store
        self._methods = {method.upper() for method in methods}
        self._request_bytes_max = request_bytes_max
        self._response_bytes_max = response_bytes_max
        self._docs_url = docs_url
        self._strict = strict
        self._varying = {name.lower() for name in varying_headers}
        # The tasks of requests that the server has cancelled, and whose handlers may still be running.
        self._tasks: set[asyncio.Task[None]] = set()
        self._once = partial(
            once, key="id", fingerprint="fingerprint", name=name, keep=keep, ttl=ttl, timeout=0, codec=_Response
        )
        # Apply `once` now to validate the arguments. This does not connect to the cluster.
        self._once(client or AsyncClient())(_run)
        # The middleware creates one client per event loop, because a client belongs to a single loop, and the test
        # clients of web frameworks run each request in a new loop.
        self._own_clients: dict[asyncio.AbstractEventLoop, AsyncClient] = {}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] == "lifespan":
            return await self.app(scope, partial(self._receive_lifespan, receive), partial(self._send_lifespan, send))
        if scope["type"] != "http" or scope["method"] not in self._methods:
            return await self.app(scope, receive, send)
        keys = [value for name, value in scope["headers"] if name.lower() == b"idempotency-key"]
        if not keys and not (self._required(scope) if callable(self._required) else self._required):
            return await self.app(scope, receive, send)
        try:
            key = _parse_key(keys)
            body = await _read_body(receive, self._request_bytes_max)
        except _Problem as problem:
            return await problem.response(self._docs_url).send_to(send)
        if body is not None:
            user = await self._user_of(scope)
            id = f"{'-' if user is None else retries.digest(user.encode(errors='backslashreplace'))}/{key}"
            sender = retries.Sender.of(scope, id, has_user=user is not None, varying=self._varying)
            exchange = _Exchange(self.app, scope, body, receive, send, self._store, self._response_bytes_max, sender)
            fingerprint = retries.fingerprint(scope, body, with_credentials=user is None)
            await self._serve_to_the_end(self._client or self._own_client(), id, fingerprint, exchange)
        return None

    async def _serve_to_the_end(self, client: AsyncClient, id: str, fingerprint: str, exchange: _Exchange) -> None:
        """Serve the request in a separate task, which keeps running if the server cancels the request.

        Cancelling a handler would neither stop its thread nor undo its work. So the handler may finish, and its
        response is stored.
        """
        task = asyncio.create_task(self._serve(client, id, fingerprint, exchange))
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError:
            self._tasks.add(task)
            task.add_done_callback(self._on_detached_done)
            if exchange.detach():
                client.delay_close(task, CLOSE_WAIT_S)
            else:
                task.cancel()
                await asyncio.wait([task])
            raise
        task.result()

    def _on_detached_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            LOG.error("raftkv asgi: a request failed after it was cancelled", exc_info=error)

    async def _serve(self, client: AsyncClient, id: str, fingerprint: str, exchange: _Exchange) -> None:
        limit = asyncio.create_task(self._limit(id, exchange))
        try:
            await self._decide(client, id, fingerprint, exchange)
            limit.cancel()
            await exchange.finish()
        finally:
            limit.cancel()
            await exchange.cancel()

    async def _limit(self, id: str, exchange: _Exchange) -> None:
        """Cancel the handler if it is still running `cancel_after` seconds after its caller has disconnected.

        `once` releases the idempotency key when the handler has ended.
        """
        if self._cancel_after_s is None:
            return
        await exchange.wait_until_caller_has_gone()
        is_put_off = False
        # Call `cancel_handler` repeatedly. It postpones the cancellation while the handler waits for a thread, and once
        # more after that thread has ended.
        while True:
            await asyncio.sleep(self._cancel_after_s / (2 if is_put_off else 1))
            try:
                is_put_off = not exchange.cancel_handler(id)
            except Exception:
                # `cancel_handler` may fail, because it depends on the internals of asyncio.
                LOG.exception("raftkv asgi: cannot cancel request %r; it keeps its key until it has ended", id)

    async def _decide(self, client: AsyncClient, id: str, fingerprint: str, exchange: _Exchange) -> None:
        send = exchange.send_to_caller
        try:
            response = await self._once(client)(_run)(id, fingerprint, exchange)
        except _NotStored:
            await _release(client, exchange.guard)
        except RaftkvError as error:
            # If a `deadline` block around the request expires after the handler has started, only the wait is
            # interrupted, and the response may still get stored. So treat that `TimeIsUp` as `OutcomeUnknown`.
            is_late = isinstance(error, TimeIsUp) and exchange.guard is not None
            if (problem := _problem_for(OutcomeUnknown(str(error)) if is_late else error, id)) is None:
                raise
            if isinstance(error, (ConditionFailed, LockLost)):
                await _release(client, exchange.guard)
            await problem.response(self._docs_url).send_to(send)
            exchange.discard(perhaps_stored=is_late or isinstance(error, (OutcomeUnknown, Closed)))
        else:
            # `exchange.guard` is set when the handler starts. If it is None, an earlier request with this idempotency
            # key has already done the work.
            if exchange.guard is None:
                await self._replay(response, exchange.sender, send)

    async def _replay(self, response: _Response, sender: retries.Sender, send: Send) -> None:
        differences = [] if response.sender is None else sender.differences(response.sender)
        if sender.is_another(differences, strict=self._strict):
            text = "raftkv asgi: a retry gets 422, as the headers %r differ; if they may, add them to `varying_headers`"
            LOG.warning(text, differences)
            text = "This Idempotency-Key was used with another host, caller or headers."
            return await _Problem(422, "KEY_REUSED", text).response(self._docs_url).send_to(send)
        if differences:
            text = "raftkv asgi: replaying although the headers %r differ; see `strict` and `varying_headers`"
            LOG.warning(text, differences)
        if response.headers is None:
            text = f"The request was done, with status {response.status}, but its response could not be kept."
            response = _Problem(410, "RESPONSE_NOT_KEPT", text).response(self._docs_url)
        return await response.send_to(send, (b"idempotent-replayed", b"true"))

    async def _user_of(self, scope: Scope) -> str | None:
        found = self._user(scope) if self._user else None
        user: object = await found if inspect.isawaitable(found) else found
        # Reject other types, because their `str()` could be the same for all users, or could differ between workers.
        if isinstance(user, bool) or not isinstance(user, str | int | UUID | None):
            raise ConfigError("user", f"must return a str, an int, a UUID or None, not {type(user).__name__}")
        return None if user in (None, "") else str(user)

    def _own_client(self) -> AsyncClient:
        loop = asyncio.get_running_loop()
        if loop not in self._own_clients:
            for other in [other for other in list(self._own_clients) if other.is_closed()]:
                self._own_clients.pop(other, None)
            self._own_clients[loop] = AsyncClient()
        return self._own_clients[loop]

    async def _receive_lifespan(self, receive: Receive) -> Message:
        """Receive a lifespan event. Hold back the shutdown event until the handlers of cancelled requests end.

        The server does not know that these handlers are still running, and they need the resources that the application
        closes at shutdown. Handlers that take longer than `CLOSE_WAIT_S` are cancelled.
        """
        message = await receive()
        loop = asyncio.get_running_loop()
        if message["type"] == "lifespan.shutdown":
            # The server may have just cancelled requests. Yield to the event loop, so that they are added to `_tasks`.
            await asyncio.sleep(0)
            if tasks := [task for task in self._tasks.copy() if task.get_loop() is loop]:
                await asyncio.wait(tasks, timeout=CLOSE_WAIT_S)
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks, timeout=RELEASE_TIMEOUT_S)
        return message

    async def _send_lifespan(self, send: Send, message: Message) -> None:
        is_shutdown = message["type"].startswith("lifespan.shutdown.")
        if is_shutdown and (client := self._own_clients.pop(asyncio.get_running_loop(), None)):
            await client.close()
        await send(message)


@dataclass(frozen=True, slots=True)
class _Response:
    """A complete HTTP response. The class also serves as the codec with which `once` stores responses."""

    status: int
    headers: list[tuple[bytes, bytes]] | None = None
    body: bytes = b""
    sender: dict[str, str] | None = None

    @staticmethod
    def dumps(response: _Response, /) -> bytes:
        pairs = [(name.decode("latin-1"), value.decode("latin-1")) for name, value in response.headers or ()]
        headers = None if response.headers is None else pairs
        sender = {} if response.sender is None else {"sender": response.sender}
        return json.dumps({"status": response.status, "headers": headers, **sender}).encode() + b"\n" + response.body

    @staticmethod
    def loads(data: bytes, /) -> _Response:
        line, _, body = data.partition(b"\n")
        head = json.loads(line)
        headers = head["headers"] and [(a.encode("latin-1"), b.encode("latin-1")) for a, b in head["headers"]]
        return _Response(head["status"], headers, body, head.get("sender"))

    async def send_to(self, send: Send, *more_headers: tuple[bytes, bytes]) -> None:
        headers = [*(self.headers or ()), *more_headers]
        await send({"type": "http.response.start", "status": self.status, "headers": headers})
        await send({"type": "http.response.body", "body": self.body})


class _Problem(Exception):
    """An error response of the middleware itself."""

    def __init__(self, status: int, code: str, detail: str) -> None:
        self.status = status
        self.code = code
        self.detail = detail

    def response(self, docs_url: str) -> _Response:
        fields = {"type": docs_url, "title": HTTPStatus(self.status).phrase, "status": self.status}
        body = json.dumps({**fields, "detail": self.detail, "code": self.code}).encode()
        headers = [(b"content-type", b"application/problem+json"), (b"content-length", b"%d" % len(body))]
        if self.status in (409, 503):
            headers.append((b"retry-after", b"1"))
        return _Response(self.status, headers, body)


class _NotStored(Exception):
    """Raised when a response must not be stored, so that `once` releases the key and drops the handler's writes."""


class _Exchange:
    """One run of the ASGI application for a request, whose response is held back until it has been stored.

    When the application sends the end of its response, its `send` call blocks until `finish` is called.

    Attributes:
        guard: a write condition that holds while this worker owns the idempotency key. None unless the application was
            started.
        keeps_writes: whether the handler has called `keep_writes`.
    """

    def __init__(
        self,
        app: App,
        scope: Scope,
        body: bytes,
        receive: Receive,
        send: Send,
        store: Callable[[int], bool],
        response_bytes_max: int,
        sender: retries.Sender,
    ) -> None:
        self.sender = sender
        extensions = scope.get("extensions") or {}
        if unrecorded := _UNRECORDED_EXTENSIONS.intersection(extensions):
            scope = {**scope, "extensions": {name: extensions[name] for name in extensions.keys() - unrecorded}}
        self._app = app
        self._scope = scope
        self._server_receive = receive
        self._server_send = send
        self._unread_body: bytes | None = body
        self._store = store
        self._bytes_max = response_bytes_max
        self.guard: Guard | None = None
        self.keeps_writes = False
        self._task: asyncio.Task[None] | None = None
        self._canceller = Canceller()
        self._start: Message = {}
        self._chunks = bytearray()
        self._has_more = True
        # This event is set when the application is blocked in `send`, or has ended.
        self._is_held = asyncio.Event()
        self._is_decided = asyncio.Event()
        self._is_waiting = False
        self._is_discarded = False
        self._is_rejected = False
        # True if `cancel_handler` has interrupted the application, and its response may be a result of that
        # interruption. Such a response is neither stored nor sent.
        self._is_aborted = False
        self._is_detached = False
        # This event is set when the caller has disconnected, or the server has cancelled the request.
        self._is_caller_gone = asyncio.Event()

    async def run(self) -> _Response:
        """Start the application, wait for its response, and return the response in the form in which it is stored."""
        self.guard = current_attempt().guard()
        self._task = asyncio.create_task(self._call_app())
        self._task.add_done_callback(lambda _: self._is_held.set())
        await self._is_held.wait()
        while not self._is_waiting and self._canceller.survivors():  # noqa: ASYNC110
            await asyncio.sleep(SURVIVOR_POLL_S)
        if not self._is_waiting:
            raise _NotStored
        status = int(self._start["status"])
        if not self._store(status):
            self._drop_writes(status, "the response is not stored; see `store`")
            raise _NotStored
        if status >= 400 and not self.keeps_writes:
            self._drop_writes(status, "the handler has not called keep_writes()")
        # Do not store Set-Cookie headers. A cookie is often a credential, which must not be kept in the cluster.
        headers = [(name, value) for name, value in self._start["headers"] if name.lower() != b"set-cookie"]
        response = _Response(status, headers, bytes(self._chunks))
        stored = replace(response, sender=self.sender.digests)
        fits = len(_Response.dumps(response)) <= self._bytes_max and len(_Response.dumps(stored)) <= RESPONSE_BYTES_MAX
        return stored if fits and not self._has_more else _Response(status, sender=self.sender.digests)

    def _drop_writes(self, status: int, reason: str) -> None:
        attempt = current_attempt()
        if count := attempt.discard_writes():
            text = "raftkv asgi: dropping %d write(s) of request %r, because its status is %d and %s"
            LOG.warning(text, count, attempt.id, status, reason)

    def detach(self) -> bool:
        """Stop sending messages to the server, which has cancelled the request.

        Return True if the application has started and its response may still have to be stored.
        """
        self._is_detached = True
        self._is_caller_gone.set()
        return self._task is not None and not self._is_decided.is_set()

    async def wait_until_caller_has_gone(self) -> None:
        """Wait until the caller has disconnected, or the server has cancelled the request.

        This calls `receive`, because most servers do not cancel the request, and report a disconnect only through
        `receive`.
        """
        listener = asyncio.create_task(self._listen())
        try:
            await self._is_caller_gone.wait()
        finally:
            listener.cancel()

    async def _listen(self) -> None:
        # Ignore errors from `receive`. The application gets such an error if it calls `receive` itself.
        with contextlib.suppress(Exception):
            if (await self._server_receive())["type"] == "http.disconnect":
                self._is_caller_gone.set()

    def cancel_handler(self, id: str) -> bool:
        """Cancel the application and log an error, unless the application has already responded.

        Return False if the cancellation must be postponed, because the request is waiting for a thread.
        """
        if self._task is None or self._is_waiting or (self._task.done() and not self._canceller.survivors()):
            return True
        if not self._canceller.cancel(self._task):
            LOG.error("raftkv asgi: not cancelling request %r yet; it keeps its key while it waits for a thread", id)
            return False
        if self._task.done():
            text = "raftkv asgi: the cancelled request %r keeps its key until these have ended: %r"
            LOG.error(text, id, self._canceller.survivors())
        else:
            text = "raftkv asgi: cancelling request %r, whose caller has gone; it keeps its key until it has ended"
            LOG.error(text, id)
        # If the application learns of the disconnect in the middle of its response, it may end the stream early. Do not
        # store that response, although it can look complete.
        if self._start and self._canceller.has_disconnected:
            self._is_aborted = True
        return True

    async def send_to_caller(self, message: Message) -> None:
        if not self._is_detached:
            await self._server_send(message)

    def discard(self, *, perhaps_stored: bool) -> None:
        """Drop the application's response instead of sending it to the caller.

        Unless `perhaps_stored` is true, the application's `send` call also raises, so that its background tasks do not
        run.
        """
        self._is_discarded = True
        self._is_rejected = not perhaps_stored

    async def finish(self) -> None:
        """Unblock the application's `send` call, wait for the application to end, and re-raise its exception."""
        self._is_decided.set()
        self._canceller.release_listeners()
        # Do not wait for the rest of a streamed response if the server has cancelled the request, because nobody would
        # read it.
        if self._is_detached and self._is_waiting and self._has_more:
            return
        try:
            if self._task is not None:
                await self._task
        except Exception:
            # If `send` raised because the response was not stored, ignore any exception. Frameworks wrap the error from
            # `send` in their own exception types.
            if not self._is_rejected:
                raise

    async def cancel(self) -> None:
        self._canceller.close()
        if self._task is not None and self._task.cancel():
            await asyncio.wait([self._task])

    async def _call_app(self) -> None:
        _current_exchange.set(self)
        with self._canceller.scope():
            await self._app(self._scope, self._receive, self._send)

    async def _receive(self) -> Message:
        if self._unread_body is not None:
            body, self._unread_body = self._unread_body, None
            return {"type": "http.request", "body": body, "more_body": False}
        # Hide a disconnect from the application for now, because frameworks cancel the handler when they see one. The
        # handler must finish, as the caller is about to retry.
        await self._canceller.hold_listener()
        self._raise_if_rejected()
        return {"type": "http.disconnect"} if self._is_caller_gone.is_set() else await self._server_receive()

    async def _send(self, message: Message) -> None:
        if self._is_decided.is_set() or message["type"] not in ("http.response.start", "http.response.body"):
            return await self._forward(message)
        if self._canceller.has_interrupted and (status := message.get("status", self._start.get("status"))):
            self._is_aborted |= not self._store(int(status)) or (self._canceller.has_disconnected and status >= 400)
        # Drop the messages of an aborted response without blocking, because the idempotency key is released only once
        # the application has ended.
        if self._is_aborted:
            return await asyncio.sleep(0)
        if message["type"] == "http.response.start":
            self._start = {**message, "headers": list(message.get("headers", ()))}
            if not retries.header(self._start, b"content-type").lower().startswith(b"text/event-stream"):
                return None
        else:
            self._chunks += message.get("body", b"")
            self._has_more = message.get("more_body", False)
            if self._has_more and len(self._chunks) <= self._bytes_max:
                return None
        self._is_waiting = True
        self._is_held.set()
        await self._is_decided.wait()
        await self._forward(self._start)
        await self._forward({"type": "http.response.body", "body": bytes(self._chunks), "more_body": self._has_more})
        return None

    async def _forward(self, message: Message) -> None:
        self._raise_if_rejected()
        if not self._is_discarded:
            await self.send_to_caller(message)

    def _raise_if_rejected(self) -> None:
        if self._is_rejected:
            raise ConnectionAbortedError("the response was not stored, and the caller got an error instead")


async def _run(id: str, fingerprint: str, exchange: _Exchange) -> _Response:
    return await exchange.run()


async def _release(client: AsyncClient, guard: Guard | None) -> None:
    """Release the idempotency key immediately.

    `once` releases it only in the background, so a quick retry or a redirected request would otherwise get 409.
    """
    if guard is not None:
        with contextlib.suppress(RaftkvError):
            await client.with_options(namespace="").delete(guard.key, guards=[guard], timeout=RELEASE_TIMEOUT_S)


def _problem_for(error: RaftkvError, id: str) -> _Problem | None:
    """Return the response for an error of `once`, or None if retrying cannot help, as with a wrong password."""
    if isinstance(error, LockTimeout):
        return _Problem(409, "IN_PROGRESS", "A request with this Idempotency-Key is still running. Retry later.")
    if error.code == "ID_REUSED":
        return _Problem(422, "KEY_REUSED", "This Idempotency-Key was used for another request or other credentials.")
    if error.code == "CONDITION_FAILED":
        return _Problem(409, "CONFLICT", "The data changed while the request ran. Retry with the same Idempotency-Key.")
    if isinstance(error, (Unavailable, OutcomeUnknown, ConditionFailed, LockLost, QuotaExceeded, Closed)):
        LOG.warning("raftkv asgi: request %r gets 503: %r", id, error)
        return _Problem(503, "UNAVAILABLE", "The request could not be recorded. Retry with the same Idempotency-Key.")
    return None


def _check_size(field: str, size: object, maximum: int) -> None:
    if not isinstance(size, int) or not 0 <= size <= maximum:
        raise ConfigError(field, f"{size!r} is not a whole number from 0 to {maximum:,}")


def _parse_key(values: list[bytes]) -> str:
    if not values:
        raise _Problem(400, "KEY_MISSING", "This request needs an Idempotency-Key header.")
    if len(values) == 1 and (match := _KEY.fullmatch(values[0].strip(b" \t"))):
        key = match["bare"] or re.sub(rb"\\(.)", rb"\1", match["quoted"] or b"")
        if 1 <= len(key) <= KEY_LENGTH_MAX:
            return key.decode()
    text = f"Idempotency-Key must be one string of 1 to {KEY_LENGTH_MAX} printable ASCII characters, such as a UUID."
    raise _Problem(400, "KEY_MALFORMED", text)


async def _read_body(receive: Receive, bytes_max: int) -> bytes | None:
    """Return the request's body, or None if the caller has disconnected."""
    body = bytearray()
    while (message := await receive())["type"] == "http.request":
        body += message.get("body", b"")
        if len(body) > bytes_max:
            text = f"The body of a request with an Idempotency-Key is limited to {bytes_max:,} bytes."
            raise _Problem(413, "BODY_TOO_LARGE", text)
        if not message.get("more_body"):
            return bytes(body)
    return None
