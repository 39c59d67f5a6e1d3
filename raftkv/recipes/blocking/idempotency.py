"""`once` for threads. The function runs in its caller's thread."""

from __future__ import annotations

import functools
import json
from collections.abc import Callable
from typing import ParamSpec, TypeVar, cast

from raftkv.client import Client
from raftkv.client.keys import Text
from raftkv.recipes.codec import Codec
from raftkv.recipes.idempotency import KEEP_DEFAULT_S, Answers, Request, Selector
from raftkv.recipes.mixups import call_plain, check_client, check_plain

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
    check_client(client, Client)

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        check_plain("function", function)
        answers = Answers(client._twin, function, key, name, fingerprint, keep, ttl, timeout, codec)

        @functools.wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> R:
            request = Request(answers, args, kwargs)
            try:
                record = client._call.run(request.begin(), lambda _: request.end())
                if record is None:
                    with request.running():
                        record = request.encode(call_plain(function, *args, **kwargs))
                    client._call(request.store(record))
            except BaseException:
                client._call.complete(request.end)
                raise
            return cast("R", request.decode(record))

        return call

    return decorate
