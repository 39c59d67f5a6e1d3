"""Decides whether two calls of a `once` function with the same id are the same request. This module does no I/O.

The record of the first call holds a digest of each argument that is plain data. A later call is compared only in the
arguments that both calls have, so that a deployment can add or remove one. The fields of a record, such as a dataclass,
count as arguments of their own, with names like `order.cents`.

These fields of the record's header hold the digests. Each may be missing, and releases up to 0.11.0 ignore them. If a
value has two digests, a space separates them.

- `arguments`: the digests by name, from before the function ran.
- `changed`: the digests from after the run, for the arguments that the function has changed in place.
- `defaults`: the names of the arguments that the caller did not pass.
- `captured`: the digests of the values that a closure has captured.
"""

from __future__ import annotations

import contextlib
import inspect
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final

from raftkv.recipes.workflows import plain_data
from raftkv.recipes.workflows.plain_data import Digester, Digests

# If `**kwargs` or a record has more items than this, they share one digest. That keeps the header small.
ITEMS_MAX: Final = 100
_RECEIVERS: Final = ("self", "cls")


class Arguments:
    """The digests of one call's arguments, as they were when the call began.

    Args:
        salt: identifies the request, so that equal values have different digests in different requests.
        values: the arguments by name.
        defaults: the names of the arguments that have their default value because the caller did not pass them.
        captured: the result of `Closure.digests`.
    """

    def __init__(
        self, salt: bytes, values: dict[str, object], defaults: set[str], captured: dict[str, Digests]
    ) -> None:
        self._salt = salt
        self._values = values
        self._digests = self._salted(_digest_arguments(values))
        self._captured = self._salted(captured)
        unset = {f"{name}.{field}" for name in values for field in plain_data.unset_fields(values[name])}
        self._defaults = {name for name in self._digests if name in unset or name.partition(".")[0] in defaults}

    def header(self, variables: set[str]) -> dict[str, object]:
        """Return the fields to store after the function has run. Leave out the captured `variables`."""
        # A retry may pass a new copy of the original data, or the same object that the function has changed.
        digests_now = self._salted(_digest_arguments(self._values))
        fields: dict[str, object] = {
            "arguments": self._digests,
            "changed": {name: digest for name, digest in digests_now.items() if digest != self._digests.get(name)},
            "defaults": sorted(self._defaults),
            "captured": {name: digest for name, digest in self._captured.items() if name not in variables},
        }
        return {name: value for name, value in fields.items() if value}

    def differing_arguments(self, header: Mapping[str, Any]) -> list[str]:
        """Return the names of the arguments that differ from those of the call that has stored `header`."""
        first, changed = header.get("arguments", {}), header.get("changed", {})
        # A default may differ between processes or deployments, but callers who both omit it have asked for the same.
        names = (self._digests.keys() & first.keys()) - self._defaults.intersection(header.get("defaults", ()))
        differing = {name for name in names if not _is_same(self._digests[name], first[name], changed.get(name, ""))}
        return sorted(differing or self._differently_set(names, set(header.get("defaults", ()))))

    def _differently_set(self, names: set[str], first_defaults: set[str]) -> set[str]:
        """Return the fields that only one call has set, if each call has set such a field.

        Such calls differ although their values are equal, like two partial updates that each set another field to None.
        If only one call has set further fields, it may be a full copy of the other.
        """
        fields = {name for name in names if "." in name}
        only_now, only_first = fields & first_defaults, fields & self._defaults
        return only_now | only_first if only_now and only_first else set()

    def differing_captures(self, header: Mapping[str, Any]) -> list[str]:
        """Return the names of the captured values that differ from those of the call that has stored `header`."""
        first = header.get("captured", {})
        names = self._captured.keys() & first.keys()
        return sorted(name for name in names if not _is_same(self._captured[name], first[name]))

    def _salted(self, by_name: dict[str, Digests]) -> dict[str, str]:
        return {
            name: " ".join(plain_data.combine(self._salt, [digest]).hex()[-16:] for digest in digests)
            for name, digests in by_name.items()
        }


def _is_same(digests: str, *stored: str) -> bool:
    """Return whether a value shares one of its `digests` with one of the `stored` values."""
    return any(digest in each.split() for digest in digests.split() for each in stored)


def bind(
    signature: inspect.Signature, id_parameter: str, args: tuple[object, ...], kwargs: dict[str, object]
) -> tuple[dict[str, object], set[str]]:
    """Return a call's arguments by name, without the id and `self`, and the names of those that were not passed."""
    bound = signature.bind(*args, **kwargs)
    passed = set(bound.arguments)
    bound.apply_defaults()
    values: dict[str, object] = {}
    for position, (name, value) in enumerate(bound.arguments.items()):
        if signature.parameters[name].kind is inspect.Parameter.VAR_KEYWORD and len(value) <= ITEMS_MAX:
            # A keyword may have the name of a positional-only parameter, which it must not replace.
            values |= {f"**{key}" if key in signature.parameters else key: item for key, item in value.items()}
        elif name != id_parameter and not (position == 0 and name in _RECEIVERS):
            values[name] = value
    return values, bound.arguments.keys() - passed


def _digest_arguments(values: dict[str, object]) -> dict[str, Digests]:
    digester = Digester()
    digests: dict[str, Digests] = {}
    for name, value in values.items():
        fields = plain_data.fields_of(value)
        if fields is None or len(fields) > ITEMS_MAX:
            digests[name] = digester.digests(value)
        else:
            digests[name] = (plain_data.digest_of_class(value),)
            digests |= {f"{name}.{field}": digester.digests(item) for field, item in fields.items()}
    return {name: each for name, each in digests.items() if each}


@dataclass(frozen=True, slots=True)
class _Capture:
    value: object
    digests: Digests


class Closure:
    """The values that a function has captured from the function around it.

    A captured name is either an *input*, which counts as an argument, or a *variable*, in which the function keeps its
    own state, such as a counter or a list of its runs. A name is an input until it is seen to change during a run.

    A value's digest is computed when the value is first seen. So a table that the program updates in place neither
    makes a retry fail nor is read on every call.

    Attributes:
        variables: the names that are known to be variables.
        object_ids: the `id` of each captured object that is not plain data, when the function was decorated.
    """

    def __init__(self, function: Callable[..., object] | None) -> None:
        """Observe what `function` has captured. With None, there is nothing to observe."""
        inner: Any = function and inspect.unwrap(function)
        cells = getattr(inner, "__closure__", None) or ()
        self._cells = dict(zip(inner.__code__.co_freevars, cells, strict=True)) if cells else {}
        self.variables: set[str] = set()
        self._last_seen: dict[str, _Capture] = {}
        # One token for each run in progress. Unlike a counter, a set needs no lock when several threads use it.
        self._runs: set[object] = set()
        self._has_returned = False
        digester = Digester()
        self._refresh(digester)
        self.object_ids = digester.object_ids

    def digests(self) -> dict[str, Digests]:
        """Return the digests of the inputs that are plain data."""
        self._refresh(Digester())
        captures = self._last_seen.copy().items()
        return {name: each.digests for name, each in captures if each.digests and name not in self.variables}

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Treat the names that change during the block as variables."""
        self._refresh(Digester())
        self._runs.add(run := object())
        try:
            yield
        finally:
            self._refresh(Digester())
            self._runs.discard(run)
        if not self._has_returned:
            self._find_changes_in_place()
            self._has_returned = True

    def _refresh(self, digester: Digester) -> None:
        """Take note of the names that have been assigned since the last look."""
        for name, cell in self._cells.items():
            try:
                value = cell.cell_contents
            except ValueError:
                # The name has no value at the moment.
                continue
            known = self._last_seen.get(name)
            if name in self.variables or (known is not None and known.value is value):
                continue
            if self._runs:
                self.variables.add(name)
            elif name in _RECEIVERS:
                digester.object_ids.add(id(value))
            else:
                self._last_seen[name] = _Capture(value, digester.digests(value))

    def _find_changes_in_place(self) -> None:
        """Mark the inputs whose contents have changed as variables. This is done once, after the first run.

        A program may decorate the function anew for each request. Without this step, a list to which the function
        appends would then have another digest in each retry.
        """
        digester = Digester()
        for name, capture in self._last_seen.copy().items():
            if digester.digests(capture.value) != capture.digests:
                self.variables.add(name)
