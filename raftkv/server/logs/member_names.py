"""Puts the names of members beside their ids, in log lines and in error messages."""

from __future__ import annotations

import re
import weakref
from collections.abc import Callable, Mapping, MutableMapping
from typing import Any, Final

# This pattern matches a member id in hex. Member ids are 64-bit hashes or random numbers.
_ID: Final = re.compile(r"\b[0-9a-f]{8,16}\b")
_NAME_FIELDS: Final = {"peer": "name", "leader": "leader_name", "target": "target_name"}
_TEXT_FIELDS: Final = ("detail", "reason", "way_out", "hashes")


def with_names(text: str, names: Mapping[int, str]) -> str:
    """Return `text` with "name (id)" in place of each id that has a name."""
    return _ID.sub(lambda id: f"{name} ({id[0]})" if (name := names.get(int(id[0], 16))) else id[0], text)


class MemberNames:
    """A structlog processor that adds the names of members to log events.

    After each field that holds a member id, it inserts a field with that member's name. For the ids that occur in
    free-text fields, it adds the field `names`, which maps ids to names.
    """

    def __init__(self) -> None:
        self._lookup: Callable[[], Callable[[int], str] | None] = lambda: None
        # The names seen so far, by member id. They are kept because the last log lines about a member are written after
        # its removal, when the lookup no longer knows the name.
        self._known: dict[str, str] = {}

    def use(self, name_of: Callable[[int], str]) -> None:
        """Look up the names of members with the bound method `name_of` from now on.

        Only a weak reference to the method's object is kept, because a node may restart within the same process.
        """
        self._lookup = weakref.WeakMethod(name_of)

    def __call__(self, logger: object, method: str, event: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
        """Return a copy of the log event, with the names of the members whose ids it mentions, where they are known."""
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
