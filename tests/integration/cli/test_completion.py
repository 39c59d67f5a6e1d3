"""Completion with the TAB key in an interactive bash."""

from __future__ import annotations

import os
import pty
import select
import subprocess
import sys
import time
from collections.abc import Iterator
from typing import Self

import pytest

from raftkv.client import Client
from raftkv.local import LocalCluster
from tests.support.commands import environment
from tests.support.ports import own_port

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

# Completion gives up after a second, and a busy machine may need longer.
PATIENT = (
    "from raftkv.cli import completion, main; from raftkv.cli.common import completers; "
    "completers.CALL_TIMEOUT_S = completion.LIMIT_S = 50; main()"
)
# Ctrl-A and Ctrl-K. The terminal itself would take a Ctrl-U that arrives while bash runs a command.
DELETE_LINE = "\x01\x0b"


class Bash:
    """An interactive bash on a pseudo-terminal."""

    def __init__(self, endpoint: str) -> None:
        self._terminal, theirs = pty.openpty()
        self._process = subprocess.Popen(
            ["bash", "--norc", "--noprofile", "-i"],
            stdin=theirs,
            stdout=theirs,
            stderr=theirs,
            env=environment(RAFTKV_ENDPOINTS=endpoint, PS1="$ ", TERM="dumb", HISTFILE=""),
            start_new_session=True,
        )
        os.close(theirs)
        self.type(f'patient() {{ {sys.executable} -c \'{PATIENT}\' "$@"; }}; raftkv() {{ patient "$@"; }}\n')
        self.type('eval "$(raftkv completion bash)"; echo rea""dy\n')
        assert "ready" in self.shown_until("ready", 60)

    def type(self, text: str) -> None:
        os.write(self._terminal, text.encode())

    def shown_until(self, text: str, limit_s: float) -> str:
        """The output up to `text`, or all output within `limit_s` if `text` does not appear."""
        shown = b""
        deadline = time.monotonic() + limit_s
        while text.encode() not in shown and (left_s := deadline - time.monotonic()) > 0:
            if select.select([self._terminal], [], [], left_s)[0]:
                shown += os.read(self._terminal, 10_000)
        return shown.decode(errors="replace")

    def completes(self, typed: str, whole: str) -> None:
        """Type the text and TAB, and assert that bash then shows `whole`."""
        self.type(f"{typed}\t")
        shown = self.shown_until(whole, 60)
        self.type(DELETE_LINE)
        assert whole in shown

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.kill()
        self._process.wait()
        os.close(self._terminal)


@pytest.fixture(scope="module")
def endpoint() -> Iterator[str]:
    """The address of a real node n1 with four keys that need quoting."""
    with LocalCluster(1) as cluster:
        with Client(cluster.endpoints) as client:
            for key in ("my key", "ns:a:b", b"bin\x01\xff", "it's"):
                client.put(key, "1")
        yield cluster.endpoints[0]


@pytest.fixture(scope="module")
def bash(endpoint: str) -> Iterator[Bash]:
    """A bash with raftkv's completion, and with that node in RAFTKV_ENDPOINTS."""
    with Bash(endpoint) as started:
        yield started


@pytest.mark.parametrize(
    ("typed", "whole"),
    [
        ("raftkv snap", "raftkv snapshot "),
        ("raftkv get --print-v", "--print-value-only "),
        ("raftkv --output=js", "--output=json "),
        ("raftkv get my", r"my\ key "),
        ("raftkv get 'my", "'my key' "),
        ('raftkv get "my', '"my key" '),
        (r"raftkv del my\ k", r"my\ key "),
        ("raftkv get ns", "ns:a:b "),
        ("raftkv get ns:a:", "ns:a:b "),
        ("raftkv get it", r"it\'s "),
        ("raftkv watch bin", r"bin$'\001'$'\377' "),
        ("raftkv member remove ", "remove n1 "),
    ],
)
def test_tab_completes(bash: Bash, typed: str, whole: str) -> None:
    bash.completes(typed, whole)


def test_the_endpoint_on_the_line_overrides_the_environment(endpoint: str) -> None:
    """Nothing listens at the address in RAFTKV_ENDPOINTS, so the key can come only from the endpoint on the line."""
    with Bash(f"127.0.0.1:{own_port()}") as bash:
        bash.completes(f"raftkv --endpoints {endpoint} get my", r"my\ key ")


def test_without_a_cluster_nothing_is_offered_and_no_error_appears(bash: Bash) -> None:
    """The completion asks the endpoint on the command line, where nothing listens, and gives up in silence."""
    # This uses the product's own short time limits. The last line restores the long ones for other tests.
    bash.type(f'raftkv() {{ {sys.executable} -m raftkv "$@"; }}\n')
    dead_endpoint = f"127.0.0.1:{own_port()}"
    bash.type(f"raftkv --endpoints {dead_endpoint} get my\t")
    bash.type(f"{DELETE_LINE}echo do''ne\n")
    shown = bash.shown_until("done", 60)
    assert "my key" not in shown.replace("\\", "")
    assert "Error" not in shown
    assert f"{dead_endpoint} get my" in shown
    bash.type('raftkv() { patient "$@"; }\n')
