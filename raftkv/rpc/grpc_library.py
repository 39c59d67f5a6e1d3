"""`grpc`: the library of that name, imported on first use and without its fork handlers.

A call that succeeds needs nothing of the library, whose import would add an eighth to the time of `raftkv get`.
Creating an `AsyncClient` loads it, so that a program's first failure does not hold up its event loop.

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

_awaits_first_channel = False  # raftkv has imported the library, and has not created a channel yet


def load() -> ModuleType:
    """Import the library, unless the process has imported it already."""
    global _awaits_first_channel
    if is_new := "grpc" not in sys.modules:
        _awaits_first_channel = True
    with default_variable(FORK_SUPPORT_VARIABLE, "0") if is_new else contextlib.nullcontext():
        import_module("grpc")  # first, or this could deadlock with another thread that imports it
        import_module("grpc.aio")
    return sys.modules["grpc"]


@contextlib.contextmanager
def creating_channel() -> Iterator[None]:
    """Keep the fork handlers off while the block creates a channel and its credentials."""
    global _awaits_first_channel
    load()
    with default_variable(FORK_SUPPORT_VARIABLE, "0") if _awaits_first_channel else contextlib.nullcontext():
        yield
    _awaits_first_channel = False


def rpc_errors() -> tuple[type[grpc.aio.AioRpcError], ...]:
    """For `except rpc_errors()`. Unlike `except grpc.aio.AioRpcError`, it loads nothing when a task is cancelled."""
    return (grpc.aio.AioRpcError,) if "grpc" in sys.modules else ()


class _OnFirstUse:
    def __getattr__(self, name: str) -> object:
        if name.startswith("_"):  # tools such as doctest probe every object of a module
            raise AttributeError(name)
        value = getattr(load(), name)
        setattr(self, name, value)
        return value


if TYPE_CHECKING:
    import grpc as grpc
    import grpc.aio
else:
    grpc = _OnFirstUse()
