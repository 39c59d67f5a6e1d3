"""For each view of the dashboard: its CPU cost for a node, its lag behind the cluster, and its frame rate under load.

The cluster has ten held locks, whose leases are renewed, and 500 other leases. The load overwrites 500 keys, including
the keys on screen. The benchmark needs Chromium on PATH.

The cost without load is the rise in a node's total CPU time. A busy browser or neighbour slows all work on the machine,
by more than that rise. So a second cluster without a dashboard runs alongside, as a control.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from playwright.async_api import Page, async_playwright

from bench.kit.clusters import event_loop_ns, make_cluster
from bench.kit.options import Option, Options
from bench.kit.report import Report, quotient, summary
from raftkv import AsyncClient
from raftkv.local import AsyncLocalCluster
from tests.browser.browsers import chromium_options, url_in

WRITERS = 500
WRITES_PER_S_MAX = 11_000  # a little above the 10,000 for which the goals are stated
LIST_VIEWS = ("Keys", "Locks", "Leases")
VIEWS = (*LIST_VIEWS, "Cluster", "Members", "Failovers")
EXPECT_TEXT = """(text) => {
    const main = document.querySelector("main");
    window.shownAt = new Promise((resolve) => new MutationObserver((_, observer) => {
        if (main.textContent.includes(text)) resolve(Date.now()), observer.disconnect();
    }).observe(main, { characterData: true, childList: true, subtree: true }));
}"""
FRAME_TIMES = """async (ms) => {
    const times = [];
    while (!(times.at(-1) - times[0] > ms)) times.push(await new Promise(requestAnimationFrame));
    return times.slice(1).map((time, index) => time - times[index]);
}"""
OPTIONS = [
    Option("--seconds", 2.5, "length of each measurement under load", quick=0.2),
    Option("--quiet-seconds", 10.0, "length of each measurement without load", quick=0.1),
    Option("--views", list(VIEWS), "what to measure", quick=["Keys"], choices=VIEWS),
]


async def core_percents(cluster: AsyncLocalCluster, seconds: float, cpu_ns: Callable[[int], int]) -> list[float]:
    """Return the share of a core that each node uses during the next `seconds`. `cpu_ns` takes a pid."""
    start_ns = {pid: cpu_ns(pid) for pid in (cluster.process(name).pid for name in cluster.names)}
    await asyncio.sleep(seconds)
    return [(cpu_ns(pid) - ns) / seconds / 1e7 for pid, ns in start_ns.items()]


async def add_leases_and_locks(client: AsyncClient) -> None:
    for number in range(10):
        await client.lock(f"lock{number}", ttl=5 + number / 3).acquire()
    await asyncio.gather(*(client.grant_lease(3600) for _ in range(500)))


async def quiet_percents(
    cluster: AsyncLocalCluster, control: AsyncLocalCluster, seconds: float
) -> tuple[list[float], float]:
    """Return the share of a core that each node of `cluster` uses, and the sum for the nodes of `control`."""
    percents, control_percents = await asyncio.gather(
        core_percents(cluster, seconds, event_loop_ns), core_percents(control, seconds, event_loop_ns)
    )
    return percents, sum(control_percents)


class Bench:
    """Measures the view that is open in `page`."""

    def __init__(self, cluster: AsyncLocalCluster, client: AsyncClient, page: Page, probe_lease: int) -> None:
        self._cluster, self._client, self._page, self._probe_lease = cluster, client, page, probe_lease
        self._probe_numbers = itertools.count(1000)

    async def open(self, view: str, settle_s: float) -> None:
        await self._page.get_by_role("link", name=view, exact=True).click()
        await asyncio.sleep(settle_s)

    async def write_lag_ms(self) -> float:
        """Return the time from the acknowledgement of a lock's key until the page has it. All three lists show it."""
        name = f"a-probe-{next(self._probe_numbers)}"
        await self._page.evaluate(EXPECT_TEXT, name)
        await asyncio.sleep(random.uniform(0, 0.1))  # so that probes are not in step with the node's samples
        await self._client.put(key := f"{name}/{self._probe_lease:x}", "", lease=self._probe_lease)
        lag_ms = await self._ms_until_shown(time.time())
        await self._client.delete(key)
        return lag_ms

    async def leader_lag_ms(self, view: str) -> float:
        """Return the time from the request for another leader until the page has it. This includes the election."""
        (leader,), followers = await self._cluster.resolve("leader"), await self._cluster.resolve("followers")
        target = followers[0]
        if view == "Failovers":  # the menu of stories has the start time and the title of each failover
            await asyncio.sleep(1 - time.time() % 1 + 0.01)
        story = f"{time.strftime('%M:%S')} {target} took over from {leader}"
        texts = {"Cluster": f"{target} leads term", "Members": f"{target}leader", "Failovers": story}
        await self._page.evaluate(EXPECT_TEXT, texts[view])
        requested_at = time.time()
        await self._client.cluster.move_leader(target)
        return await self._ms_until_shown(requested_at)

    async def _ms_until_shown(self, since: float) -> float:
        return await asyncio.wait_for(self._page.evaluate("window.shownAt"), 30) - since * 1000

    async def under_load(self, view: str, seconds: float, dashboard_ns: Callable[[int], int]) -> dict[str, Any]:
        """Return the write rate, the frame rate, the cost, and for a list the lags, all under load."""
        client, lags_ms = self._client, []
        first_revision, started_at = (await client.put("k", "")).revision, time.monotonic()

        async def write(key: str) -> None:
            next_write_at = started_at
            while not frames.done():
                await client.put(key, "value")
                next_write_at += WRITERS / WRITES_PER_S_MAX
                if (delay_s := next_write_at - time.monotonic()) > 0:
                    await asyncio.sleep(delay_s)

        async with asyncio.TaskGroup() as tasks:
            frames = tasks.create_task(self._page.evaluate(FRAME_TIMES, seconds * 1000))
            costs = tasks.create_task(core_percents(self._cluster, seconds, dashboard_ns))
            writers = asyncio.gather(*(write(f"k{number}") for number in range(WRITERS)))

            async def probe() -> None:
                while view in LIST_VIEWS and not frames.done():
                    lags_ms.append(await self.write_lag_ms())

            tasks.create_task(probe())
            await writers
            write_count, elapsed_s = (
                (await client.put("k", "")).revision - first_revision,
                time.monotonic() - started_at,
            )
        return {
            "writes_per_s": round(write_count / elapsed_s),
            "frames_per_s": round(1000 * len(frames.result()) / sum(frames.result())),
            "loaded_core_percent": round(max(costs.result()), 2),
            **({"lag_ms": summary(lags_ms)} if lags_ms else {}),
        }


async def open_page(stack: contextlib.AsyncExitStack, cluster: AsyncLocalCluster) -> Page:
    """Start `raftkv dashboard` and a browser that shows its page."""
    words = ("-m", "raftkv", "dashboard", "--no-open", "--endpoints", ",".join(cluster.endpoints))
    command = await asyncio.create_subprocess_exec(sys.executable, *words, stdout=asyncio.subprocess.PIPE)
    stack.push_async_callback(command.wait)
    stack.callback(command.terminate)
    playwright = await stack.enter_async_context(async_playwright())
    page = await (await playwright.chromium.launch(**chromium_options())).new_page()
    assert command.stdout is not None
    await page.goto(url_in((await command.stdout.readline()).decode()))
    await page.get_by_role("heading", name="leads").wait_for()
    return page


def report_view(report: Report, view: str, figures: dict[str, Any]) -> None:
    """Add the figures and the goals of one view."""
    report.add(view, figures)
    costs = figures["quiet_core_percent"], figures["loaded_core_percent"]
    frame_rate, write_rate = figures["frames_per_s"], figures["writes_per_s"]
    report.goal(f"{view} costs a node less than 1 % of a core, quiet and under load: {costs}", max(costs) < 1)
    report.goal(f"{view} follows within 200 ms: {figures['lag_ms']}", figures["lag_ms"]["max"] <= 200)
    report.goal(
        f"{view} has 30 frames a second at 10,000 writes: {frame_rate} at {write_rate:,}",
        frame_rate >= 30 and write_rate >= 10_000,
    )


async def run(options: Options, report: Report) -> None:
    async with contextlib.AsyncExitStack() as stack:
        counters = stack.enter_context(tempfile.TemporaryDirectory())

        def dashboard_ns(pid: int) -> int:
            return int.from_bytes(Path(counters, str(pid)).read_bytes(), sys.byteorder)

        node_command = (sys.executable, "-m", "bench.kit.dashboard_node", counters, "node")
        cluster = await stack.enter_async_context(make_cluster("raftkv", options, command=node_command))
        client = await stack.enter_async_context(AsyncClient(cluster.endpoints, timeout=30))
        probe_lease = (await client.grant_lease(3600)).id
        await add_leases_and_locks(client)
        quiet_costs = {}
        async with (
            AsyncLocalCluster(options.nodes) as control,
            AsyncClient(control.endpoints, timeout=30) as control_client,
        ):
            await add_leases_and_locks(control_client)
            await asyncio.sleep(options.scaled(2.0))
            baseline, control_baseline = await quiet_percents(cluster, control, options.quiet_seconds)
            bench = Bench(cluster, client, await open_page(stack, cluster), probe_lease)
            for view in options.views:
                await bench.open(view, options.scaled(0.7))
                totals, control_total = await quiet_percents(cluster, control, options.quiet_seconds)
                slowdown = quotient(control_total, control_baseline)
                rises = [total - base * slowdown for base, total in zip(baseline, totals, strict=True)]
                quiet_costs[view] = round(max(rises), 2)
                report.line(
                    f"{view}, quiet: {max(rises):.2f} % of a core; the control took {slowdown:.2f} times as long"
                )
        for view in options.views:
            await bench.open(view, options.scaled(0.7))
            figures: dict[str, Any] = {"quiet_core_percent": quiet_costs[view]}
            if view not in LIST_VIEWS:
                probe_count = 3 if view == "Failovers" else 10
                figures["lag_ms"] = summary([await bench.leader_lag_ms(view) for _ in range(probe_count)])
            report_view(report, view, figures | await bench.under_load(view, options.seconds, dashboard_ns))
