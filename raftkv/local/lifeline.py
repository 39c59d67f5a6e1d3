"""The *lifeline* kills a node when its parent process dies.

The parent is the *supervisor*, the process that starts and stops the nodes of a local cluster.

On Linux, the kernel sends the node SIGKILL when its parent dies (PR_SET_PDEATHSIG). This works even if the node is
paused. On other systems, the supervisor holds the write end of a pipe, and the node kills itself when it reads EOF.

The supervisor sets `RAFTKV_LIFELINE=parent=PID[,fd=N][,faults=M]` in the node's environment. N and M are file
descriptors: N is the read end of the pipe, and M is a socket for fault injection commands.

`python -m raftkv` calls `attach` at the very start, so this module must load fast and imports only the standard
library.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import MutableMapping

ENVIRONMENT_VARIABLE = "RAFTKV_LIFELINE"
# This is the number of the `prctl` option in Linux's <sys/prctl.h>.
_PR_SET_PDEATHSIG = 1


def variable_value(parent_pid: int, pipe_fd: int | None = None, fault_socket_fd: int | None = None) -> str:
    """Build the value of RAFTKV_LIFELINE."""
    fields = {"parent": parent_pid, "fd": pipe_fd, "faults": fault_socket_fd}
    return ",".join(f"{name}={value}" for name, value in fields.items() if value is not None)


def fault_channel() -> int | None:
    """Return the descriptor of the fault injection socket, or None.

    Call this before `attach`, which removes RAFTKV_LIFELINE from the environment.
    """
    descriptor = _parse_fields(os.environ.get(ENVIRONMENT_VARIABLE, "")).get("faults")
    return None if descriptor is None else int(descriptor)


def attach(environment: MutableMapping[str, str] = os.environ) -> bool:
    """Arrange for this process to die with its supervisor. Return False if the process has no supervisor.

    If the supervisor has already died, exit immediately.
    """
    # The variable is removed so that child processes do not inherit it.
    value = environment.pop(ENVIRONMENT_VARIABLE, "")
    if not value:
        return False
    fields = _parse_fields(value)
    if sys.platform == "linux":
        import ctypes

        ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if "fd" in fields:
        threading.Thread(target=_kill_at_eof, args=(int(fields["fd"]),), name="lifeline", daemon=True).start()
    # The kernel sends no signal if the parent died before the prctl call.
    if os.getppid() != int(fields["parent"]):
        os._exit(0)
    return True


def _parse_fields(value: str) -> dict[str, str]:
    """Parse "a=1,b=2" into {"a": "1", "b": "2"}."""
    return dict(part.partition("=")[::2] for part in value.split(","))


def _kill_at_eof(descriptor: int) -> None:
    while os.read(descriptor, 1):
        pass
    os.kill(os.getpid(), signal.SIGKILL)
