"""`torchrun --rdzv-backend=raftkv`, and a `Store` for `torch.distributed`. See docs/build/torchrun.md.

PyTorch loads this module whenever its rendezvous package is imported, whichever backend is used. So it imports neither
the SDK nor PyTorch, which at that time is only partly initialized.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raftkv.integrations.torch.store import Store

__all__ = ["Store", "get_handler_creator"]


def get_handler_creator() -> Callable[[Any], Any]:
    """The entry point in `torchrun.handlers`. PyTorch calls its result with the `RendezvousParameters` of a run."""
    return _create_handler


def _create_handler(parameters: Any) -> Any:
    return importlib.import_module(f"{__name__}.handler").Handler(parameters)


if not TYPE_CHECKING:  # a type checker would accept every misspelt name

    def __getattr__(name: str) -> object:
        if name == "Store":
            return importlib.import_module(f"{__name__}.store").Store
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
