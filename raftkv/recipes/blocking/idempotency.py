"""Blocking version of the `once` decorator. The decorated function runs in the calling thread.

Calls to the cluster run in `client.loop_thread`, the background thread with the client's event loop.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Callable
from typing import ParamSpec, TypeVar, cast

from raftkv.client import Client
from raftkv.client.keys import Text  # `Text` is `str | bytes`
from raftkv.recipes.codec import Codec
from raftkv.recipes.idempotency import KEEP_DEFAULT_S, OnceConfig, Request, Selector
from raftkv.recipes.sync_async_checks import call_synchronous, check_client, check_synchronous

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
    wait_until_stored: bool = True,
) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Make a synchronous function run once per request id, across all processes. See `raftkv.recipes.once`.

    `key` selects the request id from a call's arguments. A `Selector` is a parameter name, or a callable with the same
    signature as the decorated function.
    """
    check_client(client, Client)

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        check_synchronous("function", function)
        config = OnceConfig(client.async_client, function, key, name, fingerprint, keep, ttl, timeout, codec)

        @functools.wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> R:
            request = Request(config, args, kwargs)
            try:
                # If an earlier call has stored a result, `begin` returns it as an encoded `record`. Otherwise, `begin`
                # claims the request id and returns None. `undo` releases that claim if this thread is interrupted.
                record = client.loop_thread.run(request.begin(), undo=lambda _: request.end())
                if record is None:
                    with request.running():  # lets the function call `current_attempt()` to buffer writes
                        record = request.encode(call_synchronous(function, *args, **kwargs))
                    client.loop_thread.run(request.store(record, wait=wait_until_stored))
            except BaseException:
                client.loop_thread.schedule_release(request.end)
                raise
            return cast("R", request.decode(record))

        return call

    return decorate
