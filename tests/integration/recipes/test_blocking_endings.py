"""How each blocking recipe ends, for each way in which the user's function can end; see `blocking_endings.txt`.

The first call of the function ends in one of the ways in `Trial`. Any later call stops the recipe, and returns "later".
A row names the recipe, how it is run, and the ending. It then gives:

- the thread of each call, which is `caller` if it is the one that has started the recipe;
- what the starting code gets: a result, an exception, or the death of its process;
- the levels of the log records from WARNING up, or `?` if a close races with the recipe's other tasks;
- what the cluster has stored about the first call.

Each ending must release all locks and sagas, whose TTL is 600 s. A row with a signal runs this file as a program.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import pytest

from raftkv import Client, LeaseNotFound, LockLost
from raftkv.common.backoff import Backoff
from raftkv.recipes.blocking import Jobs, LeaderTask, Saga, ScheduledTask, ShardedTask, Step, StepAttempt
from tests.support.waiting import until

pytestmark = pytest.mark.integration

TABLE = Path(__file__).with_name("blocking_endings.txt")
ROWS = [[cell.strip() for cell in line.split("|")] for line in TABLE.read_text(encoding="utf-8").splitlines() if line]
# The gate leaves out the rows with one of these words, except for two rows with a signal.
FULL_ONLY = ("sigterm", "ctrl_c", "stop_iteration", "then_error", "ShardedTask with")
SIGNALS_IN_GATE = {"LeaderTask run sigterm_then_check", "ScheduledTask with sigterm_then_return"}


class Trial(logging.Handler):
    """Runs one recipe, and reports each call, each log record and the outcome as a line of text."""

    def __init__(self, endpoints: str, namespace: str, case: str, report: Callable[[str], object]) -> None:
        super().__init__(logging.WARNING)
        self.kind, self.mode, self.ending = case.split()
        self.client = Client(endpoints, namespace=namespace, timeout=30)
        self.operator = Client(endpoints, timeout=30)
        self.report = report
        self.caller = threading.current_thread()
        self.calls = 0
        self.is_in_block = threading.Event()
        self.thread_limit = contextlib.ExitStack()
        if self.kind == "LeaderTask":
            self.recipe = LeaderTask(self.client, "t", self.function, ttl=600, pause_s=0)
        elif self.kind == "ScheduledTask":
            self.recipe = ScheduledTask(self.client, "t", self.function, every=0.05, ttl=600)
        elif self.kind == "ShardedTask":
            self.recipe = ShardedTask(self.client, "t", 1, lambda _, lock: self.function(lock), ttl=600)
        else:
            steps = [Step(self.function, name=name, pause=0.01) for name in ("first", "second")]
            self.recipe = Saga(self.client, "t", steps, ttl=600)

    def emit(self, record: logging.LogRecord) -> None:
        self.report(f"log {record.levelname}")
        # A lack of threads lasts until the recipe has complained about it.
        self.thread_limit.close()

    def function(self, argument: object) -> str:
        thread = threading.current_thread()
        self.report("call " + ("caller" if thread is self.caller else thread.name.rstrip("-_0")))
        self.calls += 1
        if self.calls > 1:
            self.recipe.stop()
            return "later"
        for action in self.ending.split("_then_"):
            getattr(self, f"do_{action}")(argument)
        return "first"

    def do_return(self, _: object) -> None:
        """Do nothing more, so that the function returns."""

    do_no_threads = do_return

    def do_error(self, _: object) -> None:
        raise ValueError

    def do_stop_iteration(self, _: object) -> None:
        raise StopIteration

    def do_exit(self, _: object) -> None:
        sys.exit(3)

    def do_check(self, argument: object) -> None:
        argument.check()

    def do_write(self, argument: object) -> None:
        # The other recipes guard the function's writes by default.
        self.client.put("written", "", **({"guards": [argument.guard]} if self.kind == "Saga" else {}))

    def do_unseen_stop(self, _: object) -> None:
        self.recipe.stop()

    def do_stop(self, argument: object) -> None:
        self.recipe.stop()
        # `Saga.stop` concerns only `work`.
        if (self.kind, self.mode) != ("Saga", "run"):
            wait_for_notice(argument)

    def do_loss(self, argument: object) -> None:
        self.operator.delete((argument.guard() if callable(argument.guard) else argument.guard).key)
        # A saga does not watch its key.
        if self.kind != "Saga":
            wait_for_notice(argument)

    def do_close(self, _: object) -> None:
        self.client.close()

    def do_sigterm(self, argument: object) -> None:
        os.kill(os.getpid(), signal.SIGTERM)
        wait_for_notice(argument)

    def do_ctrl_c(self, argument: object) -> None:
        assert self.mode != "with" or self.is_in_block.wait(60)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
        wait_for_notice(argument)

    def run(self) -> None:
        """Run the recipe until it ends, with short pauses. Leave the client open, as a close releases all locks."""
        logger = logging.getLogger("raftkv")
        with contextlib.ExitStack() as stack:
            stack.enter_context(mock.patch("raftkv.client.coordination.acquisition.WATCH_DELAY_MAX_S", 0))
            stack.enter_context(mock.patch("raftkv.recipes.coordination.leader_task.BACKOFF", Backoff(0.01, 0.01)))
            logger.addHandler(self)
            stack.callback(logger.removeHandler, self)
            # The first call starts the client's own thread.
            self.client.get("t")
            if self.mode == "work":
                self.recipe.start("id")
            stack.enter_context(self.thread_limit)
            if self.ending == "no_threads":
                refusal = RuntimeError("can't start new thread")
                self.thread_limit.enter_context(mock.patch.object(threading.Thread, "start", side_effect=refusal))
            try:
                self.report(f"outcome returns {self.start()}")
            except BaseException as error:  # noqa: BLE001 - it is reported
                self.report(f"outcome raises {type(error).__name__}")

    def start(self) -> object:
        if self.mode == "with":
            others = set(threading.enumerate())
            with self.recipe:
                self.is_in_block.set()
                until(lambda: not any(each.name.endswith("-task") for each in set(threading.enumerate()) - others))
            return None
        if self.mode == "work":
            return self.recipe.work(concurrency=1)
        return self.recipe.run("id").status if self.kind == "Saga" else self.recipe.run()


def wait_for_notice(argument: object) -> None:
    """Wait until the function's argument says that the function should end."""
    if not isinstance(argument, StepAttempt):
        assert argument.lost.wait(60)
        return
    with contextlib.suppress(LockLost):
        until(argument.check)


def stored(client: Client, kind: str) -> str:
    """Return what the cluster has stored about the function's first call."""
    if kind == "ShardedTask":
        return "-"
    if kind == "Saga":
        history = Saga(client, "t").state("id").history
        return next((entry.event for entry in history if entry.step == "first" and entry.event != "started"), "nothing")
    job = Jobs(client).get("t")
    runs = sorted((run for run in (job.history if job else ()) if run.started), key=lambda run: run.started)
    return runs[0].outcome if runs else "nothing"


def is_held(client: Client) -> bool:
    """Return whether a key is attached to a lease with the recipes' TTL."""
    leases = {item.lease for item in client.range("t", prefix=True) if item.lease}
    try:
        return any(client.lease_info(lease).granted_s == 600 for lease in leases)
    except LeaseNotFound:
        return is_held(client)


def param(row: list[str]) -> object:
    case = " ".join(row[0].split())
    is_costly = any(word in case for word in FULL_ONLY) and case not in SIGNALS_IN_GATE
    return pytest.param(case, row[1:], id=case.replace(" ", "-"), marks=[pytest.mark.full] * is_costly)


@pytest.mark.parametrize(("case", "expected"), [param(row) for row in ROWS[1:]])
def test_a_recipe_ends_as_recorded(endpoints, raftkv_namespace, blocking_client, case, expected):
    arguments = [",".join(endpoints), raftkv_namespace, case]
    with contextlib.ExitStack() as stack:
        if "sigterm" in case or "ctrl_c" in case:
            command = [sys.executable, "-u", "-m", "tests.integration.recipes.test_blocking_endings", *arguments]
            ended = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=100, check=False)
            lines = ended.stdout.splitlines()
            if ended.returncode:
                lines.append(f"outcome dies with {ended.returncode}")
        else:
            lines = []
            trial = Trial(*arguments, lines.append)
            stack.enter_context(trial.client)
            stack.enter_context(trial.operator)
            trial.run()

        def reported(word):
            return ", ".join(line.removeprefix(word) for line in lines if line.startswith(word)) or "-"

        # A saga and a shard are released in the background, unless the process is about to die.
        if case.startswith(("Saga", "ShardedTask")) and "sigterm" not in case:
            until(lambda: not is_held(blocking_client))
        found = [reported("call "), reported("outcome "), reported("log "), stored(blocking_client, case.split()[0])]
        assert not is_held(blocking_client)

    assert found == [mock.ANY if cell == "?" else cell for cell in expected]


if __name__ == "__main__":
    Trial(*sys.argv[1:], lambda line: sys.stdout.write(line + "\n")).run()
