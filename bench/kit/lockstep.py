"""Runs real processes one at a time on a virtual clock, so that their work does not depend on the machine's speed.

A slow node finds more messages at each wake-up, and its timers fire more often per operation. Here an event loop that
has nothing to do waits for its turn (see lockstep.c). Turns go round in a fixed order, among the loops that have input
or a due timer, and a turn lasts until all threads of the process sleep. The clock advances by a fixed step after each
turn with input, and jumps to the next timer when no loop has anything to do.
"""

from __future__ import annotations

import contextlib
import io
import mmap
import os
import select
import socket
import struct
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

SECOND = 10**9
OWN_SYSTEM_CALLS = "sendmmsg,recvmmsg,ppoll,getsockopt"


class Waiting(NamedTuple):
    """An event loop that waits for its turn."""

    pid: int
    epoll: int
    deadline_ns: int
    segments: int  # the TCP segments with data that the process's open sockets have sent, after `ask_for_counts`


class Lockstep(contextlib.ExitStack):
    """Start the processes with `environment`, and put them into `pids` in the order of their turns."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        library, clock, address = directory / "lockstep.so", directory / "clock", str(directory / "socket")
        source = Path(__file__).with_suffix(".c")
        subprocess.run(["cc", "-O2", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
        self.environment = {"LD_PRELOAD": str(library), "LOCKSTEP_CLOCK": str(clock), "LOCKSTEP_SOCKET": address}
        self.pids: list[int] = []
        self.step_ns = 0
        # The kernel compares the deadlines of locks with the real clock. Being years ahead, they never pass.
        clock.write_bytes(struct.pack("q", 10**9 * SECOND))
        with clock.open("r+b") as file:
            self._clock = memoryview(mmap.mmap(file.fileno(), 8)).cast("q")
        self._listener = self.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        self._listener.bind(address)
        self._listener.listen()
        self._pid_of: dict[socket.socket, int] = {}
        self._waiting: dict[socket.socket, Waiting] = {}
        self._last = 0  # the position in `pids` of the latest turn

    def run_until_readable(self, pipe: object) -> None:
        self._run(lambda: bool(select.select([pipe], [], [], 0)[0]))

    def run_to_multiple(self, seconds: float) -> None:
        """Run until the clock shows the next multiple of `seconds`."""
        self.run_for(seconds - self._clock[0] % round(seconds * SECOND) / SECOND)

    def run_for(self, seconds: float) -> None:
        end_ns = self._clock[0] + round(seconds * SECOND)
        self._run(lambda: self._clock[0] >= end_ns, end_ns)

    def ask_for_counts(self) -> dict[int, int]:
        """Let callgrind dump its counts, and return the segments of each process. This wakes each process once."""
        loops = {waiting.pid: loop for loop, waiting in self._waiting.items()}
        for loop in loops.values():
            self._release(loop, b"c")
        self._settle(*self.pids)
        return {pid: self._waiting[loop].segments for pid, loop in loops.items()}

    def _run(self, is_done: Callable[[], bool], end_ns: int = sys.maxsize) -> None:
        self._settle(*self.pids)
        while not is_done():
            if not self._take_turn():
                self._clock[0] = min(end_ns, *(waiting.deadline_ns for waiting in self._waiting.values()))

    def _take_turn(self) -> bool:
        readable = select.select([waiting.epoll for waiting in self._waiting.values()], [], [], 0)[0]
        due = {
            (self.pids.index(waiting.pid) - self._last - 1) % len(self.pids): loop
            for loop, waiting in self._waiting.items()
            if waiting.epoll in readable or waiting.deadline_ns <= self._clock[0]
        }
        if due:
            waiting = self._release(due[min(due)], b"g")
            self._last = self.pids.index(waiting.pid)
            self._settle(waiting.pid)
            if waiting.pid != self.pids[0]:
                self._settle(self.pids[0])  # the client's threads may read their sockets without an event loop
            self._clock[0] += self.step_ns * (waiting.epoll in readable)
        return bool(due)

    def _release(self, loop: socket.socket, answer: bytes) -> Waiting:
        waiting = self._waiting.pop(loop)
        os.close(waiting.epoll)
        loop.send(answer)
        return waiting

    def _settle(self, *pids: int) -> None:
        """Wait until all threads of these processes sleep. One look is not enough: they may wake each other."""
        pause_s = 0.0001
        while not (all(map(is_asleep, pids)) and all(map(is_asleep, pids))):
            pause_s = 0.0001 if self._receive(pause_s) else min(2 * pause_s, 0.005)
        while self._receive(0):
            pass

    def _receive(self, timeout_s: float) -> bool:
        readable = select.select([self._listener, *self._pid_of], [], [], timeout_s)[0]
        for loop in readable:
            if loop is self._listener:
                new = self.enter_context(loop.accept()[0])
                self._pid_of[new] = new.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED)
                continue
            report, descriptors, *_ = socket.recv_fds(loop, 16, 1)
            if report:
                self._waiting[loop] = Waiting(self._pid_of[loop], *descriptors, *struct.unpack("qq", report))
            else:
                del self._pid_of[loop]
        return bool(readable)


def thread_files(pid: int, name: str) -> list[bytes]:
    """The content of a file in /proc for each thread of a process."""
    contents = []
    for thread in os.listdir(f"/proc/{pid}/task"):  # noqa: PTH208 - pathlib would take most of the scheduler's time
        with contextlib.suppress(OSError), io.FileIO(f"/proc/{pid}/task/{thread}/{name}") as file:  # it may have ended
            contents.append(file.read(4096))
    return contents


def is_asleep(pid: int) -> bool:
    states = {stat.rpartition(b") ")[2][:1] for stat in thread_files(pid, "stat")}
    if states == {b"Z"}:
        raise ChildProcessError(pid)
    return states == {b"S"}
