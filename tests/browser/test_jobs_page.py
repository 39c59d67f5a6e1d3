"""The Jobs view agrees with what real schedulers have done, and controls them.

`page` is a tab of a real Chromium, and `expect` waits up to a minute for its condition. `serving` runs a command that
serves the dashboard, and yields its URL. The job's name and error contain HTML, which the page must show as text.
"""

from __future__ import annotations

import contextlib
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Locator, Page, expect

from raftkv import Client
from raftkv.local import LocalCluster
from raftkv.recipes import blocking
from tests.browser.browsers import click, double_click, record_posts, serving
from tests.support.commands import Terminal, environment
from tests.support.waiting import until

pytestmark = [pytest.mark.full, pytest.mark.system, pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(300)]

NAME = "reports/<img src=x>"
ERROR = "<script>alert(1)</script>\u202e"
SHOWN_ERROR = "ValueError: <script>alert(1)</script>\\u202e"
# Periods count from 1970, so the next time of a job that runs every 100 years is in December 2069.
NOT_SOON = 100 * 365 * 86400
# Each run logs its process, and does what the file `order` says.
SCHEDULER = """
import os, sys, time
from pathlib import Path
from raftkv import Client
from raftkv.recipes.blocking import ScheduledTask

endpoint, name, every, error = sys.argv[1:]

def work(run):
    order = Path("order").read_text()
    with open("ran", "a") as log:
        print(os.getpid(), file=log)
    if order == "fail":
        raise ValueError(error)
    if order == "hang":
        time.sleep(600)

with Client([endpoint], timeout=60) as client:
    ScheduledTask(client, name, work, every=float(every), ttl=10).run()
"""


@pytest.fixture
def client() -> Iterator[Client]:
    with LocalCluster(1) as cluster, Client(cluster.endpoints, timeout=60) as made:
        yield made


@contextlib.contextmanager
def jobs_view(page: Page, client: Client, folder: Path, *options: str) -> Iterator[None]:
    """Run a dashboard with these options for the client's node, and open its Jobs view."""
    with (
        Terminal(folder / "none") as terminal,
        serving(terminal, "dashboard", "--no-open", "--endpoints", client.endpoints[0], *options) as url,
    ):
        page.goto(url)
        page.get_by_role("link", name="Jobs").click()
        yield


@contextlib.contextmanager
def scheduler(client: Client, folder: Path, every: float) -> Iterator[subprocess.Popen[bytes]]:
    """Run a process that campaigns for the job `NAME`, which is due every `every` seconds."""
    command = [sys.executable, "-c", SCHEDULER, client.endpoints[0], NAME, str(every), ERROR]
    with subprocess.Popen(command, cwd=folder, env=environment()) as process:
        try:
            yield process
        finally:
            process.kill()


def owner(process: subprocess.Popen[bytes]) -> str:
    return f"{socket.gethostname()}:{process.pid}"


def fact(page: Page, name: str) -> Locator:
    """Return the value that the page shows under this label."""
    return page.locator(f"dt:text-is('{name}') + dd")


def runs(page: Page, outcome: str = "") -> Locator:
    """Return the buttons of the job's recent runs, oldest first, or only those with this outcome."""
    return page.get_by_role("group", name="Recent runs").get_by_role("button", name=outcome)


def test_the_history_agrees_with_what_ran_although_a_runner_was_killed(
    page: Page, client: Client, tmp_path: Path
) -> None:
    def run_now(order: str, outcome: str) -> None:
        """Tell the next run what to do, request it on the page, and wait until the page shows this outcome."""
        (tmp_path / "order").write_text(order)
        count = runs(page).count()
        click(page, "Run now")
        click(page, "Run the job")
        expect(runs(page).nth(count)).to_have_accessible_name(re.compile(f"^{outcome}"))

    def ran() -> list[int]:
        """Return the pid of each run that has really started."""
        return [int(line) for line in (tmp_path / "ran").read_text().split()]

    attention = page.locator(".attention")
    with jobs_view(page, client, tmp_path, "--allow-writes"), contextlib.ExitStack() as stack:
        expect(page.get_by_text("No jobs yet")).to_be_visible()
        first = stack.enter_context(scheduler(client, tmp_path, NOT_SOON))
        expect(fact(page, "Run by")).to_have_text(owner(first))
        second = stack.enter_context(scheduler(client, tmp_path, NOT_SOON))
        expect(fact(page, "Standing by")).to_have_text(owner(second))
        expect(page.locator("h2")).to_have_text(NAME)
        expect(fact(page, "Schedule")).to_have_text(blocking.Jobs(client).get(NAME).schedule)
        expect(fact(page, "Next time")).to_contain_text(re.compile(r"Dec 2069.* in [\d,]+ days"))

        # A request that is cancelled in its dialog must not add a run.
        click(page, "Run now")
        click(page, "Cancel")
        run_now("succeed", "succeeded")
        expect(attention).to_have_count(0)
        run_now("fail", "failed")
        expect(attention).to_have_text(f"the last run failed: {SHOWN_ERROR}")
        run_now("hang", "running")
        until(lambda: len(ran()) == 3)
        first.kill()
        expect(attention).to_have_text("the last run was interrupted")
        expect(fact(page, "Run by")).to_have_text(owner(second))
        expect(fact(page, "Standing by")).to_have_text("nobody")
        run_now("succeed", "succeeded")
        expect(attention).to_have_count(0)

        assert ran() == [first.pid] * 3 + [second.pid]
        expect(runs(page)).to_have_count(4)
        runs(page).first.click()
        history = [("succeeded", first), ("failed", first), ("interrupted", first), ("succeeded", second)]
        for outcome, process in history:
            expect(fact(page, "Outcome")).to_contain_text(outcome)
            expect(fact(page, "Process")).to_have_text(owner(process))
            expect(page.locator("pre")).to_have_text([SHOWN_ERROR] if outcome == "failed" else [])
            page.keyboard.press("ArrowRight")
        expect(page.locator("main :is(img, script)")).to_have_count(0)

        page.get_by_role("link", name="Leases").click()
        expect(page.get_by_role("row", name=NAME)).to_contain_text(f"leads{owner(second)}")
        page.go_back()
        second.terminate()
        expect(attention).to_have_text("no process is left to run it")
        expect(page.get_by_role("button", name="Run now")).to_be_disabled()


def test_pausing_stops_scheduled_runs_until_they_are_resumed(page: Page, client: Client, tmp_path: Path) -> None:
    def wait_for_a_scheduled_time() -> None:
        """Wait until the runner has marked one more time as done, which it also does while the job is paused."""
        before = client.get(f"{NAME}/.schedule/done").value
        until(lambda: client.get(f"{NAME}/.schedule/done").value != before)

    (tmp_path / "order").write_text("succeed")
    log = tmp_path / "ran"
    with jobs_view(page, client, tmp_path, "--allow-writes"), scheduler(client, tmp_path, 0.5):
        expect(runs(page, "succeeded").first).to_be_visible()
        click(page, "Pause")
        expect(fact(page, "Next time")).to_have_text("none until it is resumed")
        # The runner may have claimed this time before it saw the pause.
        wait_for_a_scheduled_time()
        wait_for_a_scheduled_time()
        count = len(log.read_text().split())
        wait_for_a_scheduled_time()
        wait_for_a_scheduled_time()
        assert len(log.read_text().split()) == count
        click(page, "Resume")
        until(lambda: len(log.read_text().split()) > count)
        expect(page.get_by_role("button", name="Pause")).to_be_visible()


def test_a_double_click_or_a_held_key_acts_once(page: Page, client: Client, tmp_path: Path) -> None:
    """Pause and Resume are one button. Only a new click or a new press of a key may undo what it has just done."""
    pause, resume = (page.get_by_role("button", name=name) for name in ("Pause", "Resume"))
    posts = record_posts(page)
    with jobs_view(page, client, tmp_path, "--allow-writes"), scheduler(client, tmp_path, NOT_SOON):
        double_click(pause, expect(resume).to_be_enabled, resume)
        run_now, confirm = (page.get_by_role("button", name=name) for name in ("Run now", "Run the job"))
        expect(run_now).to_be_enabled()
        double_click(run_now, expect(confirm).to_be_visible, confirm)
        click(page, "Cancel")
        assert posts == ["pause-job"]

        resume.focus()
        page.keyboard.down("Enter")
        expect(pause).to_be_enabled()
        # The key is still down, so this is its automatic repetition.
        page.keyboard.down("Enter")
        page.keyboard.up("Enter")
        assert not blocking.Jobs(client).get(NAME).paused

        page.keyboard.press("Enter")
        click(page, "Resume")
        expect(pause).to_be_enabled()
        assert posts == ["pause-job", "resume-job", "pause-job", "resume-job"]


def test_many_jobs_are_paged_and_filtered_on_a_phone_without_the_right_to_write(
    page: Page, client: Client, tmp_path: Path
) -> None:
    """Of 23 jobs, a page shows 20. The failed job and the one without a process need attention."""

    def fail(_: object) -> None:
        raise ValueError("x" * 5000)

    for number in range(21):
        blocking.LeaderTask(client, f"done/{number:02}", lambda _: None).run()
    with pytest.raises(ValueError, match="xxx"):
        blocking.LeaderTask(client, b"long/\xff" + b"n" * 100, fail).run()
    # This key is all that an earlier release leaves of a job.
    client.put("old/.schedule/done", "2020-01-01T00:00:00+00:00")
    page.set_viewport_size({"width": 360, "height": 740})
    names = page.locator("h2")
    with jobs_view(page, client, tmp_path):
        expect(names).to_have_text([f"done/{number:02}" for number in range(20)])
        click(page, "Next")
        expect(names).to_contain_text(["done/20", "long/\\xffnnn", "old"])
        click(page, "2 in need of attention")
        expect(names).to_have_text([re.compile("^long/"), "old"])
        assert page.evaluate("document.documentElement.scrollWidth") <= 360
        expect(page.get_by_role("button", name=re.compile("Run now|Pause"))).to_have_count(0)
        page.get_by_role("searchbox", name="Prefix").fill("done/1")
        expect(page.get_by_text("No job needs attention")).to_be_visible()
        click(page, "All 10")
        expect(names).to_have_count(10)
