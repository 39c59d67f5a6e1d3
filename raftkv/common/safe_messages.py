"""Decides which exception messages may reach a node's log, which must contain no stored key or value.

A message is withheld unless its class is known to quote no client data. For example, a KeyError quotes the key, a
ValueError may quote the input, and an error that is meant for a client may quote that client's request.
"""

from __future__ import annotations

from typing import Final

TEXT_MAX: Final = 500
"""An exception message is truncated to this many characters."""


class SafeToLog(Exception):
    """The base of raftkv's exceptions whose messages may be logged.

    Such a message must not quote a key, a value, a lock name or a key of the state's database, not even in hex. It may
    quote the message of another exception only if that one is safe too.
    """


# The messages of these exceptions mention files, attributes and states, but never client data.
_SAFE_MESSAGE_TYPES: Final = (
    SafeToLog,
    OSError,
    AttributeError,
    NameError,
    ImportError,
    AssertionError,
    RuntimeError,
    MemoryError,
)


def has_safe_message(error: BaseException) -> bool:
    """Return whether the exception's class is known to have no client data in its messages."""
    return isinstance(error, _SAFE_MESSAGE_TYPES)


def safe_message_of(error: BaseException) -> str:
    """Return the exception's message if it is safe to log, and otherwise a placeholder that gives its length."""
    text = " ".join(str(error).split())
    if isinstance(error, BaseExceptionGroup):
        return f"errors: {len(error.exceptions)}"
    if not text or has_safe_message(error):
        return text if len(text) <= TEXT_MAX else f"{text[:TEXT_MAX]}... ({len(text)} characters)"
    return f"({len(text)}-character message omitted because it may contain client data)"
