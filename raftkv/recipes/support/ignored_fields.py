"""Finds the fields of a JSON value that are ignored when the value is decoded into a given type.

Only the type's declarations are consulted, so none of the user's code runs. If the user's code gets the raw input, as a
pydantic validator in the mode "before" does, it may read any field, so no field of that input is reported.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

_PASS_INPUT_ON = ("definitions", "model", "dataclass", "default", "nullable", "function-after")


def ignored_fields(kind: Any, data: bytes) -> list[str]:
    """Return the path of each field that `Json(kind)` ignores in `data`, which must be valid for it."""
    # msgspec is imported on first use, so that commands start quickly.
    import msgspec

    return [path[1:] for path in _in_type(msgspec.inspect.type_info(kind), msgspec.json.decode(data), "")]


def _members(stored: object) -> Iterable[tuple[Any, object]]:
    return stored.items() if isinstance(stored, dict) else enumerate(stored) if isinstance(stored, list) else ()


def _in_type(kind: Any, stored: object, path: str) -> Iterator[str]:
    """Yield the paths of the fields in `stored` that are ignored by `kind`, a type description from msgspec."""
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
                yield from _in_type(inner, member, f"{path}.{name}")
        case inspect.TupleType(), list():
            for index, member in _members(stored):
                yield from _in_type(kind.item_types[index], member, f"{path}.{index}")
        case inspect.DataclassType() | inspect.TypedDictType() | inspect.StructType(), dict(members):
            tag_field = getattr(kind, "tag_field", None)
            if tag_field in members and members[tag_field] != getattr(kind, "tag", None):
                return
            fields = {field.encode_name: field.type for field in kind.fields}
            for name, member in members.items():
                if name in fields:
                    yield from _in_type(fields[name], member, f"{path}.{name}")
                elif name != tag_field:
                    yield f"{path}.{name}"


def _in_schema(schema: Any, stored: object, path: str, config: Any, definitions: dict[str, Any]) -> Iterator[str]:
    """Yield the paths of the fields in `stored` that are ignored by `schema`, which is a pydantic core schema."""
    config = schema.get("config", config)

    def walk(inner: Any, member: object = stored, at: str = path) -> Iterator[str]:
        return _in_schema(inner, member, at, config, definitions)

    match schema, stored:
        case {"type": kind}, _ if kind in _PASS_INPUT_ON and not schema.get("custom_init"):
            yield from walk(schema["schema"])
        case {"type": "json-or-python"}, _:
            yield from walk(schema["json_schema"])
        case {"schema_ref": reference}, _:
            yield from walk(definitions.get(reference, {}))
        case {"discriminator": str(tag_field), "choices": choices}, dict(members):
            yield from walk(choices.get(members.get(tag_field), {}))
        case {"choices": list(choices)}, _:
            first, *others = (list(walk(each[0] if isinstance(each, tuple) else each)) for each in choices)
            yield from (found for found in first if all(found in other for other in others))
        case ({"items_schema": [inner] | dict(inner)}, list()) | ({"values_schema": inner}, dict()):
            for name, member in _members(stored):
                yield from walk(inner, member, f"{path}.{name}")
        case {"fields": declared}, dict(members):
            fields = dict(_accepted_names(declared, config))
            for name, member in members.items():
                if name in fields:
                    yield from walk(fields[name], member, f"{path}.{name}")
                elif "allow" not in (schema.get("extra_behavior"), config.get("extra_fields_behavior")):
                    yield f"{path}.{name}"


def _accepted_names(fields: Any, config: Any) -> Iterator[tuple[str, Any]]:
    """Yield each JSON name under which pydantic looks for one of `fields`, with the schema of the expected value."""
    for name, field in fields.items() if isinstance(fields, dict) else ((each["name"], each) for each in fields):
        # Before pydantic 2.11, `validate_by_name` was called `populate_by_name`.
        if config.get("validate_by_name") or config.get("populate_by_name"):
            yield name, field["schema"]
        # The alias is a name, a path, or a list of paths.
        alias = field.get("validation_alias", name)
        for first, *deeper in [[alias]] if isinstance(alias, str) else [alias] if isinstance(alias[0], str) else alias:
            yield first, {} if deeper else field["schema"]
