"""Detects mistakes in using the SDK that would otherwise go unnoticed. Each warning names the user's line of code."""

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
    """The id 0 of a lease that has not been granted yet. Unlike a plain 0, it does not mean "no lease"."""


def must_use(result: T) -> T:
    """Return `result`, and warn if the application discards it.

    A public method such as `client.lock` passes its result through this function, because calling that method as a bare
    statement does nothing.
    """
    frame = sys._getframe(1)
    method = frame.f_code.co_name
    while (module := frame.f_globals.get("__name__", "<string>")).startswith("raftkv."):
        # Do not warn if the public method, such as `client.lock`, was called by raftkv's own code. This loop skips only
        # the frames of that method and of its blocking version.
        if frame.f_code.co_name != method or frame.f_back is None:
            return result
        frame = frame.f_back
    if _next_instruction(frame) != "POP_TOP":
        return result
    place = (frame.f_code.co_filename, frame.f_lineno)
    registry = frame.f_globals.setdefault("__warningregistry__", {})

    def warn() -> None:
        # Warn only if the calling line itself drops `result`. A statement such as
        # `locks.extend(map(client.lock, names))` also discards a value, but keeps the locks.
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
    """Issue a RuntimeWarning that names the innermost calling line outside raftkv."""
    frame = sys._getframe(1)
    level = 2
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("raftkv."):
        frame = frame.f_back
        level = level + 1
    warnings.warn(text, RuntimeWarning, stacklevel=level)
