"""The programs in `examples/` run unchanged on real nodes, and the manual lists them all."""

from __future__ import annotations

import os
import re
import subprocess
import sys

import pytest

from raftkv import recipes
from raftkv.local import LocalCluster
from raftkv.recipes import blocking
from tests.support import ROOT

pytestmark = [pytest.mark.full, pytest.mark.integration]

EXAMPLES = ROOT / "examples"
# These examples use an existing cluster. Each is listed with the last line that it prints.
ON_A_CLUSTER = {
    "semaphore": "7 workers are done; at most 3 were inside at a time",
    "read_write_lock": "20 reads, none of them saw half an edition",
    "barrier": "worker 2 found schema 2",
    "double_barrier": "3 parties, 2 rounds: 6 turns",
    "work_queue": "12 jobs done, 12 results, 0 left",
    "priority_queue": "password reset, first invoice, second invoice, newsletter",
    "counter": "7 of 10 buyers got a seat, 0 are left",
    "sharded_task": "4 of 12 feeds have moved",
    "leader_task": "9 ticks, each once",
    "scheduled_task": "6 times, each once",
    "service_registry": "billing: nobody",
    "follow_config": "the program works with {'uploads': 7}",
    "once": "5 calls, 1 run, 1 answer",
    "saga": "1 of 3 trips booked, 9 of 10 seats left",
    "event_log": "balance 10 at version 4; it was 70 at version 2",
    "ids": "200000 ids of 2 workers, all different",
    "cache": "the shop sells tea for 5 EUR",
    "rate_limit": "36 mails took more than half a second",
    "bulkhead": "connected: reports, reports, shop",
    "retry_and_breaker": "second worker: the breaker 'examples/payments' is open",
    "safe_mode": "back to normal, just for you: oolong",
}
# These examples start their own cluster. workflows/test_orders.py runs "orders".
BY_ITSELF = {"stock", "orders", "failover"}


def run(name: str, *arguments: str, timeout_s: float = 100, **variables: str) -> str:
    """Run an example, assert that it succeeds without a warning or a traceback, and return what it printed."""
    done = subprocess.run(
        [sys.executable, "-W", "error", str(EXAMPLES / f"{name}.py"), *arguments],
        env={**os.environ, **variables},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=timeout_s,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    # The error output need not be empty, because gRPC reports connections that were stopped.
    assert "Warning" not in done.stderr
    assert "Traceback" not in done.stderr
    return done.stdout


def test_every_example_is_meant_here() -> None:
    assert {path.stem for path in EXAMPLES.glob("*.py")} == set(ON_A_CLUSTER) | BY_ITSELF


def test_the_page_has_every_recipe_and_every_example() -> None:
    page = (ROOT / "docs" / "build" / "recipes.md").read_text()
    # A recipe is a name that has a blocking twin. The page's table lists all recipes, and only exported names.
    twins = {name for name in recipes.__all__ if getattr(blocking, name, None) not in (None, getattr(recipes, name))}
    table = page[page.index("| Task |") :].split("\n\n")[0]
    assert twins - {"Registration"} <= set(re.findall(r"`@?(\w+)`", table)) <= set(recipes.__all__)
    assert {*ON_A_CLUSTER, *BY_ITSELF} - {"failover"} == set(re.findall(r"`(?:examples/)?(\w+)\.py", page))


@pytest.mark.parametrize("name", ON_A_CLUSTER)
def test_example(name: str, raftkv_cluster: LocalCluster) -> None:
    """An example prints its expected last line, also when it finds the keys of its earlier run."""
    for _ in range(2):
        out = run(name, RAFTKV_ENDPOINTS=",".join(raftkv_cluster.endpoints))
        assert out.splitlines()[-1] == ON_A_CLUSTER[name]


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_the_stock_is_exact_while_nodes_and_sellers_die() -> None:
    """The example pauses one seller and kills another while they hold the lock, and kills the leader three times."""
    out = run("stock", "--sellers", "6", "--stock", "100", "--kills", "3", timeout_s=280)
    assert out.splitlines()[-1] == "stock 100, left 0, receipts 100, each once: exact"
    assert out.count("holds the lock: True") == 2
    assert out.count("was killed, is back") == 3


@pytest.mark.slow
@pytest.mark.failover
@pytest.mark.timeout(300)
def test_the_failover_shows_what_its_page_shows() -> None:
    """The manual's transcript and the example's real output both contain these lines, in this order."""
    story = (
        r"killing the leader, (n\d)",
        r"(?!\1)n\d leads term",
        r"\1 UNAVAILABLE",
        r"freezing the leader, (n\d)",
        r"counted to 3",
        r"\2 DEADLINE_EXCEEDED",
        r"client of \2 is SUSPENDED",
        r"resuming \2",
        r"client of \2 is CONNECTED",
        r"NOT_SERVING",
        r"quorum",
        r"on n\d failed with NO_LEADER; retrying in [1-9]\d* ms",
        r"watching the counter",
        r"counted to [45]",  # 5 if the outcome of the write without a quorum was unknown
    )
    for text in ((ROOT / "docs/start/failover.md").read_text(), run("failover", timeout_s=280)):
        assert re.search(".*".join(story), text, re.DOTALL), text
