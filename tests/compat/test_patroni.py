"""Patroni keeps PostgreSQL available on raftkv as it does on etcd, and no acknowledged transaction is lost.

Three real PostgreSQL servers with synchronous replication run under Patroni, whose *store* is three real nodes.
`server.ask(path)` returns the answer of Patroni's REST API, which is empty unless the server has that role.
`server.kill` sends SIGKILL to Patroni and PostgreSQL, and `server.start` starts them with an empty disk. `writing`
inserts rows during a block, and gives the growing list of the IDs whose commits were acknowledged.
"""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.compat.patroni import Server, query, running_servers, writing
from tests.support.clusters import COMMANDS, Cluster, running_cluster
from tests.support.waiting import until

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.system, pytest.mark.slow]


def settled_primary(servers: list[Server]) -> Server:
    """Wait until one server is the primary, and the store names all others as its synchronous standbys."""

    def settled() -> list[Server]:
        # Every question costs a server a query, so the pause keeps the load low.
        time.sleep(0.4)
        primaries = [server for server in servers if server.ask("/primary")]
        assert len(primaries) <= 1, "two primaries at once"
        standbys = (server for server in servers if server not in primaries)
        return primaries if primaries and all(server.ask("/synchronous") for server in standbys) else []

    return until(settled, timeout_s=150)[0]


def check_writes(servers: list[Server], acknowledged: list[str]) -> None:
    """Wait for more commits. The primary must have every row that was ever acknowledged."""
    before = len(acknowledged)
    until(lambda: len(acknowledged) > before + 25)
    expected = set(acknowledged)
    assert not expected - set(query(servers, "SELECT id FROM orders"))


def fail_over(servers: list[Server], primary: Server, acknowledged: list[str]) -> None:
    """Kill the primary, and check that exactly one promotion follows. Each promotion raises the timeline by one."""
    timeline = primary.ask("/primary")["timeline"]
    primary.kill()
    successor = settled_primary([server for server in servers if server is not primary])
    check_writes(servers, acknowledged)
    assert successor.ask("/primary")["timeline"] == timeline + 1


def kill_leader_of_store(store: Cluster, servers: list[Server], primary: Server, acknowledged: list[str]) -> None:
    """Kill the store's leader. Every Patroni reaches the store again, and the primary is not demoted or restarted."""
    before = primary.ask("/primary")
    store.kill(store.leader())
    # This waits for the next leader.
    store.leader()
    # `dcs_last_seen` is the time at which a Patroni last reached the store. Three seconds are some rounds of its loop.
    later = time.time() + 3
    until(lambda: all(server.ask("/patroni").get("dcs_last_seen", 0) > later for server in servers))
    check_writes(servers, acknowledged)
    after = primary.ask("/primary")
    assert after.get("timeline") == before["timeline"]
    assert after["postmaster_start_time"] == before["postmaster_start_time"]


def survive_kills(kind: str, folder: Path) -> None:
    """Kill the primary, then the store's leader, and then both at once, while a client writes."""
    with running_cluster(kind, folder) as store, running_servers(store.endpoints) as servers:
        first = settled_primary(servers)
        with writing(servers) as acknowledged:
            check_writes(servers, acknowledged)
            fail_over(servers, first, acknowledged)

            first.start()
            second = settled_primary(servers)
            kill_leader_of_store(store, servers, second, acknowledged)

            store.heal()
            assert settled_primary(servers) is second
            store.kill(store.leader())
            fail_over(servers, second, acknowledged)


@pytest.mark.timeout(600)
def test_the_primary_dies_then_the_leader_of_the_store_then_both(tmp_path: Path) -> None:
    # raftkv, etcd 3.4 and etcd 3.5 run at the same time, because most of the test is a wait for Patroni's lease to end.
    with ThreadPoolExecutor() as pool:
        runs = {kind: pool.submit(survive_kills, kind, tmp_path / kind) for kind in COMMANDS}
    for kind, run in runs.items():
        if error := run.exception():
            raise AssertionError(f"on {kind}") from error
