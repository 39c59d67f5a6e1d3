"""Follows a cluster for the open pages: finds its nodes, makes the frames, and runs the test load."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from raftkv.client import AsyncClient, ConfigError, RaftkvError
from raftkv.dashboard import load
from raftkv.dashboard.cluster_view import ClusterView
from raftkv.dashboard.local_faults import LocalFaults
from raftkv.dashboard.node_feed import NodeFeed

GATHER_S = 0.02
"""A frame is made this long after a report, so that it has those of the other nodes too."""
FRAME_S_MAX = 0.15
MEMBERS_EVERY_S = 5.0
"""The members are also read whenever a node reports that they have changed."""
MEMBERS_SOON_S = 0.3

Connect = Callable[[Sequence[str]], AsyncClient]
"""Makes a client for some endpoints, with the user's certificates and password."""


class LiveCluster:
    """The cluster at `endpoints`. `directory` is where its supervisor is, if it is a local cluster."""

    def __init__(self, connect: Connect, endpoints: Sequence[str], directory: Path, load_rate: int = 0) -> None:
        self.client = connect(endpoints)
        self.view = ClusterView()
        self.faults = LocalFaults(directory, self.client.endpoints, self.view)
        self.load_rate = load_rate  # writes a second, while a page is open
        self._connect = connect
        self._frame: dict[str, Any] = {}
        self._pages: set[asyncio.Event] = set()  # one for each open page; set when there is a new frame
        self._reported = asyncio.Event()
        self._members_changed = asyncio.Event()
        self._followed: dict[str, asyncio.Task[None]] = {}  # by address
        self._problem = ""

    async def run(self) -> None:
        """Follow the cluster until cancelled."""
        try:
            async with self.client, asyncio.TaskGroup() as tasks:
                tasks.create_task(self._follow_members(tasks))
                tasks.create_task(self.faults.follow())
                tasks.create_task(self._make_frames())
                await load.run_load(self.client, lambda: self.load_rate if self._pages else 0, self.view.callers)
        finally:
            self._publish({"error": "The command no longer follows the cluster."})

    async def updates(self) -> AsyncGenerator[dict[str, Any], None]:
        """The sections of each frame that differ from what this page has. A slow page skips frames."""
        sent: dict[str, Any] = {}
        self._pages.add(has_frame := asyncio.Event())
        try:
            while True:
                has_frame.clear()
                before, sent = sent, self._frame
                yield {name: value for name, value in sent.items() if name not in before or before[name] != value}
                await has_frame.wait()
        finally:
            self._pages.remove(has_frame)

    async def _make_frames(self) -> None:
        while True:
            await _wait(self._reported, FRAME_S_MAX)
            await asyncio.sleep(GATHER_S)
            self._reported.clear()
            offered = {"actions": self.faults.actions, "load": {"rate": self.load_rate, "rates": load.RATES}}
            self._publish({**self.view.frame(), **offered, "problem": self._problem})

    def _publish(self, frame: dict[str, Any]) -> None:
        self._frame = frame
        for has_frame in self._pages:
            has_frame.set()

    def _on_change(self, feed: NodeFeed) -> None:
        self.view.update(feed)
        self._reported.set()
        if any(event.kind == "conf_changed" for event in feed.report.events):
            self._members_changed.set()

    async def _follow_members(self, tasks: asyncio.TaskGroup) -> None:
        while True:
            self._members_changed.clear()
            is_first = not self._followed
            try:
                members = await self.client.cluster.members(linearizable=False)
            except RaftkvError as error:
                self._problem = f"The endpoints do not answer: {error.message}"
            else:
                self.view.members, self._problem = {member.id: member for member in members}, ""
                self._follow({*self.client.endpoints, *(() if is_first else self._member_addresses())}, tasks)
            await asyncio.sleep(MEMBERS_SOON_S)
            if not (is_first or self._problem):
                await _wait(self._members_changed, MEMBERS_EVERY_S)

    def _member_addresses(self) -> list[str]:
        """The advertised addresses of members to which no endpoint leads.

        The endpoints come first, because what a node in a container advertises is often out of reach.
        """
        reached = {member for member, feed in self.view.feeds.items() if feed.address in self.client.endpoints}
        others = [member for member in self.view.members.values() if member.id not in reached]
        return [urlsplit(url).netloc for member in others for url in member.client_urls[:1]]

    def _follow(self, addresses: set[str], tasks: asyncio.TaskGroup) -> None:
        for address in self._followed.keys() - addresses:
            self._followed.pop(address).cancel()
        for address in addresses - self._followed.keys():
            with contextlib.suppress(ConfigError):  # a member with an unusable address is shown as silent
                client = self._connect([address])
                self._followed[address] = tasks.create_task(NodeFeed(address).follow(client, self._on_change))


async def _wait(event: asyncio.Event, timeout_s: float) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
