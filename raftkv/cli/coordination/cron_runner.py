"""Implements `raftkv cron`, which runs a `ScheduledTask` whose work is to run a child process.

A signal normally cancels the task, which then gives up its leadership. While a child runs, the signal goes to the child
instead, and the task is cancelled only when the run has ended. Until then, this process remains the leader, so the
child's guard (RAFTKV_GUARD) stays valid.

`COMMAND_SIGNALS` are only passed on, and the run keeps its real outcome. Of these, only SIGQUIT can cancel the task:
between runs, or if the child dies of it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from raftkv.cli.common.calls import create_client, run_coroutine
from raftkv.cli.common.options import Settings
from raftkv.cli.common.ranges import argument_bytes
from raftkv.cli.common.several_clusters import is_about_another_cluster
from raftkv.cli.processes.child import Child, lock_variables
from raftkv.cli.processes.command_signals import COMMAND_SIGNALS, USER_SIGNALS
from raftkv.cli.processes.orphans import Reaper, adopting_orphans
from raftkv.cli.processes.stderr_relay import StderrRelay, say, write_in_background
from raftkv.cli.signals import Signals
from raftkv.client import (
    AsyncClient,
    AuthError,
    Closed,
    ConfigError,
    Get,
    Key,
    PermissionDenied,
    Put,
    RaftkvError,
)
from raftkv.recipes import JobFailed, ScheduledRun, ScheduledTask
from raftkv.recipes.for_cli import BACKOFF, ERROR_BYTES_MAX, JobKeys, call_after_each_run, schedule_of, spare_after_loss

# The most bytes of the child's stderr that a run's recorded error includes. This leaves 50 bytes of the error for the
# exit code.
STDERR_BYTES_MAX = ERROR_BYTES_MAX - 50
KILL_WAIT_S = 5.0


class Limits(NamedTuple):
    """The time limits for the child process, in seconds."""

    runtime_s: float | None
    drain_s: float | None
    """The delay before a signal is forwarded to the child (--drain). None forwards the signal at once."""
    grace_s: float
    """The time between SIGTERM and SIGKILL (--grace)."""


def run_on_schedule(
    settings: Settings,
    name: str,
    command: Sequence[str],
    limits: Limits,
    task_options: Mapping[str, Any],
    warning: str,
) -> None:
    """Campaign for the job `name`, and run `command` on schedule while leading, until a signal arrives.

    Args:
        task_options: keyword arguments for `ScheduledTask`.
        warning: text to print after the first line of output, which announces the next scheduled time.
    """

    async def run() -> None:
        signals = Signals()
        # If raftkv is a container's first process, it becomes the parent of all orphaned processes and must reap them.
        with signals.handlers_installed(*COMMAND_SIGNALS), adopting_orphans() as reaper:
            async with create_client(settings) as client:
                environment = {**settings.child_environment(client.endpoints), "RAFTKV_JOB": name}
                runner = _Runner(command, environment, limits, warning, reaper)
                await runner.run_until_signal(client, argument_bytes(name), task_options, signals)

    log = logging.getLogger("raftkv")
    handler = _Warnings(logging.WARNING)
    # Skip the SDK's report of an endpoint in another cluster, because `several_clusters` prints its own warning.
    handler.addFilter(lambda record: not is_about_another_cluster(record))
    log.addHandler(handler)
    try:
        run_coroutine(run())
    finally:
        log.removeHandler(handler)
        # Wait for the pending background writes to stderr, so that any error message is printed after them.
        write_in_background(b"").result()


class _Warnings(logging.Handler):
    """Prints what the SDK logs, such as a skipped run."""

    def emit(self, record: logging.LogRecord) -> None:
        # Skip records that contain a `JobFailed`, because its text would repeat the child's stderr.
        if not any(isinstance(argument, JobFailed) for argument in record.args or ()):
            say(f"{record.levelname.capitalize()}: {self.format(record)}")


class _Runner:
    """Runs the user's command as the work of a `ScheduledTask`, and stops the command and the task on a signal."""

    def __init__(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        limits: Limits,
        warning: str = "",
        reaper: Reaper | None = None,
    ) -> None:
        self._warning = warning
        self._command = command
        self._environment = environment
        self._limits = limits
        self._reaper = reaper
        self._task: asyncio.Task[None]
        self._child: Child | None = None
        self._is_stopping = False
        # True once `_cancel` has cancelled the task. `Task.cancelling` cannot replace this flag, because it also counts
        # the cancellation after a loss of leadership, which does not end the task.
        self._has_cancelled = False
        # True from just before the child is started until the outcome of its run has been recorded.
        self._is_in_run = False
        # The last signal passed to `_forward`, or 0. If it arrives while the child is being started, `_work` forwards
        # it afterwards.
        self._signal = 0
        # True once a signal to stop has been forwarded to a child.
        self._was_signalled = False
        # The `COMMAND_SIGNALS` that have arrived during the current run.
        self._command_signals: list[int] = []

    async def run_until_signal(
        self, client: AsyncClient, name: bytes, task_options: Mapping[str, Any], signals: Signals
    ) -> None:
        self._task = asyncio.create_task(self._serve(client, name, task_options))
        signals.on_signal = self._handle_signal
        signals.on_outer_stop = self._release_groups
        if signals.first_signal.done():
            self._stop(signals.first_signal.result())
        with contextlib.suppress(asyncio.CancelledError):
            await self._task

    def _handle_signal(self, signal_number: int) -> None:
        if signal_number in COMMAND_SIGNALS and self._is_in_run:
            self._command_signals.append(signal_number)
            if self._child is not None:
                self._child.forward_signal(signal_number)
        elif signal_number not in USER_SIGNALS:
            self._stop(signal_number)

    def _stop(self, signal_number: int) -> None:
        if not self._is_in_run:
            self._cancel()
        elif (drain_s := self._limits.drain_s) and not self._is_stopping:
            say(f"Stopping: the command has {drain_s:g} s to finish")
            asyncio.get_running_loop().call_later(drain_s, self._forward, signal_number)
        else:
            self._forward(signal_number)
        self._is_stopping = True

    def _forward(self, signal_number: int) -> None:
        self._signal = signal_number
        if self._child is not None:
            self._was_signalled = True
            self._child.forward_signal(signal_number)

    def _release_groups(self) -> None:
        if self._child is not None:
            self._child.release_groups()

    def _after_run(self) -> None:
        self._is_in_run = False
        if self._is_stopping and not self._has_cancelled:
            self._cancel()

    def _cancel(self) -> None:
        self._has_cancelled = True
        self._task.cancel()

    async def _serve(self, client: AsyncClient, name: bytes, task_options: Mapping[str, Any]) -> None:
        # `_wait` enforces --max-runtime. The `ScheduledTask` gets a longer limit, for a child that even SIGKILL does
        # not end, such as one that is blocked on a hung network file system.
        limit_s = self._limits.runtime_s and self._limits.runtime_s + self._limits.grace_s + KILL_WAIT_S
        scheduled = ScheduledTask(client, name, self._work, max_runtime=limit_s, **task_options)
        call_after_each_run(scheduled, self._after_run)
        schedule = schedule_of(scheduled)
        has_announced = False
        was_permitted = False
        while not self._is_stopping:
            try:
                # This read also reveals a wrong endpoint, which `scheduled.run` would not report.
                next_time = await schedule.next_time(client)
                if not has_announced:
                    has_announced = True
                    say(f"{os.fsdecode(name)}: {schedule.settings}; the next time is {next_time:%Y-%m-%d %H:%M:%S} UTC")
                    if self._warning:
                        say(self._warning)
                was_permitted = was_permitted or await _is_permitted(client, schedule.keys)
                await scheduled.run()
            except RaftkvError as error:
                is_role_edited = was_permitted and isinstance(error, PermissionDenied)
                if isinstance(error, AuthError | Closed | ConfigError) and not is_role_edited:
                    raise
                # Keep retrying, because an error such as NOSPACE affects all of the job's processes. If they all
                # exited, the job would never resume.
                say(f"Warning: {error}; trying again")
                if not self._is_stopping:
                    await asyncio.sleep(BACKOFF.max_s)

    async def _work(self, run: ScheduledRun) -> None:
        variables = {"RAFTKV_JOB_TIME": run.time.isoformat(), **lock_variables(run.guard.key, run.guard.token)}
        stderr = StderrRelay()
        self._is_in_run = True
        self._command_signals.clear()
        try:
            self._child = child = await Child.start(
                self._command,
                {**self._environment, **variables},
                inherit_stdin=False,
                # The child gets its own session instead of the terminal, so that forwarded signals reach all its
                # processes.
                inherit_terminal=False,
                stderr=stderr.write_end,
                reaper=self._reaper,
            )
        finally:
            os.close(stderr.write_end)
        for signal_number in self._command_signals:
            child.forward_signal(signal_number)
        if self._signal:
            self._forward(self._signal)
        try:
            exit_code = await self._wait(child, run)
        except asyncio.CancelledError as cancelled:
            # The exception's cause becomes the error text in the record of the interrupted run.
            raise cancelled from _describe(await child.wait(), stderr)
        await stderr.flush()
        what = f"the run for {run.time:%Y-%m-%d %H:%M:%S} UTC"
        if exit_code is None:
            limit = f"has exceeded its time limit of {self._limits.runtime_s:g} s"
            say(f"Error: {what} {limit}")
            raise JobFailed(f"it {limit}; {_describe(await child.wait(), stderr)}")
        if exit_code:
            say(f"Error: {what} failed with exit code {exit_code}")
            raise _describe(exit_code, stderr)

    async def _wait(self, child: Child, run: ScheduledRun) -> int | None:
        """Wait for the child and return its exit code, or None if it was terminated for exceeding --max-runtime.

        Raise `CancelledError` if a signal to stop was forwarded to the child, or if leadership was lost.
        """
        # Refuse Ctrl-Z. It would suspend only raftkv, and the child would keep running while the next leader starts its
        # own command.
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGTSTP, say, "Warning: not suspended, because the command is running")
        try:
            try:
                async with asyncio.timeout(self._limits.runtime_s):
                    exit_code = await child.wait()
                    if exit_code == 128 + signal.SIGQUIT and signal.SIGQUIT in self._command_signals:
                        self._is_stopping = True
                    # After a signal to stop, the run counts as interrupted whatever its exit code, and the next leader
                    # may repeat it. The child's remaining processes must therefore be stopped. The same holds if
                    # another signal may have ended the child, or they would overlap the next run.
                    if self._was_signalled or (self._command_signals and exit_code):
                        await child.stop_remaining(self._limits.grace_s)
            except TimeoutError:
                await child.terminate(self._limits.grace_s)
                return None
        except asyncio.CancelledError:
            # After a loss of leadership, the SDK logs an error if the work has not ended within one TTL. Disable that
            # check and any further cancellation, because the child's grace period may be longer.
            spare_after_loss(run)
            say("Warning: leadership was lost; sending SIGTERM to the command")
            await child.terminate(self._limits.grace_s)
            raise
        finally:
            loop.remove_signal_handler(signal.SIGTSTP)
            self._child = None
            if self._was_signalled:
                self._cancel()
                # Yield to the event loop, so that the cancellation is raised here as `CancelledError`.
                await asyncio.sleep(0)
        return exit_code


async def _is_permitted(client: AsyncClient, keys: JobKeys) -> bool:
    """Return whether the user has the permissions that the job needs.

    The probe is a transaction whose condition is never true. It writes nothing, but the cluster checks the permissions
    of both branches.
    """
    never = Key(keys.done).version < 0
    candidates = keys.election + b"/"
    try:
        await client.txn().when(never).then(Get(candidates, prefix=True), Put(candidates), Put(keys.done)).commit()
    except PermissionDenied:
        return False
    return True


def _describe(exit_code: int, stderr: StderrRelay) -> JobFailed:
    end = stderr.end_text(STDERR_BYTES_MAX)
    return JobFailed(f"exit code {exit_code}: {end}" if end else f"exit code {exit_code}")
