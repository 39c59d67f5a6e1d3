"""The page of a user with few rights tells "may not" from "none".

`page` is a tab of a real Chromium, and `expect` waits up to a minute for its condition. Each cluster is one real node
with authentication. The dashboard is logged in as `guest`, who may read and write only `guest/`.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from raftkv import Client
from raftkv.dashboard import load
from tests.browser.browsers import click, serving
from tests.support.commands import Terminal
from tests.support.kinds import KINDS
from tests.support.users import PASSWORD, ROOT, add_user, cluster_with_auth
from tests.support.waiting import until

pytestmark = [pytest.mark.full, pytest.mark.system, pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(300)]


@contextlib.contextmanager
def guest_page(page: Page, kind: str, folder: Path) -> Iterator[Client]:
    """Run a node of this kind, open the guest's dashboard, and yield a client that is logged in as root."""
    with cluster_with_auth(kind, folder, 1) as cluster, Client(cluster.endpoints, timeout=60, **ROOT) as root:
        add_user(cluster, "guest", "guest/")
        terminal = Terminal(folder / "none", RAFTKV_ENDPOINTS=cluster.endpoints[0])
        with serving(terminal, "dashboard", "--no-open", "--user", f"guest:{PASSWORD}") as url:
            page.goto(url)
            yield root


def test_a_refused_test_load_says_so(page: Page, tmp_path: Path) -> None:
    """Without the permission, the load turns itself off. Under a full quota it stays on, and resumes by itself."""
    alert = page.get_by_role("alert")
    chosen_rate = page.get_by_role("group", name="Test load").get_by_role("button", pressed=True)
    with guest_page(page, "raftkv", tmp_path) as root:
        click(page, "100/s")
        expect(alert).to_contain_text(f"The test load is off, because it may not write and read {load.KEY}")
        expect(chosen_rate).to_have_text("off")

        root.auth.grant_permission("guest", "readwrite", load.KEY)
        root.quotas.set(load.KEY, max_bytes=1)
        click(page, "100/s")
        expect(alert).to_contain_text("The cluster refuses the test load's writes")
        expect(chosen_rate).to_have_text("100/s")

        root.quotas.delete(load.KEY)
        until(lambda: root.get(load.KEY))
        expect(alert).to_have_count(0)


def test_a_lease_with_unreadable_keys_is_not_called_empty(page: Page, tmp_path: Path) -> None:
    with guest_page(page, "raftkv", tmp_path) as root:
        empty, readable, secret, mixed = (root.grant_lease(600).id for _ in range(4))
        root.put("guest/a", "", lease=readable)
        root.put("secret/a", "", lease=secret)
        root.put("guest/b", "", lease=mixed)
        root.put("secret/b", "", lease=mixed)

        page.get_by_role("link", name="Leases").click()
        hidden = ["Has keys that you may not read"]
        for lease, note in {empty: ["No keys"], readable: [], secret: hidden, mixed: hidden}.items():
            purpose = page.get_by_role("row", name=f"{lease:x}").get_by_role("cell").nth(1)
            expect(purpose).to_be_visible()
            expect(purpose.locator(".muted")).to_have_text(note)
        assert "secret/" not in page.content()


@pytest.mark.parametrize("kind", KINDS)
def test_unreadable_locks_and_failovers_are_not_called_absent(page: Page, kind: str, tmp_path: Path) -> None:
    with guest_page(page, kind, tmp_path) as root:
        lease = root.grant_lease(600).id
        root.put(f"secret/lock/{lease:x}", "owner", lease=lease)
        page.get_by_role("link", name="Locks").click()
        expect(page.get_by_text("No lock that you may read is held")).to_be_visible()
        root.put(f"guest/lock/{lease:x}", "owner", lease=lease)
        expect(page.get_by_role("heading", level=2)).to_have_text(["guest/lock"])
        expect(page.get_by_text("there may be locks that are not listed")).to_be_visible()

        page.get_by_role("link", name="Failovers").click()
        expect(page.get_by_text("only to the root role")).to_be_visible()


def test_a_hidden_status_is_not_taken_for_no_leader_and_no_problems(page: Page, tmp_path: Path) -> None:
    """etcd 3.5 shows its status, which names the leader and the problems, only to root."""
    with guest_page(page, "etcd-3.5", tmp_path):
        expect(page.get_by_role("alert")).to_contain_text("only to root")
        expect(page.get_by_role("heading", level=1)).to_have_text("Leader unknown")
        page.get_by_role("link", name="Members").click()
        expect(page.get_by_text("The leader is unknown, so this list may be out of date.")).to_be_visible()
        expect(page.locator("dt:text-is('Problems') + dd")).to_have_text("\N{EN DASH}")
