"""A forwarded signal leaves out a process group that a program has made for its child, as long as that program runs.

That program, the group's *owner*, may want to stop its children in order, as supervisord does. The group gets SIGTERM
when the owner has exited, or at once if the lock is lost.

`shell.start(script)` runs a script under a real `raftkv lock`, or another `runner`, with a grace period of 10 min. In
it, `./step NAME` records each signal, and runs until `shell.end(NAME)`. The default NAME is "step". `./step NAME
COMMAND` also starts COMMAND in a new process group, and never stops it. The other methods of `shell` are:

    pid(NAME)          waits until the step runs
    stop(HOW)          sends raftkv a signal, or with "loss" revokes the lease of its lock
    signals(NAME)      the signals that the step has received so far
    fate(NAME)         "runs", "cleaned up" if the step was allowed to end, or "killed" by raftkv
    keeps_waiting()    pauses briefly, and returns whether raftkv has still not exited
    locks()            which of the locks "outer" and "inner" (`$INNER`) are held
    read(FILE)         waits for a file and returns it; `peek` returns "" instead of waiting

The file "code" has raftkv's exit code, "runner" its pid, and "NAME.signals" and "NAME.senders" a step's signals and the
pids that sent them.
"""

from __future__ import annotations

import os
import signal
import sys

import pytest

from tests.support.commands import wait_gone
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

# The step "owner" owns the group of the step "step".
OWNER = "./step owner ./step"
INNER_LOCK = "./raftkv lock $INNER --ttl 10m --grace 10m --"
full = pytest.mark.full


def stop_and_see_the_group_left_out(shell, stop="SIGTERM"):
    """Signal raftkv, and assert that the owner gets the signal while its child gets none."""
    shell.pid()
    shell.pid("owner")
    shell.stop(stop)
    shell.read("owner.signals")
    assert shell.keeps_waiting()
    assert shell.signals() == []


def end_the_owner_and_then_its_child(shell):
    """Let the owner exit. Assert that its child gets one SIGTERM, and that the lock is held until the child ends."""
    shell.end("owner")
    assert shell.read("step.signals") == "SIGTERM"
    assert shell.keeps_waiting()
    assert "outer" in shell.locks()
    shell.end()
    shell.read("code")
    assert shell.signals() == ["SIGTERM"]
    assert shell.fate() == "cleaned up"
    assert shell.locks() == []


@pytest.mark.parametrize(
    ("runner", "script", "stop", "in_terminal"),
    [
        ("lock", OWNER, "SIGTERM", False),
        ("lock", f"exec {OWNER}", "SIGINT", True),
        pytest.param("lock", f"exec {OWNER}", "SIGHUP", True, marks=full),
        pytest.param("lock", f"exec {OWNER}", "SIGINT", False, marks=full),
        pytest.param("lock", f"timeout 1h {OWNER}", "SIGTERM", True, marks=full),
        pytest.param("lock", f"{INNER_LOCK} {OWNER}", "SIGTERM", False, marks=full),
        pytest.param("lock", "./step owner sh -c './step; exit'", "SIGTERM", False, marks=full),
        pytest.param("lock", "./step owner sh -c '(./step &); sleep 600'", "SIGTERM", False, marks=full),
        pytest.param("cron", OWNER, "SIGTERM", False, marks=full),
        pytest.param("watch", OWNER, "SIGTERM", False, marks=full),
    ],
)
def test_an_owned_group_gets_sigterm_only_after_its_owners_exit(shell, runner, script, stop, in_terminal):
    shell.start(script, in_terminal, runner=runner)
    stop_and_see_the_group_left_out(shell, stop)
    if runner == "watch":
        shell.end("owner")
        assert shell.read("step.signals") == "SIGTERM"
    else:
        end_the_owner_and_then_its_child(shell)


def test_an_owned_group_gets_sigterm_while_the_script_goes_on(shell):
    """The script survives the signal, and starts a cleanup after the owner's exit.

    Only the owner's child is signalled.
    """
    shell.start(f"trap : TERM; {OWNER}; ./step cleanup", in_terminal=False)
    stop_and_see_the_group_left_out(shell)
    shell.end("owner")
    assert shell.read("step.signals") == "SIGTERM"
    assert shell.keeps_waiting()
    assert shell.fate("cleanup") == "runs"
    assert shell.signals("cleanup") == []


@full
@pytest.mark.parametrize("script", [f"trap 'exit 0' HUP; {OWNER}", f"trap 'exit 0' HUP; {OWNER} & wait"])
def test_an_owned_group_gets_sigterm_although_the_command_exits_with_0(shell, script):
    """After SIGHUP and exit code 0, raftkv spares daemons. It still stops the group of an owner that has exited."""
    shell.start(f"nohup ./step daemon & {script}", in_terminal=False)
    shell.pid("daemon")
    stop_and_see_the_group_left_out(shell, "SIGHUP")
    shell.end("owner")
    assert shell.read("code") == "0"
    assert shell.read("step.signals") == "SIGTERM"
    assert shell.fate("daemon") == "runs"
    assert shell.signals("daemon") == []


@full
def test_an_owned_group_stays_with_a_daemon_that_may_outlive_the_command(shell):
    """The owner itself is a daemon under nohup. raftkv exits, and leaves both the owner and its child running."""
    shell.start(f"trap 'exit 0' HUP; nohup {OWNER} & wait", in_terminal=False, grace="10ms")
    shell.pid()
    shell.stop("SIGHUP")
    assert shell.read("code") == "0"
    assert shell.fate("owner") == "runs"
    assert shell.fate() == "runs"
    assert shell.signals() == []


@full
def test_an_owned_group_has_its_own_grace_period_after_its_owner_was_killed(shell):
    """Neither step ever ends. The owner is killed after 3 s, and its child gets SIGTERM before it is killed too."""
    shell.start(OWNER, in_terminal=False, grace="3s")
    shell.pid()
    shell.stop("SIGTERM")
    wait_gone([shell.pid("owner")])
    assert shell.read("step.signals") == "SIGTERM"
    assert shell.read("code") == "143"
    assert shell.fate("owner") == "killed"
    assert shell.fate() == "killed"


@pytest.mark.parametrize(
    ("script", "is_signalled_first"),
    [
        (f"exec {OWNER}", True),
        pytest.param(f"exec {OWNER}", False, marks=full),
        pytest.param(OWNER, True, marks=full),
        pytest.param(f"exec {INNER_LOCK} {OWNER}", False, marks=full),
        pytest.param(f"{INNER_LOCK} {OWNER}", True, marks=full),
    ],
)
def test_an_owned_group_gets_sigterm_at_once_after_a_loss(shell, script, is_signalled_first):
    shell.start(script, in_terminal=False)
    shell.pid()
    if is_signalled_first:
        stop_and_see_the_group_left_out(shell)
    shell.stop("loss")
    assert shell.read("step.signals") == "SIGTERM"
    assert shell.fate("owner") == "runs"


@full
def test_an_owned_group_gets_sigterm_at_once_after_max_runtime(shell):
    shell.start(OWNER, False, "--max-runtime=5s", runner="cron")
    assert shell.read("step.signals") == "SIGTERM"
    assert shell.fate("owner") == "runs"


@full
def test_an_owned_group_gets_sighup_when_the_terminal_of_a_session_leader_closes(shell):
    """A closing terminal signals only the session's leader, here raftkv, which must pass SIGHUP to every process."""
    shell.open("sh", "-c", "exec " + shell.command(f"exec {OWNER}"), in_terminal=True)
    shell.pid()
    shell.terminal.close()
    assert shell.read("owner.signals") == "SIGHUP"
    assert shell.read("step.signals") == "SIGHUP"


@full
@pytest.mark.parametrize("prefix", ["", "flock step.py"])
def test_an_owned_script_gets_the_signal_together_with_its_step_under_timeout(shell, prefix):
    """A step under `timeout` has a group without an owner, and is signalled at once. So its script must be too.

    The script then runs its trap, instead of going on to the step "next".
    """
    script = f'trap "echo yes > trapped; exit" TERM; {prefix} timeout 1h ./step; timeout 1h ./step next'
    shell.start(f"./step owner sh -c '{script}'", in_terminal=False)
    shell.pid()
    shell.stop("SIGTERM")
    shell.read("step.signals")
    assert shell.keeps_waiting()
    shell.end()
    assert shell.read("trapped") == "yes"
    assert shell.peek("next.pid") == ""
    assert shell.fate("owner") == "runs"


@full
@pytest.mark.parametrize("wrapper", ["", "trap : TERM;"])
def test_a_later_step_of_an_owned_script_gets_sigterm_together_with_the_script(shell, wrapper):
    """The script is left out, and goes on to the step "next". That step gets SIGTERM only after the owner's exit."""
    script = "trap : TERM; ./step; timeout 1h ./step next; exit"
    shell.start(f"{wrapper} ./step owner sh -c '{script}'; ./step cleanup", in_terminal=False)
    stop_and_see_the_group_left_out(shell)
    shell.end()
    shell.pid("next")
    assert shell.keeps_waiting()
    assert shell.signals("next") == []
    shell.end("owner")
    assert shell.read("next.signals").split()[0] == "SIGTERM"


@full
@pytest.mark.parametrize(("prefix", "stop"), [("", "SIGTERM"), (INNER_LOCK, "loss")])
def test_a_script_that_was_left_out_gets_a_later_signal_together_with_its_new_step(shell, prefix, stop):
    """The script is left out, and starts "next" under `timeout`. A second stop reaches both, so "last" never starts."""
    script = 'trap "echo yes > trapped; exit" TERM; ./step; timeout 1h ./step next; ./step last'
    shell.start(f"exec {prefix} ./step owner sh -c '{script}'", in_terminal=False)
    stop_and_see_the_group_left_out(shell)
    shell.end()
    shell.pid("next")
    shell.stop(stop)
    shell.read("next.signals")
    assert shell.keeps_waiting()
    shell.end("next")
    assert shell.read("trapped") == "yes"
    assert shell.peek("last.pid") == ""
    assert shell.fate("owner") == "runs"


@full
def test_a_loss_reaches_a_third_lock_below_an_owned_script(shell):
    """The loss of the outermost lock passes through two nested locks to the step, while the owner still runs."""
    script = "./raftkv lock $INNER-3 -- ./step; exit"
    shell.start(f"exec {INNER_LOCK} ./step owner sh -c '{script}'", in_terminal=False)
    shell.pid()
    shell.stop("loss")
    assert shell.read("step.signals").split()[0] == "SIGTERM"
    assert shell.fate("owner") == "runs"


@full
@pytest.mark.parametrize(
    "prefix",
    [INNER_LOCK, f"{INNER_LOCK} ./raftkv lock $INNER-3 --", "./raftkv cron $INNER '@every 1s' --grace 10m --"],
    ids=["lock", "two-locks", "cron"],
)
def test_after_a_loss_one_nested_raftkv_signals_both_the_owner_and_its_group(shell, prefix):
    """The owner and its child get SIGTERM from the same process, and the child gets it only once.

    If the outer raftkv signalled the group, supervisord would restart the program before it got its own SIGTERM.
    """
    shell.start(f"exec {prefix} {OWNER}", in_terminal=False)
    shell.pid()
    shell.pid("owner")
    shell.stop("loss")
    assert shell.read("step.senders") == shell.read("owner.senders")
    assert shell.keeps_waiting()
    assert shell.signals() == ["SIGTERM"]


@full
def test_a_loss_reaches_the_new_step_of_a_script_that_a_nested_lock_has_left_out(shell):
    """The inner lock leaves the script out, which goes on to "next". The loss of the outer lock reaches that step."""
    script = "trap exit TERM; ./step; timeout 1h ./step next; exit"
    shell.start(f"{INNER_LOCK} ./step owner sh -c '{script}'; exit", in_terminal=False)
    stop_and_see_the_group_left_out(shell)
    shell.end()
    shell.pid("next")
    shell.stop("loss")
    assert shell.read("next.signals").split()[0] == "SIGTERM"
    assert shell.fate("owner") == "runs"


@full
def test_the_exit_of_an_interrupted_command_spares_the_new_step_of_a_script_that_is_left_out(shell):
    """When the command exits, its remaining processes get SIGTERM, but the owned script and its step "next" do not.

    They get it after the owner's exit, so "last" never starts. As a background process, the owner ignores SIGINT.
    """
    script = "./step; timeout 1h ./step next; ./step last"
    shell.start(f"trap : INT; ./step owner sh -c '{script}' & ./step main; exit 1", in_terminal=False)
    shell.pid()
    shell.pid("main")
    shell.stop("SIGINT")
    shell.read("main.signals")
    shell.end()
    shell.pid("next")
    shell.end("main")
    shell.read("owner.signals")
    assert shell.keeps_waiting()
    assert shell.signals("next") == []
    shell.end("owner")
    shell.read("next.signals")
    shell.end("next")
    assert shell.read("code") == "1"
    assert shell.peek("last.pid") == ""


@full
def test_the_group_that_a_containers_init_has_made_gets_the_signal_at_once(shell):
    """A parent named tini is no owner, because it stops nothing in order.

    Here it is the step program under that name.
    """
    (shell.folder / "tini").symlink_to(sys.executable)
    shell.start("exec ./tini -IS step.py owner ./step", in_terminal=False)
    shell.pid()
    shell.stop("SIGTERM")
    assert shell.read("step.signals") == "SIGTERM"


@pytest.mark.parametrize(
    "script",
    [
        "./step owner timeout 1h ./step",
        pytest.param(f"./step owner {INNER_LOCK} ./step", marks=full),
        pytest.param("bash -c 'trap : TERM; set -m; ./step; exit'", marks=full),
        pytest.param("bash -c 'trap : TERM; set -m; true | ./step; exit'", marks=full),
        pytest.param(
            "printf '#!/bin/bash\\ntrap : TERM; set -m; ./step; exit' > deploy; chmod +x deploy; ./deploy", marks=full
        ),
    ],
    ids=["timeout", "nested", "job", "job-without-leader", "job-of-a-named-script"],
)
def test_a_group_of_timeout_raftkv_or_a_shell_gets_the_signal_at_once(shell, script):
    """A group has no owner if `timeout` or a nested raftkv leads it, or if a shell with job control has made it."""
    shell.start(script, in_terminal=False)
    shell.pid()
    shell.stop("SIGTERM")
    assert shell.read("step.signals").split()[0] == "SIGTERM"


@full
@pytest.mark.system
def test_a_group_that_a_recipe_of_make_has_made_for_itself_gets_the_signal_at_once(shell):
    """make is no owner, because after SIGINT it signals nothing, and waits for its recipes."""
    shell.write_program("lead", "perl", "-e", "setpgrp; exec @ARGV")
    shell.start("printf 'all:;./lead ./step\\n' > Makefile; exec make -s", in_terminal=False)
    until(lambda: os.getpgid(shell.pid()) == shell.pid())
    os.kill(shell.runner().pid, signal.SIGINT)
    assert shell.read("step.signals") == "SIGINT"
