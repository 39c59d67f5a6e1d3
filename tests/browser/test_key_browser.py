"""The Keys view, as a visitor uses it. tests/integration/dashboard/test_key_api.py has its guards, and etcd.

`page` is a tab of a real Chromium, and `expect` waits up to a minute for its condition. The tests share one real node
and its dashboard. The view groups keys into folders at "/", and shows 50 entries per page.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Locator, Page, expect

from raftkv import Client, Put
from tests.browser.browsers import click, double_click, record_posts, serving
from tests.support.commands import Terminal
from tests.support.waiting import until

pytestmark = [pytest.mark.full, pytest.mark.system, pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def terminal(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Terminal]:
    with Terminal(tmp_path_factory.mktemp("keys") / "cluster") as made:
        made.run("cluster", "up", "-n", "1", "--base-port", "0", "--detach")
        yield made


@pytest.fixture(scope="module")
def url(terminal: Terminal) -> Iterator[str]:
    """The cluster is local, so the page may write without a flag."""
    with serving(terminal, "dashboard", "--no-open", "--dir", str(terminal.directory)) as address:
        yield address


@pytest.fixture(scope="module")
def client(terminal: Terminal) -> Iterator[Client]:
    # Each row of `raftkv cluster status` describes one node.
    with Client([row["client"] for row in terminal.rows()], timeout=60) as made:
        yield made


def visit(page: Page, url: str, place: str) -> None:
    """Open the view at `place`, which is a prefix and perhaps `?key=KEY`, with the token from an earlier visit."""
    address, _, token = url.partition("#token=")
    page.add_init_script(f"localStorage.token = '{token}'")
    page.goto(f"{address}#keys/{place}")


def names(page: Page) -> Locator:
    """Return the names of the listed keys and folders."""
    return page.locator(".entry-name")


def value(page: Page, label: str = "Value") -> Locator:
    return page.get_by_role("group", name=label, exact=True)


def test_folders_links_and_the_back_button(page: Page, url: str, client: Client) -> None:
    """Folders open by keyboard, an odd key's link has no token and survives a reload, and the list follows writes."""
    for key in (b"t/a", b"t/a/", b"t/a//b", b"t/a/\xff ?&token=%41#"):
        client.put(key, b"of " + key)
    visit(page, url, "t/")
    expect(names(page)).to_have_text(["a", "a/"])
    names(page).first.press("ArrowDown")
    page.keyboard.press("Enter")
    expect(names(page)).to_have_text(["t/a/ (the key itself)", "/", r"\xff ?&token=%41#"])
    names(page).last.click()
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    click(page, "Copy link")
    link = until(lambda: page.evaluate("navigator.clipboard.readText()"))
    assert link == page.url
    assert url.partition("token=")[2] not in link
    page.reload()
    expect(value(page)).to_have_text(r"of t/a/\xff ?&token=%41#")
    names(page).nth(1).click()
    expect(names(page)).to_have_text(["b"])
    page.go_back()
    expect(value(page)).to_be_visible()
    page.get_by_role("link", name="Close").press("Enter")
    expect(names(page).last).to_be_focused()
    page.get_by_role("list", name="Folders").get_by_role("link", name="t/").click()
    client.put("t/new/key", "")
    client.delete("t/a")
    expect(names(page)).to_have_text(["a/", "new/"])


def test_pages_search_and_hidden_values(page: Page, url: str, client: Client) -> None:
    client.txn().then(*(Put(f"p/Item{number:02}", "secret") for number in range(60))).commit()
    visit(page, url, "p/")
    expect(names(page)).to_have_count(50)
    # The count comes from the live feed.
    expect(page.get_by_text("about 60 keys")).to_be_visible()
    client.put("p/Item00", "secret too")
    expect(page.get_by_role("region", name="Live watch")).to_contain_text("10 bytes")
    assert "secret" not in page.content()
    click(page, "Next")
    expect(names(page)).to_have_count(10)
    page.get_by_role("searchbox", name="Search").fill("item")
    expect(page.get_by_role("status")).to_have_text("Searched 50 of 60 keys.")
    click(page, "Search further")
    expect(page.get_by_role("status")).to_have_text("Searched all 60 keys.")
    page.get_by_label("Show values").check()
    # "Search further" has replaced the first 50 hits by the last 10.
    expect(page.locator(".folder-list .preview")).to_have_text(["secret"] * 10)
    expect(page.get_by_role("region", name="Live watch")).to_contain_text("p/Item00")
    page.get_by_label("Prefix").fill("p/Item5")
    expect(page.get_by_role("searchbox", name="Search")).to_have_value("")
    expect(names(page).first).to_have_text("Item50")


def test_json_is_formatted_and_compared_without_changing_it(page: Page, url: str, client: Client) -> None:
    """The value has what a JSON parser would alter: a huge integer, 1.10, and numeric and repeated keys."""
    template = '{"id":1234567890123456789%d,"2":1.10,"1":"<b>{\\",</b>","1":[]}'
    for digit in range(3):
        client.put("json", template % digit)
    visit(page, url, "?key=json")
    lines = ["{", '  "id": 12345678901234567892,', '  "2": 1.10,', '  "1": "<b>{\\",</b>",', '  "1": []', "}"]
    assert value(page).text_content() == "\n".join(lines)
    click(page, "Raw")
    expect(value(page)).to_have_text(template % 2)
    click(page, "History")
    expect(page.locator("del, ins")).to_have_text(['"id": 12345678901234567891,', '"id": 12345678901234567892,'])
    # Compared with the oldest version, only the last digit is marked.
    page.get_by_label("From").select_option(index=2)
    expect(page.locator("mark")).to_have_text(["0", "2"])
    expect(page.locator("main b")).to_have_count(0)


def test_an_edit_changes_only_what_was_typed(page: Page, url: str, client: Client) -> None:
    """One character is typed at the start. Line ends, invalid bytes and the formatting of JSON stay as they were."""
    values = [b"a\r\nb\r\n", b"a\r\nb\nc\r", b"\xef\xbb\xbf\\x41\\\xff\0", b'{"n":1e999,  "s":"\\u00e9\xc3\xa9"}\n']
    visit(page, url, "exact/")
    for number, original in enumerate(values):
        client.put(f"exact/{number}", original)
        page.locator(".folder-list").get_by_role("link", name=str(number), exact=True).click()
        expect(page.locator(".key-name")).to_have_text(f"exact/{number}")
        click(page, "Edit")
        expect(page.get_by_role("textbox", name="Value")).to_be_focused()
        page.keyboard.type("é")
        page.keyboard.press("Control+Enter")
        expect(page.get_by_text("Version 2")).to_be_visible()
        assert client.get(f"exact/{number}").value == "é".encode() + original


def test_all_bytes_survive_as_text_and_in_an_address(page: Page, url: str) -> None:
    """Random bytes go through the page's three conversions and back: as a value, as a key, and as part of a URL."""
    rng = random.Random(1)
    parts = [b"\\", b"x41", b"u0041", b"\r", b"\n", b"\r\n", b"%41", b"\xed\xa0\x80", b"\xc0\x80", b"\xf4\x90\x80\x80"]
    parts += [character.encode() for character in "é€😀\u202e\x85\ufeff\U000e0001"]
    samples = [b"".join(rng.choices([*parts, rng.randbytes(1), rng.randbytes(3)], k=n % 6)) for n in range(2000)]
    visit(page, url, "none/")
    changed = page.evaluate(
        """async (samples) => {
            const lib = await import("./lib/bytes.js");
            const area = document.createElement("textarea");
            const edited = ({ text, form }) => ((area.value = text), lib.valueBytes({ text: area.value, form }));
            const copies = (data) =>
                [edited(lib.valueText(data)), lib.fromEscaped(lib.keyText(data)), lib.fromAddress(lib.toAddress(data))];
            return samples.filter((hex) => copies(lib.fromHex(hex)).some((copy) => lib.toHex(copy) !== hex));
        }""",
        [sample.hex() for sample in samples],
    )
    assert not changed


def test_a_large_value_is_cut_only_on_screen(page: Page, url: str, client: Client) -> None:
    data = b"0123456789abcde\n" * (1 << 16)
    client.put("large", data)
    visit(page, url, "?key=large")
    expect(page.get_by_role("button", name="Show all 1,048,576 bytes")).to_be_visible()
    with page.expect_download() as download:
        click(page, "Download")
    assert Path(download.value.path()).read_bytes() == data


def test_a_conflict_shows_both_values(page: Page, url: str, client: Client) -> None:
    visit(page, url, "c/")
    click(page, "New key")
    # The editor opens a moment after the click, and keys that are typed before that are lost.
    expect(page.get_by_role("textbox", name="Key", exact=True)).to_be_focused()
    page.keyboard.type("key")
    page.get_by_role("textbox", name="Value").fill("first")
    click(page, "Save")
    click(page, "Edit")
    page.get_by_role("textbox", name="Value").fill("mine")
    client.put("c/key", "theirs")
    page.get_by_role("link", name="Close").click()
    # The edit is still there, and still belongs to the first version.
    names(page).click()
    click(page, "Save")
    expect(value(page, "Stored value")).to_have_text("theirs")
    expect(page.get_by_label("Your value")).to_have_value("mine")
    # The focus is not on the button, so that a second Enter overwrites nothing.
    expect(page.get_by_label("Your value")).to_be_focused()
    assert client.get("c/key").value == b"theirs"
    # The comparison follows further typing, so it shows what Overwrite would write.
    expect(page.locator("del, ins")).to_have_text(["theirs", "mine"])
    page.get_by_label("Your value").fill("theirs and mine")
    expect(page.locator("del, ins")).to_have_text(["theirs", "theirs and mine"])
    click(page, "Overwrite")
    expect(value(page)).to_have_text("theirs and mine")


def test_a_new_name_shows_what_its_escapes_make(page: Page, url: str, client: Client) -> None:
    hint = r"Escapes apply: \xff is one byte, and \\ is one backslash."
    visit(page, url, "e/?key=")
    name = page.get_by_role("textbox", name="Key", exact=True)
    # A backslash that starts no escape stands for itself.
    name.fill(r"e/a\b")
    expect(name).to_have_accessible_description(hint)
    name.fill(r"e/\\share\x64")
    expect(name).to_have_accessible_description(rf"{hint} The key will be e/\shared (9 bytes).")
    expect(page.get_by_role("searchbox", name="Search")).to_have_accessible_description(hint)
    click(page, "Save")
    expect(page.get_by_text("Version 1")).to_be_visible()
    assert [item.key for item in client.scan("e/")] == [rb"e/\shared"]


def test_deletions_are_confirmed(page: Page, url: str, client: Client) -> None:
    """A key, and then a folder, changes while its dialog is open. The page shows the change and asks again."""
    client.txn().then(*(Put(key, "old") for key in ("d/f", "d/f/a", "d/f/b", "d/f/c/d"))).commit()
    visit(page, url, "d/f/?key=d/f/a")
    click(page, "Delete")
    expect(page.get_by_role("button", name="Cancel")).to_be_focused()
    client.put("d/f/a", "new")
    click(page, "Delete key")
    expect(page.get_by_role("dialog").locator("del, ins")).to_have_text(["old", "new"])
    click(page, "Delete key")
    expect(names(page)).to_have_text(["b", "c/"])
    click(page, "Delete folder")
    expect(page.get_by_role("button", name="Delete 2 keys")).to_be_disabled()
    page.get_by_label("Type the prefix").fill("d/f/")
    client.put("d/f/late", "")
    click(page, "Delete 2 keys")
    click(page, "Delete 3 keys")
    expect(names(page)).to_have_text(["f"])
    assert [item.key for item in client.scan("d/")] == [b"d/f"]


def test_a_double_click_does_not_pass_a_refusal(page: Page, url: str, client: Client) -> None:
    """An edit, a deletion and a folder's deletion are each refused between the two clicks of a double click."""

    def double_click_and_cancel(label: str, label_after_refusal: str) -> None:
        first, second = (page.get_by_role("button", name=name, exact=True) for name in (label, label_after_refusal))
        double_click(first, expect(page.get_by_role("alert")).to_be_visible, second)
        # The second click has not even taken the focus, so Enter would not confirm either.
        expect(second).not_to_be_focused()
        click(page, "Cancel")

    client.put("twice/key", "old")
    posts = record_posts(page)
    visit(page, url, "twice/?key=twice/key")
    click(page, "Edit")
    expect(page.get_by_role("textbox", name="Value")).to_be_focused()
    client.put("twice/key", "unseen by the editor")
    double_click_and_cancel("Save", "Overwrite")

    click(page, "Delete")
    expect(page.get_by_role("dialog")).to_be_visible()
    client.put("twice/key", "unseen by the dialog")
    double_click_and_cancel("Delete key", "Delete key")

    click(page, "Delete folder")
    page.get_by_label("Type the prefix").fill("twice/")
    expect(page.get_by_role("button", name="Delete 1 key")).to_be_enabled()
    client.put("twice/unseen", "")
    double_click_and_cancel("Delete 1 key", "Delete 2 keys")

    assert posts == ["put", "delete", "delete-prefix"]
    assert [item.value for item in client.scan("twice/")] == [b"unseen by the dialog", b""]


def test_a_double_click_opens_one_folder_turns_two_pages_and_selects_a_word(
    page: Page, url: str, client: Client
) -> None:
    client.txn().then(*(Put(f"two/a/{number:03}", "one word") for number in range(101))).commit()
    visit(page, url, "two/")
    double_click(names(page).first, lambda: expect(names(page)).to_have_count(50))
    double_click(page.get_by_role("button", name="Next"), lambda: expect(names(page).first).to_have_text("050"))
    expect(names(page)).to_have_text(["100"])
    # The second click on the folder has not opened the key that took its place.
    assert "key=" not in page.url
    names(page).click()
    value(page).dblclick(position={"x": 20, "y": 20})
    assert page.evaluate("getSelection().toString()") == "one"


def test_another_cluster_is_read_only(page: Page, terminal: Terminal, client: Client) -> None:
    """A dashboard that does not know the cluster as its local one offers no button that writes."""
    client.put("r/key", "shown")
    stranger = Terminal(terminal.directory.with_name("no-cluster"))
    with serving(stranger, "dashboard", "--no-open", "--endpoints", client.endpoints[0]) as own_url:
        visit(page, own_url, "r/?key=r/key")
        expect(value(page)).to_have_text("shown")
        expect(names(page)).to_have_text(["key"])
        expect(page.get_by_text("--allow-writes")).to_be_visible()
        expect(page.locator("main button")).to_have_text(["Value", "History", "Copy link", "Copy value", "Download"])
