"""Provides the grpc library as `grpc`, which is imported on first use and with its fork handlers disabled.

An RPC that succeeds does not need the library, and importing it would make `raftkv get` take an eighth longer. Creating
an `AsyncClient` does import it, so that the import does not block the event loop at the first failed RPC.

The fork handlers are designed for the synchronous gRPC stack. With grpc.aio, the handlers run only partially. As a
result, about a third of forked children segfault before running any of their own code. (Measured with grpcio 1.85.1: 7
of 20 children crashed with the handlers, and none of about 50 crashed without them.) This even affects
`multiprocessing` children that never use raftkv. A child that uses its parent's client must also survive the fork, so
that the client can raise a clear error.

gRPC reads GRPC_ENABLE_FORK_SUPPORT at import, and since grpcio 1.86 also when it creates its first channel. raftkv sets
the variable for those two moments only, so that subprocesses do not inherit it. If the user has set the variable, or
has imported the library first, raftkv leaves it alone.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING, Final

from raftkv.host_process import default_variable

FORK_SUPPORT_VARIABLE: Final = "GRPC_ENABLE_FORK_SUPPORT"

# This flag is true if raftkv was the first to import the grpc library, and has not created a grpc channel yet.
_awaits_first_channel = False


def load() -> ModuleType:
    """Return the `grpc` module. If the process has not imported it yet, import it with its fork handlers disabled."""
    global _awaits_first_channel
    if is_new := "grpc" not in sys.modules:
        _awaits_first_channel = True
    with default_variable(FORK_SUPPORT_VARIABLE, "0") if is_new else contextlib.nullcontext():
        # Import `grpc` before `grpc.aio`. The other order could deadlock with another thread that is importing `grpc`.
        import_module("grpc")
        import_module("grpc.aio")
    return sys.modules["grpc"]


@contextlib.contextmanager
def creating_channel() -> Iterator[None]:
    """Keep gRPC's fork handlers disabled while the `with` block creates a grpc channel and its credentials."""
    global _awaits_first_channel
    load()
    with default_variable(FORK_SUPPORT_VARIABLE, "0") if _awaits_first_channel else contextlib.nullcontext():
        yield
    _awaits_first_channel = False


def rpc_errors() -> tuple[type[grpc.aio.AioRpcError], ...]:
    """Return the exception types of failed RPCs for `except rpc_errors()`, or `()` if `grpc` is not imported yet.

    `except grpc.aio.AioRpcError` would import the library whenever any exception reaches it, even a task's
    cancellation.
    """
    return (grpc.aio.AioRpcError,) if "grpc" in sys.modules else ()


class _OnFirstUse:
    def __getattr__(self, name: str) -> object:
        # Do not import the library for a private attribute, because tools such as doctest look up such attributes on
        # every object of a module.
        if name.startswith("_"):
            raise AttributeError(name)
        value = getattr(load(), name)
        setattr(self, name, value)
        return value


if TYPE_CHECKING:
    import grpc as grpc
    import grpc.aio
else:
    grpc = _OnFirstUse()
