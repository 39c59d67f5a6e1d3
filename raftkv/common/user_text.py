"""Tolerant parsing of user-written text: encodings, stray quotes and list separators.

All user settings and files are read through this module, so that they are interpreted consistently.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import unicodedata
from collections.abc import Mapping
from pathlib import Path
from typing import Any

# Matches curly quotes, non-breaking spaces, and the invisible zero-width space.
_TYPOGRAPHIC = re.compile("[\u00a0\u2018-\u201f\u200b\u202f]")
_QUOTES = "\"'"


def unquoted(text: str) -> str:
    """Strip surrounding whitespace, a byte-order mark, and one pair of enclosing quotes.

    A value can arrive in quotes because `docker --env-file`, unlike a shell, does not remove them.
    """
    stripped = text.strip().removeprefix("\ufeff").strip()
    if (
        len(stripped) > 1
        and stripped[0] == stripped[-1]
        and stripped[0] in _QUOTES
        and stripped[0] not in stripped[1:-1]
    ):
        return stripped[1:-1].strip()
    return stripped


def read_env_variable(name: str, environment: Mapping[str, str] | None = None) -> str:
    """Return an environment variable's value without enclosing quotes, or "" if it is not set."""
    return unquoted((os.environ if environment is None else environment).get(name, ""))


def split_list(text: str) -> list[str]:
    """Split text on commas, semicolons and whitespace. Unquote the items and drop empty items."""
    return [part for word in re.split(r"[,;\s]+", unquoted(text)) if (part := unquoted(word))]


def shell_word(word: object) -> str:
    """Quote one word of a shell command that is printed for the user to copy and paste.

    A control character would be lost when the word is copied from a terminal, and a backtick would look like the end of
    the printed command. A word with such a character is therefore written as $'…', which bash and zsh understand.
    """
    text = str(word)
    if text.isprintable() and "`" not in text:
        return shlex.quote(text)
    escaped = (
        each if each.isprintable() and each not in "`'\\!" else "".join(map("\\x{:02x}".format, os.fsencode(each)))
        for each in text
    )
    return f"$'{''.join(escaped)}'"


def escape_surrogates(text: str) -> str:
    """Return `text` in a form that UTF-8 can encode. A file name that is not UTF-8 contains lone surrogates."""
    return text.encode(errors="backslashreplace").decode()


def read_text(path: Path) -> str:
    """Read a text file, detecting its encoding and normalizing its line endings.

    Raises:
        OSError: the file cannot be read.
        ValueError: the file cannot be decoded. The message gives the line number and suggests a fix.
    """
    return decode_text(path.read_bytes())


def read_toml(path: Path) -> dict[str, Any]:
    """Read and parse a TOML file.

    Raises:
        OSError: the file cannot be read.
        ValueError: the file cannot be decoded or is not valid TOML. The message gives the position, and points out the
            first typographic quote or space, if any.
    """
    # This import is lazy, because importing tomllib at startup would make every command 2% slower.
    import tomllib

    text = read_text(path)
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        hints = [
            f"; line {line_number} has {unicodedata.name(match[0]).lower()}, typical of web pages and word processors"
            for line_number, line in enumerate(text.split("\n"), 1)
            if (match := _TYPOGRAPHIC.search(line))
        ]
        raise ValueError(f"it is not valid TOML: {error}{''.join(hints[:1])}") from None


def decode_text(data: bytes) -> str:
    """Decode UTF-8 or UTF-16 text, removing any byte-order mark and normalizing line endings.

    Raises:
        ValueError: `data` cannot be decoded. The message gives the line number and suggests a fix.
    """
    # `detect_encoding` looks only at the byte-order mark and at zero bytes, and not at JSON syntax.
    encoding = json.detect_encoding(data)
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        name = "UTF-8" if encoding.startswith("utf-8") else encoding.upper()
        raise ValueError(
            f"line {line} is not {name} (byte 0x{data[error.start]:02x}); save the file as UTF-8"
        ) from None
    return text.removeprefix("\ufeff").replace("\r\n", "\n").replace("\r", "\n")


def as_utf8(data: bytes) -> bytes:
    """Strip the byte-order mark (BOM) from `data`, and convert UTF-16 data to UTF-8.

    Data without a BOM is returned unchanged, even if it is not valid UTF-8.

    Raises:
        ValueError: `data` has a UTF-16 BOM but is not valid UTF-16.
    """
    if data.startswith((b"\xff\xfe", b"\xfe\xff")):
        return decode_text(data).encode()
    return data.removeprefix(b"\xef\xbb\xbf")
