"""Controls `recorder.c` in a process into which it is preloaded."""

from __future__ import annotations

import ctypes
import errno
import struct
from pathlib import Path
from typing import NamedTuple

from tests.soak.crashes.disk import Kind, Operation

_HEAD = struct.Struct("=4q")
_process = ctypes.CDLL(None)


class Fault(NamedTuple):
    name: str
    error: int
    how: int  # as in recorder.c


NO_FAULT = Fault("no error", 0, 0)
FAULTS = (
    Fault("one EIO", errno.EIO, 0),
    Fault("one ENOSPC", errno.ENOSPC, 0),
    Fault("lasting ENOSPC", errno.ENOSPC, 1),
    Fault("a short write, then ENOSPC", errno.ENOSPC, 3),
    Fault("a short write", errno.ENOSPC, 2),
)


def start(root: Path, fault: Fault = NO_FAULT, call: int = 0) -> None:
    """Record what happens below `root`. The fault strikes the first call from number `call` on that can have it."""
    _process.watch(bytes(root), *map(ctypes.c_long, (call, fault.error, fault.how)))


def count(what: str) -> int:
    """Return the number of "operations", "calls" (which include reads) or "failures" since `start`."""
    return ctypes.c_long.in_dll(_process, what).value


def hold_tables(is_held: bool) -> None:
    """Delay the tables that LevelDB writes in the background, as a slow disk would."""
    ctypes.c_long.in_dll(_process, "holding").value = is_held


def stop() -> list[Operation]:
    _process.watch(None, *map(ctypes.c_long, (0, 0, 0)))
    trace = ctypes.string_at(ctypes.c_void_p.in_dll(_process, "trace").value or 0, count("trace_bytes"))
    operations, start = [], 0
    while start < len(trace):
        kind, offset, path_bytes, data_bytes = _HEAD.unpack_from(trace, start)
        path_at = start + _HEAD.size
        start = path_at + path_bytes + data_bytes
        path = trace[path_at : path_at + path_bytes].decode()
        operations.append(Operation(Kind(kind), path, offset, trace[path_at + path_bytes : start]))
    return operations
