"""`raftkv dashboard` on real clusters, through the HTTP API that its page uses. tests/browser has the page itself.

`request` opens the stream of a view, and `read_until` returns the view's state once a condition holds, or fails after a
minute. `is_whole` holds when there is a leader and all nodes are up. `answer` returns the HTTP status and the error
text of a single request. A *story* is the dashboard's step-by-step account of an election.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import Any
from urllib.parse import urlsplit

import pytest

from raftkv import Client, Put
from raftkv.local import LocalCluster
from tests.browser.browsers import serving
from tests.integration.dashboard.api import answer, is_whole, read_until, request
from tests.support.clusters import ETCD_COMMAND
from tests.support.commands import Terminal

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(300), pytest.mark.failover]


@pytest.fixture(scope="module")
def three_tls_nodes() -> Iterator[LocalCluster]:
    """Three real nodes with mutual TLS, whose leader has changed once. The user `guest` has no permissions."""
    with LocalCluster(3, tls=True) as made, Client(made.endpoints, tls=made.tls, timeout=60) as client:
        # After a kill, the winner needs the other survivor's vote. After a handover, the old leader's vote is enough,
        # and its record is lost in the restart.
        (old_leader,) = made.kill("leader")
        made.wait_leader(timeout_s=60, other_than=old_leader)
        made.restart(old_leader)
        for user in ("root", "guest"):
            client.auth.add_user(user, "secret")
            client.auth.add_role(user)
            client.auth.grant_role(user, user)
        client.auth.enable()
        yield made


def dashboard(three_tls_nodes: LocalCluster, *options: str) -> contextlib.AbstractContextManager[str]:
    """Run the dashboard for these nodes and yield its URL.

    It gets only their endpoints, and so cannot inject faults.
    """
    terminal = Terminal(three_tls_nodes.directory / "none", **three_tls_nodes.layout.client_environment())
    return serving(terminal, "dashboard", "--no-open", *options)


@pytest.fixture(scope="module")
def url(three_tls_nodes: LocalCluster) -> Iterator[str]:
    """The URL of a dashboard that is logged in as root."""
    with dashboard(three_tls_nodes, "--user", "root:secret") as address:
        yield address


def test_a_failover_from_before_the_command_has_its_story(url: str) -> None:
    """The nodes remember the election, so a dashboard that starts later still tells its steps in a possible order."""
    with request(url, "cluster") as stream:
        frame = read_until(stream, lambda frame: is_whole(frame) and frame["stories"] and frame["messages"]["counts"])
    story = frame["stories"][0]
    texts = ". ".join(step["text"] for step in story["steps"])
    winner = story["title"].split()[0]
    # Before the campaign, a node may have lost the old leader and found it again.
    campaign = texts.partition(f"{winner} asks for votes in term {story['term']}")[2]
    votes, majority, _ = campaign.partition(f"{winner} has a majority")
    assert majority, texts
    assert f" votes for {winner}" in campaign, texts
    # No node may follow the winner before it has a majority.
    assert f" follows {winner}" not in votes, texts
    assert time.time() - 600 < frame["leader"]["since"] < time.time()


def test_refusals_say_why(url: str) -> None:
    kill = {"action": "kill", "target": "n1"}
    assert answer(url, "faults", kill, authorization="").startswith("403 Open the whole address")
    assert answer(url, "faults", kill, origin="http://other.example").startswith("403 Requests from other pages")
    assert answer(url, "faults", kill).startswith("400 faults work only on a cluster that")
    assert answer(url, "faults", {"target": "n1"}) == "400 action: is missing"
    assert answer(url, "load", {"rate": 7}).startswith("400 rate: 7 is not one of")
    assert answer(url, "leases?cursor=-1").startswith("400 cursor:")
    assert answer(url, "stories/999").startswith("404")


def test_a_flood_of_changes_is_sampled_and_the_list_ends_up_right(url: str, three_tls_nodes: LocalCluster) -> None:
    """120 changes at once are too many to list, so the view says that it shows a sample. Its keys are still exact."""
    with (
        Client(three_tls_nodes.endpoints, tls=three_tls_nodes.tls, timeout=60) as client,
        request(url, "keys?prefix=k") as stream,
    ):
        read_until(stream, lambda listing: listing["count"] == 0)
        client.txn().then(*(Put(f"k{number:03}", "v") for number in range(120))).commit()
        assert read_until(stream, lambda listing: listing["count"] == 120)["sampled"]
        client.delete("k000", end="k110")
        listing = read_until(stream, lambda listing: listing["count"] == 10)
    assert [row["key"] for row in listing["keys"]] == [f"k{number}" for number in range(110, 120)]


def test_a_user_sees_no_more_than_its_roles_allow(three_tls_nodes: LocalCluster) -> None:
    """The views of keys, leases and locks show a guest only the readable keys, until its role is revoked."""
    with dashboard(three_tls_nodes, "--user", "guest:secret") as url:
        with request(url, "cluster") as stream:
            # A guest may see the nodes' status, but not their request rates.
            assert not read_until(stream, is_whole)["measured"]
        assert "permission denied" in answer(url, "keys")
        with Client(three_tls_nodes.endpoints, tls=three_tls_nodes.tls, timeout=60) as root, root.lease(60) as lease:
            for name in ("open/door", "secret/door"):
                root.put(f"{name}/{lease.id:x}", "owner", lease=lease.id)
            root.auth.grant_permission("guest", "read", "open/", prefix=True)
            with request(url, "leases") as leases, request(url, "locks") as locks:
                assert read_until(leases, bool)["leases"][0]["keys"] == [f"open/door/{lease.id:x}"]
                assert [lock["name"] for lock in read_until(locks, bool)["locks"]] == ["open/door"]
                with request(url, "keys?prefix=open/") as keys:
                    assert read_until(keys, bool)["count"] == 1
                    root.auth.revoke_role("guest", "guest")
                    assert "permission denied" in read_until(keys, lambda page: "error" in page)["error"]
                read_until(leases, lambda page: not page["leases"][0]["keys"])
                read_until(locks, lambda page: not page["locks"])


def test_a_renewal_shows_after_the_leader_is_killed(url: str, three_tls_nodes: LocalCluster) -> None:
    """The client keeps renewing a lease of 9 s.

    After a failover, the expiry that the view shows still moves forward.
    """
    with (
        Client(three_tls_nodes.endpoints, tls=three_tls_nodes.tls, timeout=60) as client,
        client.lease(9) as lease,
        request(url, "leases") as stream,
    ):

        def row(page: dict[str, Any]) -> dict[str, Any]:
            """Return the lease's row, which is empty while the page comes from a follower that lacks the grant."""
            return next((each for each in page["leases"] if each["id"] == f"{lease.id:x}"), {})

        read_until(stream, row)
        (killed_name,) = three_tls_nodes.kill("leader")
        # A page that shows this key was read after the kill.
        client.put("after", "", lease=lease.id)
        old_page = read_until(stream, lambda page: row(page).get("keys") and row(page)["ends"])
        three_tls_nodes.restart(killed_name)
        read_until(stream, lambda page: (row(page).get("ends") or 0) > row(old_page)["ends"] + 1)


@pytest.mark.system
def test_etcd_is_shown_by_its_status() -> None:
    """etcd cannot stream raftkv's reports, so the dashboard polls it. Its role, keys and locks are still shown."""
    with LocalCluster(1, command=ETCD_COMMAND) as etcd, dashboard(etcd) as url, request(url, "cluster") as stream:
        assert read_until(stream, is_whole)["nodes"][0]["role"] == "leader"
        with Client(etcd.endpoints, timeout=60) as client, client.lease(60) as lease:
            for view in ("keys", "locks"):
                with request(url, f"{view}?values=1") as pages:
                    assert read_until(pages, bool)["polled"]
                    client.put(f"door/{lease.id:x}", f"seen in {view}", lease=lease.id)
                    read_until(pages, lambda page, view=view: f"seen in {view}" in str(page[view]))


def test_bad_options_end_the_command(terminal: Terminal, url: str) -> None:
    assert "is not HOST:PORT" in terminal.run("sim", "--listen", "8000", code=2)
    assert "in use" in terminal.run("sim", "--listen", urlsplit(url).netloc, code=1)
    assert "no cluster" in terminal.run("dashboard", "--dir", str(terminal.directory), code=1)
