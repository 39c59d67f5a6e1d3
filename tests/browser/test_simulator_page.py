"""The page of `raftkv sim`, which replays simulated runs. No real node runs.

`page` is a tab of a real Chromium, and `expect` waits up to a minute for its condition. Each step of a run is a button
that jumps to its moment.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, expect

from tests.browser.browsers import click, double_click, serving
from tests.support.commands import Terminal

pytestmark = [pytest.mark.full, pytest.mark.system, pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with serving(Terminal(tmp_path_factory.mktemp("sim")), "sim", "figure-8", "--seed", "7", "--no-open") as address:
        yield address


def test_figure_8_forwards_and_backwards(page: Page, url: str) -> None:
    """The lesson replays figure 8 of the Raft paper. n2's entry of term 2 is overwritten at (d), and back at (c)."""
    page.goto(url)
    log_of_n2 = page.get_by_role("row", name="n2").locator(".entry .term")
    click(page, "10×")  # noqa: RUF001 - the page's own sign
    click(page, "Go on")
    expect(page.locator(".narration")).to_contain_text("(a) n1 leads term 2")
    page.get_by_role("button", name="(d) n5 has won").click()
    expect(log_of_n2).to_have_text(["1", "3", "5"])
    page.get_by_role("button", name="(c) n1 leads").click()
    expect(log_of_n2).to_have_text(["1", "2"])


def test_a_fault_by_hand_changes_the_future_and_can_be_undone(page: Page, url: str) -> None:
    """The run has one election. Killing the leader at a later moment adds a second one, until the kill is undone."""
    page.goto(url)
    page.get_by_role("link", name="Free play").click()
    expect(page.get_by_role("heading", level=1)).to_have_text("Free play")
    page.get_by_role("slider").fill("700")
    elections = page.get_by_role("button", name="has a majority")
    expect(elections).to_have_count(1)
    click(page, "Kill the leader")
    expect(elections).to_have_count(2)
    expect(page.locator(".node.down")).to_have_count(1)
    click(page, "Undo my last action")
    expect(elections).to_have_count(1)
    expect(page.locator(".node.down")).to_have_count(0)


def test_a_double_click_on_a_fault_does_not_undo_it(page: Page, url: str) -> None:
    """The button Kill turns into Restart. The simulator shares these buttons with the page of a live cluster."""
    page.goto(url)
    page.get_by_role("link", name="Paxos", exact=True).click()
    page.get_by_role("button", name="p1, proposer").click()
    kill, restart = (page.get_by_role("button", name=name, exact=True) for name in ("Kill", "Restart"))
    double_click(kill, expect(restart).to_be_visible, restart)
    # The kill is the only action to undo.
    click(page, "Undo my last action")
    expect(page.get_by_role("button", name="Undo my last action")).to_be_disabled()


def test_paxos_under_a_fault_by_hand(page: Page, url: str) -> None:
    """Without a fault, p1's value tea is chosen. With p1 cut off, p2's value coffee is chosen."""
    page.goto(url)
    page.get_by_role("link", name="Paxos", exact=True).click()
    expect(page.get_by_role("button", name="p2 learns that tea is chosen")).to_be_attached()
    page.get_by_role("button", name="p1, proposer").click()
    click(page, "Cut off")
    page.get_by_role("button", name="p2 learns that coffee is chosen").click()
    expect(page.get_by_role("button", name="p2, proposer")).to_contain_text("learned coffee")
    expect(page.get_by_text("all hold in this run")).to_be_visible()


def test_an_unknown_lesson_is_not_replaced_by_another(page: Page, url: str) -> None:
    page.goto(url)
    expect(page.get_by_role("slider")).to_be_visible()
    page.goto(f"{url.partition('#')[0]}#figure-9")
    expect(page.get_by_text("There is no such lesson")).to_be_visible()
    page.get_by_role("link", name="Start a lesson").click()
    expect(page.get_by_role("slider")).to_be_visible()
