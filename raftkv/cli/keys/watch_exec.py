"""Implements `watch KEY -- COMMAND`, which runs a child command once per event, sequentially.

If the child fails, `watch` exits with code 1. On signal N, `watch` forwards the signal to any running child, waits for
the child to exit, stops its remaining processes, and then exits with code 128 + N. If the child survives one of
`COMMAND_SIGNALS`, the watch goes on.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Sequence
from typing import Any

import click

from raftkv._pb import common_pb2, watch_pb2
from raftkv.cli.common.calls import endpoint_addresses, run_coroutine
from raftkv.cli.common.options import Settings
from raftkv.cli.keys.watch_runner import EVENT_TYPES, show_events
from raftkv.cli.printing.fields import quoted
from raftkv.cli.processes.child import Child
from raftkv.cli.processes.command_signals import COMMAND_SIGNALS
from raftkv.cli.processes.orphans import Reaper, adopting_orphans
from raftkv.cli.signals import Interrupted, Signals

# The time between SIGTERM and SIGKILL for the command's remaining processes. It equals the default of
# `raftkv lock --grace`.
GRACE_S = 5.0


def run_for_each_event(
    settings: Settings, request: watch_pb2.WatchCreateRequest, command: Sequence[str], *, show_progress: bool
) -> int:
    """Show each event and run `command` for it. If signal N ends the watch, return the exit code 128 + N.

    Args:
        settings: the values of the shared options, such as --endpoints.
        show_progress: whether to also print the watch's progress notifications.
    Raises:
        click.ClickException: the command failed.
        RaftkvError: the watch failed.
    """
    return run_coroutine(_run_for_each_event(settings, request, command, show_progress))


async def _run_for_each_event(
    settings: Settings, request: watch_pb2.WatchCreateRequest, command: Sequence[str], show_progress: bool
) -> int:
    # While a child runs, signals go to the child. Otherwise a signal resolves the future `signals.first_signal`.
    signals = Signals()
    # These variables let the child connect to the same cluster.
    environment = settings.child_environment(endpoint_addresses(settings))

    async def run_command(event: common_pb2.Event, header: common_pb2.ResponseHeader) -> None:
        await _run_for_event(event, command, {**environment, **_event_variables(event, header)}, signals, reaper)

    with signals.handlers_installed(*COMMAND_SIGNALS), adopting_orphans() as reaper:
        # `show_events` calls `run_command` after printing each event.
        watch_task = asyncio.ensure_future(show_events(settings, request, show_progress, run_command))
        futures: list[asyncio.Future[Any]] = [watch_task, signals.first_signal]
        await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
        if not watch_task.done():
            watch_task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await watch_task
            # The exit code is 128 + the signal number.
            return Interrupted(signals.first_signal.result()).exit_code
        try:
            await watch_task
        except Interrupted as interrupted:
            return interrupted.exit_code
    raise AssertionError("unreachable: a watch ends with an error or a signal")


def _event_variables(event: common_pb2.Event, header: common_pb2.ResponseHeader) -> dict[str, str]:
    """Return the etcdctl-compatible environment variables that describe the event to the child."""
    # `quoted` adds double quotes and escapes unprintable characters, like Go's %q.
    return {
        "ETCD_WATCH_REVISION": str(header.revision),
        "ETCD_WATCH_EVENT_TYPE": quoted(EVENT_TYPES[event.type]),
        "ETCD_WATCH_KEY": quoted(event.kv.key),
        "ETCD_WATCH_VALUE": quoted(event.kv.value),
    }


async def _run_for_event(
    event: common_pb2.Event,
    command: Sequence[str],
    environment: dict[str, str],
    signals: Signals,
    reaper: Reaper | None = None,
) -> None:
    """Run the command for one event. Raise ClickException if it fails, Interrupted if a signal has stopped it."""
    received_signals: list[int] = []
    child: Child | None = None

    def forward_signal(signum: int) -> None:
        received_signals.append(signum)
        if child is not None:
            child.forward_signal(signum)

    event_text = f"{EVENT_TYPES[event.type]} of {quoted(event.kv.key)} in revision {event.kv.mod_revision}"
    # While `on_signal` is set, signals do not resolve `signals.first_signal`.
    signals.on_signal = forward_signal
    try:
        # Signals that arrive while the command is being started are forwarded afterwards.
        child = await Child.start(command, environment, inherit_stdin=False, reaper=reaper)
        signals.on_outer_stop = child.release_groups
        for signum in received_signals:
            child.forward_signal(signum)
        exit_code = await child.finish(GRACE_S)
    except OSError as error:
        # The command may fail to start because the event's value exceeds the OS limit on the size of the environment,
        # so report that size.
        size = sum(len(os.fsencode(value)) for value in environment.values())
        raise click.ClickException(
            f"{command[0]} cannot be run for {event_text}, with {size} bytes in its environment: {error.strerror}"
        ) from None
    finally:
        signals.on_signal = None
        signals.on_outer_stop = None
        if child is not None:
            # `kill` does nothing if the child has already exited.
            child.kill()
    for signum in received_signals:
        if signum not in COMMAND_SIGNALS or exit_code == 128 + signum:
            raise Interrupted(signum)
    if exit_code:
        raise click.ClickException(f"{command[0]} failed with exit code {exit_code} for {event_text}")
