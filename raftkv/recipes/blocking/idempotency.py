"""Blocking version of the `once` decorator. The decorated function runs in the calling thread.

Calls to the cluster run in `client.loop_thread`, the background thread with the client's event loop.
"""

from __future__ import annotations

import functools
import json
from collections.abc import Callable
from typing import Literal, ParamSpec, TypeVar, cast

from raftkv.client import Client, Duration, Text
from raftkv.host_process import sigterm
from raftkv.recipes.support.codec import Codec
from raftkv.recipes.support.sync_async_checks import call_synchronous, check_client, check_synchronous
from raftkv.recipes.workflows.idempotency import KEEP_DEFAULT_S, OnceConfig, Request, Selector

P = ParamSpec("P")
R = TypeVar("R")


def once(
    client: Client,
    *,
    key: Selector,
    name: Text | None = None,
    fingerprint: Selector | Literal[False] | None = None,
    keep: Duration | None = KEEP_DEFAULT_S,
    ttl: Duration = 10.0,
    timeout: Duration | None = None,
    codec: Codec = json,
    wait_until_stored: bool = True,
) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Make a synchronous function run once per request id, across all processes.

    The function's return value is stored in the cluster, and a later call with the same id gets that stored result.
    `raftkv.recipes.once` has the details, including the errors.

    If the application does not handle SIGTERM, a function that is running in the main thread gets 20 s to finish.

    Args:
        key: selects the request id from a call's arguments. A `Selector` is a parameter name, or a callable with the
            same signature as the decorated function.
        name: functions with the same name share their results. The default is the function's module and name.
            The records are keys under `<name>/.once/`, so choose a name that is not a prefix of your own keys.
        fingerprint: selects data that must be equal in all calls with the same id. By default, if `key` is a parameter
            name, that is every argument of plain data that both calls have. Under the default `name`, the plain data
            that a closure has captured is compared too. False compares nothing.
        keep: seconds to keep a result; None keeps it forever.
        ttl: seconds after which the request ids that a dead process has claimed are released.
        timeout: seconds to wait for a running call with the same request id. None waits forever, and 0 does not wait.
            This does not limit how long the function runs.
        codec: encodes and decodes the result. By default, a result that `json` cannot encode, such as a dataclass, is
            converted according to the function's return annotation.
        wait_until_stored: if False, a call may return while its result is still being stored. If the process then dies,
            a retry may run the function again.
    """
    check_client(client, Client)

    def run_and_store(request: Request, function: Callable[[], object]) -> bytes:
        try:
            with request.running():
                answer = function()
            record = request.encode(answer)
        except Exception:
            # After SIGTERM, the process is about to exit, so wait until the claim on the request id is released.
            if sigterm.received():
                client.loop_thread.run(request.end_and_wait())
            raise
        client.loop_thread.run(request.store(record, wait=wait_until_stored or sigterm.received()))
        return record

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
                    # The user's function has no way to learn of a SIGTERM, so the stop callback does nothing. This
                    # `with` block only delays the exit of the process, so that the function can finish.
                    with sigterm.stopping_with(lambda: None):
                        record = run_and_store(request, lambda: call_synchronous(function, *args, **kwargs))
            except BaseException:
                # Release the claim on the request id, without waiting.
                client.loop_thread.schedule_release(request.end)
                raise
            return cast("R", request.decode(record))

        return call

    return decorate
