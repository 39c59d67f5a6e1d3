"""`once`: run a function once for each request id, and give every repetition the stored answer.

    @once(client, key="request_id")
    async def charge(request_id: str, cents: int) -> dict[str, int]: ...

One transaction finds the answer at `<name>/.once/answers/<id>`, or makes this worker the id's owner. A second one
stores the answer together with the function's writes, if this worker still is the owner.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import hashlib
import inspect
import json
import sys
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextvars import ContextVar
from pathlib import Path
from typing import Any, Final, ParamSpec, TypeAlias, TypeVar, cast

from raftkv.client import AsyncClient, ConditionFailed, ConfigError, InvalidRequest, LockTimeout
from raftkv.client.coordination.lease import check_ttl
from raftkv.client.keys import Text
from raftkv.client.options import check_seconds
from raftkv.recipes.attempt import Attempt
from raftkv.recipes.codec import Codec, encode
from raftkv.recipes.mixups import check_client
from raftkv.recipes.names import id_text, prefix_of
from raftkv.recipes.ownership import Ownership, try_to_own
from raftkv.recipes.shared_leases import Expiry, in_background
from raftkv.recipes.waiting import time_limit

P = ParamSpec("P")
R = TypeVar("R")
Selector: TypeAlias = str | Callable[..., object]
"""The name of one of the function's parameters, or a function that takes the same arguments."""

KEEP_DEFAULT_S: Final = 86_400.0
_current: Final[ContextVar[Attempt]] = ContextVar("raftkv attempt")


def once(
    client: AsyncClient,
    *,
    key: Selector,
    name: Text | None = None,
    fingerprint: Selector | None = None,
    keep: float | None = KEEP_DEFAULT_S,
    ttl: float = 10.0,
    timeout: float | None = None,
    codec: Codec = json,
) -> Callable[[Callable[P, Awaitable[R]]], Callable[P, Coroutine[Any, Any, R]]]:
    """Decorate an async function, so that it runs once for each request id, in whichever process.

    If the function raises or its worker dies, nothing is stored, and the next call with this id runs it again.

    Args:
        key: where the request id is: the name of a parameter, or a function of the same arguments.
        name: functions with the same name share their answers. The default is the function's module and name.
        fingerprint: as `key`, for data that must be equal in all calls with one id. JSON must be able to encode it.
        keep: seconds for which an answer is stored; None is for ever.
        ttl: seconds after which the ids of a dead worker are free again.
        timeout: seconds to wait for another call with this id; None waits for ever. It does not limit the function.
        codec: encodes the answer. Every caller gets the decoded answer, the first one too.

    The decorated function raises:
        LockTimeout: another call with this id did not end in time.
        LockLost: this worker lost the id while the function ran, and its result was refused.
        ConditionFailed: a condition of `Attempt.require` did not hold (code CONDITION_FAILED), or the id was used
            with another fingerprint (code ID_REUSED).
        InvalidRequest: the function has run, but its answer cannot be encoded (code ANSWER_NOT_STORED).
        Unavailable, OutcomeUnknown: the cluster did not answer. Call again with the same id.
    """
    check_client(client, AsyncClient)

    def decorate(function: Callable[P, Awaitable[R]]) -> Callable[P, Coroutine[Any, Any, R]]:
        if not any(map(inspect.iscoroutinefunction, (function, inspect.unwrap(function)))):
            raise ConfigError("function", "this `once` takes an async function; else use raftkv.recipes.blocking")
        answers = Answers(client, function, key, name, fingerprint, keep, ttl, timeout, codec)

        @functools.wraps(function)
        async def call(*args: P.args, **kwargs: P.kwargs) -> R:
            request = Request(answers, args, kwargs)
            try:
                record = await request.begin()
                if record is None:
                    with request.running():
                        record = request.encode(await function(*args, **kwargs))
                    await request.store(record)
            finally:
                request.end()
            return cast("R", request.decode(record))

        return call

    return decorate


def current_attempt() -> Attempt:
    """The attempt of the `once` function that is running. Raises ConfigError outside of such a function."""
    try:
        return _current.get()
    except LookupError:
        raise ConfigError("attempt", "current_attempt() works only inside a function with @once") from None


class Answers:
    """Where and how the answers of one function are stored. The arguments are those of `once`."""

    def __init__(
        self,
        client: AsyncClient,
        function: Callable[..., object],
        key: Selector,
        name: Text | None,
        fingerprint: Selector | None,
        keep_s: float | None,
        ttl_s: float,
        timeout_s: float | None,
        codec: Codec,
    ) -> None:
        check_ttl(ttl_s)
        if timeout_s is not None:
            check_seconds("timeout", timeout_s)
        self.client = client
        self.prefix = prefix_of(_default_name(function) if name is None else name, "once")
        self.id_of = _as_function(key, function, "key")
        self.fingerprint_of = None if fingerprint is None else _as_function(fingerprint, function, "fingerprint")
        self.expiry = Expiry(client, keep_s)
        self.ttl_s = ttl_s
        self.timeout_s = timeout_s
        self.codec = codec


class Request:
    """One call of a decorated function. Its *record* is a line of JSON, followed by the encoded answer."""

    _ownership: Ownership  # this and `_attempt` are set when `begin` returns None
    _attempt: Attempt

    def __init__(self, answers: Answers, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self._answers = answers
        self._id = id_text(answers.id_of(*args, **kwargs), "key")
        self._must_release = False
        self._fingerprint = ""
        if answers.fingerprint_of is not None:
            data = json.dumps(answers.fingerprint_of(*args, **kwargs), sort_keys=True)
            self._fingerprint = hashlib.sha256(data.encode()).hexdigest()[:32]

    async def begin(self) -> bytes | None:
        """The stored record, or None if this call has to run the function. Waits while another call runs it."""
        answers, id = self._answers, self._id.encode()
        owner_key, record_key = answers.prefix + b"owners/" + id, answers.prefix + b"answers/" + id
        async with time_limit(answers.timeout_s, LockTimeout, f"request {self._id!r} got no answer", "LOCK_TIMEOUT"):
            while True:
                found = await try_to_own(answers.client, owner_key, record_key, answers.ttl_s, only_new=True)
                if isinstance(found, Ownership):
                    self._ownership, self._attempt = found, Attempt(self._id, found.guard)
                    self._must_release = True
                    return None
                if found.record is not None:
                    return found.record.value
                await found.wait(answers.client)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """In the block, `current_attempt` returns this call's attempt."""
        token = _current.set(self._attempt)
        try:
            yield
        finally:
            _current.reset(token)

    def encode(self, answer: object) -> bytes:
        """The record for the function's answer."""
        header, body = {"token": self._ownership.token, "fingerprint": self._fingerprint}, b""
        try:
            body = encode(self._answers.codec, answer, "answer")
        except Exception as error:  # noqa: BLE001 - the function has run, and must not run again for each repetition
            header["error"] = str(error)[:500]
        return json.dumps(header).encode() + b"\n" + body

    def decode(self, record: bytes) -> object:
        """The answer in `record`."""
        line, _, body = record.partition(b"\n")
        header = json.loads(line)
        if self._fingerprint and header["fingerprint"] not in ("", self._fingerprint):
            raise ConditionFailed(f"the id {self._id!r} was used for another request", code="ID_REUSED")
        if "error" in header:
            text = f"request {self._id!r} is done, but `codec` could not store its answer: {header['error']}"
            raise InvalidRequest(text, code="ANSWER_NOT_STORED")
        return self._answers.codec.loads(body)

    async def store(self, record: bytes) -> None:
        """Commit the record and the function's writes. The work is done, so this goes on if the caller is cancelled."""
        self._must_release = False
        await asyncio.shield(in_background(self._store(record)))

    async def _store(self, record: bytes) -> None:
        attempt, expiry = self._attempt, self._answers.expiry
        try:
            if not await self._ownership.write(record, attempt._ops, attempt._conditions, release=True, expiry=expiry):
                text = f"a condition that request {self._id!r} requires does not hold: nothing was written"
                raise ConditionFailed(text, code="CONDITION_FAILED")
        finally:
            self._release()

    def end(self) -> None:
        """Free the id if this call owns it and has no answer."""
        if self._must_release:
            self._release()

    def _release(self) -> None:
        self._attempt._end()
        self._ownership.abandon()


def _default_name(function: Callable[..., object]) -> str:
    if not hasattr(function, "__qualname__"):
        raise ConfigError("name", f"{function!r} has no name of its own, so `once` needs one")
    module = function.__module__
    if module in ("__main__", "__mp_main__"):  # a script shares its answers with processes that import it
        main = sys.modules[module]
        module = main.__spec__.name if main.__spec__ else Path(getattr(main, "__file__", "main")).stem
    return f"{module}.{function.__qualname__}"


def _as_function(selector: Selector, function: Callable[..., object], parameter: str) -> Callable[..., object]:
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
