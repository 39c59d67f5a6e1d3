"""Warnings about slips that would otherwise go unnoticed. They point at the caller's line."""

from __future__ import annotations

import opcode
import sys
import warnings
import weakref
from types import FrameType
from typing import Final, TypeVar

T = TypeVar("T")
_UNUSED: Final = "raftkv: this `{}()` did nothing, because its result was dropped; use it as a context manager"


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


def must_use(result: T) -> T:
    """Return the `result` of a public method. Warn if the application calls that method as a bare statement."""
    frame = sys._getframe(1)
    method = frame.f_code.co_name
    while (module := frame.f_globals.get("__name__", "<string>")).startswith("raftkv."):
        if frame.f_code.co_name != method or frame.f_back is None:  # neither the method nor its blocking twin
            return result
        frame = frame.f_back
    if _next_instruction(frame) != "POP_TOP":
        return result
    place = (frame.f_code.co_filename, frame.f_lineno)
    registry = frame.f_globals.setdefault("__warningregistry__", {})

    def warn() -> None:
        # A statement such as `locks.extend(map(client.lock, names))` discards another result, and keeps this one.
        dropper = sys._getframe(1).f_back
        if dropper and (dropper.f_code.co_filename, dropper.f_lineno) == place:
            warnings.warn_explicit(_UNUSED.format(method), RuntimeWarning, *place, module, registry)

    weakref.finalize(result, warn).atexit = False
    return result


def _next_instruction(frame: FrameType) -> str:
    code = frame.f_code.co_code
    for offset in range(frame.f_lasti + 2, len(code), 2):
        if (name := opcode.opname[code[offset]]) not in ("CACHE", "EXTENDED_ARG"):
            return name
    return ""


def warn_at_caller(text: str) -> None:
    """Warn at the innermost line outside raftkv, however many wrappers lie in between."""
    frame = sys._getframe(1)
    level = 2
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("raftkv."):
        frame = frame.f_back
        level = level + 1
    warnings.warn(text, RuntimeWarning, stacklevel=level)
