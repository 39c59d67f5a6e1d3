"""Notifies recipes of a fork, so that a child process stops using its parent's in-memory state.

A *recipe* is a coordination primitive built on the client.
"""

from __future__ import annotations

import os
import weakref
from typing import Final, Protocol


class _Recipe(Protocol):
    def _after_fork(self) -> None: ...


_recipes: Final[weakref.WeakSet[_Recipe]] = weakref.WeakSet()


def register_for_fork(recipe: _Recipe) -> None:
    """Arrange for the recipe's `_after_fork` to be called in the child after each future fork of this process."""
    _recipes.add(recipe)


def _notify_recipes() -> None:
    for recipe in _recipes:
        recipe._after_fork()


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_notify_recipes)
