"""`Load`: gaps between its writes, and the check for lost writes. Also the events of node logs."""

from __future__ import annotations

import json
from pathlib import Path
from typing import cast
from unittest.mock import Mock

import pytest

from raftkv.cli.local.demo import _show_timeline
from raftkv.client import AsyncClient
from raftkv.client.results import KeyValue
from raftkv.local.load import Load, percentile
from raftkv.local.log_events import CAMPAIGN_EVENTS, ELECTION_WON_EVENTS, NodeLogEvent, NodeLogReader, first_event


def load_with(times: list[float]) -> Load:
    load = Load(cast("AsyncClient", object()))
    load.writes = [(at - 0.001, at) for at in times]
    return load


def test_the_gap_is_the_longest_silence_that_touches_the_window() -> None:
    load = load_with([1.0, 4.0, 5.0, 5.01, 5.2, 5.21, 9.0])
    gap = load.longest_gap(5.05, 6.0)
    assert (gap.start, gap.end) == (5.21, 9.0)
    assert load.longest_gap(5.05, 5.205).length_ms == pytest.approx(190)  # before the window ends
    assert load.longest_gap(2.0, 4.5).start == 1.0  # begun before the window


def test_a_gap_without_an_end_reaches_to_the_end_of_the_window() -> None:
    assert load_with([1.0]).longest_gap(2.0, 7.0).length_ms == pytest.approx(6000)


def test_percentiles_are_values_that_occurred() -> None:
    values = [float(n) for n in range(1, 51)]
    assert (percentile(values, 0.5), percentile(values, 0.99), percentile(values, 1.0)) == (25.0, 50.0, 50.0)
    assert percentile([], 0.5) == 0.0


class Store:
    """Just enough of a client for `verify`."""

    def __init__(self, items: dict[str, tuple[bytes, int]]) -> None:
        self.items = items

    async def scan(self, prefix: str, *, timeout: float) -> object:
        for key, (value, revision) in self.items.items():
            yield KeyValue(key.encode(), value, revision, revision, 1)


async def verdict_of(
    acknowledged: dict[str, tuple[bytes, int]], unknown: dict[str, bytes], there: dict[str, tuple[bytes, int]]
) -> tuple[bool, list[str]]:
    load = load_with([])
    load._acknowledged, load._unconfirmed_writes = acknowledged, unknown
    verdict = await load.verify(cast("AsyncClient", Store(there)))
    return verdict.is_intact, verdict.lost


async def test_verify_finds_every_kind_of_loss() -> None:
    promised = {"a": (b"1", 2), "b": (b"2", 3)}
    assert await verdict_of(promised, {}, dict(promised)) == (True, [])
    assert (await verdict_of(promised, {}, {"a": (b"1", 2)}))[1] == ["b: acknowledged with revision 3, but missing"]
    kept, lost = await verdict_of(promised, {}, {**promised, "b": (b"2", 9)})
    assert not kept
    assert "with revision 3, found b'2' with 9" in lost[0]
    kept, lost = await verdict_of(promised, {}, {**promised, "b": (b"x", 3)})
    assert not kept
    kept, lost = await verdict_of(promised, {}, {**promised, "ghost": (b"x", 4)})
    assert (kept, lost) == (False, ["ghost: found, but never written with this value"])
    assert (await verdict_of(promised, {"u": b"x"}, {**promised, "u": (b"x", 4)}))[0]  # may be there
    assert (await verdict_of(promised, {"u": b"x"}, promised))[0]  # or not


def test_the_timeline_reads_only_what_is_new_and_survives_torn_lines(tmp_path: Path) -> None:
    log = tmp_path / "n1.log"
    log.write_text(json.dumps({"event": "became_leader", "ts": 1.0}) + "\n")
    marks = NodeLogReader({"n1": log, "n2": tmp_path / "none.log"})
    with log.open("a") as target:
        target.write('{"event": "campaign", "ts": "2026-01-01T00:00:01.5+00:00", "term": 3}\nwords\n{"event": "became')
    (event,) = marks.events()
    assert (event.node, event.name, event.fields["term"], event.at) == ("n1", "campaign", 3, 1767225601.5)
    assert first_event([event], CAMPAIGN_EVENTS, other_than="n1") is None
    assert first_event([event], CAMPAIGN_EVENTS, node="n1") is event
    assert first_event([event], ELECTION_WON_EVENTS) is None


def test_the_demo_does_not_take_a_later_pause_for_the_failover(capsys) -> None:
    logs = Mock(events=lambda: [NodeLogEvent(100.035, "n2", min(ELECTION_WON_EVENTS), {})])
    gap = _show_timeline(logs, load_with([4.999, 5.001, 5.040, 5.050, 5.477, 6.0]), "n1", 5.0, 100.0)
    assert (gap.start, gap.end) == (5.001, 5.040)
    assert capsys.readouterr().out.endswith("+40.0 ms  writes are acknowledged again\n")
