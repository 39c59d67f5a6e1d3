"""Which revisions a preserved directory has and its cluster lacks, and how they are exported and reported.

A node whose data has writes that the cluster has lost sets that data aside in a *preserved* directory, compares it with
the cluster's state, and raises the alarm LOST_WRITES. `Driver` applies requests to a real state machine in memory. A
new state has revision 1, so the first write is revision 2.
"""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftkv._pb.common_pb2 import Event
from raftkv._pb.kv_pb2 import CompactionRequest, DeleteRangeRequest, PutRequest
from raftkv._pb.lease_pb2 import LeaseGrantRequest
from raftkv._pb.maintenance_pb2 import CORRUPT, LOST_WRITES, AlarmRequest, LostWrites
from raftkv._pb.state_pb2 import MemberAttributes
from raftkv.cli.admin.lost_writes import _script
from raftkv.server.recovery import lost_writes
from raftkv.server.recovery.preserved import compare, save_loss
from raftkv.state.commands import CommandKind
from raftkv.state.machine import StateMachine
from raftkv.storage.set_aside import mark, set_aside, unreported
from tests.support.survivors import entry, history, survivor
from tests.unit.cli.running import run
from tests.unit.state.driver import Driver, group


def after(steps: str) -> StateMachine:
    """Return the state after these steps: `a1` puts 1 under a, `-a` deletes a, `/` compacts, `lease` grants one."""
    kv = Driver()
    for step in steps.split():
        if step == "/":
            kv.apply(CompactionRequest(revision=kv.machine.revision))
            kv.machine.sweep(1000)
        elif step == "lease":
            kv.apply(LeaseGrantRequest(ID=1, TTL=9))
        elif step[0] == "-":
            kv.apply(DeleteRangeRequest(key=step[1].encode()))
        else:
            kv.apply(PutRequest(key=step[0].encode(), value=step[1].encode()))
    return kv.machine


@pytest.mark.parametrize(
    ("preserved", "cluster", "expected"),
    [
        ("a1 b1 -a", "a1", (3, 4, True)),
        ("a1 b1 c1", "a1 x1 y1 z1", (3, 4, True)),  # the numbers were used again
        ("a1 b1 c1", "a1 x1 c1", (3, 4, True)),  # a later revision is the same by chance
        ("a1", "x1", (2, 2, True)),
        ("a1 lease", "a1 x1", (0, 0, True)),
        ("a1 a2 b1 c1", "a1 a2 b1 / x1", (5, 5, True)),
        ("a1 a2 b1 / c1", "a1 a2 b1 x1", (5, 5, True)),
        ("a1 b1 c1", "a1 b1 b2 x1 /", (3, 4, False)),  # the cluster cannot tell that it has had b1
        ("a1 b1 b2 c1 /", "a1 x1", (3, 5, False)),
        ("a1 b1 -b c1 / d1", "a1 b1", (3, 6, False)),
        ("a1 b1 c1", "a1 x1 c1 x2 y1 /", (3, 4, False)),  # c1 is the same by chance, and x1 was compacted
        ("a1 b1 c1 d1", "a1 x1 c1 x2 /", (3, 5, False)),
        ("a1 -a c1 /", "a1 x1 c1", (2, 4, False)),  # the delete was compacted
    ],
)
def test_the_lost_revisions_are_found(preserved: str, cluster: str, expected: tuple[int, int, bool]) -> None:
    """`expected` is (first lost revision, last lost revision, whether the first one is exact), with 0 for none.

    If a compaction hides where the two histories part, the result starts at the earliest revision that may be lost.
    """
    loss = compare(after(preserved).reader(), after(cluster).reader())
    assert (loss.first_revision, loss.last_revision, loss.exact) == expected


def test_the_alarm_keeps_each_loss_until_it_is_cleared_and_is_not_raised_twice() -> None:
    kv = Driver()

    def report(directory: str) -> None:
        """Let member 7 report the loss in `directory`. A loss is identified by the directory's last component."""
        loss = LostWrites(directory=directory)
        kv.apply(AlarmRequest(action=AlarmRequest.ACTIVATE, memberID=7, alarm=LOST_WRITES, lost_writes=loss))

    def listed() -> list[str]:
        """Return the directories that the alarm lists after a restart."""
        machine = StateMachine(kv.store)
        assert bool(machine.alarms.active) == bool(machine.alarms.lost_writes(7))
        return [loss.directory for loss in machine.alarms.lost_writes(7)]

    for directory in ("/d/one", "/d/two", "/d/one"):
        report(directory)
    # The alarm survives a repair of the member, which clears CORRUPT, and the member's removal.
    kv.apply(AlarmRequest(action=AlarmRequest.DEACTIVATE, memberID=7, alarm=CORRUPT))
    gone = group(MemberAttributes(id=7))
    kv.machine.apply(99, 1, [gone._replace(commands=((0, CommandKind.MEMBER_GONE, gone.commands[0][2]),))])
    # The alarm does not block writes.
    assert kv.apply(PutRequest(key=b"k", value=b"v"))[0].header.revision == 2
    assert listed() == ["/d/one", "/d/two"]
    # A loss that the operator has cleared stays cleared, even if its directory has moved.
    kv.apply(AlarmRequest(action=AlarmRequest.DEACTIVATE, all_types=True))
    report("/moved/one")
    assert listed() == []
    report("/d/three")
    assert listed() == ["/d/three"]


async def test_a_directory_counts_as_reported_only_after_its_alarm_is_committed(tmp_path: Path) -> None:
    mark(tmp_path, {"cause": "history", "committed": True})
    save_loss(set_aside(tmp_path)[0], LostWrites(exact=True))

    class FakeReportingNode:
        config = SimpleNamespace(name="n1", data_dir=tmp_path)
        node_id = 7

        async def propose(self, *_: object) -> None:
            assert len(unreported(tmp_path)) == 1

    await asyncio.wait_for(lost_writes.report_lost_writes(FakeReportingNode()), 30)
    assert unreported(tmp_path) == []


def test_the_export_leaves_out_leases_and_says_what_was_compacted(tmp_path: Path) -> None:
    """`raftkv lost-writes` prints the writes of an old data directory as commands, including uncommitted ones.

    `survivor` builds the directory from log entries. The first five write no key and grant lease 5, so the entries 6, 7
    and 9 are the revisions 2, 3 and 4.
    """
    entries = [
        *history("n3", 5),
        entry(6, 1, (CommandKind.PUT, PutRequest(key=b"kept", value=b"1"))),
        entry(7, 1, (CommandKind.PUT, PutRequest(key=b"lock", lease=5))),
        entry(8, 1, (CommandKind.COMPACT, CompactionRequest(revision=3))),
        entry(9, 1, (CommandKind.DELETE_RANGE, DeleteRangeRequest(key=b"kept"))),
    ]
    old = survivor(tmp_path / "old", "n3", entries, applied=6, commit=7)
    assert "give --from-revision" in " ".join(run("lost-writes", old).stderr.split())
    done = run("lost-writes", old, "--from-revision", "2")
    assert [line for line in done.stdout.splitlines() if " -- " in line] == [
        'put -- "kept" "1"',
        '# with lease 5: put -- "lock" ""',
        'del -- "kept"',
    ]
    assert "before revision 3" in done.stderr
    # Once a loss is saved in the directory, the command shows its revisions by default. Type 1 is a deletion.
    save_loss(old, LostWrites(first_revision=4, last_revision=4, exact=True))
    shown = run("lost-writes", old, "-o", "json").stdout
    assert json.loads(shown) == {"type": 1, "kv": {"key": "a2VwdA==", "mod_revision": 4}}


@pytest.mark.parametrize(("count", "size", "transactions"), [(128, 1, 1), (129, 1, 2), (3, 600_000, 2)])
def test_the_script_splits_a_revision_that_is_too_large(count: int, size: int, transactions: int) -> None:
    """A transaction may have 128 operations and 1.5 MiB. Each ends with the line "END"."""
    events = [Event(kv={"key": b"%d" % number, "value": b"x" * size}) for number in range(count)]
    lines = list(_script(2, events))
    assert lines.count("END") == transactions
    assert sum(line.startswith("put") for line in lines) == count
