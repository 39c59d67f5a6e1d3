"""`ls --size` against a real node in virtual time.

Each version of a key has a value of 1,000 bytes, and takes about 1.1 kB with its key and overhead.
"""

from __future__ import annotations

import contextlib
import json
from types import SimpleNamespace

import pytest

from raftkv.cli.keys import pages
from raftkv.client import RaftkvError
from raftkv.server.services import usage
from tests.support.commands import ask_raftkv


@pytest.fixture
def ls(virtual, monkeypatch):
    """A function that runs `raftkv ls --size WORDS`, and returns the exit code, stdout and stderr.

    app/config was written twice, so it has one version of history. app/old/1 was deleted, so it is only history.
    """

    async def fill():
        await virtual.start()
        async with virtual.client() as client:
            for key in ("app/config", "app/config", "app/users/1", "app/users/2/x", "app/old/1", "app0", "e\x1b[2J"):
                await client.put(key, bytes(1000))
            await client.delete("app/old/1")

    async def call(*arguments):
        async with virtual.client() as client:
            return await client._context.call(*arguments, 5)

    virtual.run(fill())
    # The command's blocking connection is replaced by one that runs in virtual time.
    blocking = SimpleNamespace(call=lambda *arguments: virtual.run(call(*arguments)))
    monkeypatch.setattr(pages, "connect", lambda settings: contextlib.nullcontext(blocking))
    # The node does the least work per call, so that folders and histories span several calls.
    monkeypatch.setattr(usage, "PART_COST", 1)
    return lambda *words: ask_raftkv(virtual.members[0].config.listen_client, "ls", "--size", *words)


def test_folders_and_keys_are_shown_with_their_history(ls):
    assert ls("app")[1].splitlines() == [
        "     KEYS  CURRENT  HISTORY    TOTAL  NAME",
        "        1   1.1 kB   1.1 kB   2.2 kB  app/config",
        "        0      0 B   1.2 kB   1.2 kB  app/old/",
        "        2   2.2 kB      0 B   2.2 kB  app/users/",
        "        3   3.4 kB   2.3 kB   5.7 kB  (total)",
    ]
    assert "app/users/2/x" in ls("app/", "-r", "-o", "table")[1]
    assert ls("app/config")[1].splitlines()[1].endswith("2.2 kB  app/config")
    # A control character in a key is escaped.
    assert "e\\x1b[2J" in ls()[1]
    assert ls("none") == (0, "", "there are no keys in 'none'\n")


def test_the_bytes_add_up_to_the_size_that_the_quota_counts(ls, virtual):
    rows = [json.loads(line) for line in ls("-o", "json")[1].splitlines()]
    assert [(row.get("folder"), row.get("key"), row["keys"]) for row in rows[:2]] == [
        ("app/", None, 3),
        (None, "app0", 1),
    ]
    assert sum(row["bytes"] + row["history_bytes"] for row in rows) == virtual.members[0].node.api.machine.size.bytes


def test_a_server_without_the_call_is_named(monkeypatch):
    def call(*_):
        raise RaftkvError("unknown service", code="UNIMPLEMENTED")

    monkeypatch.setattr(pages, "connect", lambda settings: contextlib.nullcontext(SimpleNamespace(call=call)))
    code, _, error = ask_raftkv("127.0.0.1:1", "ls", "--size")
    assert code == 1
    assert "--size needs raftkv's nodes" in error
