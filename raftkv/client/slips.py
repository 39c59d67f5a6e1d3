"""Warnings about two slips that would otherwise go unnoticed. Both point at the caller's line."""

from __future__ import annotations

import dis
import sys
import warnings
import weakref
from types import FrameType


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


def warn_if_discarded(handle: object, advice: str) -> object:
    """Warn if a statement throws `handle` away, as `client.lock("name")` on a line of its own does.

    The handle keeps the result until it is used, and then drops it. Unlike `__del__`, that runs no code when a used
    handle is freed, where an exception from a signal handler would be lost.
    """
    noun = type(handle).__name__

    def warn(_: object) -> None:
        frame = sys._getframe().f_back
        if frame is not None and _is_discarding_result(frame):
            warnings.warn(f"raftkv: this {noun} is never used, so it has no effect; {advice}", RuntimeWarning, 2)

    return weakref.ref(handle, warn)


def _is_discarding_result(frame: FrameType) -> bool:
    """Return whether `frame` is at the end of a statement that consists of a call."""
    if dis.opname[frame.f_code.co_code[frame.f_lasti]] != "POP_TOP":
        return False
    earlier = [each.opname for each in dis.get_instructions(frame.f_code) if each.offset < frame.f_lasti]
    return earlier[-1].startswith("CALL")
