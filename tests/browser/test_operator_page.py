"""What the page tells an operator is true: each statement is compared with what the test has done to a real cluster.

`page` is a tab of a real Chromium, and `expect` waits up to a minute for its condition. A *story* is the dashboard's
account of a failover. It "began" at a time of day. Its other times are milliseconds since then: "at" of each step,
"elected", and "resumed", which is the end of a "gap" without writes.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import socket
import threading
import time
import urllib.request
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from cryptography import x509
from playwright.sync_api import Locator, Page, expect

import raftkv
from raftkv import Client, RaftkvError, recipes
from raftkv.common.conditions import CONDITIONS
from raftkv.local import LocalCluster
from raftkv.local.control import ask_cluster
from raftkv.local.faults.kinds import INJECTED_FAULTS
from tests.browser.browsers import click, serving
from tests.support.commands import Terminal
from tests.support.waiting import until

pytestmark = [
    pytest.mark.full,
    pytest.mark.system,
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.failover,
]

NAMES = ("n1", "n2", "n3")
ALL_IN_CONTACT = re.compile(r"s\. 3 of 3 nodes in contact; a write needs 2\.$")
# This process's time of day and the dashboard's may differ by this much.
CLOCK_ERROR_S = 0.005


class Write(NamedTuple):
    started: float
    ended: float
    revision: int


class WatchedCluster:
    """A local cluster of three real nodes, its dashboard and a client. Faults do not go through the page."""

    def __init__(self, terminal: Terminal, url: str, client: Client) -> None:
        self.terminal = terminal
        self.url = url
        self.client = client

    def ask(self, operation: str, **arguments: Any) -> Any:
        """Send a request to the cluster's supervisor, and return its response."""
        return ask_cluster(self.terminal.directory, operation, **arguments)

    def frame(self) -> dict[str, Any]:
        """Return the data that the dashboard now sends to its page."""
        address, _, token = self.url.partition("#token=")
        request = urllib.request.Request(f"{address}api/cluster", headers={"authorization": f"Bearer {token}"})
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as lines:
            return json.loads(lines.readline())

    def story_after(self, term: int) -> dict[str, Any]:
        """Wait for a story of a later term, and return the earliest one."""
        return until(lambda: [story for story in self.frame()["stories"] if story["term"] > term], "a story")[-1]

    def heal(self) -> None:
        self.ask("heal")
        for row in self.ask("overview")["nodes"]:
            if row["process"] != "running":
                self.ask("resume" if row["process"] == "paused" else "restart", target=row["name"])

    @contextlib.contextmanager
    def writing(self, pause_s: float = 0.02) -> Iterator[list[Write]]:
        """Write with this pause during the block, and yield the growing list of acknowledged writes."""
        writes: list[Write] = []
        done = threading.Event()

        def write() -> None:
            while not done.wait(pause_s):
                with contextlib.suppress(RaftkvError):
                    started = time.time()
                    revision = self.client.put("written", "", timeout=3).revision
                    writes.append(Write(started, time.time(), revision))

        thread = threading.Thread(target=write)
        thread.start()
        try:
            until(lambda: writes)
            yield writes
        finally:
            done.set()
            thread.join()


@pytest.fixture(scope="module")
def shared_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[WatchedCluster]:
    with Terminal(tmp_path_factory.mktemp("operator") / "cluster") as terminal:
        terminal.run("cluster", "up", "-n", "3", "--base-port", "0", "--detach")
        endpoints = [row["client"] for row in terminal.rows()]
        with serving(terminal, "dashboard", "--no-open") as url, Client(endpoints, timeout=60) as client:
            yield WatchedCluster(terminal, url, client)


@pytest.fixture
def watched(shared_cluster: WatchedCluster, page: Page) -> Iterator[WatchedCluster]:
    """The shared cluster, whose page is open and shows all nodes in contact. It is healed after the test."""
    page.emulate_media(reduced_motion="reduce")
    page.set_viewport_size({"width": 1366, "height": 768})
    page.goto(shared_cluster.url)
    wait_whole(page, shared_cluster)
    yield shared_cluster
    shared_cluster.heal()


def card(page: Page, title: str) -> Locator:
    return page.get_by_role("region", name=title, exact=True)


def detail(page: Page) -> Locator:
    """Return the sentence below the page's headline."""
    return page.locator(".heading p")


def fact(page: Page, member: str, name: str) -> Locator:
    return card(page, member).locator(f"dt:text-is('{name}') + dd")


def true_leader(page: Page, watched: WatchedCluster) -> tuple[str, int]:
    """Wait until the headline names the node that really leads, and return its name and term."""

    def agreed() -> list[tuple[str, int]]:
        leaders = [(row["name"], row["term"]) for row in watched.ask("status") if row["role"] == "leader"]
        return [each for each in leaders if page.locator("h1").inner_text() == "{} leads term {}".format(*each)]

    return until(agreed)[0]


def wait_whole(page: Page, watched: WatchedCluster) -> tuple[str, int]:
    """Wait until the page shows all nodes in contact. Return the leader's name and term."""
    expect(detail(page)).to_have_text(ALL_IN_CONTACT)
    return true_leader(page, watched)


def check_against_writes(story: dict[str, Any], writes: list[Write]) -> None:
    """Check that the story's last and first write and its gap agree with the writes that the client has seen."""

    def step(start: str) -> tuple[float, int, bool] | None:
        """The time and revision of a write, and whether that revision is exact."""
        for each in story["steps"]:
            if each["text"].startswith(start):
                return story["began"] + each["at"] / 1000, int(each["text"].split()[-1]), ": rev" in each["text"]
        return None

    last = step("Last write")
    first = step("First write")
    elected = story["began"] + story["elected"] / 1000
    before = [write.revision for write in writes if write.ended < elected - CLOCK_ERROR_S]
    after = [write.revision for write in writes if write.started > elected + CLOCK_ERROR_S]
    if last:
        assert all(last[1] < revision for revision in after), story
    if first:
        assert all(revision < first[1] for revision in before), story
        # If the first write's revision is exact, no write that began after the election has a lower one.
        assert not first[2] or all(first[1] <= revision for revision in after), story
    if last and first:
        assert last[1] < first[1], story
    if story["gap"] is not None:
        resumed = story["began"] + story["resumed"] / 1000
        since = resumed - story["gap"] / 1000 + CLOCK_ERROR_S
        to = resumed - CLOCK_ERROR_S
        # No write began and ended within the gap.
        assert not [write for write in writes if since < write.started and write.ended < to], story


# For each fault of the leader: its arguments, what the headline then says of that node, and how the story may begin.
DEPOSING = {
    "kill": ({}, "is down", "no longer answers|is gone"),
    "stop": ({}, "is down", "hands leadership"),
    "pause": ({}, "is paused", "for the last time|no longer answers"),
    "partition": ({"target": "leader"}, "is out of contact", "Nothing passes between"),
    "cut": ({"target": "all:leader"}, "is out of contact", "Nothing passes from"),
    "drop": ({"target": "leader", "amount": "100%"}, "is out of contact", "100 % of the packets"),
    "reset": ({"target": "leader", "amount": "100%"}, "is out of contact", "100 % of the packets"),
}
HARMLESS = {"delay": "5ms", "slow-disk": "5ms", "clock": "+1h", "memory": "8M"}


def test_every_kind_of_fault_is_covered() -> None:
    assert set(INJECTED_FAULTS) <= {*DEPOSING, *HARMLESS, "full-disk"}


def test_faults_that_depose_the_leader(page: Page, watched: WatchedCluster) -> None:
    """After each fault, the page names the absent node and the true new leader, and its story begins with the fault."""

    def story_of(old: str, term: int) -> dict[str, Any]:
        def matching() -> list[dict[str, Any]]:
            return [
                each
                for each in watched.frame()["stories"]
                if each["term"] > term and each["title"].endswith(f" from {old}")
            ]

        return until(matching, f"the story of {old}")[0]

    unexplained = []
    with watched.writing() as writes:
        for kind, (arguments, absence, cause) in DEPOSING.items():
            _, term = wait_whole(page, watched)
            if arguments:
                links = watched.ask("inject", kind=kind, **arguments)["links"]
                (old,) = [name for name in NAMES if all(name in link for link in links)]
            else:
                (old,) = watched.ask(kind, target="leader")
            expect(detail(page)).to_contain_text(f"2 of 3 nodes in contact; a write needs 2. {old} {absence}.")
            assert true_leader(page, watched)[0] != old
            # The old leader's lag is not zero.
            expect(card(page, "Logs").get_by_role("row", name=old).locator(".number")).to_have_text(
                re.compile("^[1-9]")
            )
            if not any(re.search(cause, step["text"]) for step in story_of(old, term)["steps"] if step["at"] == 0):
                unexplained.append(kind)
            watched.heal()
    # On a busy machine, an election may begin just before its fault.
    assert len(unexplained) <= 2, unexplained
    stories = watched.frame()["stories"]
    assert any("First write" in step["text"] for story in stories for step in story["steps"])
    for story in stories:
        check_against_writes(story, writes)


def test_a_gap_that_is_only_a_lower_bound_says_at_least(page: Page, watched: WatchedCluster) -> None:
    """The leader is killed, not by the page, until a kill has caught a write in flight. Most kills do."""
    with watched.writing(pause_s=0) as writes:

        def kill_during_a_write() -> dict[str, Any] | None:
            _, term = wait_whole(page, watched)
            watched.ask("kill", target="leader")
            story = watched.story_after(term)
            # A story ends two seconds after the election, and changes until then.
            until(lambda: time.time() > story["began"] + story["elected"] / 1000 + 2)
            story = watched.story_after(term)
            watched.heal()
            is_bound = any("at least revision" in step["text"] for step in story["steps"])
            return story if is_bound and story["gap"] is not None else None

        story = until(kill_during_a_write, "a kill during a write", 240)
    check_against_writes(story, writes)
    page.goto(f"{watched.url.partition('#')[0]}#failovers/{story['term']}")
    expect(card(page, "What callers saw")).to_contain_text(re.compile(r"at least [\d,.]+ ms without a write"))
    expect(card(page, "What callers saw")).to_contain_text(re.compile(r"may be as long as [\d,.]+ ms"))


def test_harmless_faults_are_listed_and_not_blamed_for_a_kill(page: Page, watched: WatchedCluster) -> None:
    texts = [watched.ask("inject", kind=kind, target="leader", amount=HARMLESS[kind])["text"] for kind in HARMLESS]
    expect(page.get_by_role("list", name="Faults in force").locator("span")).to_have_text(texts, ignore_case=True)
    _, term = wait_whole(page, watched)
    # The leader's clock is an hour ahead, which must not shift the time since which it leads.
    assert abs(watched.frame()["at"] - watched.frame()["leader"]["since"]) < 600
    watched.ask("kill", target="leader")
    steps = [step["text"].lower() for step in watched.story_after(term)["steps"]]
    # If the nodes have noticed the kill, no step of the story may be one of the harmless faults.
    assert not set(steps) & set(texts) or not any("is gone" in step for step in steps), steps


def test_a_follower_that_is_not_heard_and_a_cluster_without_a_majority(page: Page, watched: WatchedCluster) -> None:
    follower = watched.terminal.one_with("follower")
    # The follower still hears the leader.
    watched.ask("inject", kind="cut", target=f"{follower}:all")
    expect(detail(page)).to_contain_text(f"2 of 3 nodes in contact; a write needs 2. {follower} is out of contact.")
    watched.ask("inject", kind="partition", target="n1/n2/n3")
    expect(page.locator("h1")).to_have_text("No leader")
    watched.ask("pause", target="n1,n3")
    expect(detail(page)).to_have_text("An election needs 2 of 3 nodes that reach each other. n1 and n3 are paused.")
    notice = page.get_by_text("No leader is reachable, so this list may be out of date.")
    for view in ("Keys", "Jobs", "Queues", "Locks", "Leases", "Members"):
        page.get_by_role("link", name=view, exact=True).click()
        expect(page.get_by_role("heading", level=1)).to_contain_text(view)
        expect(notice).to_be_visible()
    watched.heal()
    expect(notice).to_have_count(0)


def test_an_address_that_names_nothing_shows_nothing_else(page: Page, watched: WatchedCluster) -> None:
    _, term = true_leader(page, watched)
    watched.ask("kill", target="leader")
    watched.story_after(term)
    address = watched.url.partition("#")[0]
    page.goto(f"{address}#failovers/999")
    expect(page.get_by_text("No failover is recorded for this term")).to_be_visible()
    expect(card(page, "Replay")).to_have_count(0)
    page.get_by_role("link", name="Show the latest one").click()
    expect(card(page, "Replay")).to_be_visible()
    expect(page).to_have_url(re.compile(r"#failovers/\d{1,2}$"))
    page.goto(f"{address}#lokcs")
    expect(page.get_by_text("There is no such view")).to_be_visible()


def test_a_full_disk_shows_its_alarm(page: Page, watched: WatchedCluster) -> None:
    watched.ask("inject", kind="full-disk", target="all")

    def write_until_alarm() -> bool:
        with contextlib.suppress(RaftkvError):
            watched.client.put("written", "", timeout=3)
        return bool(watched.client.maintenance.alarms())

    until(write_until_alarm)
    expect(page.get_by_role("alert")).to_contain_text(re.compile(r"Alarm NOSPACE on n\d.*refuses writes.*alarm disarm"))
    page.get_by_role("link", name="Members").click()
    alarms = page.locator("dt:text-is('Alarms') + dd")
    expect(alarms.filter(has_text="NOSPACE").first).to_be_visible()
    expect(page.locator("dt:text-is('Problems') + dd").first).to_contain_text(CONDITIONS["disk_full"].summary)
    watched.heal()
    expect(alarms).to_have_text(["none"] * 3)


def test_idle_time_is_no_outage_and_the_whole_story_fits_the_screen(page: Page, watched: WatchedCluster) -> None:
    """The first write comes 0.3 s after the election. The page must not report that pause as time without a write."""
    watched.client.put("written", "before")
    _, term = true_leader(page, watched)
    click(page, "Kill the leader")
    story = watched.story_after(term)
    until(lambda: time.time() > story["began"] + story["elected"] / 1000 + 0.3)  # the idle time
    watched.client.put("written", "after")
    summary = card(page, "Last failover")
    expect(summary).to_contain_text("has a majority")
    # A story ends two seconds after the election, so on a busy machine it may not include the write.
    until(lambda: "First write" in summary.inner_text() or time.time() > story["began"] + 3)
    expect(summary).not_to_contain_text("without a write")
    expect(summary.get_by_role("listitem").last).to_be_in_viewport(ratio=1)
    expect(card(page, "Throughput").get_by_role("img")).to_have_accessible_name(re.compile(r"n\d took over at"))

    summary.get_by_role("link").click()
    page.get_by_role("slider").press("End")
    for last in (page.locator(".steps li").last, page.get_by_role("slider")):
        expect(last).to_be_in_viewport(ratio=0.99)
    assert page.evaluate("scrollY") == 0


def test_charts_and_logs_show_what_was_written(page: Page, watched: WatchedCluster) -> None:
    """25 writes appear once in the history, whose points begin with a second and its writes, and in the chart."""
    began = int(time.time()) + 1
    # Earlier writes are in earlier points.
    until(lambda: watched.frame()["history"][-1][0] >= began)
    for _ in range(25):
        watched.client.put("written", "")

    def busy_points() -> list[list[float]]:
        points = [point for point in watched.frame()["history"] if point[0] > began and point[1]]
        return points if sum(point[1] for point in points) >= 25 else []

    points = until(busy_points)
    assert sum(point[1] for point in points) < 50
    second, rate = points[0][:2]
    plot = card(page, "Throughput").locator(".u-over")
    clock = f"{datetime.fromtimestamp(second).astimezone():%X}"

    def hover() -> bool:
        """Point at that second in the chart of the last 60 s. Return whether the chart shows its time and rate."""
        end = watched.frame()["history"][-1][0] + 1
        box = plot.bounding_box()
        assert box
        plot.hover(position={"x": box["width"] * (1 - (end - second - 0.5) / 60), "y": 20})
        text = card(page, "Throughput").locator(".readings").inner_text()
        return end > second + 1 and text.split()[:3] == [clock, "writes", f"{rate}/s"]

    until(hover)
    indexes = card(page, "Logs").get_by_role("row", name="n1").locator(".committed .index")
    until(lambda: "".join(indexes.all_inner_texts()).endswith(str(watched.ask("status")[0]["commit"])[-3:]))


def test_recipes_have_their_true_holders(page: Page, watched: WatchedCluster) -> None:
    """The page's holders of each recipe are exactly the tasks that are really `inside`, before and after some leave."""
    client = watched.client.async_client
    loop_thread = watched.client.loop_thread
    tasks: dict[str, asyncio.Task[None]] = {}
    inside: set[str] = set()

    async def hold(name: str, lock: Any) -> None:
        async with lock:
            inside.add(name)
            await asyncio.Event().wait()

    async def join(name: str, lock: Any) -> None:
        tasks[name] = asyncio.create_task(hold(name, lock))
        while not any(item.value == name.encode() for item in (await client.range("r/", prefix=True)).items):  # noqa: ASYNC110 - polls the cluster
            await asyncio.sleep(0.01)

    async def leave(*names: str) -> None:
        for name in names:
            inside.discard(name)
            tasks[name].cancel()
        await asyncio.wait([tasks[name] for name in names])

    def check(title: str, summary: str, *holders: str) -> None:
        """Wait until the recipe's card has this summary and these holders, and only they have really acquired it."""
        expect(card(page, title).locator("header")).to_contain_text(summary)
        expect(card(page, title).locator(".holder strong")).to_have_text(list(holders))
        names = set(card(page, title).locator("strong").all_inner_texts())
        until(lambda: inside & names == set(holders), f"the holders of {title}")

    pool = recipes.Semaphore(client, "r/pool", 3, ttl=60)
    catalogue = recipes.ReadWriteLock(client, "r/rw", ttl=60)
    bulkhead = recipes.Bulkhead(client, "r/db", 5, service="shop", share=1, ttl=60)
    locks = {
        **{name: pool.permit(owner=name) for name in ("s1", "s2", "s3", "s4")},
        **{name: (catalogue.write if "w" in name else catalogue.read)(owner=name) for name in ("r1", "r2", "w1", "r3")},
        **{name: bulkhead.permit(owner=name) for name in ("b1", "b2")},
        "inner": client.lock("r/a/b", 60, owner="inner"),
        "outer": client.lock("r/a", 60, owner="outer"),
        "p1": recipes.DoubleBarrier(client, "r/round", 2, 60, owner="p1"),
    }
    page.get_by_role("link", name="Locks").click()
    try:
        for name, lock in locks.items():
            loop_thread.run(join(name, lock))
        check("r/pool", "semaphore with 3 permits · 3 holding · 1 waiting", "s1", "s2", "s3")
        check("r/rw", "2 holding · 2 waiting", "r1", "r2")
        check("r/db: shop", "1 within the share · 1 waiting", "b1")
        # The key of the lock r/a/b is older and lies under the prefix of r/a, but the two locks are independent.
        check("r/a", "1 holding · 0 waiting", "outer")
        check("r/round", "0 inside · 1 waiting")
        loop_thread.run(leave("s2", "r1", "r2", "inner"))
        loop_thread.run(join("p2", recipes.DoubleBarrier(client, "r/round", 2, 60, owner="p2")))
        check("r/pool", "3 holding · 0 waiting", "s1", "s3", "s4")
        check("r/rw", "1 holding · 1 waiting", "w1")
        check("r/a", "1 holding · 0 waiting", "outer")
        check("r/round", "2 inside · 0 waiting", "p1", "p2")

        async def consume() -> None:
            tasks["consumer"] = asyncio.create_task(hold("consumer", recipes.Queue(client, "r/jobs").take()))

        loop_thread.run(consume())
        check("r/jobs", "items · 1 waiting")
    finally:
        loop_thread.run(leave(*tasks))


def test_a_holder_is_named_by_host_and_pid_and_its_lease_can_be_revoked(page: Page, watched: WatchedCluster) -> None:
    lock = watched.client.lock("deploy", ttl=60).acquire()
    lease = watched.client.grant_lease(600).id
    page.get_by_role("link", name="Locks").click()
    expect(card(page, "deploy").locator(".holder")).to_contain_text(f"{socket.gethostname()}:{os.getpid()}")
    for answer in ("Cancel", "Revoke the lease"):
        assert lock.holder() is not None
        card(page, "deploy").get_by_role("button", name="Revoke lease").click()
        click(page, answer)
        expect(page.get_by_role("dialog")).to_have_count(0)
    expect(card(page, "deploy")).to_have_count(0)
    assert lock.holder() is None
    with contextlib.suppress(raftkv.LockLost):
        lock.release()

    page.get_by_role("link", name="Leases").click()
    click(page, f"Revoke lease {lease:x}")
    click(page, "Revoke the lease")
    until(lambda: lease not in watched.client.leases())


def test_a_shared_lease_is_revoked_only_after_a_second_confirmation(page: Page, watched: WatchedCluster) -> None:
    watched.client.put("sessions/17", "token", ttl=3600)
    lease = watched.client.get("sessions/17").lease
    page.get_by_role("link", name="Leases").click()
    for answer in ("Cancel", "Revoke the lease"):
        assert watched.client.get("sessions/17") is not None
        click(page, f"Revoke lease {lease:x}")
        expect(page.get_by_role("dialog")).to_contain_text("delete the key instead")
        # The box is empty again in the second round.
        expect(page.get_by_role("button", name="Revoke the lease")).to_be_disabled()
        page.get_by_label("Delete all of its keys").check()
        click(page, answer)
        expect(page.get_by_role("dialog")).to_have_count(0)
    assert watched.client.get("sessions/17") is None


def test_a_member_shows_its_version_size_memory_and_certificates(page: Page) -> None:
    with LocalCluster(1, tls=True, arguments=["--quota-backend-bytes", str(64 << 20)]) as cluster:
        variables = cluster.layout.client_environment()
        with serving(Terminal(cluster.directory / "none", **variables), "dashboard", "--no-open") as url:
            page.goto(url)
            page.get_by_role("link", name="Members").click()
            expect(fact(page, "n1", "Version")).to_have_text(f"raftkv {raftkv.__version__}")
            expect(fact(page, "n1", "Database")).to_contain_text("of 64 MiB in use")
            expect(fact(page, "n1", "Memory")).to_have_text(re.compile(r"^\d{2,3} MiB$"))
            end = x509.load_pem_x509_certificate(Path(variables["RAFTKV_CACERT"]).read_bytes()).not_valid_after_utc
            days = (end - datetime.now(UTC)).days
            expect(fact(page, "n1", "Certificates")).to_contain_text(
                re.compile(rf"client CA expires in ({days:,}|{days + 1:,}) days {end:%Y-%m-%d}")
            )
            with Client(cluster.endpoints, tls=cluster.tls, timeout=60) as client:
                client.grant_lease(600)
            page.get_by_role("link", name="Leases").click()
            expect(card(page, "Leases")).to_contain_text("1 lease")
            # The dashboard does not know the cluster as its local one, so it may not write.
            expect(page.get_by_role("button", name="Revoke")).to_have_count(0)
