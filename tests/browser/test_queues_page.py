"""The Queues view shows what real workers have done to items, and retries and removes those items.

`page` is a tab of a real Chromium, and `expect` waits up to a minute for its condition. The tests share one node and
one dashboard, which may write. Names, values and errors contain HTML, which the page must show as text.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Locator, Page, expect

from raftkv import Client, LockLost
from raftkv.local import LocalCluster
from raftkv.recipes.blocking import PriorityQueue, Queue
from tests.browser.browsers import click, double_click, record_posts, serving
from tests.support.commands import Terminal
from tests.support.queue_items import add_dead_letter, fail_next

pytestmark = [pytest.mark.full, pytest.mark.system, pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def node() -> Iterator[Client]:
    with LocalCluster(1) as cluster, Client(cluster.endpoints, timeout=60) as made:
        yield made


@pytest.fixture
def client(node: Client) -> Client:
    """The client of the shared node, which has no keys."""
    node.delete("", prefix=True)
    return node


@pytest.fixture(scope="module")
def url(node: Client, tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with (
        Terminal(tmp_path_factory.mktemp("queues") / "none") as terminal,
        serving(terminal, "dashboard", "--no-open", "--endpoints", node.endpoints[0], "--allow-writes") as made,
    ):
        yield made


def visit(page: Page, url: str, address: str = "") -> None:
    """Open the dashboard, and go to the Queues view or to this address in it."""
    page.goto(url)
    page.get_by_role("link", name="Queues").click()
    if address:
        page.goto(f"{url.partition('#')[0]}#queues/{address}")


def rows(page: Page) -> Locator:
    return page.locator("tbody tr")


def values(queue: Queue, state: str | None = None) -> list[bytes]:
    return [info.item.data for info in queue.items(state)]


def test_a_poison_item_is_found_corrected_and_retried(page: Page, url: str, client: Client) -> None:
    name, value = "mails/<img src=x>", '{"to": "<script>ada"}'
    queue = Queue(client, name, retry_delay=0, max_deliveries=2)
    visit(page, url)
    expect(page.get_by_text("No queues yet")).to_be_visible()
    Queue(client, "later").put("fine", delay=600)
    queue.put(value)
    fail_next(queue, KeyError("first"))
    fail_next(queue, ValueError("no address: <script>ada\u202e"), "<b>host:7")
    click(page, "1 in need of attention")
    expect(page.get_by_text("Counted at")).to_be_visible()
    expect(rows(page)).to_have_text([f"{name}00011 dead letter"])
    page.get_by_role("link", name=name).click()

    # The message quotes the value, so both are hidden at first.
    expect(rows(page).locator(".failure")).to_have_text(
        re.compile(r"ValueError \(message hidden\).*\d:\d\d · <b>host:7")
    )
    expect(rows(page).locator(".deliveries")).to_have_text("2")
    assert "ada" not in page.locator("main").inner_html()
    page.get_by_label("Show values").check()
    expect(rows(page)).to_contain_text(f"{value}ValueError: no address: <script>ada\\u202e")
    expect(page.locator("main :is(img, script, b)")).to_have_count(0)

    rows(page).get_by_role("link").click()
    expect(page.get_by_role("group", name="Error")).to_have_text("ValueError: no address: <script>ada\\u202e")
    click(page, "Correct the value")
    editor = page.get_by_role("textbox", name="Corrected value")
    expect(editor).to_have_value(value)
    editor.fill('{"to": "ada@example.org"}')
    # Following a link loses no typing.
    page.get_by_role("link", name="All queues").click()
    expect(page.get_by_role("searchbox", name="Prefix")).to_be_visible()
    page.go_back()
    click(page, "Retry with this value")
    expect(page.get_by_role("dialog").locator("ins")).to_contain_text("ada@example.org")
    expect(page.locator("main :is(img, script, b)")).to_have_count(0)
    click(page, "Retry the item")
    expect(page.get_by_text("No dead letters")).to_be_visible()
    expect(page.get_by_text(f"Retried the item as {queue.items()[0].id.decode()}.")).to_be_visible()
    with queue.take(timeout=60) as job:
        assert job.value == b'{"to": "ada@example.org"}'
        assert job.deliveries == 1


def test_a_row_that_leaves_does_not_pass_its_click_to_the_next(page: Page, url: str, client: Client) -> None:
    queue = Queue(client, "steady")
    first, _, _ = (queue.put(value) for value in "abc")
    visit(page, url, "?queue=steady")
    expect(rows(page)).to_have_count(3)
    rows(page).nth(1).get_by_role("button", name="Remove").hover()
    queue.remove(first)
    expect(page.get_by_role("button", name="In the queue 2")).to_be_visible()
    expect(rows(page).first).to_contain_text("no longer here")
    page.mouse.down()
    page.mouse.up()
    click(page, "Remove the item")
    expect(rows(page)).to_have_count(1)
    assert values(queue) == [b"c"]


def test_an_item_is_taken_from_its_worker_only_on_purpose(page: Page, url: str, client: Client) -> None:
    """A worker claims the item while the dialog is open. A double click does not pass the refusal."""
    queue = Queue(client, "claimed")
    queue.put("a")
    posts = record_posts(page)
    visit(page, url, "?queue=claimed")
    rows(page).get_by_role("button", name="Remove").click()
    confirm = page.get_by_role("button", name="Remove the item")
    job = queue.take(owner="host:7", ttl=600)
    job.acquire()
    double_click(confirm, expect(page.get_by_role("alert")).to_be_visible)
    expect(confirm).to_be_disabled()
    expect(rows(page)).to_contain_text(re.compile("claimed(for at least .*)?by host:7"))
    assert posts == ["remove-item"]
    page.get_by_label("Take it from its worker").check()
    confirm.click()
    expect(page.get_by_text("No item is in the queue")).to_be_visible()
    with pytest.raises(LockLost):
        job.done()


@pytest.mark.parametrize(("verb", "retried"), [("Retry", [b"a", b"b"]), ("Remove", [])])
def test_all_dead_letters_are_only_those_that_the_dialog_has_counted(
    page: Page, url: str, client: Client, verb: str, retried: list[bytes]
) -> None:
    queue = PriorityQueue(client, "all")
    add_dead_letter(queue, "a")
    add_dead_letter(queue, "b")
    visit(page, url, "?queue=all&kind=priority-queue&state=dead")
    click(page, f"{verb} all")
    add_dead_letter(queue, "unseen")
    expect(rows(page)).to_have_count(3)
    click(page, f"{verb} 2 dead letters")
    expect(rows(page)).to_have_count(1)
    assert values(queue, "dead") == [b"unseen"]
    assert values(queue) == retried


def test_keys_leads_to_the_correction_instead_of_editing_an_item(page: Page, url: str, client: Client) -> None:
    queue = Queue(client, "edited", max_deliveries=1)
    key = f"edited/.queue/all/item/{queue.put('wrong').decode()}"
    visit(page, url)
    page.goto(f"{url.partition('#')[0]}#keys/?key={key}")
    expect(page.get_by_role("button", name="Delete", exact=True)).to_be_visible()
    expect(page.get_by_role("button", name="Edit")).to_have_count(0)
    page.get_by_role("link", name="Open the item under Queues").click()
    click(page, "Correct the value")
    page.get_by_role("textbox", name="Corrected value").fill("right")
    page.keyboard.press("Control+Enter")
    click(page, "Retry the item")
    with queue.take(timeout=60) as job:
        assert job.value == b"right"


def test_a_correction_does_not_overwrite_an_edit_that_the_user_has_not_seen(
    page: Page, url: str, client: Client
) -> None:
    queue = Queue(client, "shared")
    id = add_dead_letter(queue, "wrong").decode()
    visit(page, url, f"?queue=shared&item={id}")
    click(page, "Correct the value")
    page.get_by_role("textbox", name="Corrected value").fill("mine")
    click(page, "Retry with this value")
    client.put(f"shared/.queue/dlq/item/{id}", "theirs")

    click(page, "Retry the item")
    expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text("somebody has edited the item")
    assert values(queue, "dead") == [b"theirs"]

    page.get_by_role("dialog").get_by_role("button", name="Cancel").click()
    expect(page.get_by_text("Somebody has edited the item since you began")).to_be_visible()
    click(page, "Retry with this value")
    expect(page.get_by_role("dialog").locator("del")).to_contain_text("theirs")
    click(page, "Retry the item")
    assert queue.get(timeout=60).value == b"mine"


def test_remove_all_says_that_it_has_left_a_claimed_letter(page: Page, url: str, client: Client) -> None:
    queue = Queue(client, "held")
    add_dead_letter(queue, "a")
    with queue.dead_letters.take(owner="replay", ttl=600):
        visit(page, url, "?queue=held&state=dead")
        expect(rows(page)).to_contain_text("claimed by replay")
        click(page, "Remove all")
        click(page, "Remove 1 dead letter")
        expect(page.get_by_text("Removed 0 dead letters. The others are claimed or were gone.")).to_be_visible()


def test_a_correction_outlasts_its_item(page: Page, url: str, client: Client) -> None:
    queue = Queue(client, "gone")
    id = queue.put("wrong")
    visit(page, url, f"?queue=gone&item={id.decode()}")
    click(page, "Correct the value")
    editor = page.get_by_role("textbox", name="Corrected value")
    editor.fill("typed")
    queue.get()
    expect(page.get_by_text("This item is not in the queue")).to_be_visible()
    expect(editor).to_have_value("typed")
    expect(page.get_by_role("button", name="Retry with this value")).to_be_disabled()


def test_many_items_are_paged_on_a_phone_without_the_right_to_write(page: Page, client: Client, tmp_path: Path) -> None:
    queue = Queue(client, b"long/\xff" + b"n" * 100)
    add_dead_letter(queue, "v" * 5000, "e" * 5000, "w" * 5000)
    for number in range(21):
        queue.put(f"{number:02}")
    page.set_viewport_size({"width": 360, "height": 740})

    def fits() -> bool:
        return bool(page.evaluate("document.documentElement.scrollWidth <= 360"))

    with (
        Terminal(tmp_path / "none") as terminal,
        serving(terminal, "dashboard", "--no-open", "--endpoints", client.endpoints[0]) as url,
    ):
        visit(page, url)
        expect(rows(page)).to_contain_text("long/\\xffnnn")
        assert fits()
        page.get_by_role("link", name="21", exact=True).click()
        page.get_by_label("Show values").check()
        expect(rows(page).locator(".item-value")).to_have_text([f"{number:02}" for number in range(20)])
        click(page, "Next")
        expect(rows(page).locator(".item-value")).to_have_text(["20"])
        click(page, "Dead 1")
        expect(rows(page)).to_contain_text("ItemRefused: eee")
        assert fits()
        expect(page.get_by_role("button", name=re.compile("Retry|Remove"))).to_have_count(0)
        rows(page).get_by_role("link").click()
        expect(page.get_by_role("group", name="Value")).to_have_text("v" * 5000)
        assert fits()
        expect(page.get_by_role("button", name=re.compile("Retry|Remove|Correct"))).to_have_count(0)
