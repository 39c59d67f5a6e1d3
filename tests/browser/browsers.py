"""Starts Chromium so that it stays off the network, and commands that serve the page."""

from __future__ import annotations

import contextlib
import re
import shutil
import signal
from collections.abc import Callable, Iterator
from typing import Any

from playwright.sync_api import Locator, Page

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


def double_click(control: Locator, wait_for_effect: Callable[[], object], second: Locator | None = None) -> None:
    """Double-click `control`, with the second click only after `wait_for_effect` has seen the effect of the first.

    That is the worst timing. The second click lands on `second`, as if the page had moved it under the pointer, or else
    on `control` again.
    """
    control.click()
    wait_for_effect()
    (second or control).hover()
    control.page.mouse.down(click_count=2)
    control.page.mouse.up(click_count=2)


def record_posts(page: Page) -> list[str]:
    """Return a list that grows by the name of each request with which the page changes something, such as "put"."""
    names: list[str] = []
    page.on("request", lambda sent: names.append(sent.url.rpartition("/")[2]) if sent.method == "POST" else None)
    return names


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
