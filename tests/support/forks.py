"""The pytest plugin that starts `python -m raftkv` as a fork of a process that has imported its modules.

The imports are most of the cost of a node or a command in a test. During a test with the mark `integration`, a
`subprocess.Popen` asks `fork_server.py` for the process instead, whoever calls it. The fork is a child of the test
process, with the given arguments, environment, directory, descriptors and session. Any start that a fork would not
match is a real one, as is every start with the marks `real_starts` or `full`, with `--real-starts`, and off Linux.

A test needs `real_starts` if it depends on what still differs:

- A fork is ready sooner, and has imported its modules before its first line runs.
- /proc shows the server's command line and environment, and less resident memory.
- The parent of a fork is the main thread, and not the thread that has started it.
"""

from __future__ import annotations

import collections
import contextlib
import ctypes
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Generator, Mapping
from pathlib import Path
from typing import Any

import pytest

from tests.support import fork_server

NODE_SERVERS = 3
"""Forks of one server share its hash seed, which would hide a replica's dependence on the order of a set. So the nodes
come from several servers in turn."""

# These commands start a supervisor, whose environment an upgrade reads from /proc, so they are never forked.
_SUPERVISORS = {"cluster", "demo", "chaos", "dashboard", "sim"}
_OPTIONS = {"stdin", "stdout", "stderr", "env", "cwd", "pass_fds", "start_new_session"}
_OPTIONS_OF_PIPES = {"text", "universal_newlines", "encoding", "errors", "bufsize"}
_READ_AFTER_IMPORTS = re.compile(
    r"RAFTKV_(?!LEVELDB$).*|ETCD(CTL)?_.*|XDG_.*|PATH|PYTEST_CURRENT_TEST|PYTHONUNBUFFERED"
)
_INHERITED = re.compile(r"^(?:Umask|Uid|Gid|Groups|SigBlk|SigIgn|Cpus_allowed):.*", re.MULTILINE)
_PR_SET_CHILD_SUBREAPER = 36
_TRUE = shutil.which("true") or "/bin/true"
_RealPopen = subprocess.Popen


class ServerDied(Exception):
    """The fork server has failed. This is no OSError, because the code under test might handle that."""


def _heritage(environment: Mapping[str, str]) -> object:
    """Return the properties that a fork inherits from its server, whereas a real start takes them from the caller."""
    return (
        {name: value for name, value in environment.items() if not _READ_AFTER_IMPORTS.fullmatch(name)},
        _INHERITED.findall(Path("/proc/thread-self/status").read_text()),
        Path("/proc/self/limits").read_text(),
        (os.getpid(), os.getpgrp(), os.getpriority(os.PRIO_PROCESS, 0)),
    )


class Server:
    """The handle of one `fork_server.py`."""

    _adopting = threading.Lock()

    def __init__(self, kind: str, directory: Path) -> None:
        self._errors = tempfile.TemporaryFile()  # noqa: SIM115
        self._socket, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            # With `-c`, Python imports from the current directory as with `-m`, even after a fork has changed it.
            program = f"import runpy; runpy.run_path({fork_server.__file__!r}, run_name='__main__')"
            words = [sys.executable, "-c", program, kind]
            self.process = _RealPopen(words, stdin=theirs, stdout=self._errors, stderr=self._errors, cwd=directory)

    def wait_ready(self) -> None:
        if not self._socket.recv(16):
            raise self._failure()

    def fork(self, request: bytes, descriptors: list[int]) -> int:
        """Return the pid of a new child of this process."""
        prctl, (answers, theirs) = ctypes.CDLL(None).prctl, socket.socketpair()
        with self._adopting, answers, contextlib.suppress(ConnectionError):
            # This process is a subreaper only for this moment. Otherwise the orphans of every test would stay as its
            # zombies.
            prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
            try:
                with theirs:
                    socket.send_fds(self._socket, [request], [*descriptors, theirs.fileno()])
                if pid := answers.recv(16):
                    return int(pid)
            finally:
                prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
        raise self._failure()

    def _failure(self) -> ServerDied:
        said = os.pread(self._errors.fileno(), 100_000, 0).decode(errors="replace")
        return ServerDied(f"the fork server has failed (--real-starts needs none):\n{said}")

    def close(self) -> None:
        with self._errors, self._socket, self.process:
            self.process.kill()


class Servers:
    """A set of fork servers that were started with the present environment and limits of this process."""

    def __init__(self, directory: Path) -> None:
        self._directory, self._heritage = directory, _heritage(os.environ)
        self._for_nodes = collections.deque(Server("node", directory) for _ in range(NODE_SERVERS))
        self._for_clients = Server("client", directory)
        self.all = [*self._for_nodes, self._for_clients]
        try:
            for server in self.all:
                server.wait_ready()
        except BaseException:
            self.close()
            raise

    def are_usable(self) -> bool:
        """Return whether all servers still run, and this process has not changed what a fork would inherit."""
        return self._heritage == _heritage(os.environ) and all(each.process.poll() is None for each in self.all)

    def choose(self, words: list[str], environment: Mapping[str, str], cwd: Path) -> Server | None:
        """Return the server whose fork would be like a real start, if there is one."""
        if words[:3] != [sys.executable, "-m", "raftkv"] or _heritage(environment) != self._heritage:
            return None
        if cwd != self._directory and ((cwd / "raftkv").exists() or any(cwd.glob("*.py"))):
            # `python -m` would import from that directory.
            return None
        if words[3:4] == ["node"]:
            self._for_nodes.rotate()
            return self._for_nodes[0]
        return self._for_clients if _SUPERVISORS.isdisjoint(words) else None

    def close(self) -> None:
        for server in self.all:
            server.close()


class Popen(_RealPopen):
    """Stands in for `subprocess.Popen`."""

    servers: Servers | None = None
    is_fork = False

    def __init__(self, args: Any, *positional: Any, **options: Any) -> None:
        given = {name for name, value in options.items() if value is not None and (name, value) != ("shell", False)}
        is_plain = isinstance(args, list | tuple) and not positional and given <= _OPTIONS | _OPTIONS_OF_PIPES
        if not (self.servers and is_plain and self._fork(self.servers, args, options)):
            super().__init__(args, *positional, **options)

    def _fork(self, servers: Servers, args: Any, options: dict[str, Any]) -> bool:
        """Start the command as a fork if that is equivalent to a real start, and return whether it was started."""
        variables = os.environ if options.get("env") is None else options["env"]
        environment = {os.fsdecode(name): os.fsdecode(value) for name, value in variables.items()}
        words, cwd = list(map(os.fsdecode, args)), Path(os.fsdecode(options.get("cwd") or ".")).absolute()
        passed = list(options.get("pass_fds", ()))
        request = {"words": words, "environment": environment, "cwd": str(cwd), "numbers": [0, 1, 2, *passed]}
        message = json.dumps(request | {"new_session": options.get("start_new_session")}).encode()
        if len(message) > fork_server.REQUEST_BYTES_MAX or len(passed) + 4 > fork_server.DESCRIPTORS_MAX:
            return False
        if (server := servers.choose(words, environment, cwd)) is None:
            return False
        # A start of `true` checks the options and makes the file objects. The fork then takes that process's place.
        super().__init__(args, executable=_TRUE, **options)
        self.wait()
        with contextlib.ExitStack() as ours:
            streams: list[int] = []
            for number, name in enumerate(("stdin", "stdout", "stderr")):
                wanted = options.get(name)
                is_merged = wanted == subprocess.STDOUT
                streams.append(streams[1] if is_merged else _child_end(number, wanted, getattr(self, name), ours))
            self.pid = server.fork(message, streams + passed)
        self.returncode, self.is_fork = None, True
        return True


def _child_end(number: int, wanted: Any, pipe: Any, ours: contextlib.ExitStack) -> int:
    """Return the descriptor for a child's standard stream. `ours` closes it, if it is new."""
    if wanted == subprocess.PIPE:
        read_end, write_end = os.pipe()
        descriptor, parent_end = (write_end, read_end) if number else (read_end, write_end)
        os.dup2(parent_end, pipe.fileno(), inheritable=False)
        os.close(parent_end)
    elif wanted == subprocess.DEVNULL:
        descriptor = os.open(os.devnull, os.O_RDWR)
    else:
        return number if wanted is None else wanted if isinstance(wanted, int) else wanted.fileno()
    ours.callback(os.close, descriptor)
    return descriptor


class Forks:
    """The plugin, which replaces `subprocess.Popen` for the duration of each test that may use forks."""

    def __init__(self) -> None:
        self._directory = Path.cwd()
        # The key is PYTHONPATH, which chooses the timings of the nodes. See `patience.py`.
        self._servers: dict[str | None, Servers] = {}
        self._patch = pytest.MonkeyPatch()

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        """Start the servers before the fixtures, so that no test waits for them or takes them for its children."""
        marks = {mark.name for mark in item.iter_markers()}
        if "integration" not in marks or marks & {"real_starts", "full"}:
            return
        path = os.environ.get("PYTHONPATH")
        if path in self._servers and not self._servers[path].are_usable():
            self._servers.pop(path).close()
        if path not in self._servers:
            self._servers[path] = Servers(self._directory)
        self._patch.setattr(Popen, "servers", self._servers[path])
        self._patch.setattr(subprocess, "Popen", Popen)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self) -> Generator[None, object, object]:
        try:
            return (yield)
        finally:
            self._patch.undo()

    def pytest_unconfigure(self) -> None:
        for servers in self._servers.values():
            servers.close()
