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
    """Return a load whose writes were acknowledged at these times, in seconds."""
    load = Load(cast("AsyncClient", object()))
    load.writes = [(at - 0.001, at) for at in times]
    return load


def test_the_gap_is_the_longest_silence_that_touches_the_window() -> None:
    """`longest_gap(since, until)` returns a whole gap between two writes, even if only a part lies in the window."""
    load = load_with([1.0, 4.0, 5.0, 5.01, 5.2, 5.21, 9.0])
    gap = load.longest_gap(5.05, 6.0)
    assert gap.start == 5.21
    assert gap.end == 9.0
    # This window ends before the long gap begins, which leaves the gap from 5.01 to 5.2.
    assert load.longest_gap(5.05, 5.205).length_ms == pytest.approx(190)
    # This gap has begun before the window.
    assert load.longest_gap(2.0, 4.5).start == 1.0


def test_a_gap_without_an_end_reaches_to_the_end_of_the_window() -> None:
    assert load_with([1.0]).longest_gap(2.0, 7.0).length_ms == pytest.approx(6000)


def test_percentiles_are_values_that_occurred() -> None:
    values = [float(n) for n in range(1, 51)]
    assert percentile(values, 0.5) == 25.0
    assert percentile(values, 0.99) == 50.0
    assert percentile(values, 1.0) == 50.0
    assert percentile([], 0.5) == 0.0


class FakeScanClient:
    """A client whose `scan` returns fixed keys, each with its value and revision."""

    def __init__(self, items: dict[str, tuple[bytes, int]]) -> None:
        self.items = items

    async def scan(self, prefix: str, *, timeout: float) -> object:
        for key, (value, revision) in self.items.items():
            yield KeyValue(key.encode(), value, revision, revision, 1)


async def verdict_of(
    acknowledged: dict[str, tuple[bytes, int]], unknown: dict[str, bytes], there: dict[str, tuple[bytes, int]]
) -> tuple[bool, list[str]]:
    """Verify a load with these acknowledged and unconfirmed writes against a store that has the keys `there`.

    Return whether the data is intact, and the descriptions of the losses.
    """
    load = load_with([])
    load._acknowledged = acknowledged
    load._unconfirmed_writes = unknown
    verdict = await load.verify(cast("AsyncClient", FakeScanClient(there)))
    return verdict.is_intact, verdict.lost


async def test_verify_finds_every_kind_of_loss() -> None:
    promised = {"a": (b"1", 2), "b": (b"2", 3)}
    assert await verdict_of(promised, {}, dict(promised)) == (True, [])

    # An acknowledged key is missing.
    _, lost = await verdict_of(promised, {}, {"a": (b"1", 2)})
    assert lost == ["b: acknowledged with revision 3, but missing"]

    # An acknowledged key has another revision, or another value.
    kept, lost = await verdict_of(promised, {}, {**promised, "b": (b"2", 9)})
    assert not kept
    assert "with revision 3, found b'2' with 9" in lost[0]
    kept, _ = await verdict_of(promised, {}, {**promised, "b": (b"x", 3)})
    assert not kept

    # A key exists that nobody has written.
    kept, lost = await verdict_of(promised, {}, {**promised, "ghost": (b"x", 4)})
    assert not kept
    assert lost == ["ghost: found, but never written with this value"]

    # An unconfirmed write may be there or not.
    kept, _ = await verdict_of(promised, {"u": b"x"}, {**promised, "u": (b"x", 4)})
    assert kept
    kept, _ = await verdict_of(promised, {"u": b"x"}, promised)
    assert kept


def test_the_timeline_reads_only_what_is_new_and_survives_torn_lines(tmp_path: Path) -> None:
    """The reader skips what was logged before its creation, a missing file, plain text and an unfinished line."""
    log = tmp_path / "n1.log"
    log.write_text(json.dumps({"event": "became_leader", "ts": 1.0}) + "\n")
    marks = NodeLogReader({"n1": log, "n2": tmp_path / "none.log"})
    with log.open("a") as target:
        target.write('{"event": "campaign", "ts": "2026-01-01T00:00:01.5+00:00", "term": 3}\nwords\n{"event": "became')
    (event,) = marks.events()
    assert event.node == "n1"
    assert event.name == "campaign"
    assert event.fields["term"] == 3
    assert event.at == 1767225601.5
    assert first_event([event], CAMPAIGN_EVENTS, other_than="n1") is None
    assert first_event([event], CAMPAIGN_EVENTS, node="n1") is event
    assert first_event([event], ELECTION_WON_EVENTS) is None


def test_the_demo_does_not_take_a_later_pause_for_the_failover(capsys) -> None:
    """n1 is killed at 5.0 s on the load's clock, which is 100.0 s on the logs' clock. n2 is elected 35 ms later.

    The failover's gap is the one around the election, and not the longer ones that begin after it.
    """
    logs = Mock(events=lambda: [NodeLogEvent(100.035, "n2", min(ELECTION_WON_EVENTS), {})])
    gap = _show_timeline(logs, load_with([4.999, 5.001, 5.040, 5.050, 5.477, 6.0]), "n1", 5.0, 100.0)
    assert gap.start == 5.001
    assert gap.end == 5.040
    assert capsys.readouterr().out.endswith("+40.0 ms  writes are acknowledged again\n")
