"""A terminal gets the control characters of keys and values escaped, and a pipe gets them unchanged."""

import pytest

from tests.support.commands import call_raftkv
from tests.support.pseudo_terminal import run_on_terminal

pytestmark = [pytest.mark.full, pytest.mark.integration]


def test_only_a_terminal_gets_escapes(raftkv_client):
    """The key has the sequence that clears the screen, and the value has a bell and a byte that is not UTF-8.

    `call_raftkv` runs a command with pipes, and `run_on_terminal` on a pseudo-terminal.
    """
    client = raftkv_client.with_options(timeout=30)
    # The client puts its keys under a prefix, which the commands must be given.
    prefix = client.namespace.decode()
    flag = f"--endpoints={','.join(client.endpoints)}"
    key = f"{prefix}\x1b[2J"
    with client.lease(60) as lease:
        revision = client.put("\x1b[2J", b"a\x07\n\xff", lease=lease).revision
        assert call_raftkv(flag, "--timeout=30", "get", key)[1] == key.encode() + b"\na\x07\n\xff\n"
        assert run_on_terminal(flag, "get", key, "--raw") == "a\\x07\n\\xff"
        for words, code in (
            (["get", key], 0),
            (["lease", "timetolive", f"{lease.id:x}", "--keys"], 0),
            (["watch", key, f"--rev={revision}", "--", "false"], 1),
            (["del", key, "--prev-kv"], 0),
        ):
            shown = run_on_terminal(flag, *words, code=code)
            assert f"{prefix}\\x1b[2J" in shown
            assert not {"\x1b", "\x07"} & set(shown)
