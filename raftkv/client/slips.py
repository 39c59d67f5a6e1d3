"""Warnings about slips that would otherwise go unnoticed. They point at the caller's line."""

from __future__ import annotations

import sys
import warnings


class UngrantedId(int):
    """The id 0 of a lease before its grant. It remembers where it was read, because another thread may use it."""

    def __init__(self) -> None:
        frame = sys._getframe(2)  # the caller of the property that creates this object
        self._place = (frame.f_code.co_filename, frame.f_lineno, frame.f_globals.get("__name__", "<string>"))
        self._registry = frame.f_globals.setdefault("__warningregistry__", {})

    def warn(self) -> None:
        """Warn that a key is being written with this id."""
        text = (
            "raftkv: this lease has not been granted, so its id is 0 and the key will never expire; "
            "use the lease in a `with` statement, or call its `grant()` first"
        )
        warnings.warn_explicit(text, RuntimeWarning, *self._place, self._registry)

    def __reduce__(self) -> tuple[type[int], tuple[()]]:
        return int, ()


class IdBeforeGrant:
    """A class attribute that gives an `UngrantedId` until the instance has an attribute of the same name."""

    def __get__(self, instance: object, owner: type | None = None) -> int:
        return UngrantedId()


def warn_at_caller(text: str) -> None:
    """Warn at the innermost line outside raftkv, however many wrappers lie in between."""
    frame, level = sys._getframe(1), 2
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("raftkv."):
        frame, level = frame.f_back, level + 1
    warnings.warn(text, RuntimeWarning, stacklevel=level)
