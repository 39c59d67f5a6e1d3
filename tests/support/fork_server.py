"""Imports raftkv's modules once, and forks a `python -m raftkv` for each request. Its argument is `node` or `client`.

`forks.py` starts it, with a socket as its stdin. It ends when that socket closes. It opens nothing and has no thread,
so a fork has nothing but modules in common with it.
"""

from __future__ import annotations

import fcntl
import gc
import io
import json
import os
import runpy
import socket
import sys
from importlib import import_module

REQUEST_BYTES_MAX = 100_000
DESCRIPTORS_MAX = 16


def import_modules(kind: str) -> None:
    """Import what every process of this kind does. The module of a client's command is left to the fork."""
    import_module("raftkv.cli")
    if kind == "node":
        import_module("raftkv.cli.node.command")._import_structlog_without_rich()
        import_module("raftkv.server.node")
    else:
        import_module("raftkv.cli.common.calls")
        import_module("raftkv.client.public")


def serve() -> tuple[dict, list[int]]:
    """Fork for each request.

    In the fork, return the request and its descriptors once the test process is the parent.
    """
    requests = socket.socket(fileno=os.dup(0))
    with requests:
        requests.send(b"ready")
        while True:
            request, descriptors, _, _ = socket.recv_fds(requests, REQUEST_BYTES_MAX, DESCRIPTORS_MAX)
            if not request:
                os._exit(0)
            adopted, tell_adopted = os.pipe()
            if (middle := os.fork()) == 0:
                if os.fork():
                    # The kernel gives the orphan to the test process, which is a subreaper at this moment.
                    os._exit(0)
                os.close(tell_adopted)
                os.read(adopted, 1)
                os.close(adopted)
                return json.loads(request), descriptors
            os.waitpid(middle, 0)
            for descriptor in (adopted, tell_adopted, *descriptors):
                os.close(descriptor)


def become(request: dict, descriptors: list[int]) -> None:
    """Set up the fork as `Popen` and the start of Python would have, and write its pid to the last descriptor."""
    if request["new_session"]:
        os.setsid()
    os.chdir(request["cwd"])
    os.environ.clear()
    os.environ.update(request["environment"])
    sys.orig_argv, sys.argv[1:] = request["words"], request["words"][3:]

    *given, answer = (fcntl.fcntl(each, fcntl.F_DUPFD, max(request["numbers"]) + 1) for each in descriptors)
    for descriptor in descriptors:
        os.close(descriptor)
    for descriptor, number in zip(given, request["numbers"], strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        reopen(number, name)
    os.write(answer, b"%d" % os.getpid())
    os.close(answer)


def reopen(number: int, name: str) -> None:
    """Open a standard stream again, because Python chooses its buffering by what the stream is connected to."""
    old, is_unbuffered = getattr(sys, name), bool(os.environ.get("PYTHONUNBUFFERED"))
    file = open(number, "wb" if number else "rb", 0 if number and is_unbuffered else -1, closefd=False)  # noqa: SIM115
    getattr(file, "raw", file).name = f"<{name}>"
    by_line = not is_unbuffered and (number == 2 or file.isatty())
    stream = io.TextIOWrapper(file, old.encoding, old.errors, "\n", by_line, is_unbuffered)
    stream.mode = old.mode
    setattr(sys, name, stream)
    setattr(sys, f"__{name}__", stream)


def main() -> None:
    gc.set_threshold(100_000)
    import_modules(sys.argv[1])
    assert len(os.listdir("/proc/self/task")) == 1, "an import has started a thread"  # noqa: PTH208
    # Otherwise a garbage collection in a fork would copy all the pages that the fork shares with this process.
    gc.freeze()
    become(*serve())
    runpy.run_module("raftkv", run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
