"""Ends a node when its supervisor ends, even if the supervisor was killed.

On Linux the kernel sends the node SIGKILL when its parent dies (PR_SET_PDEATHSIG), even if the node is stopped.
Elsewhere the node reads from a pipe that only the supervisor can write to, and ends when the pipe is closed.

The supervisor names itself in an environment variable of the node (`RAFTKV_LIFELINE=parent=PID[,fd=N]`; N is the node's
end of the pipe). `python -m raftkv` calls `attach` before anything else. So this module must load fast, and imports the
standard library only. The same variable names the socket for faults (`,faults=N`), which older versions ignore.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import MutableMapping

ENVIRONMENT_VARIABLE = "RAFTKV_LIFELINE"
_PR_SET_PDEATHSIG = 1  # the option's number in Linux's <sys/prctl.h>


def variable_value(parent: int, descriptor: int | None = None, faults: int | None = None) -> str:
    """The environment variable's value for a child of process `parent`. `descriptor` is the child's end of the pipe."""
    fields = {"parent": parent, "fd": descriptor, "faults": faults}
    return ",".join(f"{name}={value}" for name, value in fields.items() if value is not None)


def fault_channel() -> int | None:
    """The descriptor of the socket for `raftkv.injected`, if the supervisor has passed one. Call it before `attach`."""
    descriptor = _fields(os.environ.get(ENVIRONMENT_VARIABLE, "")).get("faults")
    return None if descriptor is None else int(descriptor)


def attach(environment: MutableMapping[str, str] = os.environ) -> bool:
    """Tie this process to its supervisor, if it was started by one.

    Returns:
        Whether a supervisor started it. Does not return if the supervisor has ended already.
    """
    value = environment.pop(ENVIRONMENT_VARIABLE, "")  # removed, so that children of this process do not inherit it
    if not value:
        return False
    fields = _fields(value)
    if sys.platform == "linux":
        import ctypes

        ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if "fd" in fields:
        threading.Thread(target=_kill_at_eof, args=(int(fields["fd"]),), name="lifeline", daemon=True).start()
    # If the parent died before the signal was set, this process has another parent by now.
    if os.getppid() != int(fields["parent"]):
        os._exit(0)
    return True


def _fields(value: str) -> dict[str, str]:
    return dict(part.partition("=")[::2] for part in value.split(","))


def _kill_at_eof(descriptor: int) -> None:
    while os.read(descriptor, 1):
        pass
    os.kill(os.getpid(), signal.SIGKILL)
