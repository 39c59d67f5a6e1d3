"""Detects conditions in the host process under which a client cannot work, such as grpcio under gevent.

Without these checks, calls would hang, or fail with misleading network errors.
"""

from __future__ import annotations

import asyncio
import inspect
import threading

from raftkv.client.errors import ConfigError


def check_asyncio() -> None:
    """Raise ConfigError unless a cancelled future raises `asyncio.CancelledError`, on which every timeout depends."""
    future = asyncio.get_running_loop().create_future()
    future.cancel()
    try:
        future.result()
    except asyncio.CancelledError:
        return
    except BaseException as error:
        # If asyncio was imported twice, the future raises a different class that is also named `CancelledError`. Any
        # other exception comes from a signal handler, and must propagate.
        if type(error).__name__ != "CancelledError":
            raise
    raise ConfigError(
        "asyncio",
        "it was imported twice in this process, so a cancelled future does not raise asyncio.CancelledError and no "
        "timeout works; ddtrace does that if gevent is installed, unless you set "
        "DD_UNLOAD_MODULES_FROM_SITECUSTOMIZE=0",
    )


def has_green_threads() -> bool:
    """Return whether gevent or eventlet has replaced Python's threads."""
    return not inspect.isbuiltin(threading.get_ident)


def check_grpcio() -> None:
    """Raise ConfigError if gevent or eventlet has replaced Python's threads.

    grpc.aio's polling thread would then be a green thread, and would block the whole process.
    """
    if has_green_threads():
        raise ConfigError(
            "transport",
            'grpcio does not work under gevent or eventlet; use the default transport, "auto", and pass neither '
            "`channel_options` nor `interceptors`",
        )
