"""Creates and checks the record that identifies a local cluster's supervisor (the nodes' parent process).

A *local cluster* runs all its nodes on this machine. The record is stored in the cluster's state file.
It has these keys:

- "pid": the process id.
- "born": the process start time. It distinguishes the supervisor from a later process that reuses the pid.
- "socket": the path of the control socket, on which the supervisor accepts requests.
- "successor": the record of the supervisor that is taking over. This key exists only during an upgrade of raftkv.
"""

from __future__ import annotations

import contextlib
import os
import socket
from pathlib import Path
from typing import Any

_PROC = Path("/proc")
_CONNECT_TIMEOUT_S = 1.0


def of_this_process(control_socket: str | None) -> dict[str, Any]:
    """Return the record for the current process. `control_socket` is None if no socket has been created yet."""
    return {"pid": os.getpid(), "socket": control_socket, "born": start_time(os.getpid())}


def start_time(pid: int) -> str | None:
    """Return the process's start time as "BOOT_ID/START_TIME", or None if this system has no /proc.

    Raises:
        ProcessLookupError: the process does not exist or is a zombie.
    """
    try:
        boot_id = (_PROC / "sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        return None
    try:
        # Keep the fields after the command name, which is in parentheses and may contain spaces.
        fields = (_PROC / str(pid) / "stat").read_text().rpartition(")")[2].split()
    except OSError:
        raise ProcessLookupError(pid) from None
    if fields[0] == "Z":  # `state` in proc(5): zombie
        raise ProcessLookupError(pid)
    return f"{boot_id}/{fields[19]}"  # `starttime` in proc(5)


def is_alive(supervisor: dict[str, Any]) -> bool:
    """Return whether the process in the record `supervisor`, or one of its successors, is still running."""
    if supervisor.get("successor") and is_alive(supervisor["successor"]):
        return True
    pid = int(supervisor["pid"])
    with contextlib.suppress(ProcessLookupError, PermissionError):
        # Signal 0 only checks that the process exists.
        os.kill(pid, 0)
        if supervisor.get("born"):
            return bool(start_time(pid) == supervisor["born"])
        # A record from a system without /proc has no start time. The pid may have been reused, so check the control
        # socket too, if there is one.
        return not supervisor["socket"] or _accepts_connections(supervisor["socket"])
    return False


def _accepts_connections(path: str) -> bool:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
        connection.settimeout(_CONNECT_TIMEOUT_S)
        try:
            connection.connect(path)
        except OSError:
            return False
    return True
