"""`Wrapper`: the base of the blocking classes. Each wraps an object of an asyncio class, its *twin*.

scripts/blocking generates the methods that only forward to the twin, and copies the twin's docstrings.
"""

from __future__ import annotations


class Wrapper:
    """The base class of the blocking classes. It derives their `repr` from that of the wrapped asyncio object."""

    __slots__ = ()

    def __repr__(self) -> str:
        text = repr(getattr(self, "_wrapped", None))
        return super().__repr__() if text == "None" or " object at " in text else f"<blocking {text.strip('<>')}>"
