"""The file formats of `export` and `import`.

raftkv  {"key": TEXT, "value": TEXT} on each line; `key_base64` and `value_base64` hold what is not text
etcd    {"header": …, "kvs": [{"key": BASE64, "value": BASE64, "mod_revision": …}]}, without empty fields
consul  [{"key": TEXT, "flags": 0, "value": BASE64}]

The format is detected from each entry's own fields, so entries that jq has taken out of their list are read correctly
too.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterator, Mapping
from typing import Any, BinaryIO, NamedTuple

from raftkv.cli.keys.json_stream import BadInput, JsonStream
from raftkv.common.user_text import excerpt

INCOMPLETE_LINE = b'{"error":"the export failed, so this file is incomplete"}\n'
"""The last line that a failed export writes to a pipe, so that `import` rejects the incomplete data."""

_FIELDS = {
    "raftkv": {"key", "key_base64", "value", "value_base64", "lease"},
    "etcd": {"key", "value", "lease", "create_revision", "mod_revision", "version"},
    "consul": {"key", "value", "flags", "namespace", "partition"},
}
_ENCODER = json.JSONEncoder(separators=(",", ":"), check_circular=False)
_ETCD_RESPONSE = re.compile(r'\{\s*"(header|kvs|count|more)"')
# These match the text between two entries, at the top level and in a list.
_LINE_GAP = re.compile(rf"[ \t\r\n]*(?=\{{)(?!{_ETCD_RESPONSE.pattern})")
_LIST_GAP = re.compile(r"[ \t\r\n]*,[ \t\r\n]*(?=\{)")


class Entry(NamedTuple):
    """One key and its value from an import file, with the line on which the entry starts."""

    line: int
    key: bytes
    value: bytes
    is_leased: bool = False


def json_field(name: str, data: bytes) -> dict[str, str]:
    """Return `{name: text}` if `data` is UTF-8 without NUL bytes, and otherwise `{name + "_base64": encoded}`."""
    if b"\0" not in data:
        # `contextlib.suppress` would take longer than the rest of this function.
        try:
            return {name: data.decode()}
        except UnicodeDecodeError:
            pass
    return {f"{name}_base64": base64.b64encode(data).decode()}


def json_line(fields: Mapping[str, object]) -> str:
    """Return `fields` as one line of JSON. The line is pure ASCII, so it is safe to print on a terminal."""
    return _ENCODER.encode(fields)


def format_line(key: bytes, value: bytes, lease: int) -> bytes:
    """Return the line of an export file for one key.

    The line is pure ASCII, so that neither a terminal nor PowerShell's `>` redirection can misinterpret it.
    """
    fields = json_field("key", key) | json_field("value", value) | ({"lease": f"{lease:x}"} if lease else {})
    return json_line(fields).encode() + b"\n"


class KeyFile:
    """Iterates over the entries of a file, and raises `BadInput` at the first bad one."""

    def __init__(self, source: BinaryIO, file_format: str | None = None) -> None:
        self.warnings: set[str] = set()
        self._stream = JsonStream(source)
        self._format = file_format
        # The line of the first entry in etcd's format that `_check_values` has not checked yet, or 0 if there is none.
        self._first_etcd_line = 0
        self._has_etcd_values = False

    def __iter__(self) -> Iterator[Entry]:
        stream = self._stream
        if not stream.peek():
            self.warnings.add("the input is empty")
        while start := stream.peek():
            if start == "[":
                for _ in stream.items("[]"):
                    yield from self._entries(_LIST_GAP, default_format=None)
            elif stream.is_at(_ETCD_RESPONSE):
                yield from self._etcd_response()
            elif start == "{":
                yield from self._entries(_LINE_GAP, default_format="raftkv")
            else:
                sources = "`raftkv export`, `etcdctl get -w json` or `consul kv export`"
                raise BadInput(stream.line, f"begins with {start!r}, but expected JSON from {sources}")
        self._check_values()

    def _check_values(self) -> None:
        """Raise `BadInput` if there were entries in etcd's format since the last check, and none had a value.

        Such entries probably come from `etcdctl get --keys-only`, and importing them would empty every key. An explicit
        --format disables this check.
        """
        line = self._first_etcd_line
        has_values = self._has_etcd_values
        self._first_etcd_line = 0
        self._has_etcd_values = False
        if line and not has_values and self._format is None:
            raise BadInput(
                line, "no key has a value, as with `etcdctl get --keys-only`; if they are empty, pass --format etcd"
            )

    def _etcd_response(self) -> Iterator[Entry]:
        stream = self._stream
        self._check_values()
        line = stream.line
        has_keys = False
        fields: dict[str, Any] = {}
        for _ in stream.items("{}"):
            name = stream.value()
            stream.expect(":")
            if name == "kvs":
                for _ in stream.items("[]"):
                    has_keys = True
                    yield from self._entries(_LIST_GAP, default_format="etcd")
            elif name in ("header", "count", "more"):
                fields[name] = stream.value()
            else:
                raise BadInput(stream.line, f"`etcdctl get -w json` writes no field {excerpt(repr(name))}")
        if fields.get("count") and not has_keys:
            raise BadInput(line, "has a count but no keys; run `etcdctl get` without --count-only")
        self._check_values()
        if fields.get("more"):
            self.warnings.add("the file has only some of the keys that matched, because `etcdctl get` had a --limit")

    def _entries(self, gap: re.Pattern[str], default_format: str | None) -> Iterator[Entry]:
        """Yield the next entry, and those that follow it in the stream's buffer, each after a `gap`."""
        yield self._entry(self._stream.line, self._stream.value(), default_format)
        for line, fields in self._stream.ready_values(gap):
            yield self._entry(line, fields, default_format)

    def _entry(self, line: int, fields: object, default_format: str | None) -> Entry:
        try:
            if not isinstance(fields, dict):
                raise ValueError("expected an object with a key and a value")
            if "error" in fields:
                raise ValueError("the export that wrote this file failed, so the file is incomplete")
            file_format = self._format or _format_of(fields) or default_format
            if file_format is None:
                raise ValueError("pass --format consul if the values in this list are base64, or else --format raftkv")
            if not _FIELDS[file_format].issuperset(fields):
                unknown = fields.keys() - _FIELDS[file_format]
                expected = ", ".join(sorted(_FIELDS[file_format]))
                raise ValueError(f"unknown field {excerpt(min(unknown))!r}; expected {expected}")
            if file_format == "raftkv":
                key = _text_or_base64(fields, "key", "key_base64")
                value = _text_or_base64(fields, "value", "value_base64")
            elif file_format == "etcd":
                key = _base64(fields, "key")
                value = _base64(fields, "value") if "value" in fields else b""
                self._first_etcd_line = self._first_etcd_line or line
                self._has_etcd_values |= bool(value)
            else:
                key = _text(fields, "key")
                value = b"" if fields.get("value", "") is None else _base64(fields, "value")
            if not key:
                raise ValueError("the key is empty")
        except ValueError as error:
            raise BadInput(line, str(error)) from None
        if fields.get("flags"):
            self.warnings.add("some keys have Consul flags, which are not imported")
        return Entry(line, key, value, fields.get("lease") not in (None, 0, "0", ""))


def _format_of(fields: dict[str, Any]) -> str | None:
    if "flags" in fields:
        return "consul"
    return "etcd" if "mod_revision" in fields or "create_revision" in fields else None


def _text_or_base64(fields: dict[str, Any], name: str, base64_name: str) -> bytes:
    if base64_name not in fields:
        return _text(fields, name)
    if name in fields:
        raise ValueError(f"has both {name!r} and {base64_name!r}")
    return _base64(fields, base64_name)


def _text(fields: dict[str, Any], name: str) -> bytes:
    text = fields.get(name)
    if not isinstance(text, str):
        raise ValueError(f"{name!r} must be a string" if name in fields else f"{name!r} is missing")
    try:
        return text.encode()
    except UnicodeEncodeError:
        raise ValueError(f"{name!r} is not valid Unicode") from None


def _base64(fields: dict[str, Any], name: str) -> bytes:
    # Remove whitespace, because the `base64` program wraps its output into lines.
    encoded = b"".join(_text(fields, name).split())
    try:
        return base64.b64decode(encoded, validate=True)
    except ValueError:
        raise ValueError(f"{name!r} is not valid base64") from None
