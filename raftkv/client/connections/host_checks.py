"""Detects conditions in the host process under which a client cannot work, such as grpcio under gevent.

Without these checks, calls would hang, or fail with misleading network errors.
"""

from __future__ import annotations

import inspect
import threading

from raftkv.client.errors import ConfigError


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
