"""Commands whose work grows with the data wait while it advances, and no longer.

Without --timeout, such a command polls the node's status, and gives up if that shows no progress for
`long_calls.STALL_S`. Other commands give up after 5 s. A command exits with 1 if it has failed, and with 3 if its write
may or may not have taken effect.

The commands and nodes are real. They run in this process and in virtual time, so durations are exact. The *sweep* is
the background work that removes the history after a compaction, and `compact --physical` and `defrag` wait for it. The
tests slow down the sweep or other work, so that it lasts longer than `STALL_S`.
"""

from __future__ import annotations

import asyncio

import pytest

import raftkv
from raftkv.cli import long_calls
from raftkv.cli.common import calls
from raftkv.cli.printing import progress
from raftkv.server.services.background_reads import BackgroundReads
from raftkv.server.services.maintenance import MaintenanceService
from raftkv.state.machine import StateMachine
from tests.support.commands import call_raftkv

STALL_S = 8
"""Shorter than the real limit, but longer than the default timeouts of a command and of a node."""
CHANGES = 11
"""All in one revision. A sweep takes a second for each, and so longer than `STALL_S`."""


class SlowlySweepingNode:
    """One node, on which a single transaction has written the keys k0 to k10 at revision 2.

    Its sweep handles one change per second, and none while `is_stuck` is set.
    """

    def __init__(self, virtual, monkeypatch):
        self.virtual = virtual
        self.is_stuck = False
        self._due_at = 0
        (self.member,) = virtual.run(virtual.start(1))
        self.revision = virtual.run(self._write())
        self.machine = self.member.node.api.machine
        sweep = StateMachine.sweep

        def slowly(machine, _):
            if self.is_stuck or virtual.scheduler.now < self._due_at:
                return False
            self._due_at = virtual.scheduler.now + 1
            sweep(machine, 1)
            return False

        monkeypatch.setattr(StateMachine, "sweep", slowly)
        monkeypatch.setattr(long_calls, "STALL_S", STALL_S)
        # Commands run their coroutines on the virtual event loop.
        monkeypatch.setattr(calls, "_runner", lambda: virtual)

    async def _write(self):
        async with self.virtual.client() as client:
            return (await client.txn().then(*(raftkv.Put(f"k{n}", "v") for n in range(CHANGES))).commit()).revision

    def run(self, *words):
        """Return the exit code and all output. `took_s` is then the virtual time that the command took."""
        began = self.virtual.scheduler.now
        code, out, error = call_raftkv(*words, RAFTKV_ENDPOINTS=self.member.config.listen_client)
        self.took_s = self.virtual.scheduler.now - began
        return code, (out + error).decode()


@pytest.fixture
def slow_node(virtual, monkeypatch):
    return SlowlySweepingNode(virtual, monkeypatch)


def test_a_physical_compaction_waits_and_shows_its_progress(slow_node, monkeypatch):
    monkeypatch.setattr(progress, "stderr_is_terminal", lambda: True)
    # Redraw at every call. Otherwise the progress line would compare real and virtual times.
    monkeypatch.setattr(progress, "REDRAW_INTERVAL_S", -1e12)
    code, said = slow_node.run("compact", "--physical", slow_node.revision)
    assert code == 0
    assert slow_node.machine.sweeping is False
    assert slow_node.took_s > STALL_S
    assert "compacting … removing history, 1 revision left" in said


def test_a_defragmentation_waits_for_the_sweep(slow_node):
    code, _ = slow_node.run("compact", slow_node.revision)
    assert code == 0

    code, said = slow_node.run("defrag", "--cluster")

    assert code == 0
    assert said == f"Finished defragmenting member[{slow_node.member.config.listen_client}]\n"
    assert slow_node.took_s > STALL_S


def test_a_given_timeout_holds_and_the_command_can_be_repeated(slow_node):
    """With --timeout, a command gives up although the sweep advances. `--if-needed` lets the user wait again."""
    # The compaction is a write, and the command cannot know its outcome.
    code, _ = slow_node.run("compact", "--physical", slow_node.revision, "--timeout=2s")
    assert code == 3

    # The compaction has taken effect, so the next two commands fail only in waiting for the sweep.
    code, _ = slow_node.run("compact", "--physical", "--if-needed", slow_node.revision, "--timeout=2s")
    assert code == 1
    code, _ = slow_node.run("defrag", "--timeout=2s")
    assert code == 1
    assert slow_node.machine.sweeping

    # A plain repetition is an error. With --if-needed and no timeout, the command waits for the end of the sweep.
    code, said = slow_node.run("compact", slow_node.revision)
    assert code == 1
    assert "has been compacted" in said
    code, said = slow_node.run("compact", "--physical", "--if-needed", slow_node.revision)
    assert code == 0
    assert said == "revision 2 is compacted already\n"
    assert not slow_node.machine.sweeping

    # --if-needed does not excuse a future revision.
    code, _ = slow_node.run("compact", "--if-needed", slow_node.revision + 1)
    assert code == 1


def test_work_that_stands_still_is_given_up(slow_node):
    """Each command gives up soon after `STALL_S`. Only the first one writes, so only its outcome is unknown."""
    slow_node.is_stuck = True
    compact = ("compact", "--physical", "--if-needed", slow_node.revision)
    for words, expected in ((compact, 3), (compact, 1), (("defrag",), 1)):
        code, said = slow_node.run(*words)
        assert code == expected
        assert f"no progress for {STALL_S} s" in said
        assert slow_node.took_s < STALL_S + 5


def test_a_node_that_reports_no_progress_only_has_to_answer(slow_node, monkeypatch):
    """The node's status has no progress field, as etcd's. The command waits for as long as the node responds."""
    monkeypatch.setattr(MaintenanceService, "_progress", lambda _: None)
    code, _ = slow_node.run("compact", "--physical", slow_node.revision)
    assert code == 0
    assert slow_node.took_s > STALL_S


def test_a_write_is_given_up_if_such_a_node_loses_its_leader(virtual, monkeypatch):
    """A node without a progress field still responds after losing its quorum, which must not count as progress.

    `del --prefix` first checks the cluster with a quick read through `call_cluster`. Right after that read, the other
    node of two crashes, and 3 s pass so that the first one knows no leader.
    """
    first, second = virtual.run(virtual.start(2))
    call_cluster = calls.call_cluster

    def then_lose_the_quorum(*arguments):
        call_cluster(*arguments)
        virtual.run(second.crash())
        virtual.run(asyncio.sleep(3))

    monkeypatch.setattr(calls, "call_cluster", then_lose_the_quorum)
    monkeypatch.setattr(calls, "_runner", lambda: virtual)
    monkeypatch.setattr(MaintenanceService, "_progress", lambda _: None)
    monkeypatch.setattr(long_calls, "STALL_S", STALL_S)
    # A command that never sees a stall ends with another error after this time, instead of after a week.
    monkeypatch.setattr(long_calls, "_UNLIMITED_S", 3 * STALL_S)
    _, _, error = call_raftkv("del", "k", "--prefix", RAFTKV_ENDPOINTS=first.config.listen_client)
    assert f"no progress for {STALL_S} s" in error.decode()


@pytest.mark.parametrize(
    "command", ["compact --physical 2", "defrag", "hash", "quota set k --keys 1", "del k --prefix"]
)
def test_a_cluster_that_is_down_fails_as_soon_as_usual(slow_node, command):
    """The command fails after the usual 5 s, and does not wait for `STALL_S`."""
    slow_node.virtual.run(slow_node.member.crash())
    code, _ = slow_node.run(*command.split())
    assert code == 1
    assert slow_node.took_s < 6


def test_a_node_that_dies_ends_the_wait(slow_node):
    """The node crashes 2 s into the sweep. The command ends, at the latest as a stall, with an unknown outcome."""
    slow_node.virtual.loop.call_later(2, lambda: slow_node.virtual.loop.spawn(slow_node.member.crash()))
    code, said = slow_node.run("compact", "--physical", slow_node.revision)
    assert code == 3, said
    # The user has given no timeout, so the error must not mention the internal one of a week.
    assert "time limit" not in said
    assert slow_node.took_s < 2 + STALL_S + 1


def test_a_hash_waits(slow_node, monkeypatch):
    """The hash takes 7 s, which is longer than the usual timeout and shorter than `STALL_S`."""
    hash_kv = BackgroundReads.hash_kv

    async def slowly(reads, revision):
        await asyncio.sleep(7)
        return await hash_kv(reads, revision)

    monkeypatch.setattr(BackgroundReads, "hash_kv", slowly)
    code, _ = slow_node.run("endpoint", "hashkv")
    assert code == 0
    assert slow_node.took_s >= 7


def test_a_quota_waits_for_its_count(slow_node, monkeypatch):
    """The node counts the keys of a new quota with one proposal per key, and each proposal takes a second."""
    api = slow_node.member.node.api
    propose = api.propose

    async def slowly(*arguments):
        await asyncio.sleep(1)
        return await propose(*arguments)

    monkeypatch.setattr(api, "propose", slowly)
    monkeypatch.setattr("raftkv.state.records.prefix_quotas.STEP_KEYS", 1)
    _, said = slow_node.run("quota", "set", "k", "--keys=100")
    assert said.startswith(f"k: {CHANGES} of 100 keys")
    assert slow_node.took_s > STALL_S


@pytest.mark.parametrize("guard", [(), ("--guard=k0:2",)])
def test_a_large_delete_waits(slow_node, monkeypatch, guard):
    """Applying the delete takes 11 s, in 110 steps that the node's status counts.

    The range from "k1" to "the end" has all keys but k0, and its end marks the request in the log. With a guard, which
    holds because k0 was created at revision 2, the command sends a transaction instead of a plain delete.
    """
    apply_batch = StateMachine._apply_batch

    def slowly(machine, entries, conf):
        commands = [command for *_, groups in entries for group in groups for command in group.commands]
        if any(b"the end" in command.payload for command in commands) and machine.revision == slow_node.revision:
            for _ in range(CHANGES * 10):
                slow_node.virtual.scheduler.now += 0.1
                yield machine.step_cost
        return (yield from apply_batch(machine, entries, conf))

    monkeypatch.setattr(StateMachine, "_apply_batch", slowly)
    code, said = slow_node.run("del", "k1", "the end", "--range", *guard)
    assert code == 0
    assert said == f"{CHANGES - 1}\n"
    assert slow_node.took_s > STALL_S


def test_a_call_without_a_deadline_waits_too(slow_node):
    """The node does not apply its short default deadline to a physical compaction that the SDK sends without one."""

    async def compact():
        async with slow_node.virtual.client() as client:
            await client.compact(slow_node.revision, physical=True, timeout=None)

    slow_node.virtual.run(compact())
    assert not slow_node.machine.sweeping
