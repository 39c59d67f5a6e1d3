"""Computations on snapshots in a process of their own.

`WorkerProcess.write` turns a copy of a state's files into a snapshot file, and `build` turns such a file into a state.
MARK is a record that the worker must find in the copy, as proof that the copy is of the intended moment. A copy has
LevelDB's write-ahead log as "*.log.whole".
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from raftkv.raft.types import ConfState, SnapshotMeta
from raftkv.server.snapshots.worker_process import WorkerFailed, WorkerProcess
from raftkv.server.tasks import in_stoppable_thread
from raftkv.storage.errors import SnapshotFailed
from raftkv.storage.snapshots.files import write_file
from raftkv.storage.snapshots.state_copy import StateCopy
from raftkv.storage.state_store import StateStore

META = SnapshotMeta(120, 7, ConfState((1, 2, 3)))
MARK = (b"mark", b"1")


@pytest.fixture
def state(tmp_path: Path) -> Iterator[StateStore]:
    random = Random(1)
    with closing(StateStore.open(tmp_path / "state-1", create=True)) as store:
        store.write([(b"%05d" % number, random.randbytes(200)) for number in range(5000)], ())
        store.write([MARK], ())
        yield store


def content(path: Path) -> dict[bytes, bytes]:
    with closing(StateStore.open(path, create=False)) as store:
        return dict(store.iterate(b"", None))


def test_another_process_writes_the_same_snapshot(tmp_path: Path, state: StateStore) -> None:
    with closing(StateCopy(state, tmp_path / "copy")) as copy:
        assert WorkerProcess().write(copy, MARK, tmp_path / "apart", META) == write_file(tmp_path / "here", state, META)
    assert (tmp_path / "apart").read_bytes() == (tmp_path / "here").read_bytes()


def test_another_process_makes_the_state(tmp_path: Path, state: StateStore) -> None:
    size, digest = write_file(tmp_path / "part", state, META)
    assert size > 1_000_000
    assert WorkerProcess().build(tmp_path / "part", tmp_path / "state-2") == (META, digest)
    assert content(tmp_path / "state-2") == dict(state.iterate(b"", None))


def test_the_errors_of_the_process_are_raised_here(tmp_path: Path, state: StateStore) -> None:
    write_file(tmp_path / "part", state, META)
    spoilt = bytearray((tmp_path / "part").read_bytes())
    spoilt[500_000] ^= 1
    (tmp_path / "part").write_bytes(spoilt)
    with pytest.raises(SnapshotFailed, match="a block of the snapshot is damaged"):
        WorkerProcess().build(tmp_path / "part", tmp_path / "state-2")
    with closing(StateCopy(state, tmp_path / "copy")) as copy, pytest.raises(OSError, match="No such file"):
        WorkerProcess().write(copy, MARK, tmp_path / "missing" / "file", META)
    with (
        closing(StateCopy(state, tmp_path / "copy")) as copy,
        pytest.raises(WorkerFailed, match="different point in time"),
    ):
        WorkerProcess().write(copy, (b"mark", b"2"), tmp_path / "file", META)


def test_without_a_process_the_state_is_built_here(
    tmp_path: Path, state: StateStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, digest = write_file(tmp_path / "part", state, META)
    monkeypatch.setattr(sys, "executable", str(tmp_path / "no-python"))
    with closing(StateCopy(state, tmp_path / "copy")) as copy, pytest.raises(WorkerFailed, match="no-python"):
        WorkerProcess().write(copy, MARK, tmp_path / "file", META)
    # Unlike writing, building falls back to this process.
    assert WorkerProcess().build(tmp_path / "part", tmp_path / "state-2") == (META, digest)


def test_an_ended_worker_does_no_more_work(tmp_path: Path, state: StateStore) -> None:
    write_file(tmp_path / "part", state, META)
    apart = WorkerProcess()
    faults: list[BaseException] = []

    def build() -> None:
        try:
            apart.build(tmp_path / "part", tmp_path / "state-2")
        except SnapshotFailed as fault:
            faults.append(fault)

    waiting = threading.Thread(target=build)
    apart.cancel()
    waiting.start()
    waiting.join(30)
    assert [str(fault) for fault in faults] == ["the snapshot job was cancelled"]
    assert not (tmp_path / "state-2").exists()


@pytest.mark.slow
async def test_a_cancelled_wait_ends_the_process(tmp_path: Path, state: StateStore) -> None:
    """The worker reads from a pipe that is never written, so the cancelled call can return only by ending it."""
    apart = WorkerProcess()
    with closing(StateCopy(state, tmp_path / "copy")) as copy:
        (log,) = copy.directory.glob("*.log.whole")
        log.unlink()
        os.mkfifo(log)
        waiting = asyncio.create_task(
            in_stoppable_thread(apart.cancel, apart.write, copy, MARK, tmp_path / "file", META)
        )
        await asyncio.wait((waiting,), timeout=0.5)
        assert not waiting.done()
        waiting.cancel()
        async with asyncio.timeout(30):
            with pytest.raises(asyncio.CancelledError):
                await waiting


def test_the_process_ends_with_the_one_that_started_it(tmp_path: Path) -> None:
    """A worker kills itself when its stdin closes. Its work would never end, because it reads from an empty pipe."""
    os.mkfifo(tmp_path / "000003.log.whole")
    command = (sys.executable, "-m", "raftkv.server.snapshots.writing_worker", "write")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
        assert worker.stdin is not None
        arguments = {
            "copy": str(tmp_path),
            "source": str(tmp_path),
            "content": {"logs": {"000003.log": 100}, "version": [[], "MANIFEST-000002", 0]},
            "mark": ["", ""],
            "path": str(tmp_path / "file"),
            "meta": "",
        }
        worker.stdin.write(json.dumps(arguments).encode() + b"\n")
        worker.stdin.flush()
        time.sleep(0.2)
        assert worker.poll() is None
        worker.stdin.close()
        assert worker.wait(30) == -signal.SIGKILL
