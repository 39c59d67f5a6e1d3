"""Implements the `lock` and `elect` commands: acquire a lock, hold it, and release it on exit.

Without a child command, raftkv holds the lock until a signal arrives, and then exits with 0. It exits with 1 if the
lock is lost or is not acquired in time.

With a child command, the lock is held until the child exits. After a signal, it is held until the child's descendants
have exited too. raftkv exits with the child's exit code, or with 124 if the lock is not acquired in time. If the lock
is lost, the child and its descendants get SIGTERM and then SIGKILL, and the exit code is 125. Other failures of raftkv
itself also exit with 125.

In both modes, if signal N arrives before the lock is acquired, raftkv stops waiting and exits with 128 + N.
With a child command, SIGUSR1 and SIGUSR2 are meant for that command, and are ignored until it starts.

`ttl_s` is the time to live of the lock's lease. `wait_s` is the timeout for acquiring the lock, or None for no timeout.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import click
from click.core import ParameterSource

from raftkv._pb import kv_pb2
from raftkv.cli.common.calls import create_client, run_coroutine
from raftkv.cli.common.errors import print_error
from raftkv.cli.common.options import Settings
from raftkv.cli.common.several_clusters import is_about_another_cluster
from raftkv.cli.printing import fields, output
from raftkv.cli.printing.answers import print_answer
from raftkv.cli.processes.child import Child, lock_variables
from raftkv.cli.processes.command_signals import COMMAND_SIGNALS
from raftkv.cli.processes.orphans import adopting_orphans
from raftkv.cli.processes.stderr_relay import say, write_in_background
from raftkv.cli.signals import Interrupted, Signals
from raftkv.client import (
    AsyncClient,
    Lock,
    LockTimeout,
    OutcomeUnknown,
    RaftkvError,
    Unavailable,
)
from raftkv.client.for_cli import RoutingPurpose, context_of, methods, observe_holder

# Exit codes of `lock` with a child command, following timeout(1).
EXIT_TIMED_OUT = 124
EXIT_FAILED = 125
# If the release of the lock times out, the lock remains held until its lease expires.
RELEASE_TIMEOUT_S = 5.0


# ---- lock ----


def hold_until_signal(settings: Settings, name: bytes, *, ttl_s: float, wait_s: float | None) -> int:
    """Run `lock NAME`: acquire the lock, print its key, and hold it until a signal arrives."""
    note_after_s = _note_delay_s(settings, wait_s)
    return run_coroutine(
        _hold(settings, lambda client: client.lock(name, ttl_s, owner=b"", timeout=wait_s), note_after_s)
    )


def _note_delay_s(settings: Settings, wait_s: float | None) -> float | None:
    """Return the delay before printing a note that --timeout does not limit the wait for the lock.

    Return None, for no note, unless the user passed --timeout without --wait, and so may have confused the two.
    """
    context = click.get_current_context()
    sources = {each.get_parameter_source("timeout_s") for each in (context, context.find_root())}
    # The extra 0.5 s lets a request to an unreachable cluster fail with its own error before the note about --timeout
    # is printed.
    return settings.timeout_s + 0.5 if wait_s is None and ParameterSource.COMMANDLINE in sources else None


def lead_until_signal(settings: Settings, name: bytes, value: bytes, *, ttl_s: float) -> int:
    """Run `elect NAME VALUE`: become the leader, print the key, and lead until a signal arrives."""
    return run_coroutine(_hold(settings, lambda client: client.election(name, ttl_s).campaign(value)))


async def _hold(settings: Settings, make_lock: Callable[[AsyncClient], Lock], note_after_s: float | None = None) -> int:
    """Acquire the lock or leadership, print its key, and hold it until a signal arrives. Return the exit code."""
    # The future `signals.first_signal` resolves on SIGINT, SIGTERM or SIGHUP.
    signals = Signals()
    with signals.handlers_installed():
        async with create_client(settings) as client:
            lock = make_lock(client)
            try:
                await _acquire(lock, signals, note_after_s)
            except Interrupted as interrupted:
                return interrupted.exit_code
            lock_lost = asyncio.ensure_future(lock.lost.wait())
            try:
                response = await client.call(methods.RANGE, kv_pb2.RangeRequest(key=lock.key), RoutingPurpose.READ)
                # The lock's key is missing if the lock was just lost.
                if response.kvs:
                    _print_holder(response, settings)
                await _wait_for_first(lock_lost, signals.first_signal)
            finally:
                lock_lost.cancel()
                # `_release` raises `LockLost` if the lock was lost.
                await _release(lock)
    return 0


async def _acquire(lock: Lock, signals: Signals, note_after_s: float | None) -> None:
    """Acquire the lock. If a signal arrives first, cancel the attempt and raise Interrupted."""
    acquire_task = asyncio.ensure_future(lock.acquire())
    logger = logging.getLogger("raftkv")
    errors = logging.StreamHandler()
    errors.setLevel(logging.ERROR)
    # Skip the SDK's report of an endpoint in another cluster, because `several_clusters` prints its own warning.
    errors.addFilter(lambda record: not is_about_another_cluster(record))
    # Show the SDK's errors during the wait. The SDK logs one if the lock is blocked by a key that has no lease and must
    # be deleted by hand.
    logger.addHandler(errors)
    acquire_task.add_done_callback(lambda _: logger.removeHandler(errors))
    if not await _wait_for_first(acquire_task, signals.first_signal, timeout_s=note_after_s):
        click.echo(
            "Note: still waiting for the lock; --timeout limits each request, so use --wait to limit the wait", err=True
        )
        await _wait_for_first(acquire_task, signals.first_signal)
    if not signals.first_signal.done():
        await acquire_task
        return
    acquire_task.cancel()
    with contextlib.suppress(asyncio.CancelledError, RaftkvError):
        await acquire_task
        # This line is reached only if the lock was acquired before the cancellation took effect.
        await lock.release()
    raise Interrupted(signals.first_signal.result())


async def _wait_for_first(*futures: asyncio.Future[Any], timeout_s: float | None = None) -> bool:
    done, _ = await asyncio.wait(futures, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
    return bool(done)


async def _release(lock: Lock) -> None:
    """Release the lock, or print a warning if the cluster is unreachable. Raise LockLost if it was already lost."""
    lease_remaining_s = lock.remaining()
    try:
        async with asyncio.timeout(RELEASE_TIMEOUT_S):
            await lock.release()
    except (Unavailable, OutcomeUnknown, TimeoutError) as error:
        reason = f": {error}" if isinstance(error, RaftkvError) else ""
        click.echo(f"Warning: release failed; the lease expires within {lease_remaining_s:.0f} s{reason}", err=True)


def _print_holder(response: kv_pb2.RangeResponse, settings: Settings) -> None:
    print_answer(
        settings.output,
        simple=output.kv_lines(response.kvs, hex_=settings.hex),
        json=response,
        fields=fields.format_get(response),
        table=output.kv_table(response.kvs, hex_=settings.hex),
    )


# ---- lock with a command ----


def run_while_held(
    settings: Settings, name: bytes, command: Sequence[str], *, ttl_s: float, wait_s: float | None, grace_s: float
) -> int:
    """Run `lock NAME -- COMMAND`: run COMMAND while holding the lock, and return the exit code.

    Args:
        grace_s: the delay before SIGKILL. It counts from the loss of the lock, or from the exit of a child that a
            signal has stopped.
    """
    note_after_s = _note_delay_s(settings, wait_s)

    async def acquire_and_run() -> int:
        signals = Signals()
        with signals.handlers_installed(*COMMAND_SIGNALS):
            async with create_client(settings) as client:
                try:
                    lock = client.lock(name, ttl_s, timeout=wait_s)
                    # These variables let the child connect to the same cluster.
                    environment = settings.child_environment(client.endpoints)
                    return await _run_while_held(lock, command, grace_s, signals, environment, note_after_s)
                except Interrupted as interrupted:
                    return interrupted.exit_code
                except LockTimeout as error:
                    print_error(error.message)
                    return EXIT_TIMED_OUT
                except (RaftkvError, OSError) as error:
                    # Wait for the pending background writes to stderr, so that the error is printed after them.
                    await asyncio.wrap_future(write_in_background(b""))
                    print_error(str(error))
                    return EXIT_FAILED

    return run_coroutine(acquire_and_run())


async def _run_while_held(
    lock: Lock,
    command: Sequence[str],
    grace_s: float,
    signals: Signals,
    environment: Mapping[str, str],
    note_after_s: float | None,
) -> int:
    """Acquire the lock, run `command` as a child, and release the lock. Return the child's exit code."""
    await _acquire(lock, signals, note_after_s)
    # Signals that arrive while the child is being started are forwarded afterwards.
    early_signals: list[int] = []
    signals.on_signal = early_signals.append
    try:
        with adopting_orphans() as reaper:
            child = await Child.start(command, {**environment, **lock_variables(lock.key, lock.fence)}, reaper=reaper)
            signals.on_signal = child.forward_signal
            signals.on_outer_stop = child.release_groups
            for signal_number in early_signals:
                child.forward_signal(signal_number)
            exit_code = await _wait_for_child(child, lock, grace_s)
    finally:
        # `_release` raises LockLost even if the loss is detected only after the child has exited.
        await _release(lock)
    return exit_code


async def _wait_for_child(child: Child, lock: Lock, grace_s: float) -> int:
    """Wait for the child and return its exit code. If the lock is lost first, terminate the child."""
    lock_lost = asyncio.ensure_future(lock.lost.wait())
    finished = asyncio.ensure_future(child.finish(grace_s))
    try:
        await _wait_for_first(finished, lock_lost)
        if finished.done():
            return finished.result()
        finished.cancel()
        # `say` writes in the background, so that a blocked stderr cannot delay the termination of the child.
        say("Error: the lock was lost; sending SIGTERM to the command")
        await child.terminate(grace_s)
        return await child.wait()
    finally:
        lock_lost.cancel()
        finished.cancel()
        # `kill` does nothing if the child has already exited.
        child.kill()


# ---- elect --listen ----


def listen(settings: Settings, name: bytes) -> None:
    """Run `elect NAME --listen`: print the current leader and every leader change until interrupted."""
    run_coroutine(_listen(settings, name))


async def _listen(settings: Settings, name: bytes) -> None:
    async with create_client(settings) as client:
        # If the cluster cannot be reached, the first read fails after the timeout. Later calls have no timeout.
        async for response in observe_holder(context_of(client), name, settings.timeout_s, None):
            _print_holder(response, settings)
