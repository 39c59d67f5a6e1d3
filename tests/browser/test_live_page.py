"""The page of `raftkv cluster up --open`, as a visitor uses it.

`page` is a tab of a real Chromium, and `expect` waits up to a minute for its condition. The tests share one real
cluster of three nodes, whose dashboard writes a small test load. A *story* is the page's account of a failover, which
it can replay. `serving` runs another command that serves a page, and yields its URL.
"""

from __future__ import annotations

import json
import re
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import urlsplit
from urllib.request import Request, urlopen

import psutil
import pytest
from playwright.sync_api import Locator, Page, expect

from raftkv import Client, Put
from tests.browser.browsers import click, serving, url_in
from tests.browser.firefox import firefox
from tests.support.commands import Terminal, wait_gone
from tests.support.waiting import until

pytestmark = [
    pytest.mark.full,
    pytest.mark.system,
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.failover,
]


@pytest.fixture(scope="module")
def terminal(tmp_path_factory: pytest.TempPathFactory) -> Terminal:
    """Its `BROWSER` only notes the address in the file `opened`, beside the cluster's directory."""
    folder = tmp_path_factory.mktemp("page")
    return Terminal(folder / "cluster", BROWSER=f"""sh -c 'echo "$0" > "$1"' %s '{folder}/opened'""")


@pytest.fixture(scope="module")
def url(terminal: Terminal) -> Iterator[str]:
    """The page of a cluster. After `cluster down`, nothing may be left running."""
    address = url_in(terminal.run("cluster", "up", "-n", "3", "--base-port", "0", "--detach", "--open"))
    yield address
    supervisor = psutil.Process(json.loads((terminal.directory / "cluster.json").read_text())["supervisor"]["pid"])
    pids = [supervisor.pid, *(child.pid for child in supervisor.children(recursive=True))]
    terminal.run("cluster", "down")
    wait_gone(pids)
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", urlsplit(address).port or 0))
    assert "Traceback" not in (terminal.directory / "supervisor.log").read_text()


@pytest.fixture(scope="module")
def client(terminal: Terminal, url: str) -> Iterator[Client]:
    with Client([row["client"] for row in terminal.rows()], timeout=60) as made:
        yield made


def card(page: Page, title: str) -> Locator:
    """Return the part of the page that has this title."""
    return page.get_by_role("region", name=title, exact=True)


def visit(page: Page, url: str, view: str) -> None:
    page.goto(url)
    page.get_by_role("link", name=view, exact=True).click()


def wait_healthy(page: Page) -> None:
    """Wait until the page draws two followers, no broken link, and both directions between them and the leader."""
    expect(page.locator(".node.follower")).to_have_count(2)
    expect(page.locator(".link.broken")).to_have_count(0)
    expect(page.locator(".link.heard")).to_have_count(4)


def wait_story_shows_down(url: str, name: str) -> None:
    """Wait until the latest story shows this node as down.

    The news of a kill may reach the story a second after the election, and only while the node is down.
    """
    page = urlsplit(url)
    headers = {"authorization": page.fragment.replace("token=", "Bearer ")}
    with urlopen(Request(f"http://{page.netloc}/api/cluster", headers=headers), timeout=60) as frames:

        def stopped() -> list[str]:
            latest = json.loads(frames.readline()).get("stories", [])[:1]
            return [node["name"] for story in latest for _, node in story["states"] if node["process"] == "down"]

        until(lambda: name in stopped(), f"a story in which {name} is down")


def test_only_the_page_that_the_command_opened_gets_in(page: Page, url: str, terminal: Terminal) -> None:
    """Without a token, the page is refused. The address that the command opens has a ticket, which works only once."""
    page.goto(url.partition("#")[0])
    expect(page.get_by_text("Open the whole address")).to_be_visible()
    opened = terminal.directory.parent / "opened"
    ticket_url = until(lambda: opened.exists() and opened.read_text().strip())
    page.goto(ticket_url)
    wait_healthy(page)
    assert "token" not in page.url
    page.reload()
    wait_healthy(page)
    page.goto(ticket_url)
    expect(page.get_by_text("Open the whole address")).to_be_visible()


def test_kill_the_leader_read_the_story_and_save_it(page: Page, url: str, terminal: Terminal, tmp_path: Path) -> None:
    page.goto(url)
    wait_healthy(page)
    expect(page.locator(".rate.writes")).to_contain_text(re.compile(r"[1-9]\d writes/s|1\d\d writes/s"))
    expect(page.locator(".flights .heartbeat").first).to_be_attached()
    expect(page.locator(".flights .entries").first).to_be_attached()
    click(page, "Kill the leader")
    killed = page.locator(".node.down .name").evaluate("name => name.textContent.trim()")
    story = card(page, "Last failover")
    for text in (f"{killed} is killed", "Last write", f"notices that {killed} is", "asks for votes", "votes for"):
        expect(story).to_contain_text(text)
    for text in ("First write", "ms without a write", "The test load saw no errors"):
        expect(story).to_contain_text(text)
    expect(story).to_contain_text(re.compile(r"(runs|is certain only) from \u2212?[\d,.]+ ms to [\d,.]+ ms\."))
    assert [row["name"] for row in terminal.rows() if row["process"] == "exited"] == [killed]
    wait_story_shows_down(url, killed)
    replay = story.get_by_role("link").get_attribute("href")
    click(page, "Heal everything")
    wait_healthy(page)

    # The saved file replays the failover offline, beginning with the killed node as the leader.
    page.goto(f"{page.url}{replay}")
    with page.expect_download() as download:
        click(page, "Save as one file")
    download.value.save_as(tmp_path / "story.html")
    page.context.set_offline(True)
    page.goto((tmp_path / "story.html").as_uri())
    expect(page.locator(".node.leader .name")).to_have_text(str(killed))
    page.get_by_role("button", name="has a majority").click()
    expect(page.locator(".node.down .name")).to_have_text(str(killed))
    expect(page.locator(".node.leader")).to_have_count(1)
    page.keyboard.press("ArrowLeft")
    expect(page.locator(".node.leader")).to_have_count(0)
    expect(page.locator(".node.candidate")).to_have_count(1)


def test_partition_and_heal(page: Page, url: str) -> None:
    page.goto(url)
    wait_healthy(page)
    click(page, "Split the network")
    fault = page.get_by_role("list", name="Faults in force").locator("span").inner_text()
    expect(page.locator(".link.broken")).to_have_count(2)
    expect(card(page, "Last failover")).to_contain_text(fault)
    expect(card(page, "Last failover")).to_contain_text("is silent")
    # The node that is cut off falls behind.
    expect(card(page, "Logs")).to_contain_text("ends at entry")
    click(page, "Heal")
    wait_healthy(page)
    expect(card(page, "Logs")).not_to_contain_text("ends at entry")


def test_each_fault_of_a_node_by_keyboard(page: Page, url: str, terminal: Terminal) -> None:
    page.emulate_media(reduced_motion="reduce")
    page.goto(url)
    wait_healthy(page)
    expect(page.locator(".flights")).to_have_count(0)
    # Tab moves from the checkbox to the node n1, and Enter opens the menu of its faults.
    page.get_by_role("checkbox").press("Tab")
    page.keyboard.press("Enter")
    faults = page.get_by_role("list", name="Faults in force").get_by_role("listitem")
    labels = (
        "Cut one way, to n2",
        "Cut off",
        "Delay messages",
        "Drop messages",
        "Fast clock",
        "Slow disk",
        "Full disk",
    )
    for count, label in enumerate(labels, 1):
        page.get_by_role("button", name=label).press("Enter")
        expect(faults).to_have_count(count)
    kinds = [fault["kind"] for fault in json.loads(terminal.run("cluster", "faults", "-o", "json"))]
    assert kinds == ["cut", "partition", "delay", "drop", "clock", "slow-disk", "full-disk"]
    page.get_by_role("button", name="Pause", exact=True).press("Enter")
    expect(page.get_by_role("button", name="n1, paused")).to_be_visible()
    page.get_by_role("button", name="Heal everything").press("Enter")
    expect(faults).to_have_count(0)
    wait_healthy(page)


def test_a_key_changes_and_stays_text(page: Page, url: str, client: Client) -> None:
    key, markup = "shop/<b>price", '<img src="x" onerror="throw 1"></td>'
    client.put(key, "first")
    visit(page, url, "Keys")
    page.get_by_label("Prefix").fill("shop/")
    expect(card(page, "Keys").locator("td a")).to_have_text(["<b>price"])
    card(page, "Keys").locator("td a").click()
    page.get_by_label("Show values").check()
    # The count comes from the live feed.
    expect(card(page, "Keys")).to_contain_text(re.compile("1 key.*first", re.DOTALL))
    client.put(key, markup)
    expect(card(page, "Key").locator("pre")).to_have_text(markup)
    client.put(key, b"\xff\x00" + "\u202eé".encode())
    expect(card(page, "Live watch")).to_contain_text(markup)
    expect(card(page, "Key").locator("pre")).to_have_text(r"\xff\x00\u202eé")
    expect(page.locator("main img, main b")).to_have_count(0)
    client.delete(key)
    expect(card(page, "Keys")).to_contain_text("No key has this prefix")


def test_long_lists_have_pages(page: Page, url: str, client: Client) -> None:
    """A page has 50 keys, so the second one has the last two."""
    client.txn().then(*(Put(f"many/{number:02}", "") for number in range(52))).commit()
    visit(page, url, "Keys")
    page.get_by_label("Prefix").fill("many/")
    expect(card(page, "Keys")).to_contain_text("about 52 keys")
    click(page, "Next")
    keys = card(page, "Keys").locator("td a")
    expect(keys).to_have_text(["50", "51"])
    page.get_by_label("Prefix").fill("many/0")
    expect(keys).to_have_count(10)
    client.delete("many/", prefix=True)


def test_the_queue_of_a_lock_moves_on(page: Page, url: str, client: Client) -> None:
    visit(page, url, "Locks")
    expect(page.get_by_text("No lock is held")).to_be_visible()
    queue = card(page, "deploy").get_by_role("listitem")
    second = client.lock("deploy", ttl=60, owner="<i>second</i>")
    with ThreadPoolExecutor(1) as thread:
        with client.lock("deploy", ttl=60, owner="first") as first:
            waiting = thread.submit(second.acquire)
            expect(queue).to_contain_text([f"holdsfirstfence {first.fence}", "waits, place 1<i>second</i>"])
        waiting.result()
        expect(queue).to_contain_text([f"holds<i>second</i>fence {second.fence}"])
        expect(queue).to_have_count(1)
        thread.submit(second.release).result()
    expect(page.get_by_text("No lock is held")).to_be_visible()


def test_a_lease_runs_down_and_ends(page: Page, url: str, client: Client) -> None:
    visit(page, url, "Leases")
    with client.lease(5.0) as lease:
        client.put("workers/me", "here", lease=lease.id)
        row = page.get_by_role("row", name=f"{lease.id:x}")
        # The remaining time runs down between renewals.
        expect(row).to_contain_text(re.compile(r"[34]\.\d s of 5.0 sworkers/me"))
    expect(row).to_have_count(0)


def test_every_view_fits_a_phone(page: Page, url: str, client: Client) -> None:
    client.put("long/" + "k" * 300, "v" * 5000)
    page.set_viewport_size({"width": 360, "height": 740})
    page.goto(url)
    views = {"Cluster": "Who hears whom", "Keys": "long/", "Jobs": "No jobs", "Members": client.endpoints[0]}
    for view, text in (views | {"Failovers": "Save as|No failover", "Locks": "No lock", "Leases": "0 leases"}).items():
        page.get_by_role("link", name=view, exact=True).click()
        expect(page.locator("main")).to_contain_text(re.compile(text))
        assert page.evaluate("document.documentElement.scrollWidth") <= 360, view


def test_firefox_shows_a_failover_and_the_other_views(url: str, client: Client, tmp_path: Path) -> None:
    with firefox(tmp_path) as window:
        window.call("Navigate", url=url)
        window.wait_for_text("3 of 3 nodes in contact")
        window.click("Pause the leader")
        window.find("//*[@aria-label = 'Last failover'][contains(., 'is paused')]")
        window.click("Heal everything")
        window.wait_for_text("3 of 3 nodes in contact")
        client.put("browser <b>Firefox", "")
        views = {"Failovers": "votes for", "Keys": "<b>Firefox", "Locks": "No lock", "Members": client.endpoints[0]}
        views |= {"Jobs": "No jobs yet", "Queues": "No queues yet"}
        for view, text in views.items():
            window.click(view)
            window.wait_for_text(text)


def test_the_dashboard_command_finds_all_nodes_from_one(page: Page, terminal: Terminal, client: Client) -> None:
    stranger = Terminal(terminal.directory.with_name("no-cluster"))
    with serving(stranger, "dashboard", "--no-open", "--endpoints", client.endpoints[0]) as own_url:
        page.emulate_media(color_scheme="dark")
        page.goto(own_url)
        wait_healthy(page)
        # The dashboard does not know the cluster as its local one, so it offers no faults.
        expect(page.get_by_role("button", name="Kill the leader")).to_have_count(0)
        expect(page.locator("body")).to_have_css("background-color", "rgb(10, 14, 23)")
        click(page, "Light or dark")
        expect(page.locator("body")).to_have_css("background-color", "rgb(243, 245, 249)")
        page.get_by_role("link", name="Jobs").click()
        expect(page.locator(".empty code")).to_contain_text(f"raftkv --endpoints {client.endpoints[0]} cron hello")
    # The command has ended with the block, which the open page notices.
    expect(page.get_by_role("alert").first).to_contain_text("Has it exited?")
    expect(page.get_by_text("The page is offline, so this list may be out of date.")).to_be_visible()


def test_the_demo_hands_the_cluster_over_to_the_page(page: Page, tmp_path: Path) -> None:
    terminal = Terminal(tmp_path / "cluster", BROWSER="true")
    with serving(terminal, "demo", "-n", "3", "--kills", "1", "--open") as demo_url:
        page.goto(demo_url)
        expect(card(page, "Last failover")).to_contain_text("has a majority")
        expect(page.get_by_role("button", name="Kill the leader")).to_be_visible()
        (demo,) = [child for child in psutil.Process().children() if "demo" in child.cmdline()]
        pids = [child.pid for child in demo.children(recursive=True)]
    assert len(pids) >= 3
    wait_gone(pids)
