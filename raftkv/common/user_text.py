"""Reads user-written text: files and streams, and settings with stray quotes and list separators.

All user settings and files are read through this module, so that they are interpreted consistently.
"""

from __future__ import annotations

import codecs
import errno
import itertools
import json
import os
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

SETTINGS_BYTES_MAX = 1 << 20
"""The largest file of settings. A larger one is the wrong file, such as a backup."""
_EXCERPT_CHARACTERS_MAX = 300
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


def excerpt(text: str) -> str:
    """Return `text` for an error message, without its middle if it is long."""
    half = _EXCERPT_CHARACTERS_MAX // 2
    return text if len(text) <= _EXCERPT_CHARACTERS_MAX else f"{text[:half]}…{text[-half:]}"


def read_limited(path: Path, bytes_max: int) -> bytes:
    """Read a file, but raise `OSError` if it has more than `bytes_max`, which is a whole number of MiB."""
    with path.open("rb") as file:
        data = file.read(bytes_max + 1)
    if len(data) > bytes_max:
        raise OSError(errno.EFBIG, f"it is larger than {bytes_max >> 20} MiB, the limit for such a file")
    return data


def read_settings_text(path: Path) -> str:
    """Read and decode a file of settings.

    Raises:
        OSError: the file cannot be read, or is too large.
        ValueError: the file cannot be decoded. The message gives the line number.
    """
    return decode_text(read_limited(path, SETTINGS_BYTES_MAX))


def read_toml(path: Path) -> dict[str, Any]:
    """Read and parse a TOML file.

    Raises:
        OSError: the file cannot be read, or is too large.
        ValueError: as in `read_settings_text`, or the file is not valid TOML. The message gives the position.
    """
    # This import is lazy, because importing tomllib at startup would make every command 2% slower.
    import tomllib

    try:
        return tomllib.loads(read_settings_text(path))
    except tomllib.TOMLDecodeError as error:
        raise ValueError(f"it is not valid TOML: {error}") from None


def decode(chunks: Iterable[bytes], errors: str = "strict") -> Iterator[str]:
    """Decode the chunks of a stream in the encoding that `json.loads` would choose for the first chunk.

    That covers UTF-8, with or without a byte-order mark, and UTF-16.

    Raises:
        ValueError: the stream cannot be decoded. The message gives the line number and suggests a fix.
    """
    chunks = iter(chunks)
    first = next(chunks, b"")
    texts = codecs.iterdecode(itertools.chain([first], chunks), json.detect_encoding(first), errors)
    line = 1
    try:
        # Some tools add a second byte-order mark, which would otherwise become an invisible part of a password.
        start = next(texts, "").removeprefix("\ufeff")
        for text in filter(None, itertools.chain([start], texts)):
            line += text.count("\n")
            yield text
    except UnicodeDecodeError as error:
        line += error.object[: error.start].decode(error.encoding, "replace").count("\n")
        problem = f"not {error.encoding.upper()} (byte 0x{error.object[error.start]:02x})"
        raise ValueError(f"line {line}: {problem}; save the file as UTF-8") from None


def decode_text(data: bytes) -> str:
    """Decode a whole file as `decode` does."""
    return "".join(decode([data]))


def as_utf8(data: bytes) -> bytes:
    """Return `data` as UTF-8 without a byte-order mark, for a library that reads only that.

    Data that needs no conversion is neither copied nor checked, so it may be binary. Otherwise this raises as `decode`.
    """
    return data if json.detect_encoding(data) == "utf-8" else decode_text(data).encode()
