"""Creates, paged lists and a leader kill under kube-apiserver, on raftkv and on etcd.

The objects are ConfigMaps of 1 kB, and all connections have mutual TLS. kube-apiserver comes from `.ci/install`.

kube-apiserver serves lists from its cache only if it trusts the store's progress reports, which it does not before etcd
3.4.31 and 3.5.13. So the lists are measured twice: as kube-apiserver chooses, and with its cache turned off.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import statistics
import tempfile
import threading
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from bench.kit.clusters import cpu_s, kinds, rss_mb
from bench.kit.options import Option, Options, nodes
from bench.kit.report import Report, summary
from tests.compat.kubernetes import (
    CONFIG_MAPS,
    FAILURES,
    PATIENCE_S,
    STORE_COMMANDS,
    Api,
    Refused,
    running_apiserver,
)
from tests.support.clusters import Cluster, running_cluster
from tests.support.waiting import until

DATA = {"text": "x" * 1000}
CONFLICT = 409
OPTIONS = [
    nodes(3),
    Option("--objects", 50_000, "number of ConfigMaps", quick=20),
    Option("--callers", 16, "number of concurrent creates", quick=2),
    Option("--page-size", 500, "objects in each page of a list, as kubectl asks"),
    Option("--rounds", 3, "number of lists of each sort", quick=1),
    Option("--kills", 5, "number of leader kills", quick=0),
]


class Creator:
    """Concurrent callers that create ConfigMaps, and repeat a create that fails."""

    def __init__(self, api: Api, callers: int) -> None:
        self.created: list[str] = []
        self.repeated = 0
        self._api, self._callers = api, callers
        self._numbers = itertools.count()

    def create(self, turns: Iterable[object]) -> list[float]:
        """Create one for each of `turns`, which all callers draw from. Returns the durations in ms."""
        shared = iter(turns)
        with ThreadPoolExecutor(self._callers) as pool:
            return list(itertools.chain(*pool.map(self._call, [shared] * self._callers)))

    def _call(self, turns: Iterable[object]) -> list[float]:
        durations_ms = []
        with contextlib.closing(self._api.connect()) as connection:
            for _ in turns:
                name, began = f"c{next(self._numbers):07}", time.monotonic()
                while True:
                    try:
                        self._api.text("POST", CONFIG_MAPS, {"metadata": {"name": name}, "data": DATA}, connection)
                        break
                    except FAILURES as error:
                        if isinstance(error, Refused) and error.status == CONFLICT:
                            break  # an earlier attempt went through
                        if time.monotonic() - began > PATIENCE_S:
                            raise
                        self.repeated += 1
                durations_ms.append((time.monotonic() - began) * 1000)
                self.created.append(name)
        return durations_ms


def measure_creates(store: Cluster, creator: Creator, count: int) -> dict[str, Any]:
    began, cpu_before = time.monotonic(), cpu_s(store.local)
    durations_ms = creator.create(range(count))
    return {
        "per_s": round(count / (time.monotonic() - began)),
        "ms": summary(durations_ms),
        "store_cpu_s": round(cpu_s(store.local) - cpu_before, 1),
        "largest_node_mb": int(max(rss_mb(store.local))),
    }


def list_names(api: Api, page_size: int) -> set[str]:
    return {item["metadata"]["name"] for page in api.pages(CONFIG_MAPS, page_size) for item in page["items"]}


def measure_lists(store: Cluster, api: Api, options: Options) -> dict[str, Any]:
    durations_s, cpu_before = [], cpu_s(store.local)
    for _ in range(options.rounds):
        began = time.monotonic()
        listed = len(list_names(api, options.page_size))
        durations_s.append(time.monotonic() - began)
    return {
        "objects": listed,
        "median_s": round(statistics.median(durations_s), 2),
        "store_cpu_s_each": round((cpu_s(store.local) - cpu_before) / options.rounds, 2),
    }


def kill_leader(store: Cluster, creator: Creator) -> float:
    """Kill the leader while creates go on, and restart it afterwards. Returns the longest create in ms."""

    def wait_for_creates() -> None:
        goal = len(creator.created) + 300
        until(lambda: len(creator.created) >= goal, timeout_s=PATIENCE_S)

    is_over = threading.Event()
    with ThreadPoolExecutor(1) as pool:
        creating = pool.submit(creator.create, iter(is_over.is_set, True))
        try:
            wait_for_creates()
            leader = store.leader()
            store.kill(leader)
            wait_for_creates()
        finally:
            is_over.set()
    store.restart(leader)
    return round(max(creating.result()))


def measure(kind: str, folder: Path, options: Options, report: Report) -> None:
    results: dict[str, Any] = {}

    def note(name: str, figures: object) -> None:
        results[name] = figures
        report.line(f"{kind}: {name} {figures} (load average {os.getloadavg()[0]:.1f})")

    command = (*STORE_COMMANDS[kind], *(options.node_argument if kind == "raftkv" else ()))
    with running_cluster(kind, folder / "store", options.nodes, command=command, tls=True) as store:
        # A compaction would end a list that is under way.
        arguments = (store.local.layout, folder, "--etcd-compaction-interval=0")
        with running_apiserver(*arguments) as api:
            creator = Creator(api, options.callers)
            note("creates", measure_creates(store, creator, options.objects))
            note("lists", measure_lists(store, api, options))
            with running_apiserver(*arguments, "--watch-cache=false") as uncached:
                note("lists_without_cache", measure_lists(store, uncached, options))
                note("longest_create_ms_per_kill", [kill_leader(store, creator) for _ in range(options.kills)])
                note("repeated_creates", creator.repeated)
                note("lost", len(set(creator.created) - list_names(uncached, 10_000)))
    report.add(kind, results)


def run(options: Options, report: Report) -> None:
    for kind in kinds(options):
        with tempfile.TemporaryDirectory(prefix="kubernetes-") as folder:
            measure(kind, Path(folder), options, report)
