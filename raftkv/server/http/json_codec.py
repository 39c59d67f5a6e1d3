"""Converts between the HTTP gateway's JSON and serialized protobuf, using the standard protobuf JSON mapping.

Python's implementation of the mapping accepts input that etcd rejects. It skips invalid base64 characters, and treats
an unknown enum name as the enum's first value. A typo could then write the wrong key or use the wrong comparison, so
this module validates requests first. Error messages name the field but never quote its value, which may be secret.
"""

from __future__ import annotations

import json
import re
from typing import Any, Final

import msgspec
from google.protobuf import json_format
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from raftkv.common.user_text import decode_text

DEPTH_MAX: Final = 90
"""How deep messages may be nested; protobuf itself stops at 100."""
_NOT_BASE64: Final = re.compile(r"[^A-Za-z0-9+/_-]")
_INTEGER: Final = re.compile(r"-?[0-9]{1,20}")
_INTEGER_RANGES: Final = {
    FieldDescriptor.CPPTYPE_INT32: range(-(1 << 31), 1 << 31),
    FieldDescriptor.CPPTYPE_ENUM: range(-(1 << 31), 1 << 31),
    FieldDescriptor.CPPTYPE_UINT32: range(1 << 32),
    FieldDescriptor.CPPTYPE_INT64: range(-(1 << 63), 1 << 63),
    FieldDescriptor.CPPTYPE_UINT64: range(1 << 64),
}
_DECODER: Final = json.JSONDecoder()


class InvalidJson(Exception):
    """The text is not a valid request. The exception message gives the reason."""


class IncompleteJson(InvalidJson):
    """The text is truncated, and may become valid when more data arrives."""


def text_of(body: bytes) -> str:
    """Decode a request body, which may come straight from a file."""
    try:
        return decode_text(body)
    except ValueError:
        raise InvalidJson("the body is not UTF-8") from None


def parse(text: str, message_class: type[Message]) -> tuple[bytes, str]:
    """Parse the first JSON value in `text` as a `message_class`. Return (serialized message, remaining text).

    Raises:
        IncompleteJson: the value is truncated.
        InvalidJson: the value is not a valid request.
    """
    text = text.lstrip()
    try:
        value, end = _DECODER.raw_decode(text)
    except json.JSONDecodeError as error:
        if error.pos == len(text) or error.msg.startswith("Unterminated"):
            raise IncompleteJson("unexpected EOF") from None
        # If no closing brace follows the error, the text may merely be incomplete, as in `{"prev_kv": tr`.
        error_class = InvalidJson if "}" in text[error.pos :] else IncompleteJson
        raise error_class(f"invalid JSON at character {error.pos}: {error.msg}") from None
    except ValueError, RecursionError:
        raise InvalidJson("invalid JSON: a number is too long, or values are nested too deeply") from None
    valid_fields = {} if value is None else _validate_message(value, message_class.DESCRIPTOR, path="", depth=0)
    try:
        return json_format.ParseDict(valid_fields, message_class()).SerializeToString(), text[end:].lstrip()
    except json_format.ParseError as error:
        # Parsing can still fail after the validation, for example if two fields of the same oneof are set.
        raise InvalidJson(str(error)) from None


def render(raw: bytes, message_class: type[Message]) -> bytes:
    """Convert a serialized response of type `message_class` to JSON."""
    fields = json_format.MessageToDict(message_class.FromString(raw), preserving_proto_field_name=True)
    # Drop the header fields that etcd lacks, because only raftkv's SDK uses them. `leader` is the leader's id, and
    # `steps` lists the processing steps of a traced request.
    for name in ("leader", "steps"):
        fields.get("header", {}).pop(name, None)
    # Drop the field `history` too, which etcd lacks. In the response to a member listing or to the creation of a watch,
    # it identifies the bootstrap, restore or recovery from which the cluster's revisions count.
    fields.pop("history", None)
    return msgspec.json.encode(fields)


def _validate_message(value: object, descriptor: Any, path: str, depth: int) -> dict[str, object]:
    """Validate and return the fields of `value`. Unknown fields are ignored, as in etcd.

    `path` locates `value` within the request, for error messages. It is empty for the request itself.
    """
    if not isinstance(value, dict):
        raise InvalidJson(f"{path or 'the request'} must be a JSON object")
    if depth > DEPTH_MAX:
        raise InvalidJson(f"messages are nested more than {DEPTH_MAX} levels deep")
    valid_fields: dict[str, object] = {}
    for field in descriptor.fields:
        field_value = value.get(field.name, value.get(field.json_name))
        if field_value is None:
            continue
        field_path = f"{path}.{field.name}" if path else field.name
        if not field.is_repeated:
            valid_fields[field.name] = _validate_field(field_value, field, field_path, depth)
        elif isinstance(field_value, list):
            valid_fields[field.name] = [
                _validate_field(item, field, f"{field_path}[{index}]", depth) for index, item in enumerate(field_value)
            ]
        else:
            raise InvalidJson(f"{field_path} must be a JSON array")
    return valid_fields


def _validate_field(value: object, field: Any, path: str, depth: int) -> object:
    if field.message_type is not None:
        return _validate_message(value, field.message_type, path, depth + 1)
    if field.enum_type is not None and isinstance(value, str) and not _INTEGER.fullmatch(value):
        if value not in (names := list(field.enum_type.values_by_name)):
            raise InvalidJson(f"{path} must be one of {', '.join(names)}")
        return value
    if field.cpp_type in _INTEGER_RANGES:
        return _parse_integer(value, _INTEGER_RANGES[field.cpp_type], path)
    if field.cpp_type == FieldDescriptor.CPPTYPE_BOOL:
        if not isinstance(value, bool):
            raise InvalidJson(f"{path} must be true or false")
        return value
    if not isinstance(value, str):
        raise InvalidJson(f"{path} must be a string")
    return _normalize_base64(value, path) if field.type == FieldDescriptor.TYPE_BYTES else value


def _parse_integer(value: object, valid_range: range, path: str) -> int:
    is_exact_float = isinstance(value, float) and value.is_integer() and abs(value) < 1 << 53
    if isinstance(value, str | float) and (is_exact_float or _INTEGER.fullmatch(str(value))):
        value = int(value)
    if type(value) is not int or value not in valid_range:
        raise InvalidJson(f"{path} must be a whole number from {valid_range.start} to {valid_range.stop - 1}")
    return value


def _normalize_base64(text: str, path: str) -> str:
    """Validate base64 text, and return it in the URL-safe alphabet, without padding or line breaks.

    Both the standard and the URL-safe alphabet are accepted, and padding is optional. Line breaks are allowed because
    the `base64` command inserts them.
    """
    text = text.replace("\n", "").replace("\r", "")
    unpadded = text.removesuffix("=").removesuffix("=")
    invalid_match = _NOT_BASE64.search(unpadded)
    if invalid_match or len(unpadded) % 4 == 1 or (len(text) > len(unpadded) and len(text) % 4):
        raise InvalidJson(
            f"illegal base64 data at input byte {invalid_match.start() if invalid_match else len(unpadded)} of {path}"
        )
    # protobuf decodes with `urlsafe_b64decode`, which warns about the standard alphabet from Python 3.15 on.
    return unpadded.replace("+", "-").replace("/", "_")
