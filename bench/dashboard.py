"""What the dashboard costs a node, how soon its page shows a new leader, and how smooth the page is under full load.

It needs Chromium on PATH.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time
from pathlib import Path

from common import Report, make_cluster, make_parser, summary
from playwright.async_api import Page, async_playwright

from raftkv import AsyncClient
from raftkv.local import AsyncLocalCluster

sys.path.append(str(Path(__file__).parents[1]))
from tests.browser.browsers import chromium_options, url_in

CALLERS = 500
NOTE_HEADLINES = """() => {
    const h1 = document.querySelector("h1");
    new MutationObserver(() => (window.changedAt = Date.now())).observe(h1, { characterData: true, subtree: true });
}"""
FRAME_TIMES = """async (ms) => {
    const times = [];
    while (!(times.at(-1) - times[0] > ms)) times.push(await new Promise(requestAnimationFrame));
    return times.slice(1).map((time, index) => time - times[index]);
}"""


async def core_percents(cluster: AsyncLocalCluster, seconds: float) -> list[float]:
    """The share of a core that each node's event loop uses. `common.cpu_s` counts too coarsely for this."""
    files = [Path(f"/proc/{cluster.process(name).pid}/schedstat") for name in cluster.names]
    before = [int(file.read_text().split()[0]) for file in files]
    await asyncio.sleep(seconds)
    return [(int(file.read_text().split()[0]) - ns) / seconds / 1e7 for file, ns in zip(files, before, strict=True)]


async def follow_ms(page: Page, cluster: AsyncLocalCluster, client: AsyncClient) -> list[float]:
    """From asking for another leader until the page names it. This includes the election."""
    await page.evaluate(NOTE_HEADLINES)
    delays = []
    for _ in range(10):
        target = (await cluster.resolve("followers"))[0]
        asked = time.time()
        await client.cluster.move_leader(target)
        await page.get_by_role("heading", name=f"{target} leads").wait_for()
        delays.append(await page.evaluate("window.changedAt") - asked * 1000)
    return delays


async def under_load(page: Page, client: AsyncClient, seconds: float) -> tuple[float, list[float]]:
    """Writes a second, and the milliseconds between the page's frames meanwhile."""
    first, began = (await client.put("k", "")).revision, time.monotonic()
    frames = asyncio.create_task(page.evaluate(FRAME_TIMES, seconds * 1000))

    async def write(key: str) -> None:
        while not frames.done():
            await client.put(key, "value")

    await asyncio.gather(*(write(f"k{number}") for number in range(CALLERS)))
    return ((await client.put("k", "")).revision - first) / (time.monotonic() - began), frames.result()


async def main() -> int:
    """Run the benchmark; returns the exit code."""
    parser = make_parser(__doc__)
    parser.add_argument("--seconds", type=float, default=8, help="length of each measurement")
    options = parser.parse_args()
    report = Report("dashboard", options)
    async with contextlib.AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(make_cluster("raftkv", options))
        await asyncio.sleep(2)
        alone = await core_percents(cluster, options.seconds)
        words = ("-m", "raftkv", "dashboard", "--no-open", "--endpoints", ",".join(cluster.endpoints))
        command = await asyncio.create_subprocess_exec(sys.executable, *words, stdout=asyncio.subprocess.PIPE)
        stack.push_async_callback(command.wait)
        stack.callback(command.terminate)
        assert command.stdout is not None
        url = url_in((await command.stdout.readline()).decode())
        await asyncio.sleep(2)
        followed = await core_percents(cluster, options.seconds)  # the nodes report the same with or without a page
        playwright = await stack.enter_async_context(async_playwright())
        page = await (await playwright.chromium.launch(**chromium_options())).new_page()
        await page.goto(url)
        await page.get_by_role("heading", name="leads").wait_for()
        client = await stack.enter_async_context(AsyncClient(cluster.endpoints, timeout=30))
        delays = summary(await follow_ms(page, cluster, client))
        rate, frames = await under_load(page, client, options.seconds)
    costs = [round(after - before, 2) for before, after in zip(alone, followed, strict=True)]
    frame_rate = round(1000 * len(frames) / sum(frames))
    report.add(
        "raftkv", {"core_percent": costs, "follow_ms": delays, "writes_per_s": rate, "frame_ms": summary(frames)}
    )
    report.goal(f"it costs each node less than 1 % of a core: {costs}", max(costs) < 1)
    report.goal(f"the page shows a new leader within 200 ms: {delays}", delays["max"] <= 200)
    report.goal(
        f"30 frames a second at 10,000 writes: {frame_rate} at {rate:,.0f}", frame_rate >= 30 and rate >= 10_000
    )
    return report.finish()


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
