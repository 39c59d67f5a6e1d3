"""`once` for threads. The function runs in its caller's thread."""

from __future__ import annotations

import functools
import inspect
import json
from collections.abc import Callable
from typing import ParamSpec, TypeVar, cast

from raftkv.client import Client, ConfigError
from raftkv.client.keys import Text
from raftkv.recipes.codec import Codec
from raftkv.recipes.idempotency import KEEP_DEFAULT_S, Answers, Request, Selector

P = ParamSpec("P")
R = TypeVar("R")


def once(
    client: Client,
    *,
    key: Selector,
    name: Text | None = None,
    fingerprint: Selector | None = None,
    keep: float | None = KEEP_DEFAULT_S,
    ttl: float = 10.0,
    timeout: float | None = None,
    codec: Codec = json,
) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """As `raftkv.recipes.once`, for a plain function."""
    if not isinstance(client, Client):
        raise ConfigError("client", "this `once` takes a Client; for an AsyncClient, use raftkv.recipes")

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        if inspect.iscoroutinefunction(function):
            raise ConfigError("function", "this `once` takes a plain function; else use raftkv.recipes")
        answers = Answers(client._twin, function, key, name, fingerprint, keep, ttl, timeout, codec)

        @functools.wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> R:
            request = Request(answers, args, kwargs)
            try:
                record = client._call.run(request.begin(), lambda _: request.end())
                if record is None:
                    with request.running():
                        record = request.encode(function(*args, **kwargs))
                    client._call(request.store(record))
            except BaseException:
                client._call.complete(request.end)
                raise
            return cast("R", request.decode(record))

        return call

    return decorate
