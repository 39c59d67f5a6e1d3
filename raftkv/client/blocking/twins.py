"""`Wrapper`: gives a blocking class the documentation and the repr of the asyncio class that it wraps, its *twin*."""

from __future__ import annotations

import inspect
import re
from typing import Any, Final

_REFERENCE: Final = re.compile(r"(?:^|\s+)See `[\w.]+`\.")
_ASYNC_SYNTAX: Final = re.compile(r"\bawait (?=[\w.]+\()|\basync (?=with|for)")


class Wrapper:
    """A base class. `class Blocking(Wrapper, twin=Async)` replaces "See `Async.method`." with that method's text."""

    __slots__ = ()

    def __init_subclass__(cls, twin: type | None = None, **options: Any) -> None:
        super().__init_subclass__(**options)
        if twin is None:
            return
        _expand(cls, twin)
        for name, member in vars(cls).items():
            if isinstance(member, classmethod | property) or inspect.isfunction(member):
                _expand(getattr(member, "__func__", member), getattr(twin, name, None))

    def __repr__(self) -> str:
        text = repr(getattr(self, "_wrapped", None))
        return super().__repr__() if text == "None" or " object at " in text else f"<blocking {text.strip('<>')}>"


def _expand(ours: object, theirs: object) -> None:
    if theirs is not None and ours.__doc__ and _REFERENCE.search(ours.__doc__) and (text := inspect.getdoc(theirs)):
        own_text = _REFERENCE.sub("", inspect.cleandoc(ours.__doc__)).strip()
        ours.__doc__ = f"{own_text}\n\n{_ASYNC_SYNTAX.sub('', text)}".strip()
