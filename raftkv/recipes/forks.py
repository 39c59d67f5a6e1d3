"""Tells recipes of a fork. One that answers from memory would else go on in the child with its parent's state."""

from __future__ import annotations

import os
import weakref
from typing import Final, Protocol


class _Recipe(Protocol):
    def _after_fork(self) -> None: ...


_recipes: Final[weakref.WeakSet[_Recipe]] = weakref.WeakSet()


def tell_of_forks(recipe: _Recipe) -> None:
    """Call the recipe's `_after_fork` in each child of this process."""
    _recipes.add(recipe)


def _tell() -> None:
    for recipe in _recipes:
        recipe._after_fork()


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_tell)
