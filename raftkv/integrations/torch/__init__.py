"""`torchrun --rdzv-backend=raftkv`, and a `Store` for `torch.distributed`. See docs/build/torchrun.md.

PyTorch loads this module whenever its rendezvous package is imported, whichever backend is used. So this module does
not import the SDK. Nor does it import PyTorch, which is only partly initialized at that time.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raftkv.integrations.torch.store import Store

__all__ = ["Store", "get_handler_creator"]


def get_handler_creator() -> Callable[[Any], Any]:
    """Return the function that PyTorch calls with a run's `RendezvousParameters` to create the rendezvous handler.

    This is raftkv's entry point in the group `torchrun.handlers`.
    """
    return _create_handler


def _create_handler(parameters: Any) -> Any:
    return importlib.import_module(f"{__name__}.handler").Handler(parameters)


# `__getattr__` is hidden from type checkers, because it would make them accept every misspelt name.
if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name == "Store":
            return importlib.import_module(f"{__name__}.store").Store
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
