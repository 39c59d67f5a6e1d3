"""The text of `raftkv txn`. Each part is a line.

Only `UsageError` is allowed. The way in which an editor saves the text changes nothing, and quoting loses no byte.
"""

from __future__ import annotations

import contextlib
import io
import os
from collections.abc import Iterator
from random import Random

import click

from raftkv._pb.kv_pb2 import TxnRequest
from raftkv.cli.keys import kv, txn

INSTRUMENTED = (
    "raftkv.cli.keys.txn",
    "raftkv.cli.keys.kv",
    "raftkv.cli.common",
    "raftkv.common.user_text",
    "raftkv.common.durations",
)


def seeds(chance: Random) -> Iterator[list[bytes]]:
    for target in ("value", "val", "version", "ver", "create", "c", "mod", "m", "lease"):
        comparison = f'{target}("k\\x00\\u00e4\\U0001f600\\101\\n") {chance.choice(("=", "!=", "<", ">"))} `12`'
        yield [comparison.encode(), b" ", b'put \'a b\' "c\\""', b"get a z", b" ", b"del `a`"]
    for command in (kv.put, kv.get, kv.delete):
        for option in command.get_params(click.Context(command)):
            if isinstance(option, click.Option):
                value = "" if option.is_flag else chance.choice(getattr(option.type, "choices", ["7"]))
                yield [b" ", f"{command.name} k {'v' * (command is kv.put)} {option.opts[-1]} {value}".encode()]
    for encoding in ("utf-8-sig", "utf-16"):
        yield ['mod("ä") > "0"\r\n\r\nput ä ö'.encode(encoding)]


def parse(text: bytes) -> TxnRequest | None:
    try:
        return txn.read_txn(io.BytesIO(text))
    except click.UsageError:
        return None


def check(parts: list[bytes]) -> None:
    text = b"\n".join(parts)
    request = parse(text)
    if request is not None and b"\r" not in text and not text.startswith(b"\xef\xbb\xbf"):
        with contextlib.suppress(UnicodeDecodeError):
            saved = text.decode().replace("\n", "\r\n").encode("utf-16" if len(text) % 2 else "utf-8-sig")
            assert b"\0" in text or parse(saved) == request, "the encoding changes the transaction"
    quoted = os.fsdecode(text.replace(b"\\", b"\\\\").replace(b'"', b'\\"'))
    assert [os.fsencode(word) for word in txn.words(f'put "{quoted}"')] == [b"put", text]
