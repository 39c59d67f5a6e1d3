"""A page in a real Chromium. A test fails if the page has an error, or asks for anything outside of loopback."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright

from tests.browser.browsers import chromium_options

PATIENCE_MS = 60_000


# This fixture cannot last for the session, because no async test can run while Playwright's event loop does.
@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    expect.set_options(timeout=PATIENCE_MS)
    with sync_playwright() as playwright:  # which closes its browsers
        yield playwright.chromium.launch(**chromium_options())


@pytest.fixture
def page(browser: Browser) -> Iterator[Page]:
    errors: list[str] = []
    urls: list[str] = []
    with browser.new_context() as context:
        context.set_default_timeout(PATIENCE_MS)
        made = context.new_page()
        made.on("pageerror", lambda error: errors.append(str(error)))
        made.on("console", lambda message: errors.append(message.text) if message.type == "error" else None)
        made.on("request", lambda sent: urls.append(sent.url))
        yield made
    # Tests of refusals and of a command's end make requests fail, and look at what the page says about it.
    assert not [error for error in errors if not error.startswith("Failed to load resource")]
    assert not [url for url in urls if not url.startswith(("http://127.0.0.1:", "file:", "data:", "blob:"))]
