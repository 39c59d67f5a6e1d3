"""Clients of kube-apiserver that write and watch ConfigMaps all the time, and keep a record of what they saw."""

from __future__ import annotations

import contextlib
import itertools
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from tests.compat.kubernetes import CONFIG_MAPS, FAILURES, PATIENCE_S, Api, Refused, first_answer, version
from tests.support.waiting import until

WRITERS = 3
PAUSE_S = 0.1

Write = tuple[str, int]
"""A ConfigMap's name, and the resource version that the write gave it."""


class Traffic:
    """Writers that create and change ConfigMaps, and a watcher that behaves like an informer."""

    def __init__(self, api: Api) -> None:
        self.stopped = threading.Event()
        self._api = api
        self._acknowledged: list[list[Write]] = [[] for _ in range(WRITERS)]
        self._events: list[Write] = []
        self._gaps: list[range] = []  # the versions that the watcher skipped because it was told 410
        self._position, self._known = self._list()

    def write(self, writer: int) -> None:
        """Create ConfigMaps, and change the first one after each."""
        acknowledged = self._acknowledged[writer]
        with contextlib.closing(self._api.connect()) as connection:
            for number in itertools.count():
                if self.stopped.wait(PAUSE_S):
                    return
                body = {"data": {"number": str(number)}}
                if number % 2 and acknowledged:
                    request = "PATCH", f"{CONFIG_MAPS}/{acknowledged[0][0]}", body
                else:
                    request = "POST", CONFIG_MAPS, {"metadata": {"name": f"w{writer}-{number}"}, **body}
                with contextlib.suppress(*FAILURES):  # such a write may have happened or not
                    written = self._api.call(*request, connection)
                    acknowledged.append((written["metadata"]["name"], version(written)))

    def watch(self) -> None:
        """Go on from the last version after every interruption. List anew only after 410."""
        is_told = False
        while not self.stopped.wait(PAUSE_S):
            try:
                if is_told:
                    position, self._known = self._list()
                    assert position >= self._position, "the version of a list went back"
                    self._gaps.append(range(self._position + 1, position + 1))
                    self._position, is_told = position, False
                for event in self._api.watch(CONFIG_MAPS, self._position, seconds=2):
                    name, position = event["object"]["metadata"]["name"], version(event["object"])
                    assert event["type"] == ("MODIFIED" if name in self._known else "ADDED"), event
                    assert position > self._position, f"the version of an event went back: {event}"
                    self._events.append((name, position))
                    self._known[name] = self._position = position
            except FAILURES as error:
                is_told = is_told or (isinstance(error, Refused) and error.status == 410)

    def wait_for_more(self, count: int) -> None:
        """Wait until each writer has made this many more writes, and the watcher has had as many events."""
        records = [*self._acknowledged, self._events]
        goals = [len(record) + count for record in records]

        def is_reached() -> bool:
            assert not self.stopped.is_set(), "a client has failed"
            return all(len(record) >= goal for record, goal in zip(records, goals, strict=True))

        until(is_reached, timeout_s=PATIENCE_S)

    def check(self) -> None:
        """Check all that was acknowledged so far against the store's content and the watcher's events."""
        by_writer = [list(writes) for writes in self._acknowledged]
        for writes in by_writer:
            assert all(old[1] < new[1] for old, new in itertools.pairwise(writes)), f"a version went back: {writes}"
        acknowledged = list(itertools.chain(*by_writer))
        versions = {number for _, number in acknowledged}
        assert len(versions) == len(acknowledged), "a version was given twice"

        _, stored = self._list()
        lost = [(name, number) for name, number in acknowledged if stored.get(name, 0) < number]
        assert not lost, f"lost: {lost}"

        expected = {*acknowledged, *(write for write in stored.items() if write[0].startswith("w"))}
        until(lambda: self.stopped.is_set() or self._position >= max(stored.values()), timeout_s=PATIENCE_S)
        missed = [write for write in expected - set(self._events) if not any(write[1] in gap for gap in self._gaps)]
        assert not missed, f"the watcher missed these without being told: {missed}"
        # The watcher would also have heard of a write that was applied, never acknowledged, and then lost.
        seen = list(self._events)
        _, stored = self._list()
        lost = [(name, number) for name, number in seen if stored.get(name, 0) < number]
        assert not lost, f"seen by the watcher, and lost: {lost}"

    def __str__(self) -> str:
        writes = sum(map(len, self._acknowledged))
        return f"{writes} writes, {len(self._events)} events, skipped after 410: {self._gaps}"

    def _list(self) -> tuple[int, dict[str, int]]:
        listed = first_answer(lambda: self._api.call("GET", CONFIG_MAPS))
        return version(listed), {item["metadata"]["name"]: version(item) for item in listed["items"]}


@contextlib.contextmanager
def running_traffic(api: Api) -> Iterator[Traffic]:
    traffic = Traffic(api)
    with ThreadPoolExecutor(WRITERS + 1) as pool:
        clients = [pool.submit(traffic.watch), *(pool.submit(traffic.write, writer) for writer in range(WRITERS))]
        for client in clients:
            client.add_done_callback(lambda _: traffic.stopped.set())
        try:
            yield traffic
        finally:
            traffic.stopped.set()
            for client in clients:
                client.result()
