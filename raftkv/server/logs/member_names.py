"""Puts the names of members beside their ids, in log lines and in error messages."""

from __future__ import annotations

import re
import weakref
from collections.abc import Callable, Mapping, MutableMapping
from typing import Any, Final

_ID: Final = re.compile(r"\b[0-9a-f]{8,16}\b")  # ids are hashes or random numbers of 64 bits
_NAME_FIELDS: Final = {"peer": "name", "leader": "leader_name", "target": "target_name"}
_TEXT_FIELDS: Final = ("detail", "reason", "way_out", "hashes")


def with_names(text: str, names: Mapping[int, str]) -> str:
    """Return `text` with "name (id)" in place of each id that has a name."""
    return _ID.sub(lambda id: f"{name} ({id[0]})" if (name := names.get(int(id[0], 16))) else id[0], text)


class MemberNames:
    """A log processor. It follows each field that is an id with the name, and adds `names` for the ids in texts."""

    def __init__(self) -> None:
        self._lookup: Callable[[], Callable[[int], str] | None] = lambda: None
        self._known: dict[str, str] = {}  # the last lines about a member follow its removal

    def use(self, name_of: Callable[[int], str]) -> None:
        """Look up names with this method. Its object is not kept alive, because a node may restart in its process."""
        self._lookup = weakref.WeakMethod(name_of)

    def __call__(self, logger: object, method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
        """Return `event` with the names that are known."""
        named: dict[str, Any] = {}
        for field, value in event.items():
            named.setdefault(field, value)
            if field in _NAME_FIELDS and (name := self._name_of(str(value))):
                named[_NAME_FIELDS[field]] = event.get(_NAME_FIELDS[field]) or name
        mentioned = _ID.findall(" ".join(str(event[field]) for field in _TEXT_FIELDS if field in event))
        if names := {id: name for id in mentioned if (name := self._name_of(id))}:
            named["names"] = names
        return named

    def _name_of(self, id: str) -> str:
        if _ID.fullmatch(id) and (lookup := self._lookup()) and (name := lookup(int(id, 16))):
            self._known[id] = name
        return self._known.get(id, "")
