"""`Wrapper`: the base of the blocking classes. Each wraps an object of an asyncio class, its *twin*.

scripts/blocking generates the methods that only forward to the twin, and copies the twin's docstrings.
"""

from __future__ import annotations


class Wrapper:
    """A base class that gives a blocking object the repr of its twin."""

    __slots__ = ()

    def __repr__(self) -> str:
        text = repr(getattr(self, "_wrapped", None))
        return super().__repr__() if text == "None" or " object at " in text else f"<blocking {text.strip('<>')}>"
