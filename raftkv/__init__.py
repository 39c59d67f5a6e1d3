"""raftkv: a linearizable key-value and lock service that you install with pip.

This package re-exports the client SDK, for example `raftkv.AsyncClient` and `raftkv.Client`. The SDK is imported
on first use, to keep `import raftkv` and `raftkv --help` fast.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftkv.client.public import *

__version__ = "0.12.0"


# Hide `__getattr__` from type checkers, which would otherwise accept every misspelt name.
if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name == "__all__":
            return __dir__()
        # The SDK's names begin with a capital. Others, such as those of submodules, must not cause it to be imported.
        if name[:1].isupper() and hasattr(client := importlib.import_module("raftkv.client"), name):
            return getattr(client, name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return [*importlib.import_module("raftkv.client").__all__, "__version__"]
