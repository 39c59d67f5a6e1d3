"""Between the JSON of the gateway and the bytes of protobuf, by protobuf's own mapping.

Python's implementation of that mapping guesses where etcd refuses: it skips letters that are no base64, and takes an
unknown name of an enum for its first value. A mistyped request would then write another key, or compare in another way.
So requests are checked here first. An error names the field and never quotes its content, which may be a secret.
"""

from __future__ import annotations

import json
import re
from typing import Any, Final

import orjson
from google.protobuf import json_format
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from raftkv.user_text import as_utf8

DEPTH_MAX: Final = 90
"""How deep messages may be nested; protobuf itself stops at 100."""
_NOT_BASE64: Final = re.compile(r"[^A-Za-z0-9+/_-]")
_INTEGER: Final = re.compile(r"-?[0-9]{1,20}")
_RANGES: Final = {
    FieldDescriptor.CPPTYPE_INT32: range(-(1 << 31), 1 << 31),
    FieldDescriptor.CPPTYPE_ENUM: range(-(1 << 31), 1 << 31),
    FieldDescriptor.CPPTYPE_UINT32: range(1 << 32),
    FieldDescriptor.CPPTYPE_INT64: range(-(1 << 63), 1 << 63),
    FieldDescriptor.CPPTYPE_UINT64: range(1 << 64),
}
_DECODER: Final = json.JSONDecoder()


class InvalidJson(Exception):
    """The text is no request. The message says why."""


class IncompleteJson(InvalidJson):
    """The text may become a request when more of it arrives."""


def text_of(body: bytes) -> str:
    """A body as text. It may come from a file with a byte-order mark, or in UTF-16."""
    try:
        return as_utf8(body).decode()
    except ValueError:
        raise InvalidJson("the body is not UTF-8") from None


def parse(text: str, kind: type[Message]) -> tuple[bytes, str]:
    """The first JSON value of `text` as the bytes of a request, and the text after it.

    Raises:
        InvalidJson, IncompleteJson: see there.
    """
    text = text.lstrip()
    try:
        value, end = _DECODER.raw_decode(text)
    except json.JSONDecodeError as fault:
        if fault.pos == len(text) or fault.msg.startswith("Unterminated"):
            raise IncompleteJson("unexpected EOF") from None
        error = InvalidJson if "}" in text[fault.pos :] else IncompleteJson  # it may end in the middle of `true`
        raise error(f"invalid JSON at character {fault.pos}: {fault.msg}") from None
    except (ValueError, RecursionError):
        raise InvalidJson("invalid JSON: a number is too long, or values are nested too deep") from None
    checked = {} if value is None else _checked_message(value, kind.DESCRIPTOR, "", 0)
    try:
        return json_format.ParseDict(checked, kind()).SerializeToString(), text[end:].lstrip()
    except json_format.ParseError as fault:  # such as two fields of which only one may be given
        raise InvalidJson(str(fault)) from None


def render(raw: bytes, kind: type[Message]) -> bytes:
    """The bytes of a response as JSON."""
    fields = json_format.MessageToDict(kind.FromString(raw), preserving_proto_field_name=True)
    for name in ("leader", "steps"):  # they are for the SDK, and etcd's header lacks them
        fields.get("header", {}).pop(name, None)
    return orjson.dumps(fields)


def _checked_message(value: object, message: Any, path: str, depth: int) -> dict[str, object]:
    """The fields of `value` that the descriptor `message` knows. Others are ignored, as in etcd."""
    if not isinstance(value, dict):
        raise InvalidJson(f"{path or 'the request'} must be a JSON object")
    if depth > DEPTH_MAX:
        raise InvalidJson(f"messages are nested more than {DEPTH_MAX} deep")
    checked: dict[str, object] = {}
    for field in message.fields:
        given = value.get(field.name, value.get(field.json_name))
        if given is None:
            continue
        name = f"{path}.{field.name}" if path else field.name
        if not field.is_repeated:
            checked[field.name] = _checked(given, field, name, depth)
        elif isinstance(given, list):
            checked[field.name] = [_checked(each, field, f"{name}[{at}]", depth) for at, each in enumerate(given)]
        else:
            raise InvalidJson(f"{name} must be a JSON array")
    return checked


def _checked(value: object, field: Any, name: str, depth: int) -> object:
    if field.message_type is not None:
        return _checked_message(value, field.message_type, name, depth + 1)
    if field.enum_type is not None and isinstance(value, str) and not _INTEGER.fullmatch(value):
        if value not in (names := list(field.enum_type.values_by_name)):
            raise InvalidJson(f"{name} must be one of {', '.join(names)}")
        return value
    if field.cpp_type in _RANGES:
        return _integer(value, _RANGES[field.cpp_type], name)
    if field.cpp_type == FieldDescriptor.CPPTYPE_BOOL:
        if not isinstance(value, bool):
            raise InvalidJson(f"{name} must be true or false")
        return value
    if not isinstance(value, str):
        raise InvalidJson(f"{name} must be a string")
    return _base64(value, name) if field.type == FieldDescriptor.TYPE_BYTES else value


def _integer(value: object, allowed: range, name: str) -> int:
    is_exact = isinstance(value, float) and value.is_integer() and abs(value) < 1 << 53
    if isinstance(value, str | float) and (is_exact or _INTEGER.fullmatch(str(value))):
        value = int(value)
    if type(value) is not int or value not in allowed:
        raise InvalidJson(f"{name} must be a whole number from {allowed.start} to {allowed.stop - 1}")
    return value


def _base64(text: str, name: str) -> str:
    """Either alphabet, with or without padding, and with line ends anywhere, as the program `base64` writes them."""
    text = text.replace("\n", "").replace("\r", "")
    letters = text.removesuffix("=").removesuffix("=")
    wrong = _NOT_BASE64.search(letters)
    if wrong or len(letters) % 4 == 1 or (len(text) > len(letters) and len(text) % 4):
        raise InvalidJson(f"illegal base64 data at input byte {wrong.start() if wrong else len(letters)} of {name}")
    return letters
