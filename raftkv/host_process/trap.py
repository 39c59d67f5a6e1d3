"""Catches one SIGTERM without the help of Python.

A Python handler runs only in the main thread, between two bytecodes, so never while that thread waits in C code.
The trap is a `sigaction` with SA_RESETHAND instead. When the signal arrives, the kernel restores the default action, so
a second signal ends the process, and any thread can see that the first has come. The handler itself is libc's `alarm`,
which gets the signal's number as its argument: if C code keeps the GIL, SIGALRM ends the process after 15 s.
"""

from __future__ import annotations

import ctypes
import signal
import sys
from typing import Final

_IS_LINUX: Final = sys.platform.startswith("linux")
_RESTART_AND_RESET: Final = 0x10000000 | 0x80000000 if _IS_LINUX else 0x2 | 0x4  # SA_RESTART | SA_RESETHAND


class _Action(ctypes.Structure):
    """`struct sigaction` of Linux or macOS."""

    _fields_ = (
        ("handler", ctypes.c_size_t),
        ("mask", ctypes.c_ulong * (128 // ctypes.sizeof(ctypes.c_ulong)) if _IS_LINUX else ctypes.c_uint * 1),
        ("flags", ctypes.c_uint),
        ("restorer", ctypes.c_size_t),
    )


class Trap:
    """Not thread-safe. It never replaces an action that somebody else has set."""

    def __init__(self) -> None:
        libc = ctypes.PyDLL(None)  # keeps the GIL, so a call never has to wait for it
        self._sigaction = libc.sigaction
        self._mark = 1 << (signal.SIGALRM - 1)  # the mask outlives the reset, and so tells it from anybody else's
        self._fatal, self._harmless = (ctypes.cast(each, ctypes.c_void_p).value for each in (libc.alarm, libc.getpid))
        self._armed_with = 0  # the handler, as of the last `update`

    @property
    def owns_alarm(self) -> bool:
        """Whether SIGALRM would end the process, because the application does not use it."""
        return not self._swap(signal.SIGALRM, None).handler

    def update(self, *, armed: bool) -> bool:
        """Arm or disarm the trap. Return whether it has caught the signal since the last call; it is then disarmed."""
        found = self._swap(signal.SIGTERM, None)
        has_sprung = self._has_sprung(found)
        wanted = _Action()
        if armed and not has_sprung:
            wanted.handler = self._fatal if self.owns_alarm else self._harmless
            wanted.mask[0], wanted.flags = self._mark, _RESTART_AND_RESET
        if self._is_free(found) and (has_sprung or wanted.handler != found.handler):
            found = self._swap(signal.SIGTERM, wanted)  # a signal or the application may have come in between
            has_sprung = self._has_sprung(found)
            if has_sprung or not self._is_free(found):
                self._swap(signal.SIGTERM, _Action() if has_sprung else found)
        self._armed_with = wanted.handler if self._is_free(found) and not has_sprung else 0
        return has_sprung

    def _is_free(self, action: _Action) -> bool:
        return action.handler in (0, self._fatal, self._harmless)

    def _has_sprung(self, action: _Action) -> bool:
        if action.handler:
            return False
        if action.flags or action.mask[0] or not self._armed_with:
            return bool(action.mask[0] == self._mark)
        # gVisor forgets the whole action. When Python restores the default, it sets a flag.
        return self._armed_with == self._harmless or signal.getitimer(signal.ITIMER_REAL)[0] > 0

    def _swap(self, number: int, action: _Action | None) -> _Action:
        previous = _Action()
        self._sigaction(number, None if action is None else ctypes.byref(action), ctypes.byref(previous))
        return previous
