"""Follows a cluster for the open browser pages: discovers its nodes, publishes frames, and runs the test load.

A *frame* is a dict with the current data for the Cluster, Failovers and Members views. Its entries are its *sections*.

Each node sends *reports* of its state. A `NodeFeed` holds one node's latest report, and `ClusterView` combines the
feeds into a frame. The *test load* reads and writes a key, so that an idle cluster shows some activity.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from raftkv.client import AsyncClient, ConfigError, RaftkvError
from raftkv.dashboard import locality
from raftkv.dashboard.cluster_view import ClusterView
from raftkv.dashboard.load import RATES, Load
from raftkv.dashboard.local_faults import LocalFaults
from raftkv.dashboard.node_feed import NodeFeed

BATCH_DELAY_S = 0.02
"""After a node's report arrives, the page's next update waits this long, to include the other nodes' reports too."""
FRAME_INTERVAL_MAX_S = 0.15
"""If no node sends a report for this long, the page's next update (a *frame*) is built anyway."""
MEMBERS_INTERVAL_S = 5.0
"""How often the member list is read. It is also read whenever a node reports a membership change."""
MEMBERS_INTERVAL_MIN_S = 0.3
"""The shortest pause between two reads of the member list."""

Connect = Callable[[Sequence[str]], AsyncClient]
"""Creates a client for some endpoints, with the user's certificates and password."""


class LiveCluster:
    """Follows the cluster at `endpoints`.

    If the cluster runs on this machine, `directory` is the cluster's directory. `self.faults` uses the directory to
    reach the process that supervises the nodes, and asks that process to inject faults.
    """

    def __init__(self, connect: Connect, endpoints: Sequence[str], directory: Path, load_rate: int = 0) -> None:
        self.client = connect(endpoints)
        self.view = ClusterView()
        self.faults = LocalFaults(directory, self.client.endpoints, self.view)
        # The test load runs only while a page is open.
        self.load = Load(self.client, self.view.call_statistics, load_rate)
        # The number of open pages that show a list of keys, jobs, locks or leases.
        self.open_list_count = 0
        self._connect = connect
        self.directory = directory
        self._frame: dict[str, Any] = {}
        # One event for each open page. The events are set when there is a new frame.
        self._page_events: set[asyncio.Event] = set()
        self._report_arrived = asyncio.Event()
        self._members_changed = asyncio.Event()
        self._feed_tasks: dict[str, asyncio.Task[None]] = {}  # by node address
        self._node_clients: dict[str, AsyncClient] = {}  # by node address
        # The error message that the page shows, or "" if there is none.
        self._error_text = ""

    async def run(self) -> None:
        """Follow the cluster until cancelled."""
        try:
            async with self.client, asyncio.TaskGroup() as tasks:
                tasks.create_task(self._follow_members(tasks))
                tasks.create_task(self.faults.follow())
                tasks.create_task(self._publish_frames())
                await self.load.run(is_watched=lambda: bool(self._page_events))
        finally:
            # The page shows itself as offline when it receives an "error" field. A "problem" field would only show a
            # message.
            self._publish({"error": "The command has stopped monitoring the cluster."})

    async def updates(self) -> AsyncGenerator[dict[str, Any]]:
        """Yield the sections that have changed since the previous update. A slow page skips frames."""
        frame: dict[str, Any] = {}
        self._page_events.add(has_frame := asyncio.Event())
        try:
            while True:
                has_frame.clear()
                old_frame, frame = frame, self._frame
                yield {
                    name: value for name, value in frame.items() if name not in old_frame or old_frame[name] != value
                }
                await has_frame.wait()
        finally:
            self._page_events.remove(has_frame)

    async def is_local(self) -> bool:
        """Return whether all endpoints belong to the local cluster that is currently running in `self.directory`."""
        return await asyncio.to_thread(locality.is_local, self.directory, self.client.endpoints)

    def best_node_client(self) -> AsyncClient | None:
        """Return a client for the leader with the highest term, or else for any responding node, or else None."""
        feeds = [feed for feed in self.view.feeds.values() if feed.is_responding and feed.address in self._node_clients]
        if not feeds:
            return None
        best_feed = max(feeds, key=lambda feed: feed.report.header.raft_term if feed.report.role == "leader" else 0)
        return self._node_clients[best_feed.address]

    def _shows_only_lists(self) -> bool:
        """Return whether all open pages show lists, such as keys or jobs. The nodes can then report less often."""
        return self.open_list_count >= max(1, len(self._page_events))

    async def _publish_frames(self) -> None:
        while True:
            await wait_at_most(self._report_arrived, FRAME_INTERVAL_MAX_S)
            await asyncio.sleep(BATCH_DELAY_S)
            self._report_arrived.clear()
            # What the user can choose on the page: the fault actions, and the rate of the test load.
            load = {"rate": self.load.rate, "rates": RATES, "problem": self.load.problem}
            controls = {"actions": self.faults.actions, "load": load}
            is_leader_hidden = any(feed.is_leader_hidden for feed in self.view.feeds.values())
            problem = self._error_text or ("This etcd shows its leader only to root." if is_leader_hidden else "")
            self._publish({**self.view.frame(), **controls, "problem": problem, "isLeaderHidden": is_leader_hidden})

    def _publish(self, frame: dict[str, Any]) -> None:
        self._frame = frame
        for has_frame in self._page_events:
            has_frame.set()

    def _on_change(self, feed: NodeFeed) -> None:
        self.view.update(feed)
        self._report_arrived.set()
        if any(event.kind == "conf_changed" for event in feed.report.events):
            self._members_changed.set()

    async def _follow_members(self, tasks: asyncio.TaskGroup) -> None:
        while True:
            self._members_changed.clear()
            is_first_read = not self._feed_tasks
            try:
                members = await self.client.cluster.members(linearizable=False)
            except RaftkvError as error:
                self._error_text = f"The endpoints are not responding: {error.message}"
            else:
                self.view.members = {member.id: member for member in members}
                self._error_text = ""
                # In the first round, follow only the user's endpoints. `_member_addresses` needs the reports from these
                # endpoints to know which members they belong to.
                self._set_feeds({*self.client.endpoints, *(() if is_first_read else self._member_addresses())}, tasks)
            await asyncio.sleep(MEMBERS_INTERVAL_MIN_S)
            if not (is_first_read or self._error_text):
                await wait_at_most(self._members_changed, MEMBERS_INTERVAL_S)

    def _member_addresses(self) -> list[str]:
        """Return the advertised addresses of the members that are not among the user's endpoints.

        Endpoints are preferred, because a node in a container often advertises an unreachable address.
        """
        endpoint_member_ids = {
            member_id for member_id, feed in self.view.feeds.items() if feed.address in self.client.endpoints
        }
        other_members = [member for member in self.view.members.values() if member.id not in endpoint_member_ids]
        return [urlsplit(url).netloc for member in other_members for url in member.client_urls[:1]]

    def _set_feeds(self, addresses: set[str], tasks: asyncio.TaskGroup) -> None:
        for address in self._feed_tasks.keys() - addresses:
            self._feed_tasks.pop(address).cancel()
            del self._node_clients[address]
        for address in addresses - self._feed_tasks.keys():
            # A member with an unusable address gets no feed, so the page shows it as not responding.
            with contextlib.suppress(ConfigError):
                client = self._node_clients[address] = self._connect([address])
                feed = NodeFeed(address)
                feed.wants_slow_reports = self._shows_only_lists
                self._feed_tasks[address] = tasks.create_task(feed.follow(client, self._on_change))


async def wait_at_most(event: asyncio.Event, timeout_s: float | None) -> None:
    """Wait until the event is set or the time is up."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
