"""A worker process that runs one slow snapshot task, started by `raftkv.server.snapshots.worker_process`.

    python -m raftkv.storage.snapshot_worker build    build a state directory from a received snapshot

The *state* is the state machine's LevelDB database. Only one process can open it, so a worker that writes a snapshot
(`raftkv.server.snapshots.writing_worker`) reads a copy.

The worker reads the task's arguments as one line of JSON from stdin and writes the result, or an error, as JSON to
stdout. The worker's parent process is the node, which keeps the pipe to stdin open. EOF therefore means that the
node has exited, and the worker then exits too.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from raftkv.common.safe_messages import safe_message_of
from raftkv.storage.errors import CorruptRecord
from raftkv.storage.leveldb.files import Version
from raftkv.storage.log.keys import pack_meta
from raftkv.storage.snapshots.received_file import build_state
from raftkv.storage.snapshots.state_copy import CopyContent, opened_copy
from raftkv.storage.state_store import StateStore

# The file descriptors of standard input and standard output.
_STDIN = 0
_STDOUT = 1

NICENESS: Final = 10
"""The worker runs at a lower priority than the node. Under load, the worker still gets about a tenth of a CPU."""
WORK_S: Final = 0.0003
"""How long the process works between two pauses."""
PAUSE_S: Final = 0.0001
"""The length of a pause, in which the worker gives up the CPU. Low priority alone is not enough: the node could still
wait milliseconds for the worker's time slice to end. While another processor is idle, the node runs there, and the
worker does not pause."""
BUSY_PAUSE_FACTOR: Final = 20
"""If a pause takes this many times longer than planned, the processors are overloaded. The next work period then lasts
as long as that pause instead of WORK_S, so that the worker is not starved."""


def open_copy(
    copy: str, source: str, content: dict[str, Any], mark: list[str]
) -> contextlib.AbstractContextManager[StateStore]:
    """Open the copy of the state that a task's arguments describe.

    Args:
        copy: the directory of the copy, which the node has prepared.
        source: the directory of the live state. The worker completes the copy with files from there.
        content: the fields of a `CopyContent`, which identifies the LevelDB files that belong to the copy.
        mark: a key and its value at the time of copying, both in hex. Finding this pair in the copy proves that the
            copy is from the right point in time.
    """
    key, value = map(bytes.fromhex, mark)
    version = Version(*content["version"])
    return opened_copy(Path(copy), Path(source), CopyContent(content["logs"], version), (key, value))


def _build(part: str, directory: str) -> dict[str, object]:
    """Build the state `directory` from `part`, the path of the received snapshot (a .part file)."""
    meta, digest = build_state(Path(part), Path(directory))
    return {"meta": pack_meta(meta).hex(), "digest": digest.hex()}


_TASKS: Final[dict[str, Callable[..., dict[str, object]]]] = {"build": _build}


def _exit_with_parent() -> None:
    while os.read(_STDIN, 1):
        pass
    # No cleanup is needed, because the node never uses an unfinished file or directory.
    os.kill(os.getpid(), signal.SIGKILL)


class Pauses:
    """Makes the process pause regularly while the node might have to wait for its processor."""

    def __init__(self, load_path: str = "/proc/loadavg") -> None:
        self._processors = os.process_cpu_count() or 1
        try:
            self._load = os.open(load_path, os.O_RDONLY)
        except OSError:
            self._load = -1

    def has_idle_processor(self) -> bool:
        """Return whether the machine runs fewer tasks than this process has processors. Only Linux says so."""
        try:
            running, _ = os.pread(self._load, 128, 0).split()[3].split(b"/")
            # This process is running, so 0 is a sandbox's placeholder.
            return 0 < int(running) < self._processors
        except OSError, ValueError, IndexError:
            return False

    def pause(self, *_: object) -> None:
        """Pause briefly if need be, and schedule the next pause. This is the handler of SIGALRM."""
        started_s = time.monotonic()
        if not self.has_idle_processor():
            time.sleep(PAUSE_S)
        paused_s = time.monotonic() - started_s
        is_starved = paused_s > BUSY_PAUSE_FACTOR * PAUSE_S
        signal.setitimer(signal.ITIMER_REAL, paused_s if is_starved else WORK_S)


def main(tasks: Mapping[str, Callable[..., dict[str, object]]] = _TASKS) -> None:
    """Run the task that the command line names, which is a key of `tasks`."""
    os.nice(NICENESS)
    if sys.platform == "linux":
        # A sandbox may forbid changing the scheduling policy.
        with contextlib.suppress(OSError):
            # With SCHED_BATCH, the worker does not preempt the node when it wakes up.
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    # On Ctrl-C, the node itself terminates this process.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    # SIGHUP is meant for the node, but `systemctl kill` sends it to all processes of the service.
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    line = bytearray()
    while not line.endswith(b"\n"):
        chunk = os.read(_STDIN, 1 << 16)
        if not chunk:
            return  # the parent has exited
        line += chunk
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    pauses = Pauses()
    signal.signal(signal.SIGALRM, pauses.pause)
    # Restart the system calls that SIGALRM interrupts, because LevelDB does not always do so.
    signal.siginterrupt(signal.SIGALRM, False)
    pauses.pause()
    try:
        result = tasks[sys.argv[1]](**json.loads(line))
    except Exception as error:  # noqa: BLE001
        # Every error is reported to the parent process.
        kind = "OSError" if isinstance(error, OSError) else type(error).__name__
        # The node logs this text. For a `CorruptRecord`, report only the fault, because the path and the advice in the
        # full message would refer to the temporary copy of the state.
        result = {"fault": kind, "text": error.fault if isinstance(error, CorruptRecord) else safe_message_of(error)}
    signal.signal(signal.SIGALRM, signal.SIG_IGN)
    os.write(_STDOUT, json.dumps(result).encode())


if __name__ == "__main__":
    main()
