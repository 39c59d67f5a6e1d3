"""Starts Chromium so that it stays off the network, and commands that serve the page."""

from __future__ import annotations

import contextlib
import re
import shutil
import signal
from collections.abc import Iterator
from typing import Any

from playwright.sync_api import Page

from tests.support.commands import Terminal

CHROMIUM_FLAGS = [
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
]


def program(*names: str) -> str:
    """The path of the first of these programs that is installed."""
    path = next(filter(None, map(shutil.which, names)), None)
    assert path is not None, f"{names[0]} is not on PATH"
    return path


def chromium_options() -> dict[str, Any]:
    """How Playwright starts the machine's Chromium."""
    return {"executable_path": program("chromium", "chromium-browser", "google-chrome"), "args": CHROMIUM_FLAGS}


def click(page: Page, button: str) -> None:
    page.get_by_role("button", name=button, exact=True).click()


def url_in(text: str) -> str:
    """The page's address in the output of a command; empty if there is none."""
    found = re.search(r"The page is at (\S+)", text)
    return found[1] if found else ""


@contextlib.contextmanager
def serving(terminal: Terminal, *arguments: str) -> Iterator[str]:
    """Run a command during the block, and give the address of its page. Ctrl-C must end it cleanly."""
    with terminal.start(*arguments) as process:
        try:
            assert process.stdout is not None
            url = next(filter(None, map(url_in, process.stdout)), "")
            assert url, process.communicate()
            yield url
            process.send_signal(signal.SIGINT)
            _, errors = process.communicate(timeout=60)
            assert process.returncode == 130, errors
            assert "Traceback" not in errors
        finally:
            process.terminate()
