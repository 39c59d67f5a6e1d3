"""The rule for stopping a command, as a table: kinds of script against kinds of stop, with and without a terminal.

raftkv forwards a signal to all processes of its command that are still in its session, and sends SIGTERM if it loses
its lock. Once the command has exited, the rest get SIGTERM, and SIGKILL after the grace period. Only then is the lock
released.

`shell.start` runs a script under a real `raftkv lock`, `cron` or `watch`. In it, `./step NAME` records each signal, and
runs until `shell.end(NAME)`. The default NAME is "step". `./step other ./step` starts the second step in a process
group of its own, which raftkv leaves out until "other" has exited. raftkv's output goes to a step "neighbour", which is
not part of the command. The other methods of `shell` are:

    pid(NAME)          waits until the step runs
    stop(HOW)          sends raftkv a signal, or with "loss" revokes the lease of its lock
    signals(NAME)      the signals that the step has received so far
    fate(NAME)         "runs", "cleaned up" if the step was allowed to end, or "killed" by raftkv
    keeps_waiting()    pauses briefly, and returns whether raftkv has still not exited
    locks()            which of the locks "outer" and "inner" (`$INNER`) are held
    read(FILE)         waits for a file and returns it; `peek` returns "" instead of waiting

The file "code" has raftkv's exit code.
"""

from __future__ import annotations

import contextlib
import itertools
import signal
from typing import NamedTuple

import pytest

from raftkv import Client
from tests.support.shells import Shell
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]


class Script(NamedTuple):
    """A script, and the expected `fate` of its default step. The test never lets a step end whose fate is "killed"."""

    text: str
    # The step ignores these signals or is left out, so its first one is the SIGTERM after the script's exit.
    ignores: str = ""
    fate: str = "cleaned up"


SCRIPTS = {
    "plain": Script("./step"),
    "exec": Script("exec ./step"),
    "timeout": Script("timeout 1h ./step"),
    "make": Script("printf 'all: a b\\na:;./step\\nb:;timeout 1h ./step other\\n' > Makefile; make -sj2"),
    "pipeline": Script("./step | ./step other"),
    "background": Script("./step & wait", ignores="SIGINT"),
    "nohup": Script("nohup ./step & wait", ignores="SIGINT SIGHUP"),
    "orphan": Script("(./step &); ./step other", ignores="SIGINT"),
    "bare-orphan": Script("(env -i timeout 1h ./step &); ./step other"),
    "other-guard": Script("RAFTKV_GUARD=other:1 ./step"),
    "owned": Script("./step other ./step", ignores="SIGINT SIGHUP"),
    "stuck": Script("./step & wait", ignores="SIGINT", fate="killed"),
    "setsid": Script("setsid ./step & wait", fate="runs"),
    "nested": Script("./raftkv lock $INNER --ttl 10m --grace 10m -- timeout 1h ./step"),
    "interactive": Script("printf './step\\nexit\\n' > typed; exec bash --norc -i < typed"),
}
STOPS = ("SIGTERM", "SIGINT", "SIGHUP", "loss")
RUNNERS = (("lock", "sh"), ("lock", "bash"), ("cron", "sh"), ("watch", "sh"))
IN_THE_GATE = {
    "lock-sh-timeout-SIGINT-terminal",
    "lock-sh-stuck-SIGINT-terminal",
    "lock-sh-bare-orphan-loss-service",
    "lock-sh-exec-SIGTERM-terminal",
    "lock-sh-nested-SIGTERM-service",
    "lock-sh-interactive-loss-terminal",
    "cron-sh-timeout-SIGTERM-service",
    "watch-sh-nohup-SIGHUP-terminal",
}


def cells():
    """Yield the table's cells. A watch has no lock to lose. Cells that are not `IN_THE_GATE` get the mark `full`."""
    for (runner, interpreter), kind, stop, place in itertools.product(RUNNERS, SCRIPTS, STOPS, ("service", "terminal")):
        if (runner, stop) != ("watch", "loss"):
            name = f"{runner}-{interpreter}-{kind}-{stop}-{place}"
            marks = [pytest.mark.full] * (name not in IN_THE_GATE) + [pytest.mark.system] * (kind == "make")
            yield pytest.param(runner, interpreter, kind, stop, place == "terminal", id=name, marks=marks)


def expected(runner: str, script: Script, stop: str, steps: list[str]) -> dict[str, object]:
    """Return raftkv's exit code, the locks that remain, and each step's first signal and fate.

    After a loss, `lock` exits with 125, while `cron` goes on, and its next run writes "next run" as the code.
    """
    if stop == "loss":
        code = "next run" if runner == "cron" else "125"
        sent = "SIGTERM"
    else:
        code = "0" if runner == "cron" else str(128 + signal.Signals[stop])
        sent = stop
    first = [] if script.fate == "runs" else ["SIGTERM" if sent in script.ignores else sent]
    outcomes = {"step": (first, script.fate), "other": ([sent], "cleaned up")}
    return {"code": code, "locks": [], "early": False} | {name: outcomes[name] for name in steps}


@pytest.mark.parametrize(("runner", "interpreter", "kind", "stop", "in_terminal"), list(cells()))
def test_stop(raftkv_cluster, raftkv_namespace, tmp_path, runner, interpreter, kind, stop, in_terminal):
    """Stop raftkv, and let the steps end one by one. Exiting or releasing a lock before their end counts as "early"."""
    script = SCRIPTS[kind]
    steps = ["step", *["other"] * ("step other" in script.text)]
    # A nested lock must outlast the outer grace period, unless the outer lock is lost.
    grace = "2s" if kind == "stuck" else "10ms" if kind == "nested" and stop != "loss" else "10m"
    with (
        Client(raftkv_cluster.endpoints, timeout=30) as client,
        contextlib.closing(Shell(tmp_path, client, raftkv_namespace + "deploy")) as shell,
    ):
        shell.start(script.text, in_terminal, grace=grace, runner=runner, interpreter=interpreter)
        for name in steps:
            shell.pid(name)
        needed = [name for name in shell.locks() if (name, stop) != ("outer", "loss")]
        shell.stop(stop)
        is_early = False
        if script.fate == "cleaned up":
            # The script may wait for `other` before `step` gets its SIGTERM.
            for name in reversed(steps):
                until(lambda name=name: shell.signals(name) or shell.peek("code"), f"a signal for {name}")
                is_early |= not shell.keeps_waiting() or shell.locks() != needed
                if shell.signals(name):
                    shell.end(name)

        seen = {"code": shell.read("code"), "locks": shell.locks(), "early": is_early}
        seen |= {name: (shell.signals(name)[:1], shell.fate(name)) for name in steps}
        wanted = expected(runner, script, stop, steps)
        if (runner, kind, stop, in_terminal) == ("watch", "interactive", "SIGINT", True):
            # The inner shell has taken the terminal, so the watch sees only a failed command.
            wanted["code"] = "1"
        assert seen == wanted, shell.peek("stderr")
        assert "Traceback" not in shell.peek("stderr")
        assert shell.fate("neighbour") == "runs"
        # The neighbour may get only the signals that the terminal sends to its whole foreground group.
        assert shell.signals("neighbour") in ([], [stop] * (in_terminal and stop != "SIGTERM"))
