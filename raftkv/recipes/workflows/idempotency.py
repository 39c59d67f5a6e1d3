"""`once`: run a function once per request id. A retry gets the stored return value, called the *answer*.

    @once(client, key="request_id")
    async def charge(request_id: str, cents: int) -> dict[str, int]: ...

A *worker* is a process that calls the function, and an *attempt* is one run of the function. The function can buffer
writes with `current_attempt().write`. It can also make the commit of those writes depend on conditions
(`Attempt.require`) or on a lock (`Attempt.hold`).

A first transaction either finds the answer at `<name>/.once/answers/<id>`, or *claims* the id: this worker then owns
the id under a lease, and other calls with that id wait. After the function has run, a second transaction stores the
answer and the function's buffered writes. That transaction fails if the lease has expired, and another worker has
claimed the id since.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import hashlib
import inspect
import json
import logging
import sys
import warnings
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextvars import ContextVar
from pathlib import Path
from typing import Any, Final, Literal, ParamSpec, TypeAlias, TypeVar, cast

from raftkv.client import (
    AsyncClient,
    ConditionFailed,
    ConfigError,
    DeadlineExceeded,
    Duration,
    InvalidRequest,
    Json,
    LockTimeout,
    Text,
)
from raftkv.client.for_recipes import TimeIsUp, cancel_on_caller_deadline, check_seconds, check_ttl, to_plain
from raftkv.common.context_variables import own_variable
from raftkv.common.shield import shield
from raftkv.recipes.support.codec import Codec, check_decodable, encode
from raftkv.recipes.support.names import id_as_text, recipe_key_prefix
from raftkv.recipes.support.ownership import Ownership, try_to_own
from raftkv.recipes.support.shared_leases import RetentionLeases, in_background
from raftkv.recipes.support.sync_async_checks import check_client, check_runs_when_called
from raftkv.recipes.support.timed_wait import TimedWait, within
from raftkv.recipes.support.waiting import Deadline
from raftkv.recipes.workflows.answers import annotated_codec, warn_of_unfit_codec
from raftkv.recipes.workflows.arguments import Arguments, Closure, bind
from raftkv.recipes.workflows.attempt import Attempt

P = ParamSpec("P")
R = TypeVar("R")
Selector: TypeAlias = str | Callable[..., object]
"""Selects data from a call of the decorated function: a parameter name, or a callable that gets the same arguments."""

KEEP_DEFAULT_S: Final = 86_400.0
LOG: Final = logging.getLogger("raftkv")
# The `once` calls that enclose the running code, outermost first.
_enclosing_requests: Final[ContextVar[tuple[Request, ...]]] = own_variable("raftkv once requests", default=())
# For each default `name`, the ids of the objects that the first function under that name has captured.
# `_warn_if_name_is_shared` compares later functions with them. The outer key is `client.root`.
_captured_objects: Final = weakref.WeakKeyDictionary[AsyncClient, dict[bytes, set[int]]]()


def once(
    client: AsyncClient,
    *,
    key: Selector,
    name: Text | None = None,
    fingerprint: Selector | Literal[False] | None = None,
    keep: Duration | None = KEEP_DEFAULT_S,
    ttl: Duration = 10.0,
    timeout: Duration | None = None,
    codec: Codec = json,
    wait_until_stored: bool = True,
) -> Callable[[Callable[P, Awaitable[R]]], Callable[P, Coroutine[Any, Any, R]]]:
    """Decorate an async function so that it runs once per request id, across all processes.

    If the function raises or its worker dies, nothing is stored. The next call with this id runs the function again.

    Unlike a lock around the function, `once` prevents a slow worker from overwriting the result of its successor. A
    worker that was paused for longer than `ttl` gets LockLost if another call with the id is running or has finished,
    or if `keep` has passed. Otherwise, its result and writes are still stored.

    If the function blocks the event loop, another thread renews the worker's lease. Saga steps and claims on queue
    items have the same protection, but plain locks do not.

    Args:
        key: selects the request id. Either a parameter name, or a callable that receives the call's arguments. An id is
            a `str`, `int` or `UUID` of 1 to 1,024 bytes.
        name: functions with the same name share their stored return values (*answers*). The default is the function's
            module and name. The answers are stored in keys under `<name>/.once/`, so choose a name that is not a prefix
            of your own keys. Closures from one factory have the same default name, so under that name, the plain data
            that a closure has captured must also be equal in all calls with the same id.
        fingerprint: what must be equal in all calls with the same id. By default, if `key` is a parameter name, that is
            every argument of plain data that both calls have. Objects such as connections and `self` are ignored. To
            compare something else, select it like `key`. It must be something that `raftkv.Json` can store. False
            compares nothing, not even captured data.
        keep: seconds to keep an answer, or up to 10% longer; None keeps it forever.
        ttl: the time to live of the worker's lease, in seconds. After that time, a dead worker's ids are released.
        timeout: seconds to wait for another call with this id. None waits forever, and 0 does not wait. This does not
            limit how long the function may run.
        codec: encodes the answer. Every caller, even the first, gets the answer after it has been encoded and decoded.
            By default, an answer that `json` cannot encode, such as a dataclass, is encoded with
            `Json(<the function's return annotation>)`. If the annotation names a class that cannot be stored, a
            `RuntimeWarning` is issued before the function runs. Without an annotation, callers get such an answer as
            plain JSON, with a `RuntimeWarning`.
        wait_until_stored: if False, the answer is returned while it is being stored, which saves a round trip. If the
            worker then dies before the write commits, a retry runs the function again and may get a different answer.
            The call still waits for the write if the function used `Attempt.write`, `require` or `hold`. It also waits
            if the renewal of this worker's lease is overdue. Retries wait for the write, and so does closing the
            client, for up to `ttl`. A write that fails is logged as a warning. The answer is also lost if the process
            exits without closing the client, if its lease expires, or if the cluster rejects the write.

    The decorated function raises:
        ConfigError: the function called itself with the same id, which would deadlock. Or its return annotation names a
            pydantic model with a secret. In that case, the error is raised before the function runs, and if possible
            already when the function is decorated.
        LockTimeout: another call with this id did not finish in time.
        LockLost: another worker claimed the id while the function ran, so this worker's result was rejected.
        ConditionFailed: a condition of `Attempt.require` did not hold (code CONDITION_FAILED), or the id was used
            for a different request (code ID_REUSED).
        InvalidRequest: the function has run, but its answer cannot be encoded (code ANSWER_NOT_STORED).
        Unavailable, OutcomeUnknown: the cluster did not respond. Call again with the same id.
    """
    check_client(client, AsyncClient)

    def decorate(function: Callable[P, Awaitable[R]]) -> Callable[P, Coroutine[Any, Any, R]]:
        check_runs_when_called("function", function)
        if not any(map(inspect.iscoroutinefunction, (function, inspect.unwrap(function)))):
            raise ConfigError("function", "must be async; for a synchronous function, use raftkv.recipes.blocking.once")
        config = OnceConfig(client, function, key, name, fingerprint, keep, ttl, timeout, codec)

        @functools.wraps(function)
        async def call(*args: P.args, **kwargs: P.kwargs) -> R:
            request = Request(config, args, kwargs)
            try:
                record = await request.begin()
                if record is None:
                    with request.running():
                        answer = await function(*args, **kwargs)
                    record = request.encode(answer)
                    await request.store(record, wait=wait_until_stored)
            finally:
                request.end()
            return cast("R", request.decode(record))

        return call

    return decorate


def current_attempt() -> Attempt:
    """Return the attempt of the `once` function that is running. Raise ConfigError outside of such a function."""
    requests = _enclosing_requests.get()
    if not requests:
        raise ConfigError("attempt", "current_attempt() works only inside a function decorated with @once")
    return requests[-1]._attempt


class OnceConfig:
    """The configuration of one decorated function. See `once` for the arguments."""

    def __init__(
        self,
        client: AsyncClient,
        function: Callable[..., object],
        key: Selector,
        name: Text | None,
        fingerprint: Selector | Literal[False] | None,
        keep_s: Duration | None,
        ttl_s: Duration,
        timeout_s: Duration | None,
        codec: Codec,
    ) -> None:
        ttl_s = check_ttl(ttl_s)
        if timeout_s is not None:
            timeout_s = check_seconds("timeout", timeout_s, allow_zero=True)
        self.client = client
        self.name = _default_name(function) if name is None else name
        self.prefix = recipe_key_prefix(self.name, kind="once")
        self.id_of = _as_function(key, function, "key")
        self.fingerprint_of = None
        if fingerprint is not None and fingerprint is not False:
            self.fingerprint_of = _as_function(fingerprint, function, "fingerprint")
        # This function returns the arguments to compare. It is None if they are not compared.
        self.bind = None
        if fingerprint is None and isinstance(key, str):
            self.bind = functools.partial(bind, inspect.signature(function), key)
        compares_closure = name is None and fingerprint is not False
        self.closure = Closure(function if compares_closure else None)
        if compares_closure:
            _warn_if_name_is_shared(client, self.prefix, function.__qualname__, self.closure)
        # These leases make the stored answers expire.
        self.retention_leases = RetentionLeases(client, keep_s)
        self.ttl_s = ttl_s
        self.timeout_s = timeout_s
        self.codec = codec
        self._function = function
        if codec is json:
            # This call only checks the return annotation, so that a problem is reported when the function is decorated.
            annotated_codec(function)
        elif isinstance(codec, Json):
            try:
                # A NameError means that the codec's type refers to a class that is defined later.
                with contextlib.suppress(NameError):
                    check_decodable(codec)
            except TypeError as error:
                warn_of_unfit_codec(str(error))

    @functools.cached_property
    def typed_codec(self) -> Json[Any] | None:
        """The codec for return values that `json` cannot encode, derived from the function's return annotation.

        It is computed on first use, because the annotated class may be defined after the function.
        """
        return annotated_codec(self._function) if self.codec is json else None


class Request:
    """One call of a decorated function. Its stored *record* is a JSON header line followed by the encoded answer."""

    # `_ownership` and `_attempt` are set when `begin` claims the id.
    _ownership: Ownership
    _attempt: Attempt
    # The endpoints, the key prefix and the request id.
    _identity: tuple[tuple[str, ...], bytes, str]
    # True while the decorated function runs.
    _is_running: bool = False

    def __init__(self, config: OnceConfig, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self._config = config
        self._typed_codec = config.typed_codec
        self._id = id_as_text(config.id_of(*args, **kwargs), parameter="key")
        self._identity = (config.client.endpoints, config.client.namespace + config.prefix, self._id)
        if any(outer._is_running and outer._identity == self._identity for outer in _enclosing_requests.get()):
            raise ConfigError("key", f"request {self._id!r} called itself with the same id, which would deadlock")
        # True from the moment at which `begin` claims the request id until `store` takes over releasing that id.
        self._must_release = False
        self._fingerprint = ""
        if config.fingerprint_of is not None:
            data = json.dumps(config.fingerprint_of(*args, **kwargs), sort_keys=True, default=to_plain)
            self._fingerprint = hashlib.sha256(data.encode()).hexdigest()[:32]
        values, defaults = config.bind(args, kwargs) if config.bind else ({}, set())
        self._arguments = Arguments(config.prefix + self._id.encode(), values, defaults, config.closure.digests())

    @cancel_on_caller_deadline
    async def begin(self) -> bytes | None:
        """Return the stored record, or claim the id and return None. Wait while another call owns the id."""
        config = self._config
        id = self._id.encode()
        owner_key = config.prefix + b"owners/" + id
        record_key = config.prefix + b"answers/" + id
        has_waited = False
        subject = f"request {self._id!r}"
        text = f"{subject} did not finish{within(config.timeout_s)}"
        wait = TimedWait(
            config.client,
            Deadline(config.timeout_s),
            subject=subject,
            text=text,
            code="LOCK_TIMEOUT",
            error_class=LockTimeout,
        )
        try:
            async with wait.limit(check_key=owner_key):
                while True:
                    # Claiming the request id succeeds only if no worker owns it and no answer is stored for it.
                    claim = await try_to_own(config.client, owner_key, record_key, config.ttl_s, only_if_new=True)
                    if isinstance(claim, Ownership):
                        self._start_attempt(claim)
                        return None
                    if claim.record is not None:
                        # Another call with this id has already finished.
                        return claim.record.value
                    has_waited = True
                    wait.contact.note_answer()
                    if config.timeout_s == 0:
                        raise LockTimeout(f"request {self._id!r} is running in another call", code="LOCK_TIMEOUT")
                    await claim.wait_for_release(config.client)
        except LockTimeout:
            if has_waited:
                raise
            text = f"request {self._id!r} did not start within {config.timeout_s:g} s: the cluster did not answer"
            raise DeadlineExceeded(text, code="NO_ANSWER") from None

    def _start_attempt(self, ownership: Ownership) -> None:
        # A write with `ownership.guard` takes effect only while this worker owns the id.
        self._ownership, self._attempt = ownership, Attempt(self._id, ownership.guard, scope=self._identity[1])
        self._must_release = True

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Make `current_attempt` return this call's attempt during the block."""
        outer_requests = [outer for outer in _enclosing_requests.get() if outer._is_running]
        token = _enclosing_requests.set((*outer_requests, self))
        self._is_running = True
        try:
            with self._config.closure.running():
                yield
        finally:
            self._is_running = False
            _enclosing_requests.reset(token)

    def encode(self, answer: object) -> bytes:
        """Return the bytes to store for the function's return value: a JSON header line and the encoded value."""
        # The random token lets this worker recognize its own record if the response to the write is lost.
        header: dict[str, object] = {"token": self._ownership.token, "fingerprint": self._fingerprint}
        header |= self._arguments.header(self._config.closure.variables)
        body = b""
        try:
            try:
                body = encode(self._config.codec, answer, label="answer")
            except TypeError:
                if self._config.codec is not json:
                    raise
                body = encode(self._typed_codec or Json(), answer, label="answer")
                header["type"] = type(answer).__name__
        except Exception as error:  # noqa: BLE001
            # Store the encoding error. Otherwise every retry would run the function again.
            header["error"] = str(error)[:500]
        return json.dumps(header).encode() + b"\n" + body

    def decode(self, record: bytes) -> object:
        """Return the function's return value, decoded from the stored `record`."""
        line, _, body = record.partition(b"\n")
        header = json.loads(line)
        self._check_same_request(header)
        if "error" in header:
            text = f"request {self._id!r} is done, but `codec` could not store its answer: {header['error']}"
            raise InvalidRequest(text, code="ANSWER_NOT_STORED")
        if "type" in header and self._config.codec is json:
            if self._typed_codec is not None:
                return self._typed_codec.loads(body)
            text = f"raftkv once: a {header['type']} is returned as plain JSON; annotate the function's return type"
            warnings.warn(text, RuntimeWarning, stacklevel=3)
        return self._config.codec.loads(body)

    def _check_same_request(self, header: dict[str, Any]) -> None:
        """Raise ConditionFailed if the record with this `header` was stored for a different request."""
        if self._fingerprint and header["fingerprint"] not in ("", self._fingerprint):
            reason = "whose fingerprint differs"
        elif names := self._arguments.differing_arguments(header):
            reason = (
                f"which differs in {', '.join(names)}. If a retry may differ in that way, pass `fingerprint` to once()"
            )
        elif names := self._arguments.differing_captures(header):
            reason = (
                f"whose function had captured another value of {', '.join(names)}. Give each such function its own "
                f"`name`, or pass name={self._config.name!r} to once() if they are meant to share their answers"
            )
        else:
            return
        raise ConditionFailed(f"the id {self._id!r} was already used for another request, {reason}", code="ID_REUSED")

    async def store(self, record: bytes, *, wait: bool) -> None:
        """Commit the record and the function's writes. The commit continues even if the caller is cancelled.

        `wait` is the `wait_until_stored` argument of `once`.
        """
        self._must_release = False
        store_task = in_background(self._store(record))
        # If the task is cancelled before it starts, `_store` never runs, so this callback has to release the id.
        store_task.add_done_callback(lambda _: self._release() if store_task.cancelled() else None)
        # Even with `wait=False`, wait if the function has buffered writes (`_queued_ops`) or used `Attempt.require` or
        # `hold` (`_conditions`), or if the renewal of the worker's lease is overdue.
        if wait or self._attempt._queued_ops or self._attempt._conditions or not self._ownership.recently_renewed:
            try:
                await _wait_for(store_task)
            except TimeIsUp, asyncio.CancelledError:
                self._detach(store_task)
                raise
        else:
            self._detach(store_task)

    def _detach(self, store_task: asyncio.Task[None]) -> None:
        """Let `store_task` finish in the background. Make `client.close` wait for the task, and log any failure."""

        def log_failure(_: object) -> None:
            reason = "the write was cancelled" if store_task.cancelled() else store_task.exception()
            if reason is not None:
                LOG.warning("raftkv once: request %r may run again, as storing its answer failed: %s", self._id, reason)

        store_task.add_done_callback(log_failure)
        self._config.client.delay_close(store_task, self._config.ttl_s)

    async def _store(self, record: bytes) -> None:
        retention_leases = self._config.retention_leases
        write = functools.partial(
            self._ownership.write, record, release=True, retention_leases=retention_leases, even_if_expired=True
        )
        try:
            if not await self._attempt._commit(write):
                text = f"request {self._id!r} requires a condition that is not met, so nothing was written"
                raise ConditionFailed(text, code="CONDITION_FAILED")
        finally:
            self._release()

    def end(self) -> None:
        """Release the id if this call claimed it but never reached `store`."""
        if self._must_release:
            self._release()

    async def end_and_wait(self) -> None:
        """Release the request id that this call has claimed, and wait until the release has finished."""
        if (release := self._release()) is not None:
            await asyncio.wait([release])

    def _release(self) -> asyncio.Task[None] | None:
        self._attempt._close_and_release_locks()
        return self._ownership.release_in_background()


@cancel_on_caller_deadline
async def _wait_for(task: asyncio.Task[None]) -> None:
    await shield(task)


def _default_name(function: Callable[..., object]) -> str:
    if not hasattr(function, "__qualname__"):
        raise ConfigError("name", f"{function!r} has no name; pass `name` to once()")
    module = function.__module__
    # Use the same name whether the file is run or imported.
    if module in ("__main__", "__mp_main__"):
        main = sys.modules[module]
        module = main.__spec__.name if main.__spec__ else Path(getattr(main, "__file__", "main")).stem
    return f"{module}.{function.__qualname__}"


def _warn_if_name_is_shared(client: AsyncClient, prefix: bytes, name: str, closure: Closure) -> None:
    """Warn if an earlier function had the same default name, but has captured other objects.

    This happens when a factory creates several functions. Objects are not compared, so their calls may look the same.
    """
    first = _captured_objects.setdefault(client.root, {}).setdefault(client.namespace + prefix, closure.object_ids)
    if first != closure.object_ids:
        text = f"raftkv once: several functions are named {name} and share their answers; pass `name`"
        warnings.warn(text, RuntimeWarning, stacklevel=4)


def _as_function(selector: Selector, function: Callable[..., object], parameter: str) -> Callable[..., object]:
    """Return `selector` as a callable. `parameter` is the selector's name in error messages."""
    if callable(selector):
        return selector
    signature = inspect.signature(function)
    if selector not in signature.parameters:
        raise ConfigError(parameter, f"{selector!r} is not one of the parameters ({', '.join(signature.parameters)})")

    def select(*args: object, **kwargs: object) -> object:
        bound = signature.bind(*args, **kwargs)
        bound.apply_defaults()
        return bound.arguments[selector]

    return select
