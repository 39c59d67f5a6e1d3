"""The command `raftkv dashboard`, which serves a web page.

Commands that start a local cluster serve the same page when given `--open`. A `LiveCluster` supplies the page's data.
A `Page` holds the URLs of a page that is being served.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import sys
import threading
import webbrowser
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import click

from raftkv.cli.common.errors import explain_missing_package
from raftkv.cli.common.hints import connection_flags
from raftkv.cli.common.options import ClientCommand, Settings, client_command
from raftkv.cli.signals import run_until_signal
from raftkv.common.host_port import split_host_port
from raftkv.common.user_text import read_env_variable, shell_word

if TYPE_CHECKING:
    from raftkv.dashboard.live import LiveCluster
    from raftkv.dashboard.server import Page
    from raftkv.local.supervisor import AsyncLocalCluster

R = TypeVar("R")

DEFAULT_LISTEN_ADDRESS = "127.0.0.1:0"


def page_options(function: Callable[..., R]) -> Callable[..., R]:
    """Add the options of a command that serves the page."""
    listen = click.option(
        "--listen",
        default=DEFAULT_LISTEN_ADDRESS,
        metavar="HOST:PORT",
        help="Where to serve the page.  [default: a free port on loopback]",
    )
    return listen(
        click.option("--no-open", is_flag=True, help="Only print the address; do not open a browser.")(function)
    )


@click.command("dashboard", cls=ClientCommand)
@page_options
@click.option(
    "--dir",
    "directory",
    type=click.Path(path_type=Path, file_okay=False),
    help="Show the local cluster in this directory, as in `raftkv cluster up --dir`.",
)
@click.option(
    "--allow-writes",
    is_flag=True,
    help="Let the page change keys, control jobs and revoke leases.  "
    "[default: only on a cluster of `raftkv cluster up`]",
)
@client_command
def command(settings: Settings, listen: str, no_open: bool, directory: Path | None, allow_writes: bool) -> None:
    """Show the cluster live in a browser, until Ctrl-C.

    The page shows the nodes and their messages, failover timelines, keys, jobs, locks and leases. For a cluster started
    by `raftkv cluster up`, it also has buttons that kill nodes and inject faults. A button uses the same default AMOUNT
    as the matching `raftkv cluster` command.
    """
    with explain_missing_package("the dashboard"):
        # This import reports a missing library before anything is started.
        import raftkv.dashboard.routes  # noqa: F401
    from raftkv.client import AsyncClient
    from raftkv.dashboard.live import LiveCluster
    from raftkv.local.errors import ClusterNotRunning
    from raftkv.local.layout import default_directory, read_state_file

    # The user pastes the commands that the page shows into another terminal, which may lack this process's environment
    # variables. The commands therefore carry the connection settings as flags.
    flags = connection_flags()
    if any(map(read_env_variable, ("RAFTKV_ENDPOINTS", "ETCDCTL_ENDPOINTS", "RAFTKV_CLUSTER_DIR"))):
        files = settings.tls_settings.environment if settings.tls_settings else {}
        flags = {"--endpoints": ",".join(settings.endpoints)} | flags
        flags |= {f"--{name.removeprefix('RAFTKV_').lower()}": path for name, path in files.items()}
    client_flags = "".join(f" {flag} {shell_word(value)}" for flag, value in flags.items())
    endpoints = settings.endpoints
    client_arguments = settings.tls_and_login_arguments
    if directory is not None:
        directory = directory.expanduser().absolute()
        # `supervisor` is None if the cluster was stopped.
        layout, supervisor = read_state_file(directory)
        if layout is None or not supervisor:
            raise ClusterNotRunning(directory)
        endpoints = tuple(map(layout.client, layout.nodes))
        client_arguments["tls"] = layout.client_tls()
        client_flags = layout.client_flags()

    def connect(addresses: Sequence[str]) -> AsyncClient:
        return AsyncClient(addresses, timeout=settings.timeout_s, **client_arguments)

    async def show() -> None:
        async with connect(endpoints) as client:
            # Make one request now, in order to fail early on a wrong address or certificate.
            await client.cluster.members(linearizable=False)
        # `LiveCluster` needs the directory so that the page's fault buttons can find a local cluster.
        live = LiveCluster(connect, endpoints, directory or default_directory())
        user = client_arguments.get("user") or ""
        await serve_until_cancelled(
            _serve_live(live, listen, client_flags, allows_writes=allow_writes, user=user), no_open
        )

    run_until_signal(show())


async def serve_until_cancelled(page_server: AbstractAsyncContextManager[Page], no_open: bool) -> None:
    """Serve a page until cancelled. Print its address, and open it in a browser unless `no_open` is set."""
    async with page_server as page:
        click.echo(f"{_page_line(page.url)}\nPress Ctrl-C to stop.")
        if not no_open:
            _open_browser(page)
        await asyncio.Event().wait()


@contextlib.asynccontextmanager
async def open_dashboard(
    cluster: AsyncLocalCluster, *, enabled: bool, allows_faults: Callable[[], bool] = lambda: True
) -> AsyncIterator[str]:
    """Serve and open the page of a local cluster, with a light test load. Yield a line that shows the URL.

    If `enabled` is false, do nothing and yield "".

    The page has buttons that inject faults, which work only while `allows_faults()` is true. The buttons send commands
    to the cluster's control socket. The caller must therefore serve that socket with a `ControlServer`.
    """
    if not enabled:
        yield ""
        return
    from raftkv.client import AsyncClient
    from raftkv.dashboard.live import LiveCluster
    from raftkv.dashboard.load import RATES

    lowest_nonzero_rate = RATES[1]
    live = LiveCluster(partial(AsyncClient, tls=cluster.tls), cluster.endpoints, cluster.directory, lowest_nonzero_rate)
    live.faults.is_allowed = allows_faults
    async with _serve_live(live, DEFAULT_LISTEN_ADDRESS, cluster.layout.client_flags(), allows_writes=True) as page:
        _open_browser(page)
        yield _page_line(page.url)


def _page_line(url: str) -> str:
    return f"The page is at {url}"


@contextlib.asynccontextmanager
async def _serve_live(
    live: LiveCluster, listen: str, client_flags: str, *, allows_writes: bool, user: str = ""
) -> AsyncIterator[Page]:
    from raftkv.dashboard.routes import live_routes
    from raftkv.dashboard.server import serve
    from raftkv.local.layout import command_text

    listener = listen_on(listen)
    # Avoid a task group: a failure of `live.run()` must not cancel the caller, which may be running the nodes.
    live_task = asyncio.create_task(live.run())
    try:
        page_settings = {"endpoints": live.client.endpoints, "mayWrite": allows_writes or await live.is_local()}
        page_settings["clientFlags"] = client_flags
        page_settings["killCommand"] = command_text("kill leader", live.directory, for_any_terminal=True)
        async with serve(live_routes(live, allows_writes=allows_writes, user=user), page_settings, listener) as page:
            yield page
    finally:
        live_task.cancel()
        await asyncio.wait([live_task])
        if not live_task.cancelled():
            live_task.result()


def listen_on(address: str) -> socket.socket:
    """Return a socket that listens on `address`, the value of --listen."""
    host, port = split_host_port(address)
    if not host or not port.isdecimal() or int(port) > 65535:
        raise click.BadParameter(f"{address!r} is not HOST:PORT with a port from 0 to 65535", param_hint="--listen")
    try:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        return socket.create_server((host, int(port)), family=family)
    except OSError as error:
        raise click.ClickException(f"--listen: {error.strerror}") from error


def _open_browser(page: Page) -> None:
    # On Linux, open a browser only if there is a desktop or the user has chosen a browser. `webbrowser` could otherwise
    # start a text browser, which takes over the terminal.
    if sys.platform != "linux" or any(os.environ.get(name) for name in ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER")):
        # Other users can read the browser's arguments. So pass `ticket_url`, which grants access only once, and not
        # `url`, which contains the reusable access token.
        threading.Thread(target=webbrowser.open, args=(page.ticket_url,), daemon=True).start()  # `open` may block
