"""The raftkv SDK: `AsyncClient` for asyncio, and the blocking `Client`. This package imports no server code.

The public names are imported on first use, because a command such as `raftkv get` needs only a part of the SDK.
"""

from __future__ import annotations

import logging
from importlib import import_module
from importlib.util import find_spec
from typing import TYPE_CHECKING

from raftkv.client.last_resort import LastResort as _LastResort

if TYPE_CHECKING:
    from raftkv.client.public import *  # noqa: F403

logging.getLogger("raftkv").addHandler(_LastResort())

# Hide `__getattr__` from type checkers, which would otherwise accept every misspelt name.
if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name == "__all__" or (name.isidentifier() and not name.startswith("_")):
            if find_spec(f"{__name__}.{name}") is not None:
                return import_module(f"{__name__}.{name}")
            if name == "__all__":
                return _public_names()
            if name in _public_names():
                return globals().setdefault(name, getattr(import_module(f"{__name__}.public"), name))
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def _public_names() -> list[str]:
    # Requiring a capital also leaves out the names that pytest adds to the modules of a package with a plugin.
    return sorted(name for name in vars(import_module(f"{__name__}.public")) if name[0].isupper())


def __dir__() -> list[str]:
    return [*globals().keys() | _public_names()]
