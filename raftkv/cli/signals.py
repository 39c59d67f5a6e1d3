"""Handles signals for commands that must clean up before exiting or that run a child process.

Use `exit_on_signals` in synchronous code. Use `run_until_signal` or `Signals` with asyncio. A signal that was ignored
when the command started stays ignored, so that nohup works.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
import sys
from collections.abc import Callable, Coroutine, Iterator, Sequence
from types import FrameType
from typing import Any, NoReturn, TypeVar

from raftkv.cli.processes.command_signals import USER_SIGNALS
from raftkv.common.early_interrupt import run_interruptibly

R = TypeVar("R")

# Windows has no SIGHUP, and only Windows has SIGBREAK, which is Ctrl-Break.
_TERMINATING = tuple(getattr(signal, name) for name in ("SIGTERM", "SIGHUP", "SIGBREAK") if hasattr(signal, name))
SIGNALS = (signal.SIGINT, *_TERMINATING)


@contextlib.contextmanager
def exit_on_signals() -> Iterator[None]:
    """Within the `with` body, turn SIGTERM and SIGHUP into SystemExit(128 + signal number), so that cleanup runs.

    SIGINT needs no handler, because Python already turns it into KeyboardInterrupt.
    """

    def raise_system_exit(signum: int, _: FrameType | None) -> NoReturn:
        raise SystemExit(128 + signum)

    with _handled(_TERMINATING, raise_system_exit):
        yield


@contextlib.contextmanager
def _handled(signums: Sequence[signal.Signals], handler: Callable[[int, FrameType | None], object]) -> Iterator[None]:
    old_handlers = [(signum, signal.signal(signum, handler)) for signum in _not_ignored(*signums)]
    try:
        yield
    finally:
        for signum, old_handler in old_handlers:
            signal.signal(signum, old_handler)


def run_until_signal(main: Coroutine[Any, Any, R]) -> R:
    """Run a coroutine like asyncio.run, but cancel it on SIGTERM and SIGHUP as well as on Ctrl-C.

    Raises:
        SystemExit: SIGTERM or SIGHUP cancelled the coroutine. The exit code is 128 + the signal number.
    """
    received_signals: list[int] = []

    def install_handlers() -> None:
        task = asyncio.current_task()
        assert task is not None

        def cancel(signum: int) -> None:
            received_signals.append(signum)
            task.cancel()

        for signum in _not_ignored(*_TERMINATING):
            asyncio.get_running_loop().add_signal_handler(signum, cancel, signum)

    try:
        return run_interruptibly(asyncio.run, main, install_handlers)
    except asyncio.CancelledError:
        if not received_signals:
            raise
        raise SystemExit(128 + received_signals[0]) from None


@contextlib.contextmanager
def signals_delayed() -> Iterator[None]:
    """Block `SIGNALS` in the calling thread during the `with` body. Other threads can still receive them."""
    if sys.platform == "win32":
        # Windows has no signal masks, so record the signals and raise them again afterwards.
        received: list[int] = []
        try:
            with _handled(SIGNALS, lambda signum, _: received.append(signum)):
                yield
        finally:
            for signum in received:
                signal.raise_signal(signum)
    else:
        old_mask = signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
        try:
            yield
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, old_mask)


def _not_ignored(*signums: signal.Signals) -> list[signal.Signals]:
    """Filter out the signals that this process ignores, such as SIGHUP under nohup."""
    return [signum for signum in signums if signal.getsignal(signum) is not signal.SIG_IGN]


class Interrupted(Exception):
    """A command raises this when `Signals` has caught a signal. `exit_code` is 128 + the signal number."""

    def __init__(self, signum: int) -> None:
        super().__init__(signum)
        self.exit_code = 128 + signum


class Signals:
    """Catches `SIGNALS` in an event loop."""

    def __init__(self) -> None:
        self.first_signal: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        """Resolves to the number of the first signal that arrives while `on_signal` (below) is None.

        `USER_SIGNALS` do not count, because they ask nobody to stop.
        """
        self.on_signal: Callable[[int], None] | None = None
        """If set, this callback receives each signal's number, for example to forward the signal to a child process."""
        self.on_outer_stop: Callable[[], None] | None = None
        """If set, this callback runs on SIGURG.

        When this process runs under another `raftkv lock` or `raftkv cron`, that outer process sends SIGURG to report
        that it is stopping all processes of its command.
        """

    @contextlib.contextmanager
    def handlers_installed(self, *further_signals: signal.Signals) -> Iterator[None]:
        """Catch `SIGNALS` and `further_signals` for the duration of the `with` body."""
        loop = asyncio.get_running_loop()
        if sys.platform == "win32":
            # On Windows, the event loop does not support `add_signal_handler`.
            with _handled(SIGNALS, lambda signum, _: loop.call_soon_threadsafe(self._handle, signum)):
                yield
            return
        handled_signals = _not_ignored(*SIGNALS, *further_signals)
        for signum in handled_signals:
            loop.add_signal_handler(signum, self._handle, signum)
        loop.add_signal_handler(signal.SIGURG, self._handle_outer_stop)
        try:
            yield
        finally:
            for signum in (*handled_signals, signal.SIGURG):
                loop.remove_signal_handler(signum)

    def _handle_outer_stop(self) -> None:
        if self.on_outer_stop is not None:
            self.on_outer_stop()

    def _handle(self, signum: int) -> None:
        if self.on_signal is not None:
            self.on_signal(signum)
        elif signum not in USER_SIGNALS and not self.first_signal.done():
            self.first_signal.set_result(signum)
