"""Warnings about slips that would otherwise go unnoticed. They point at the caller's line."""

from __future__ import annotations

import dis
import sys
import warnings
import weakref
from types import FrameType
from typing import Final

_UNUSED: Final = "raftkv: this {} is never used, so it has no effect; {}"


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


class _Reminder(weakref.ref[object]):
    __slots__ = ()

    def __reduce__(self) -> tuple[type[None], tuple[()]]:
        return type(None), ()  # it must not prevent pickling


def warn_at_caller(text: str) -> None:
    """Warn at the innermost line outside raftkv, however many wrappers lie in between."""
    frame, level = sys._getframe(1), 2
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("raftkv."):
        frame, level = frame.f_back, level + 1
    warnings.warn(text, RuntimeWarning, stacklevel=level)


def warn_if_discarded(handle: object, advice: str) -> object:
    """Warn if a statement throws `handle` away, as `client.lock("name")` on a line of its own does.

    The handle keeps the result until it is used, and then drops it. Unlike `__del__`, that runs no code when a used
    handle is freed, where an exception from a signal handler would be lost.
    """
    kind = type(handle)

    def warn(_: object) -> None:
        frame = sys._getframe().f_back
        if frame is not None and _is_discarding_result(frame):
            warnings.warn(_UNUSED.format(kind.__name__, advice), RuntimeWarning, stacklevel=2)

    return _Reminder(handle, warn)


def warn_if_never_run(task: object) -> None:
    """Like `warn_if_discarded`, for a task's constructor. A task may refer to itself, and so is not freed at once."""
    frame = sys._getframe(2)
    later = (each.opname for each in dis.get_instructions(frame.f_code) if each.offset > frame.f_lasti)
    if frame.f_code.co_name != "__init__" and next(later, "") == "POP_TOP":  # not a call of `super().__init__`
        advice = "use it in a `with` statement, or call its `run()`"
        warnings.warn(_UNUSED.format(type(task).__name__, advice), RuntimeWarning, stacklevel=3)


def _is_discarding_result(frame: FrameType) -> bool:
    """Return whether `frame` is at the end of a statement that consists of a call."""
    if dis.opname[frame.f_code.co_code[frame.f_lasti]] != "POP_TOP":
        return False
    earlier = [each.opname for each in dis.get_instructions(frame.f_code) if each.offset < frame.f_lasti]
    return earlier[-1].startswith("CALL")
