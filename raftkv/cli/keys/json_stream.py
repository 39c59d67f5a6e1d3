"""Reads JSON input of any size incrementally, and tracks the current line number for error messages."""

from __future__ import annotations

import contextlib
import itertools
import json
import re
from collections.abc import Iterator
from typing import Any, BinaryIO

from raftkv.cli.common.user_input import RECORD_BYTES_MAX
from raftkv.common.user_text import decode, excerpt

CHUNK_BYTES = 1 << 18
# The number of characters that are buffered ahead of the position. A syntax error this close to the end of the buffer
# may only mean that a token continues in the next chunk.
_LOOKAHEAD = 256
# A longer value is not given to the JSON decoder at once, because the decoded objects can take 30 times its memory.
# That way is the faster one, so the limit leaves room for ordinary text of a node's default request size.
_SHORT_CHARACTERS_MAX = 1 << 21
# The most fields of a longer object. No format has an entry with more than six.
_FIELDS_MAX = 16
# Matches as much of a string as can be decoded on its own. It stops before an escape that the end of the buffer has
# cut, and before the first half of a surrogate pair whose second half may be in the next chunk.
_STRING_PART = re.compile(r'(?:[^"\\]++|\\[^u]|\\u(?![dD][89abAB][^"]{2,7}\Z).{4})*+', re.DOTALL)
_SPACE = re.compile("[ \t\r\n]*")
_DECODER = json.JSONDecoder()
_CUT_SHORT = "the file ends in the middle of this entry; it was cut short"


class BadInput(Exception):
    """Raised when the input file has an error. The message begins with the line number."""

    def __init__(self, line: int | None, problem: str) -> None:
        """`line` is None if `problem` begins with the line number itself."""
        super().__init__(problem if line is None else f"line {line}: {problem}")


class _TooLong(Exception):
    """Raised when a value exceeds the limit of the method that reads it."""


def _not_an_entry(line: int, problem: str) -> BadInput:
    limit = f"{RECORD_BYTES_MAX >> 20} MiB"
    return BadInput(line, f"{problem}; an entry has one key and one value of up to {limit} in all")


class JsonStream:
    """Reads a sequence of JSON values from a file, piece by piece. Its methods raise `BadInput` for invalid input."""

    def __init__(self, source: BinaryIO) -> None:
        self.line = 1
        self._text = ""
        self._position = 0
        self._is_complete = False
        start = source.read(4)
        if start.startswith(b"\x1f\x8b"):
            raise BadInput(1, "the file is compressed; pipe it through `gzip -dc`")
        self._chunks = decode(itertools.chain([start], iter(lambda: source.read(self._read_bytes()), b"")))

    def peek(self) -> str:
        """Skip whitespace and return the next character, or "" at the end."""
        while True:
            space = _SPACE.match(self._text, self._position)
            assert space is not None
            self._advance(space.end())
            if self._is_complete or len(self._text) - self._position >= _LOOKAHEAD:
                return self._text[self._position : self._position + 1]
            self._read_more()

    def is_at(self, pattern: re.Pattern[str]) -> bool:
        """Skip whitespace, and return whether the next characters match `pattern`, without consuming them."""
        return bool(self.peek() and pattern.match(self._text, self._position))

    def value(self) -> Any:
        """Read and return the next complete JSON value.

        Only an object with a few fields may be long, and only through its strings, which `RECORD_BYTES_MAX` limits.
        """
        start = self.peek()
        line = self.line
        with contextlib.suppress(_TooLong):
            return self._short_value()
        if start != "{":
            raise _not_an_entry(line, "expected an object")
        with contextlib.suppress(_TooLong):
            return self._long_object(line)
        raise _not_an_entry(line, "this is too large")

    def ready_values(self, gap: re.Pattern[str]) -> Iterator[tuple[int, Any]]:
        """Yield the next values with their lines, as long as they are valid, in the buffer, and each follows a `gap`.

        This is several times as fast as `value`. It stops before anything else, which the other methods then read or
        report. `gap` must match only before an object, because a number may continue in the next chunk.
        """
        text = self._text
        # `value` reads or rejects what is longer, without decoding it at once.
        if len(text) - self._position > _SHORT_CHARACTERS_MAX:
            return
        while found := gap.match(text, self._position):
            try:
                value, end = _DECODER.raw_decode(text, found.end())
            except ValueError, RecursionError:
                return
            line = self.line + found[0].count("\n")
            self._advance(end)
            yield line, value

    def items(self, brackets: str) -> Iterator[None]:
        """Yield once before each item of an array or object. The caller must read the item.

        `brackets` is "[]" for an array and "{}" for an object.
        """
        self.expect(brackets[0])
        if self.peek() == brackets[1]:
            self.expect(brackets[1])
            return
        yield
        while self.expect("," + brackets[1]) == ",":
            if self.peek() == brackets[1]:
                raise BadInput(self.line, f"not valid JSON: a trailing comma before {brackets[1]!r}")
            yield

    def expect(self, characters: str) -> str:
        """Consume and return the next non-whitespace character. Raise `BadInput` unless it is one of `characters`."""
        found = self.peek()
        if not found:
            raise BadInput(self.line, "the file ends in the middle of its JSON; it was cut short")
        if found not in characters:
            raise BadInput(self.line, f"not valid JSON: expected {' or '.join(map(repr, characters))}, not {found!r}")
        self._advance(self._position + 1)
        return found

    def _short_value(self) -> Any:
        self.peek()
        while True:
            try:
                value, end = _DECODER.raw_decode(self._text, self._position)
            except json.JSONDecodeError as error:
                is_in_string = error.msg.startswith("Unterminated")
                if self._is_complete or not (is_in_string or error.pos > len(self._text) - _LOOKAHEAD):
                    raise self._syntax_error(error, is_cut=is_in_string or error.pos == len(self._text)) from None
                if len(self._text) - self._position > _SHORT_CHARACTERS_MAX:
                    raise _TooLong from None
                self._read_more()
            except ValueError, RecursionError:
                raise BadInput(self.line, "a number is too long, or values are nested too deeply") from None
            else:
                self._advance(end)
                return value

    def _long_object(self, line: int) -> dict[str, Any]:
        """Read the object that begins on `line`, one field at a time."""
        fields: dict[str, Any] = {}
        room = RECORD_BYTES_MAX
        for count, _ in enumerate(self.items("{}")):
            if count == _FIELDS_MAX:
                raise _not_an_entry(line, f"this object has more than {_FIELDS_MAX} fields")
            name = self._string(line, _SHORT_CHARACTERS_MAX).decode(errors="surrogatepass")
            self.expect(":")
            start = self.peek()
            # No entry has nested values, and a wrong file's tables would add up to a lot of memory.
            if start in ("[", "{"):
                raise _not_an_entry(line, f"the field {excerpt(name)!r} holds a list or an object")
            if start == '"':
                data = self._string(line, room)
                room -= len(data)
                fields[name] = data.decode(errors="surrogatepass")
            else:
                fields[name] = self._short_value()
        return fields

    def _string(self, line: int, bytes_max: int) -> bytearray:
        """Read a string of the entry on `line` as UTF-8, one chunk at a time.

        The limit applies to the decoded bytes, because an export may take six characters to write one byte.
        """
        self.expect('"')
        data = bytearray()
        while True:
            part = _STRING_PART.match(self._text, self._position)
            assert part is not None
            try:
                data += json.loads(f'"{part[0]}"').encode(errors="surrogatepass")
            except json.JSONDecodeError:
                raise BadInput(line, "not valid JSON: a string has an invalid escape or a control character") from None
            if len(data) > bytes_max:
                raise _TooLong
            self._advance(part.end())
            if self._text.startswith('"', self._position):
                self._advance(self._position + 1)
                return data
            if self._is_complete:
                raise BadInput(line, _CUT_SHORT)
            self._read_more()

    def _syntax_error(self, error: json.JSONDecodeError, is_cut: bool) -> BadInput:
        if is_cut:
            return BadInput(self.line, _CUT_SHORT)
        line = self.line + self._text.count("\n", self._position, error.pos)
        # The error message quotes only one character of the input, because values may be secrets.
        found = self._text[error.pos : error.pos + 1]
        where = "" if line == self.line else f" on line {line}"
        problem = error.msg.removesuffix(" at")
        if found in "]}" and self._text[self._position : error.pos].rstrip().endswith(","):
            return BadInput(self.line, f"not valid JSON: a trailing comma before {found!r}{where}")
        return BadInput(self.line, f"not valid JSON: {problem[0].lower()}{problem[1:]} at {found!r}{where}")

    def _advance(self, position: int) -> None:
        self.line += self._text.count("\n", self._position, position)
        self._position = position

    def _read_bytes(self) -> int:
        # The reads grow with an unfinished value, because each of them makes the parser begin that value again.
        return max(CHUNK_BYTES, len(self._text) - self._position)

    def _read_more(self) -> None:
        try:
            text = next(self._chunks, "")
        except ValueError as error:
            raise BadInput(None, str(error)) from None
        self._text, self._position, self._is_complete = self._text[self._position :] + text, 0, not text
