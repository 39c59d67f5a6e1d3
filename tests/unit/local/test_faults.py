"""The words for faults and scenarios, and the proxy that causes network faults."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from raftkv.chaos import scenario
from raftkv.chaos.drivers import make_node_fault
from raftkv.chaos.errors import ChaosError
from raftkv.local import LocalClusterError
from raftkv.local.faults.proxy import Conditions, Proxy
from tests.support import ROOT

NAMES = ("a", "b", "c")


@pytest.mark.parametrize(
    ("kind", "target", "links"),
    [
        ("partition", "a,b", "ac bc ca cb"),
        ("partition", "a/c", "ac ca"),
        ("cut", "a:all", "ab ac"),
        ("delay", "b", "ab ba bc cb"),
    ],
)
async def test_the_links_of_a_target(kind: str, target: str, links: str) -> None:
    """`links` has the affected directions among the nodes a, b and c. "ac" is the direction from a to c.

    A single group is separated from all other nodes, and "a/c" separates only those two.
    """
    assert " ".join(map("".join, (await make_node_fault(NAMES, kind, target, None)).links)) == links


@pytest.mark.parametrize(
    ("kind", "target", "amount", "text"),
    [
        ("partition", "a,b/b", None, "b is in two groups"),
        ("partition", "all", None, "no other node"),
        ("cut", "a", None, "not FROM:TO"),
        ("drop", "a", "20", "from 0% to 100%"),
        ("clock", "a", "nan", "from 0.1x to 10x"),
        ("memory", "a", "1T", "from 1M to 4G"),
        ("flood", "a", None, "unknown fault kind"),
    ],
)
async def test_a_wrong_fault_is_explained(kind: str, target: str, amount: str | None, text: str) -> None:
    with pytest.raises(LocalClusterError, match=text):
        await make_node_fault(NAMES, kind, target, amount)


async def test_the_scenarios_of_the_checkout_are_in_the_package_and_can_be_drawn() -> None:
    """Each step of each shipped scenario gives a valid fault when its random target and amount are drawn."""
    assert sorted(path.stem for path in ROOT.glob("cluster/chaos/*.toml")) == scenario.names()
    chance = random.Random(0)
    for step in (step for name in scenario.names() for step in scenario.load(name).steps):
        target = "a" if step.target == scenario.CLIENTS_TARGET else step.draw_target(NAMES, "a", 0, chance)
        if step.kind not in scenario.PROCESS_FAULTS:
            await make_node_fault(NAMES, step.kind, target, step.draw_amount(chance))
    # "bridge" separates two pairs of five nodes, and the first pair has the leader c. The fifth node reaches both.
    left, right = scenario.load("bridge").steps[0].draw_target(list("abcde"), "c", 0, chance).split("/")
    assert "c" in left
    assert len({*left.split(","), *right.split(",")}) == 4


@pytest.mark.parametrize(
    ("content", "text"),
    [
        ("node = 3", "unknown key 'node'"),
        ("clients = 0", "clients: 0 is not a number from 1 to 200"),
        ("[fault]", r"\[\[fault\]\]"),
        ("[[fault]]\ndo = 'kill'\ntarget = 'clients'", "fault 1: target"),
        ("[[fault]]\ndo = 'kill'\ntarget = 'n1'\nevery = 0", "every: 0 is not a time from 10ms"),
    ],
)
def test_a_wrong_scenario_is_explained(tmp_path: Path, content: str, text: str) -> None:
    (tmp_path / "mine").write_text(content, "utf-8-sig", newline="\r\n")
    with pytest.raises(ChaosError, match=text):
        scenario.load(str(tmp_path / "mine"))


@pytest.fixture
async def proxy() -> AsyncIterator[Proxy]:
    """A real proxy in front of a server that echoes one line."""

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(OSError):
            writer.write(await reader.readline())

    async with (
        await asyncio.start_server(echo, "127.0.0.1", 0) as server,
        Proxy.in_front_of([f"127.0.0.1:{server.sockets[0].getsockname()[1]}"]) as proxies,
    ):
        yield proxies[0]


async def exchange(proxy: Proxy) -> bytes:
    """Send a line through the proxy, and return all that comes back before the connection ends."""
    reader, writer = await asyncio.open_connection("127.0.0.1", proxy.port)
    with contextlib.closing(writer):
        writer.write(b"line\n")
        return await reader.read()


@pytest.mark.slow
@pytest.mark.parametrize("bad", [Conditions(is_cut=True), Conditions(drop=1), Conditions(delay_s=600)])
async def test_what_is_under_way_arrives_when_the_fault_ends(proxy: Proxy, bad: Conditions) -> None:
    proxy.link.set(bad)
    answer = asyncio.create_task(exchange(proxy))
    await asyncio.wait([answer], timeout=0.1)
    assert not answer.done()
    proxy.link.set(Conditions())
    assert await answer == b"line\n"


async def test_a_reset_loses_the_packet(proxy: Proxy) -> None:
    proxy.link.set(Conditions(reset=1))
    assert await exchange(proxy) == b""
