"""SIGUSR1, SIGUSR2 and SIGQUIT go to the command of `raftkv lock`, `cron` or `watch`, and not to its subprocesses.

`shell.start(script, in_terminal)` runs a script under a real raftkv. In the script, `./step` records each signal, and
runs until `shell.end()`. `shell.stop(SIGNAL)` signals raftkv, and types Ctrl-\\ for SIGQUIT in a terminal. The file
"code" gets raftkv's exit code, or "next run" if `cron` or `watch` runs the script again. `test_steps.py` has the rest.
"""

from __future__ import annotations

import os
import signal

import pytest

from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

full = pytest.mark.full


@pytest.mark.parametrize(
    ("runner", "name", "in_terminal", "code"),
    [
        ("lock", "SIGUSR1", False, 128 + signal.SIGUSR1),
        pytest.param("lock", "SIGUSR2", True, 128 + signal.SIGUSR2, marks=full),
        pytest.param("lock", "SIGQUIT", False, 128 + signal.SIGQUIT, marks=full),
        pytest.param("watch", "SIGUSR1", False, 128 + signal.SIGUSR1, marks=full),
        pytest.param("watch", "SIGQUIT", False, 128 + signal.SIGQUIT, marks=full),
        pytest.param("cron", "SIGUSR2", False, "next run", marks=full),
        pytest.param("cron", "SIGQUIT", False, 0, marks=full),
        pytest.param("cron", "SIGQUIT", True, 0, marks=full),
    ],
)
def test_the_step_of_a_script_that_dies_of_the_signal_is_stopped_first(shell, runner, name, in_terminal, code):
    shell.start("./step", in_terminal, runner=runner)
    shell.pid()
    shell.stop(name)

    # The step gets only SIGTERM, and raftkv neither releases the lock nor starts a run during the step's cleanup.
    assert shell.read("step.signals") == "SIGTERM"
    assert shell.keeps_waiting()
    assert shell.locks() == ([] if runner == "watch" else ["outer"])
    shell.end()
    assert shell.read("code") == str(code)
    assert shell.fate() == "cleaned up"
    if runner == "lock":
        assert shell.locks() == []


@full
@pytest.mark.parametrize("in_terminal", [False, True])
@pytest.mark.parametrize(("runner", "code"), [("lock", "0"), ("cron", "next run"), ("watch", "next run")])
def test_a_command_that_handles_the_signals_carries_on(shell, runner, code, in_terminal):
    """Each signal that is sent to raftkv arrives once. The command's daemon gets none, and may outlive the command."""
    traps = "; ".join(f"trap 'echo {name} >> handled' {name}" for name in ("USR1", "USR2", "QUIT"))
    script = f"{traps}; ./step daemon & until test -e finish; do sleep 0.02; done; true"
    shell.start(script, in_terminal, runner=runner)
    shell.pid("daemon")
    for name in ("USR1", "USR2", "QUIT"):
        os.kill(shell.runner().pid, signal.Signals[f"SIG{name}"])
        until(lambda name=name: name in shell.peek("handled"), name)
    assert shell.keeps_waiting()

    (shell.folder / "finish").touch()
    if runner == "watch":
        shell.client.put(shell.name, "")
    assert shell.read("code") == code
    assert shell.read("handled").split() == ["USR1", "USR2", "QUIT"]
    assert shell.signals("daemon") == []
    assert shell.fate("daemon") == "runs"


@full
def test_a_command_that_fails_after_the_signal_leaves_no_step_behind(shell):
    """Go programs catch SIGQUIT and exit with 2, as this script does."""
    shell.start("trap 'exit 2' QUIT; ./step & wait", in_terminal=False, grace="10ms")
    shell.pid()
    shell.stop("SIGQUIT")
    assert shell.read("code") == "2"
    assert shell.fate() == "killed"


@full
def test_sigquit_from_kill_reaches_a_command_in_a_terminal(shell):
    """This is how `docker stop` ends a container that has a terminal and the STOPSIGNAL of nginx."""
    shell.start("exec ./step", in_terminal=True)
    shell.pid()
    os.kill(shell.runner().pid, signal.SIGQUIT)
    assert shell.read("step.signals") == "SIGQUIT"
    assert shell.keeps_waiting()
    shell.end()
    assert shell.read("code") == str(128 + signal.SIGQUIT)
    assert shell.locks() == []


@full
def test_a_nested_lock_passes_the_signal_on(shell):
    shell.start("exec ./raftkv lock $INNER --ttl 10m --grace 10m -- sh -c './step; exit'", in_terminal=False)
    shell.pid()
    shell.stop("SIGUSR1")
    assert shell.read("step.signals") == "SIGTERM"
    assert shell.locks() == ["outer", "inner"]
    shell.end()
    assert shell.read("code") == str(128 + signal.SIGUSR1)
    assert shell.locks() == []


@full
@pytest.mark.parametrize(("runner", "code"), [("lock", 128 + signal.SIGQUIT), ("cron", 0)])
def test_only_sigquit_ends_the_wait_for_a_turn(shell, runner, code):
    """The first raftkv holds the lock or leads. The second one waits behind it, with a TTL that outlasts the test."""
    schedule = "'@every 1s'" if runner == "cron" else ""
    second = f"./raftkv {runner} {shell.name} {schedule} --ttl 10m -- touch ran"
    with_pid = """sh -c 'echo $$ > second.pid; exec "$@"' sh"""
    shell.start(f"{with_pid} {second}; echo $? > second.code; ./step", in_terminal=False, runner=runner)
    folder = shell.read("key").rpartition("/")[0] + "/"
    until(lambda: shell.client.range(folder, prefix=True).count == 2, "the second contender")

    os.kill(shell.pid("second"), signal.SIGUSR1)
    os.kill(shell.pid("second"), signal.SIGUSR2)
    assert shell.keeps_waiting()
    assert not shell.peek("second.code")

    os.kill(shell.pid("second"), signal.SIGQUIT)
    assert shell.read("second.code") == str(code)
    assert shell.client.range(folder, prefix=True).count == 1
    assert not (shell.folder / "ran").exists()
