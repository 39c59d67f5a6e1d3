"""Finds the fields of a JSON value that a type ignores because their names are misspelt.

The search follows the type's declarations. They do not settle whether a field is ignored if the user's code gets the
raw input, as a pydantic validator in the mode "before" does, or if pydantic chooses among several models. Only there is
the value decoded again, to see what a suspect field changes.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import reduce
from operator import getitem
from typing import Any, Final

from raftkv.recipes.support.spelling import is_misspelling

_Path = tuple[Any, ...]
"""The keys and indexes that lead to a part of a JSON value."""

_PASS_INPUT_ON: Final = ("definitions", "model", "dataclass", "default", "nullable", "function-after")


@dataclass(frozen=True)
class Misspelling:
    """The unknown field at `path`, which resembles the missing field `meant` of the same object."""

    path: _Path
    meant: str
    is_certain: bool = True

    def __str__(self) -> str:
        return f"{'.'.join(map(str, self.path))!r} looks like a misspelling of {self.meant!r}"


@dataclass(frozen=True)
class _Field:
    """A declared field, which is read from the first of its `paths` that exists. `name` is its name in Python."""

    name: str
    paths: Sequence[_Path]
    kind: Any


def misspelt_fields(kind: Any, data: bytes, value: object, loads: Callable[[bytes], object]) -> list[Misspelling]:
    """Return the misspelt fields in `data`, which `loads` has decoded into `value` of the type `kind`."""
    # msgspec is imported on first use, so that commands start quickly.
    import msgspec

    suspects = dict.fromkeys(_in_type(msgspec.inspect.type_info(kind), json.loads(data), ()))
    return [each for each in suspects if each.is_certain or _is_lost(each, data, value, loads)]


def _is_lost(suspect: Misspelling, data: bytes, value: object, loads: Callable[[bytes], object]) -> bool:
    """Return whether the field has no effect on `value`, but would have one under the name that it resembles."""
    stored = json.loads(data)
    members = reduce(getitem, suspect.path[:-1], stored)
    member = members.pop(suspect.path[-1])
    without = json.dumps(stored).encode()
    members[suspect.meant] = member
    try:
        return loads(without) == value and loads(json.dumps(stored).encode()) != value
    except Exception:  # noqa: BLE001
        # A validator may raise any exception. The type then needs the field, or expects another under that name.
        return False


def _in_object(
    fields: Sequence[_Field], stored: object, path: _Path, walk: Callable[[Any, object, _Path], Iterable[Misspelling]]
) -> Iterator[Misspelling]:
    """Yield the misspellings of the `fields` that `stored` lacks, and those that `walk` finds in the other fields."""
    known = {each[: depth + 1] for field in fields for each in field.paths for depth in range(len(each))}
    for field in fields:
        ends = [_follow(stored, each) for each in field.paths]
        if found := [(reached, member) for reached, member, rest in ends if not rest]:
            reached, member = found[0]
            yield from walk(field.kind, member, path + reached)
            continue
        for reached, members, (meant, *_) in ends:
            if isinstance(members, dict) and isinstance(meant, str):
                for name in members:
                    # The Python name of a field is ignored like any other if the field is read only by its alias.
                    if (*reached, name) not in known and (is_misspelling(name, meant) or name == field.name):
                        yield Misspelling((*path, *reached, name), meant)


def _follow(stored: Any, path: _Path) -> tuple[_Path, object, _Path]:
    """Return the part of `path` that exists in `stored`, the value there, and the rest of `path`."""
    for depth, step in enumerate(path):
        try:
            stored = stored[step]
        except LookupError, TypeError:
            return path[:depth], stored, path[depth:]
    return path, stored, ()


def _members(stored: object) -> Iterable[tuple[Any, object]]:
    return stored.items() if isinstance(stored, dict) else enumerate(stored) if isinstance(stored, list) else ()


def _in_type(kind: Any, stored: object, path: _Path) -> Iterator[Misspelling]:
    """Yield the suspect fields of `stored` for `kind`, which is a type description from msgspec."""
    from msgspec import inspect

    match kind, stored:
        case inspect.Metadata(), _:
            yield from _in_type(kind.type, stored, path)
        case inspect.UnionType(), _:
            # Only one alternative of a union can match a JSON object or array, so it is safe to try them all.
            for alternative in kind.types:
                yield from _in_type(alternative, stored, path)
        case inspect.CustomType(), _ if hasattr(kind.cls, "__pydantic_core_schema__"):
            schema = kind.cls.__pydantic_core_schema__
            yield from _in_schema(schema, stored, path, {}, {s["ref"]: s for s in schema.get("definitions", ())})
        case (inspect.CollectionType(item_type=inner), list()) | (inspect.DictType(value_type=inner), dict()):
            for name, member in _members(stored):
                yield from _in_type(inner, member, (*path, name))
        case inspect.TupleType(), list():
            for index, member in _members(stored):
                yield from _in_type(kind.item_types[index], member, (*path, index))
        case inspect.NamedTupleType() | inspect.StructType(array_like=True), list(items):
            tag = [kind.tag] if isinstance(kind, inspect.StructType) and kind.tag is not None else []
            if items[: len(tag)] == tag:
                fields = [_Field(each.name, [(index,)], each.type) for index, each in enumerate(kind.fields, len(tag))]
                yield from _in_object(fields, stored, path, _in_type)
        case inspect.DataclassType() | inspect.TypedDictType() | inspect.StructType(array_like=False), dict(members):
            fields = [_Field(each.name, [(each.encode_name,)], each.type) for each in kind.fields]
            tag_field: Any = getattr(kind, "tag_field", None)
            if tag_field in members:
                if members[tag_field] != getattr(kind, "tag", None):
                    return
                fields.append(_Field(tag_field, [(tag_field,)], None))
            yield from _in_object(fields, stored, path, _in_type)


def _in_schema(
    schema: Any, stored: object, path: _Path, config: Any, definitions: dict[str, Any]
) -> Iterator[Misspelling]:
    """Yield the suspect fields of `stored` for `schema`, which is a pydantic core schema."""
    config = schema.get("config", config)

    def walk(inner: Any, member: object = stored, at: _Path = path) -> Iterator[Misspelling]:
        return _in_schema(inner, member, at, config, definitions)

    def guess(*candidates: Any) -> Iterator[Misspelling]:
        return (replace(found, is_certain=False) for each in candidates for found in walk(each))

    match schema, stored:
        case {"type": kind, "schema": inner}, _:
            yield from walk(inner) if kind in _PASS_INPUT_ON and not schema.get("custom_init") else guess(inner)
        case {"json_schema": inner} | {"lax_schema": inner} | {"arguments_schema": dict(inner)}, _:
            yield from walk(inner)
        case {"schema_ref": reference}, _:
            yield from walk(definitions.get(reference, {}))
        case {"discriminator": str(tag_field), "choices": choices}, dict(members) if members.get(tag_field) in choices:
            yield from walk(choices[members[tag_field]])
        case {"choices": dict(choices)}, _:
            yield from guess(*choices.values())
        case {"choices": list(choices)} | {"steps": choices}, _:
            yield from guess(*(each[0] if isinstance(each, tuple) else each for each in choices))
        case ({"items_schema": [inner] | dict(inner)}, list()) | ({"values_schema": inner}, dict()):
            for name, member in _members(stored):
                yield from walk(inner, member, (*path, name))
        case {"items_schema": list(inners)}, list(items):
            for index, (inner, member) in enumerate(zip(inners, items, strict=False)):
                yield from walk(inner, member, (*path, index))
        case {"fields": list(declared)} | {"arguments_schema": declared}, list(items):
            yield from walk({"items_schema": [each["schema"] for each in declared]})
        case {"fields": declared} | {"arguments_schema": declared}, dict():
            named = declared.items() if isinstance(declared, dict) else ((each["name"], each) for each in declared)
            fields = [_Field(name, _accepted_paths(name, field, config), field["schema"]) for name, field in named]
            yield from _in_object(fields, stored, path, walk)


def _accepted_paths(name: str, field: Any, config: Any) -> list[_Path]:
    """Return the paths at which pydantic looks for a field, in its order."""
    # The alias is a name, a path, or a list of paths.
    alias = field.get("validation_alias", name) if config.get("validate_by_alias", True) else name
    paths = [[alias]] if isinstance(alias, str) else [alias] if isinstance(alias[0], str) else alias
    # Before pydantic 2.11, `validate_by_name` was called `populate_by_name`.
    if config.get("validate_by_name") or config.get("populate_by_name"):
        paths = [*paths, [name]]
    return list(dict.fromkeys(map(tuple, paths)))
