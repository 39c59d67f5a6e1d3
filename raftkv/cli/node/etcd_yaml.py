"""Loads YAML as etcd does. PyYAML parses it; this module resolves aliases and merge keys.

PyYAML's own loaders differ from etcd's: they refuse an anchor that is defined again, let a key win over a later merge
key, and expand aliases without limit.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

import yaml

EXPANDED_MAX: Final = 1_000_000
"""The most characters that a YAML file may have after every alias has been replaced by its value."""
DEPTH_MAX: Final = 100
_NULLS: Final = ("", "~", "null", "Null", "NULL")


class Entry(NamedTuple):
    """The value of a key in a YAML mapping: text, a list, or a dict of `Entry`s. YAML's null becomes ""."""

    value: object
    line: int
    has_anchor: bool


def load(text: str) -> object:
    """Return the file's document. Keys are in lower case, because etcd ignores their case.

    Raises:
        ValueError: the file is invalid. The message names the line.
    """
    # Prefer the parser of libyaml (`CBaseLoader`), of which etcd's parser is a port. Both accept a tab after a colon,
    # which PyYAML's pure-Python parser rejects.
    builder = _Builder(yaml.parse(text, getattr(yaml, "CBaseLoader", yaml.BaseLoader)))
    try:
        return builder.document()
    except yaml.YAMLError as error:
        raise ValueError(str(error).replace('in "<unicode string>", ', "in ")) from None


class _Builder:
    def __init__(self, events: Iterator[yaml.Event]) -> None:
        self._events = events
        # The value of each anchor and its size with all aliases expanded, by the anchor's name.
        self._anchors: dict[str, tuple[object, int]] = {}
        self._anchor_count = 0
        self._size = 0

    def document(self) -> object:
        content = None
        for event in self._events:
            if isinstance(event, yaml.NodeEvent) and (value := self._value(event, 0)) != "":
                if content is not None:
                    # etcd ignores a second document. raftkv rejects it, because it may hold a setting that enables a
                    # protection.
                    raise _invalid(event, "a second document begins; etcd reads only the first")
                content = value
        return {} if content is None else content

    def _value(self, event: yaml.Event, depth: int) -> object:
        assert isinstance(event, yaml.NodeEvent)
        if depth > DEPTH_MAX:
            raise _invalid(event, f"values are nested more than {DEPTH_MAX} deep")
        value: object
        if isinstance(event, yaml.AliasEvent):
            if event.anchor not in self._anchors:
                raise _invalid(event, f"the alias *{event.anchor} must come after the value with that anchor")
            value, size = self._anchors[event.anchor]
            self._size += size
            if self._size > EXPANDED_MAX:
                raise _invalid(event, f"aliases expand the file to more than {EXPANDED_MAX} characters")
            return value
        size_before = self._size
        self._size += 1
        if isinstance(event, yaml.ScalarEvent):
            self._size += len(event.value)
            value = "" if event.implicit[0] and event.value in _NULLS else event.value
        elif isinstance(event, yaml.SequenceStartEvent):
            value = [self._value(item, depth + 1) for item in self._children()]
        else:
            value = self._mapping(depth + 1)
        if event.anchor:
            self._anchors[event.anchor] = value, self._size - size_before
            self._anchor_count += 1
        return value

    def _children(self) -> Iterator[yaml.Event]:
        while not isinstance(event := next(self._events), yaml.CollectionEndEvent):
            yield event

    def _mapping(self, depth: int) -> dict[str, Entry]:
        """Read a YAML mapping from the parser's events, and resolve its merge keys (`<<`).

        As in etcd, a later entry overrides an earlier one, whether it is an ordinary key or a merge key. If one merge
        key lists several mappings, the first of them wins.
        """
        entries: dict[str, Entry] = {}
        for event in self._children():
            anchors_before = self._anchor_count
            key = self._value(event, depth)
            value = self._value(next(self._events), depth)
            if not isinstance(key, str):
                raise _invalid(event, "a key must be text")
            if key != "<<":
                entries[key.lower()] = Entry(value, _line(event), self._anchor_count > anchors_before)
                continue
            for merged in reversed(value) if isinstance(value, list) else [value]:
                if not isinstance(merged, dict):
                    raise _invalid(event, "<< must be given a mapping, or a list of mappings")
                entries.update(merged)
        return entries


def _line(event: yaml.Event) -> int:
    return event.start_mark.line + 1 if event.start_mark else 0


def _invalid(event: yaml.Event, problem: str) -> ValueError:
    return ValueError(f"line {_line(event)}: {problem}")
