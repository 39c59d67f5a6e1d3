"""Commands whose work grows with the data wait while it advances, and no longer. Real nodes, virtual time."""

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


class Aged:
    """A node with history, whose sweep is slow."""

    def __init__(self, virtual, monkeypatch):
        self.virtual, self.is_stuck, self._due_at = virtual, False, 0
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
def aged(virtual, monkeypatch):
    return Aged(virtual, monkeypatch)


def test_a_physical_compaction_waits_and_shows_its_progress(aged, monkeypatch):
    monkeypatch.setattr(progress, "stderr_is_terminal", lambda: True)
    monkeypatch.setattr(progress, "REDRAW_INTERVAL_S", -1e12)  # it would compare real and virtual times
    code, said = aged.run("compact", "--physical", aged.revision)
    assert (code, aged.machine.sweeping) == (0, False)
    assert aged.took_s > STALL_S
    assert "compacting … removing history, 1 revision left" in said


def test_a_defragmentation_waits_for_the_sweep(aged):
    assert aged.run("compact", aged.revision)[0] == 0
    assert aged.run("defrag", "--cluster") == (
        0,
        f"Finished defragmenting member[{aged.member.config.listen_client}]\n",
    )
    assert aged.took_s > STALL_S


def test_a_given_timeout_holds_and_the_command_can_be_repeated(aged):
    assert aged.run("compact", "--physical", aged.revision, "--timeout=2s")[0] == 3
    assert aged.run("compact", "--physical", "--if-needed", aged.revision, "--timeout=2s")[0] == 1
    assert aged.run("defrag", "--timeout=2s")[0] == 1
    assert aged.machine.sweeping
    code, said = aged.run("compact", aged.revision)
    assert (code, "has been compacted" in said) == (1, True)
    assert aged.run("compact", "--physical", "--if-needed", aged.revision) == (0, "revision 2 is compacted already\n")
    assert not aged.machine.sweeping
    assert aged.run("compact", "--if-needed", aged.revision + 1)[0] == 1  # a future revision


def test_work_that_stands_still_is_given_up(aged):
    aged.is_stuck = True
    compact = ("compact", "--physical", "--if-needed", aged.revision)
    for words, expected in ((compact, 3), (compact, 1), (("defrag",), 1)):
        code, said = aged.run(*words)
        assert (code, f"no progress for {STALL_S} s" in said) == (expected, True)
        assert aged.took_s < STALL_S + 5


def test_a_node_that_reports_no_progress_only_has_to_answer(aged, monkeypatch):
    monkeypatch.setattr(MaintenanceService, "_progress", lambda _: None)
    assert aged.run("compact", "--physical", aged.revision)[0] == 0
    assert aged.took_s > STALL_S


def test_a_write_is_given_up_if_such_a_node_loses_its_leader(virtual, monkeypatch):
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
    monkeypatch.setattr(long_calls, "_UNLIMITED_S", 3 * STALL_S)
    _, _, error = call_raftkv("del", "k", "--prefix", RAFTKV_ENDPOINTS=first.config.listen_client)
    assert f"no progress for {STALL_S} s" in error.decode()


@pytest.mark.parametrize(
    "command", ["compact --physical 2", "defrag", "hash", "quota set k --keys 1", "del k --prefix"]
)
def test_a_cluster_that_is_down_fails_as_soon_as_usual(aged, command):
    aged.virtual.run(aged.member.crash())
    assert aged.run(*command.split())[0] == 1
    assert aged.took_s < 6


def test_a_node_that_dies_ends_the_wait(aged):
    aged.virtual.loop.call_later(2, lambda: aged.virtual.loop.spawn(aged.member.crash()))
    code, said = aged.run("compact", "--physical", aged.revision)
    assert (code, "time limit" in said) == (3, False), said
    assert aged.took_s < 2 + STALL_S + 1


def test_a_hash_waits(aged, monkeypatch):
    hash_kv = BackgroundReads.hash_kv

    async def slowly(reads, revision):
        await asyncio.sleep(7)
        return await hash_kv(reads, revision)

    monkeypatch.setattr(BackgroundReads, "hash_kv", slowly)
    assert aged.run("endpoint", "hashkv")[0] == 0


def test_a_quota_waits_for_its_count(aged, monkeypatch):
    api = aged.member.node.api
    propose = api.propose

    async def slowly(*arguments):
        await asyncio.sleep(1)
        return await propose(*arguments)

    monkeypatch.setattr(api, "propose", slowly)
    monkeypatch.setattr("raftkv.state.prefix_quotas.STEP_KEYS", 1)
    assert aged.run("quota", "set", "k", "--keys=100")[1].startswith(f"k: {CHANGES} of 100 keys")
    assert aged.took_s > STALL_S


@pytest.mark.parametrize("guard", [(), ("--guard=k0:2",)])
def test_a_large_delete_waits(aged, monkeypatch, guard):
    apply_batch = StateMachine._apply_batch

    def slowly(machine, entries, conf):
        commands = [command for *_, groups in entries for group in groups for command in group.commands]
        if any(b"the end" in command.payload for command in commands) and machine.revision == aged.revision:
            for _ in range(CHANGES * 10):
                aged.virtual.scheduler.now += 0.1
                yield machine.step_cost
        return (yield from apply_batch(machine, entries, conf))

    monkeypatch.setattr(StateMachine, "_apply_batch", slowly)
    assert aged.run("del", "k", "the end", "--range", *guard) == (0, f"{CHANGES}\n")
    assert aged.took_s > STALL_S


def test_a_call_without_a_deadline_waits_too(aged):
    async def compact():
        async with aged.virtual.client() as client:
            await client.compact(aged.revision, physical=True, timeout=None)

    aged.virtual.run(compact())
    assert not aged.machine.sweeping
