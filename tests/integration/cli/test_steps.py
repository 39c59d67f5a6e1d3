"""The cases of stopping a script's steps that do not fit into `test_stop_table.py`.

raftkv forwards a signal to all processes of its command that are still in its session. Once the command has exited, the
rest get SIGTERM, and SIGKILL after the grace period. Only then is the lock released. `raftkv lock` exits with the
command's code, which is 143 for SIGTERM, or with 125 if the lock was lost. `raftkv cron` goes on until it gets a
signal, and then exits with 0, whatever became of the run. The command's environment has RAFTKV_GUARD, whose value is
unique to the lock's holder. raftkv can recognize the command's orphans by that variable.

`shell.start(script, in_terminal, *options)` runs a script under a real `raftkv lock`, or another `runner`, with a grace
period of 10 min. In the script, `./step NAME` records each signal, and runs until `shell.end(NAME)`. The default NAME
is "step". raftkv's output goes to a step "neighbour", which is not part of the command. If `cron` or `watch` runs the
script a second time, the script finds the file "runner", writes "next run" to the file "code", and exits.

`shell.name` is the name of the lock or of the watched key, and `shell.client` is a client. The tests also use:

    pid(NAME)          waits until the step runs, and returns its pid; the NAME "script" stands for the script's shell
    stop(HOW)          sends raftkv a signal, or with "loss" revokes the lease of its lock
    signals(NAME)      the signals that the step has received so far
    fate(NAME)         "runs", "cleaned up" if the step was allowed to end, or "killed" by raftkv
    keeps_waiting()    pauses briefly, and returns whether raftkv has still not exited
    locks()            which of the locks "outer" and "inner" (`$INNER`) are held
    runner()           raftkv's process
    read(FILE)         waits for a file and returns it; `peek` returns "" instead of waiting
    command(SCRIPT)    the command line that `start` would run, for a test that needs a shell of its own
    open(*WORDS)       starts that shell; `type` writes to its terminal
    write_program      replaces `./raftkv` by another command line

When the script starts, it writes raftkv's pid to the file "runner", and the lock's key to "key". "code" gets raftkv's
exit code, and "stderr" its messages. "NAME.signals" and "NAME.senders" have a step's signals and the pids that sent
them. A test with the mark `ANYWHERE` runs with and without a controlling terminal.
"""

from __future__ import annotations

import contextlib
import math
import os
import select
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from raftkv import Client, LockLost
from tests.support.commands import RAFTKV, environment, wait_gone
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

ANYWHERE = pytest.mark.parametrize(
    "in_terminal", [pytest.param(False, id="service", marks=pytest.mark.full), pytest.param(True, id="terminal")]
)
INNER_LOCK = "./raftkv lock $INNER --ttl 10m --grace 10m --"
WITHOUT_PROC = ("unshare", "--map-root-user", "--mount", "sh", "-c", 'mount -t tmpfs none /proc && exec "$@"', "sh")


def run_raftkv_after(shell, statement):
    """Make `./raftkv` run this Python code first, which patches the product."""
    shell.write_program("raftkv", sys.executable, "-c", f"{statement}; from raftkv.launcher import main; main()")


def check_that_one_sigterm_stops_the_step_in_good_order(shell, code="143"):
    """Send SIGTERM to raftkv. Assert that the step gets it once, and that raftkv waits for the step's cleanup."""
    shell.pid()
    shell.stop("SIGTERM")
    shell.read("step.signals")
    assert shell.keeps_waiting()
    shell.end()
    assert shell.read("code") == code
    assert shell.signals() == ["SIGTERM"]
    assert shell.fate() == "cleaned up"
    assert shell.locks() == []
    assert not shell.signals("neighbour")


# --- which processes belong to the command ----------------------------------------------------------------------------


@ANYWHERE
def test_neither_a_zombie_nor_a_process_that_has_left_the_session_holds_the_lock(shell, in_terminal):
    """The daemon starts a process in the session, leaves the session, and never reaps that process."""
    shell.start("(sleep 600 & exec setsid ./step daemon) & wait", in_terminal)
    shell.pid("daemon")
    shell.stop("SIGTERM")
    assert shell.read("code") == "143"
    assert [each.status() for each in psutil.Process(shell.pid("daemon")).children()] == [psutil.STATUS_ZOMBIE]
    assert not shell.signals("daemon")


def test_the_other_processes_of_the_users_shell_are_left_alone(shell):
    """raftkv signals neither a background job, nor the reader of its output, nor that reader's orphan.

    Bash makes the reader a child of raftkv, which therefore adopts the reader's orphan too. The reader even gets the
    command's RAFTKV_GUARD, which must not make raftkv take it for a part of the command.
    """
    shell.open("bash", "--norc", "-i", in_terminal=True)
    command = shell.command("(./step &); echo $RAFTKV_GUARD; sleep 600")
    reader = "read guard; (./step orphan &); RAFTKV_GUARD=$guard ./step reader"
    shell.type(f"./step job & {command} > >({reader}); echo $? > code\n")
    others = ("job", "orphan", "reader")
    for name in others:
        shell.pid(name)
    check_that_one_sigterm_stops_the_step_in_good_order(shell)
    assert [(shell.signals(name), shell.fate(name)) for name in others] == [([], "runs")] * 3


@ANYWHERE
def test_a_watch_leaves_the_daemon_of_an_earlier_command_alone(shell, in_terminal):
    """The first event starts a daemon. The signal arrives during the second event's command, and spares the daemon."""
    # Without the file `runner`, the script runs again for the next event instead of exiting.
    script = "if test -e daemon.pid; then (./step &); sleep 600; else rm runner; ./step daemon & fi"
    shell.start(script, in_terminal, runner="watch")
    shell.pid("daemon")
    shell.client.put(shell.name, "")
    check_that_one_sigterm_stops_the_step_in_good_order(shell)
    assert shell.signals("daemon") == []
    assert shell.fate("daemon") == "runs"


def test_orphans_leave_no_zombies_and_do_not_change_the_exit_code(shell):
    """raftkv adopts 50 failing orphans, and reaps them until the script is its only child."""
    shell.start("for i in $(seq 50); do (false &); done; ./step; (false &); exit 7", in_terminal=False)
    shell.pid()
    until(lambda: [each.pid for each in shell.runner().children()] == [shell.pid("script")])
    shell.end()
    assert shell.read("code") == "7"


@pytest.mark.system
def test_cron_reaps_orphans_as_the_first_process_of_a_container(shell):
    """raftkv has the pid 1. The script starts its step only when none of its 50 orphans is a zombie."""
    shell.write_program("raftkv", "unshare", "--map-root-user", "--pid", "--kill-child", "--mount-proc", *RAFTKV)
    zombies = "cat /proc/[0-9]*/stat | grep -c ') Z '"
    wait = f"until test $({zombies}) = 0; do sleep 0.02; done"
    shell.start(f"for i in $(seq 50); do (false &); done; {wait}; ./step", in_terminal=False, runner="cron")
    shell.pid()
    assert shell.read("runner") == "1"


@pytest.mark.full
@ANYWHERE
@pytest.mark.parametrize("prefix", ["", INNER_LOCK], ids=["plain", "nested"])
def test_a_system_without_subreapers_finds_an_orphan_by_its_guard(shell, in_terminal, prefix):
    """raftkv cannot adopt orphans, as on macOS. It recognizes the step by RAFTKV_GUARD in its environment."""
    run_raftkv_after(shell, "from raftkv.cli.processes import orphans; orphans._PR_SET_CHILD_SUBREAPER = -1")
    shell.start(f"{prefix} sh -c '(./step &); sleep 600'", in_terminal)
    check_that_one_sigterm_stops_the_step_in_good_order(shell)


@pytest.mark.system
@ANYWHERE
def test_without_proc_the_command_or_its_group_gets_the_signal(shell, in_terminal):
    """raftkv cannot list processes. It signals the command's group, or in a terminal only the command itself."""
    shell.write_program("raftkv", *WITHOUT_PROC, *RAFTKV)
    shell.start("exec ./step" if in_terminal else "./step", in_terminal)
    check_that_one_sigterm_stops_the_step_in_good_order(shell)


@pytest.mark.full
@pytest.mark.system
@ANYWHERE
def test_without_proc_the_command_is_killed_after_a_loss(shell, in_terminal):
    """raftkv cannot list processes. It kills the command's group, or in a terminal only the command, and says which."""
    shell.write_program("raftkv", *WITHOUT_PROC, *RAFTKV)
    shell.start("exec ./step", in_terminal, grace="10ms")
    shell.pid()
    shell.stop("loss")
    assert shell.read("code") == "125"
    assert f"killed process {'' if in_terminal else 'group '}{shell.pid()}," in shell.peek("stderr")
    assert shell.fate() != "runs"


# --- asking, and then killing -----------------------------------------------------------------------------------------


@ANYWHERE
def test_a_forwarded_signal_sets_the_command_no_deadline(shell, in_terminal):
    """The script waits for its step far longer than the grace period, which begins only at the script's exit."""
    shell.start("trap 'exit 0' TERM; ./step", in_terminal, grace="10ms")
    check_that_one_sigterm_stops_the_step_in_good_order(shell, code="0")


@ANYWHERE
def test_what_a_step_starts_for_its_cleanup_is_not_interrupted(shell, in_terminal):
    """A subshell's trap starts the step "cleanup", and then the script exits with 7. That step gets no signal."""
    wait = "until test -e cleanup.pid; do sleep 0.02; done; exit 7"
    shell.start(f"trap '{wait}' TERM; (trap './step cleanup' TERM; ./step & wait) & wait", in_terminal)
    shell.pid()
    shell.stop("SIGTERM")
    wait_gone([shell.pid("script")])
    shell.end()
    assert shell.keeps_waiting()
    shell.end("cleanup")
    assert shell.read("code") == "7"
    assert shell.signals("cleanup") == []
    assert shell.fate("cleanup") == "cleaned up"


@pytest.mark.full
@ANYWHERE
@pytest.mark.parametrize("prefix", ["", "exec"])
def test_a_step_under_timeout_gets_only_a_second_signal_from_raftkv_itself(shell, in_terminal, prefix):
    """`timeout` forwards the first signal, so raftkv leaves the step to it. raftkv sends a second one itself."""
    shell.start(f"{prefix} timeout 1h ./step", in_terminal)
    timeout = psutil.Process(shell.pid()).ppid()
    shell.stop("SIGTERM")
    shell.read("step.signals")
    assert shell.keeps_waiting()
    assert set(shell.peek("step.senders").split()) == {str(timeout)}
    shell.stop("SIGTERM")
    until(lambda: shell.peek("runner") in shell.peek("step.senders").split())


SIGNAL_WITH_THE_EXIT = """
import asyncio, signal
async def wait_and_signal(self, wait=asyncio.subprocess.Process.wait):
    code = await wait(self)
    signal.raise_signal(signal.SIGHUP)
    return code
asyncio.subprocess.Process.wait = wait_and_signal"""


@pytest.mark.parametrize("runner", ["lock", pytest.param("cron", marks=pytest.mark.full)])
def test_a_signal_counts_if_it_arrives_together_with_the_commands_exit(shell, runner):
    """raftkv gets SIGHUP just after it has seen the command's exit. It must stop the step, and not leave a daemon."""
    run_raftkv_after(shell, SIGNAL_WITH_THE_EXIT)
    shell.start("./step & until test -s step.pid; do sleep 0.02; done; exit 129", True, grace="10ms", runner=runner)
    shell.read("code")
    assert shell.fate() == "killed"


NO_MORE_THREADS = """
import os, threading
def start_unless_the_step_runs(self, start=threading.Thread.start):
    if os.path.exists("step.pid") and self.name.startswith("raftkv-"):
        raise RuntimeError("can't start new thread")
    start(self)
threading.Thread.start = start_unless_the_step_runs"""


@pytest.mark.full
@pytest.mark.parametrize(("stop", "code"), [("SIGTERM", "143"), ("loss", "125")])
def test_a_command_that_has_used_up_the_limit_on_processes_is_stopped(shell, stop, code):
    """raftkv can start no thread once the step runs, and must stop the command without one."""
    run_raftkv_after(shell, NO_MORE_THREADS)
    shell.start("./step", in_terminal=False)
    shell.pid()
    shell.stop(stop)
    assert shell.read("step.signals") == "SIGTERM"
    shell.end()
    assert shell.read("code") == code


# raftkv's search for processes creates the file `searched`, and returns its outdated result only once the step runs.
SLOW_FIRST_SEARCH = """
import pathlib, time
from raftkv.cli.processes.descendants import Descendants
def find_slowly(self, find=Descendants.find):
    found = find(self)
    pathlib.Path("searched").touch()
    while not pathlib.Path("step.pid").exists():
        time.sleep(0.02)
    return found
Descendants.find = find_slowly"""


@pytest.mark.full
@ANYWHERE
@pytest.mark.parametrize("prefix", ["", "timeout 1h"])
def test_a_step_that_starts_while_raftkv_looks_for_processes_gets_the_signal(shell, in_terminal, prefix):
    """The script survives SIGTERM, and starts its step only after raftkv has listed the processes to signal."""
    run_raftkv_after(shell, SLOW_FIRST_SEARCH)
    shell.start(f"trap : TERM; until test -e searched; do sleep 0.02; done; {prefix} ./step", in_terminal)
    # This file shows that the script has started.
    shell.read("key")
    shell.stop("SIGTERM")
    shell.read("step.signals")
    shell.end()
    assert shell.read("code") == "143"
    assert shell.fate() == "cleaned up"


@pytest.mark.full
@pytest.mark.parametrize("runner", ["lock", "cron"])
def test_the_lease_is_renewed_while_raftkv_looks_for_processes(shell, runner):
    """The search never ends, because the default step never starts.

    The lease's remaining time must still rise twice.
    """
    run_raftkv_after(shell, SLOW_FIRST_SEARCH)
    shell.start("./step other", in_terminal=False, runner=runner, ttl="6s")
    shell.pid("other")
    lease = shell.client.get(shell.read("key")).lease
    shell.stop("SIGTERM")
    until((shell.folder / "searched").exists)
    # A renewal that was already on its way could explain the first one.
    for _ in range(2):
        previous_s = math.inf
        while (remaining_s := shell.client.lease_info(lease).remaining_s) <= previous_s:
            previous_s = remaining_s
            time.sleep(0.05)
    assert shell.locks() == ["outer"]
    assert shell.signals("other") == []


@pytest.mark.full
@pytest.mark.parametrize("stop", ["SIGINT", "SIGHUP"])
def test_the_terminals_signal_does_not_reach_a_cleanup_under_timeout(shell, stop):
    """The terminal signals the script directly, whose trap starts a step.

    raftkv finds that step late, and spares it.
    """
    late_search = SLOW_FIRST_SEARCH.replace("return found", "return find(self)")
    run_raftkv_after(shell, late_search)
    shell.start("trap 'timeout 1h ./step; exit 7' INT HUP; ./step other", in_terminal=True)
    shell.pid("other")
    shell.stop(stop)
    until((shell.folder / "searched").exists)
    shell.end("other")
    shell.pid()
    assert shell.keeps_waiting()
    shell.end()
    assert shell.read("code") == "7"
    assert shell.signals() == []
    assert shell.fate() == "cleaned up"


@pytest.mark.full
@pytest.mark.parametrize("options", ["", "--foreground", "-k 1h --fore"])
def test_a_step_gets_the_signal_from_raftkv_if_timeout_would_not_forward_it(shell, options):
    """`timeout` does not signal its group with --foreground, or once its time is up. raftkv must then be a sender."""
    shell.start(f"exec timeout {options} 1h sh -c 'trap : TERM; ./step; exit'", in_terminal=False)
    shell.pid()
    if not options:
        # SIGALRM tells `timeout` that its time is up.
        os.kill(shell.pid("script"), signal.SIGALRM)
        shell.read("step.signals")
    shell.stop("SIGTERM")
    until(lambda: shell.peek("runner") in shell.peek("step.senders").split())


@pytest.mark.full
@pytest.mark.parametrize("line", ["exec {}", "{}; exit"], ids=["as-leader", "below-a-shell"])
@pytest.mark.parametrize("prefix", ["", INNER_LOCK], ids=["plain", "nested"])
def test_closing_the_terminal_sends_one_sighup(shell, line, prefix):
    """The terminal closes while raftkv is its session's leader, or a child of that leader. The step gets one SIGHUP."""
    shell.open("sh", "-c", line.format(shell.command(f"exec {prefix} ./step")), in_terminal=True)
    shell.pid()
    shell.terminal.close()
    shell.read("step.signals")
    shell.end()
    until(lambda: not shell.locks())
    assert shell.signals() == ["SIGHUP"]
    assert shell.fate() == "cleaned up"


@pytest.mark.full
@pytest.mark.parametrize("helper", ["setsid tee log", "trap '' INT TERM; tee log"])
def test_a_helper_can_be_kept_for_the_commands_orderly_stop(shell, helper):
    """`tee` has left the session or ignores signals, so it still logs what the script's trap prints."""
    wait = "until test -e log; do sleep 0.02; done"
    shell.start(f"exec > >({helper}); trap 'echo done; exit 0' TERM; {wait}; ./step", True, interpreter="bash")
    check_that_one_sigterm_stops_the_step_in_good_order(shell, code="0")
    assert shell.read("log") == "done"


@pytest.mark.full
def test_a_loss_stops_the_command_although_nobody_reads_stderr(shell):
    """`yes` fills the pipe that is also raftkv's stderr. raftkv's warning about the loss must not block the kill."""
    command = shell.command("yes >&2 & ./step", grace="10ms")
    shell.open("sh", "-c", f"{command} 2>&1 | ./step neighbour", in_terminal=False)
    shell.pid()
    # The pipe is the neighbour's stdin. It is full once it is no longer writable.
    with Path(f"/proc/{shell.pid('neighbour')}/fd/0").open("wb") as pipe:
        until(lambda: not select.select([], [pipe], [], 0)[1], "a full pipe")
    shell.stop("loss")
    wait_gone([shell.pid()])


@ANYWHERE
def test_a_command_that_ends_by_itself_may_leave_a_daemon(shell, in_terminal):
    shell.start("./step daemon & until test -e daemon.pid; do sleep 0.02; done; exit 3", in_terminal, grace="10ms")
    assert shell.read("code") == "3"
    assert shell.locks() == []
    assert shell.fate("daemon") == "runs"


@pytest.mark.parametrize(
    ("runner", "stop", "in_terminal", "fate"),
    [
        ("lock", "SIGHUP", False, "runs"),
        pytest.param("lock", "SIGHUP", True, "runs", marks=pytest.mark.full),
        pytest.param("lock", "SIGINT", True, "runs", marks=pytest.mark.full),
        pytest.param("lock", "SIGINT", False, "killed", marks=pytest.mark.full),
        pytest.param("lock", "SIGTERM", True, "killed", marks=pytest.mark.full),
        pytest.param("cron", "SIGHUP", False, "killed", marks=pytest.mark.full),
    ],
)
def test_the_daemon_of_a_command_that_exits_with_0_after_a_signal(shell, runner, stop, in_terminal, fate):
    """`lock` spares the daemon after SIGHUP or a terminal's Ctrl-C. Any other signal, and `cron`, gets it killed."""
    shell.start("trap 'exit 0' HUP INT TERM; nohup ./step daemon & wait", in_terminal, grace="10ms", runner=runner)
    shell.pid("daemon")
    shell.stop(stop)
    assert shell.read("code") == "0"
    assert shell.fate("daemon") == fate


# --- nested locks -----------------------------------------------------------------------------------------------------


@ANYWHERE
def test_a_step_under_two_locks_gets_one_signal_even_if_it_is_suspended(shell, in_terminal):
    shell.start(f"exec {INNER_LOCK} ./step", in_terminal)
    os.kill(shell.pid(), signal.SIGSTOP)
    check_that_one_sigterm_stops_the_step_in_good_order(shell)


@pytest.mark.full
@ANYWHERE
@pytest.mark.parametrize(
    ("script", "grace"),
    [
        (f"{INNER_LOCK} sh -c '(env -i ./step &); sleep 600'", "10ms"),
        (f"{INNER_LOCK} ./raftkv lock $INNER-3 -- ./step", "10ms"),
        ("./raftkv cron $INNER '@every 1s' -- ./step", "10ms"),
        ("./raftkv put $INNER x; ./raftkv watch $INNER --rev $RAFTKV_FENCE -- ./step", "10m"),
    ],
    ids=["orphan", "three-locks", "cron", "watch"],
)
def test_a_nested_raftkv_stops_its_own_command(shell, in_terminal, script, grace):
    """The outer raftkv signals only the inner one, so the step gets one SIGTERM.

    It waits for an inner `lock` or `cron` beyond its own grace period of 10 ms. An inner `watch` has only that period.
    """
    shell.start(script, in_terminal, grace=grace)
    check_that_one_sigterm_stops_the_step_in_good_order(shell)


@pytest.mark.full
@ANYWHERE
@pytest.mark.parametrize("prefix", ["", "exec"])
def test_a_step_beside_a_nested_lock_belongs_to_the_outer_one(shell, in_terminal, prefix):
    """The step "other" never ends, and is killed after the outer grace period. The inner lock's step may clean up."""
    shell.start(f"./step other & {prefix} {INNER_LOCK} ./step", in_terminal, grace="2s")
    shell.pid("other")
    shell.pid()
    shell.stop("SIGTERM")
    assert shell.read("other.signals") == "SIGTERM"
    assert shell.read("step.signals") == "SIGTERM"
    # With `exec`, the inner raftkv is the command. It is still waiting for its step, so the grace period has not begun.
    if not prefix:
        wait_gone([shell.pid("other")])
    assert shell.locks() == ["outer", "inner"]
    shell.end()
    assert shell.read("code") == "143"
    assert shell.fate() == "cleaned up"
    assert shell.fate("other") == "killed"


@ANYWHERE
@pytest.mark.parametrize("runner", ["lock", pytest.param("cron", marks=pytest.mark.full)])
def test_a_loss_during_the_wait_for_a_nested_lock_kills_its_step(shell, in_terminal, runner):
    """The outer raftkv waits for the inner one without a limit, but only while it has its own lock."""
    # The inner raftkv gets enough time to release its lock, even on a busy machine.
    run_raftkv_after(shell, "from raftkv.cli.processes import stopping; stopping.RELEASE_WAIT_S = 60")
    shell.start(f"{INNER_LOCK} ./step", in_terminal, grace="10ms", runner=runner)
    shell.pid()
    shell.stop("SIGTERM")
    shell.read("step.signals")
    assert shell.keeps_waiting()
    shell.stop("loss")
    # `cron` exits because of the earlier SIGTERM, and so with 0.
    assert shell.read("code") == ("125" if runner == "lock" else "0")
    assert shell.fate() == "killed"
    assert shell.locks() == []


@pytest.mark.full
@pytest.mark.parametrize("is_signalled", [False, True])
def test_max_runtime_applies_to_a_nested_lock(shell, is_signalled):
    """After --max-runtime and the grace period, `cron` kills a step that it would otherwise leave to the inner lock.

    The step never ends by itself. It gets one SIGTERM, from the time limit or from the test's earlier signal.
    """
    shell.start(f"{INNER_LOCK} ./step", False, "--max-runtime=10s", grace="2s", runner="cron")
    shell.pid()
    if is_signalled:
        shell.stop("SIGTERM")
    # The run is over once this file exists. With a signal `cron` has exited, and without one it has begun its next run.
    shell.read("code")
    assert shell.signals() == ["SIGTERM"]
    assert shell.fate() == "killed"


# --- before the command starts ----------------------------------------------------------------------------------------


def test_the_command_names_a_key_that_blocks_the_lock_for_good(shell):
    """A holder's key is overwritten without its lease, so it never expires. A waiter says which key is in its way.

    A waiter would delete such a key if the key's history showed that it once had the lease. That history is compacted.
    """
    client = shell.client
    with contextlib.suppress(LockLost), client.lock(shell.name) as lock, Client(client.endpoints) as other:
        key = lock.key
        other.put(key, "without the lease")
    # The put only provides a later revision, up to which the history can be compacted.
    client.compact(client.put(shell.name + "-other", "").revision)
    command = [*RAFTKV, "lock", shell.name, "--endpoints", ",".join(client.endpoints)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, env=environment()) as waiter:
        try:
            assert key in waiter.stderr.readline()
        finally:
            waiter.terminate()
