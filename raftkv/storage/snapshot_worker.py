"""A worker process that runs one slow snapshot task, started by `raftkv.server.snapshots.worker_process`.

    python -m raftkv.storage.snapshot_worker write    write a snapshot file from a copy of the state
    python -m raftkv.storage.snapshot_worker build    build a state directory from a received snapshot

The process reads the task's arguments as one line of JSON from stdin and writes the result, or an error, as JSON to
stdout. The parent keeps stdin open while it runs. EOF therefore means that the parent has exited, and this process
then exits too.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from raftkv.storage.keys import pack_meta, unpack_meta
from raftkv.storage.received_file import build_state
from raftkv.storage.snapshots import write_file
from raftkv.storage.state_copy import CopyContent, opened_copy

NICENESS: Final = 10
"""The worker runs at a lower priority than the node. Under load, the worker still gets about a tenth of a CPU."""
WORK_S: Final = 0.0003
"""How long the process works between two pauses."""
PAUSE_S: Final = 0.0001
"""The length of a pause. Without pauses, the node could wait milliseconds for the worker's time slice to end,
despite the worker's low priority."""
BUSY_PAUSE_FACTOR: Final = 20
"""If a pause takes this many times longer than planned, the processors are overloaded. To avoid starvation, the worker
then works for as long as it has just paused."""


def _write(copy: str, source: str, content: dict[str, Any], mark: list[str], path: str, meta: str) -> dict[str, object]:
    """Write the snapshot file `path` from a copy of the state.

    Args:
        copy, source: the directories of the copy and of the live state.
        content: the LevelDB files that belong to the copy.
        mark: a key and the value that it must have in the copy, both in hex.
        meta: the snapshot's metadata, in hex.
    """
    key, value = map(bytes.fromhex, mark)
    with opened_copy(Path(copy), Path(source), CopyContent(**content), (key, value)) as state:
        size, digest = write_file(Path(path), state, unpack_meta(bytes.fromhex(meta)))
    return {"size": size, "digest": digest.hex()}


def _build(part: str, directory: str) -> dict[str, object]:
    """Build the state `directory` from `part`, the received snapshot file."""
    meta, digest = build_state(Path(part), Path(directory))
    return {"meta": pack_meta(meta).hex(), "digest": digest.hex()}


_TASKS: Final[dict[str, Callable[..., dict[str, object]]]] = {"write": _write, "build": _build}


def _exit_with_parent() -> None:
    while os.read(0, 1):
        pass
    os.kill(os.getpid(), signal.SIGKILL)  # no need to clean up: the node never uses an unfinished file or directory


def _pause(*_: object) -> None:
    """Pause briefly, and schedule the next pause. This is the handler of SIGALRM."""
    started_s = time.monotonic()
    time.sleep(PAUSE_S)
    paused_s = time.monotonic() - started_s
    is_starved = paused_s > BUSY_PAUSE_FACTOR * PAUSE_S
    signal.setitimer(signal.ITIMER_REAL, paused_s if is_starved else WORK_S)


def main() -> None:
    """Run one task."""
    os.nice(NICENESS)
    with contextlib.suppress(OSError, AttributeError):  # not Linux, or not allowed
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))  # a waking worker must not preempt the node
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C is for the node, which terminates this process
    line = bytearray()
    while not line.endswith(b"\n"):
        part = os.read(0, 1 << 16)
        if not part:
            return  # the parent has exited
        line += part
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    signal.signal(signal.SIGALRM, _pause)
    signal.siginterrupt(signal.SIGALRM, False)  # LevelDB does not retry every interrupted system call
    _pause()
    try:
        result = _TASKS[sys.argv[1]](**json.loads(line))
    except Exception as fault:  # noqa: BLE001 - every error is reported to the parent
        kind = "OSError" if isinstance(fault, OSError) else type(fault).__name__
        result = {"fault": kind, "text": str(fault)}
    signal.signal(signal.SIGALRM, signal.SIG_IGN)
    os.write(1, json.dumps(result).encode())


if __name__ == "__main__":
    main()
