"""Formats exceptions for the log without leaking client data.

An exception's type and stack frames are always logged, and are enough to locate the bug. The message is omitted if it
might contain client data; see `raftkv.common.safe_messages`. Local variables are never logged, because they may hold
entire requests.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path
from traceback import walk_tb
from types import FrameType
from typing import Any, Final

from structlog.typing import EventDict

from raftkv.common.safe_messages import safe_message_of

FRAMES_MAX: Final = 12
"""Only this many innermost frames of each exception are logged."""
EXCEPTIONS_MAX: Final = 5
"""The maximum number of exceptions in one log line, including causes and members of exception groups."""
_MODULE_PREFIX: Final = "raftkv."
# The directory that contains the package `raftkv`.
_IMPORT_ROOT: Final = Path(__file__).parents[3]
# The log fields that describe one exception.
_ExceptionFields = dict[str, Any]


def location_of(error: BaseException) -> str:
    """Return "file:line function" for the innermost raftkv frame. Fall back to the innermost frame overall."""
    frames = [(frame, line) for frame, line in walk_tb(error.__traceback__)]
    raftkv_frames = [
        (frame, line) for frame, line in frames if frame.f_globals.get("__name__", "").startswith(_MODULE_PREFIX)
    ]
    return _format_location(*(raftkv_frames or frames)[-1]) if frames else ""


def _format_location(frame: FrameType, line: int) -> str:
    path = Path(frame.f_code.co_filename)
    name = path.relative_to(_IMPORT_ROOT) if path.is_relative_to(_IMPORT_ROOT) else path
    return f"{name}:{line} {frame.f_code.co_name}"


def describe_exception(error: BaseException) -> list[_ExceptionFields]:
    """Return the log fields for the exception and for each of its causes, starting with `error` itself."""
    return [_describe(exception, role) for exception, role in _with_causes(error)]


def _describe(error: BaseException, role: str) -> _ExceptionFields:
    """Return the log fields for one exception. `role` says how it relates to the logged error; see `_with_causes`."""
    frames = [
        {"filename": frame.f_code.co_filename, "lineno": line, "name": frame.f_code.co_name}
        for frame, line in walk_tb(error.__traceback__)
    ]
    fields: _ExceptionFields = {"exc_type": type(error).__name__, "exc_value": safe_message_of(error)}
    if role:
        fields["role"] = role
    return {**fields, "frames": frames[-FRAMES_MAX:]}


def _with_causes(error: BaseException) -> Iterator[tuple[BaseException, str]]:
    """Yield (exception, role) for `error` and the exceptions chained to it or grouped in it. The roles are:

    ""        `error` itself
    cause     the `__cause__` of another exception
    before    the `__context__` of another exception
    member    a member of an exception group
    """
    seen: set[int] = set()
    queue = [(error, "")]
    while queue and len(seen) < EXCEPTIONS_MAX:
        exception, role = queue.pop(0)
        if id(exception) in seen:
            continue
        seen.add(id(exception))
        yield exception, role
        if exception.__cause__ is not None:
            queue.append((exception.__cause__, "cause"))
        elif exception.__context__ is not None and not exception.__suppress_context__:
            queue.append((exception.__context__, "before"))
        if isinstance(exception, BaseExceptionGroup):
            queue.extend((member, "member") for member in exception.exceptions)


def _as_text(fields: _ExceptionFields) -> str:
    frame_lines = [f"  {frame['filename']}:{frame['lineno']} in {frame['name']}" for frame in fields["frames"]]
    role = f"{fields['role']}: " if "role" in fields else ""
    return "\n".join([f"{role}{fields['exc_type']}: {fields['exc_value']}", *frame_lines])


def add_exception_fields(_logger: object, _method: str, event: EventDict) -> EventDict:
    """Replace the event's `exc_info` with an `exception` field that holds the result of `describe_exception`.

    This function is a structlog processor.
    """
    exc_info = event.pop("exc_info", None)
    if exc_info is True:
        exc_info = sys.exc_info()
    error = exc_info[1] if isinstance(exc_info, tuple) else exc_info
    if isinstance(error, BaseException):
        event["exception"] = describe_exception(error)
    return event


def add_exception_text(logger: object, method: str, event: EventDict) -> EventDict:
    """Like `add_exception_fields`, but format `exception` as human-readable, multi-line text."""
    event = add_exception_fields(logger, method, event)
    if isinstance(event.get("exception"), list):
        event["exception"] = "\n".join(map(_as_text, event["exception"]))
    return event
