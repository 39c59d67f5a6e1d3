"""Takes the picture of the README: `python -m tests.browser.screenshot`. Use a quiet machine."""

from __future__ import annotations

import tempfile
from pathlib import Path

from playwright.sync_api import sync_playwright

from tests.browser.browsers import chromium_options, click, serving
from tests.support import ROOT
from tests.support.commands import Terminal

PICTURE = ROOT / "docs" / "images" / "dashboard.png"


def main() -> None:
    with tempfile.TemporaryDirectory() as folder, sync_playwright() as playwright:
        terminal = Terminal(Path(folder) / "cluster", BROWSER="true")
        browser = playwright.chromium.launch(**chromium_options())
        page = browser.new_page(viewport={"width": 1366, "height": 850}, color_scheme="dark")
        with serving(terminal, "cluster", "up", "--base-port", "0", "--open") as url:
            page.goto(url)
            for button in ("Pause the leader", "Heal everything", "Kill the leader"):
                page.wait_for_timeout(18_000)  # so that the graphs fill
                click(page, button)
            page.wait_for_timeout(5000)
            page.screenshot(path=PICTURE, full_page=True)


if __name__ == "__main__":
    main()
