"""Opens the dashboard of a cluster that is already running, for `raftkv cluster up --open`."""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from pathlib import Path

import click

from raftkv.cli.local import dashboard
from raftkv.cli.local.detached import start_supervisor
from raftkv.local.layout import SUPERVISOR_LOG_FILE, command_text
from raftkv.local.running import running_layout

POLL_INTERVAL_S = 0.5


def open_page(directory: Path, *, detach: bool) -> None:
    """Serve the dashboard until Ctrl-C. With `detach`, serve it in the background until the cluster stops."""
    click.echo(f"the cluster in {directory} is already running, and stays as it is", err=True)
    if not detach:
        _serve(directory)
        return
    process, pipe = start_supervisor(directory, "serve-page", [])
    with pipe:
        page_line = pipe.readline().decode()
    if not page_line:
        process.wait()
        raise click.ClickException(f"the dashboard did not start; see {directory / SUPERVISOR_LOG_FILE}")
    click.echo(f"{page_line}`{command_text('down', directory)}` stops the cluster and the page")
    # Setting `returncode` suppresses Popen's "still running" warning.
    process.returncode = 0


def serve_in_background(directory: Path, report_fd: int) -> None:
    """Serve the dashboard until the cluster stops. Write its URL to `report_fd`, which keeps the URL out of the log."""

    def stop_with_cluster() -> None:
        while running_layout(directory) is not None:
            time.sleep(POLL_INTERVAL_S)
        os.kill(os.getpid(), signal.SIGTERM)

    # Redirect only `sys.stdout` to the pipe, and not file descriptor 1. A browser inherits descriptor 1, and would die
    # if it wrote to the pipe after the reader has closed it.
    sys.stdout = os.fdopen(report_fd, "w")
    threading.Thread(target=stop_with_cluster, daemon=True).start()
    _serve(directory)


def _serve(directory: Path) -> None:
    # The root context holds the options that precede the command's name, such as --user.
    root = click.get_current_context().find_root()
    with dashboard.command.make_context("dashboard", ["--dir", str(directory)], parent=root) as context:
        dashboard.command.invoke(context)
