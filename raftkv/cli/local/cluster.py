"""`raftkv cluster`: run a cluster of node processes on this machine, and control it from any terminal.

`cluster up` runs the supervisor, the parent process of all nodes. Most other commands send a request to the
supervisor's control socket with `raftkv.local.control.ask_cluster`.

The *state file* in --dir stores the `Layout` (the nodes' names and addresses) and the supervisor's pid and socket.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shlex
import shutil
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from raftkv.cli.common import completers
from raftkv.cli.common.errors import explain_missing_package
from raftkv.cli.common.options import FORMATS, Duration, SuggestingGroup
from raftkv.cli.printing import output
from raftkv.cli.printing.answers import print_answer
from raftkv.cli.printing.down_nodes import down_lines, fetch_down_lines, fetch_running_names, heal_lines
from raftkv.cli.printing.live_text import LiveText, screen_size
from raftkv.cli.signals import run_until_signal
from raftkv.common.cluster_size import MEMBERS_MAX
from raftkv.common.user_text import shell_word
from raftkv.local.faults.kinds import INJECTED_FAULTS

if TYPE_CHECKING:
    from raftkv.local.layout import Layout, Topology
    from raftkv.local.node_code import CodeOrigin
    from raftkv.local.status import NodeRow
    from raftkv.local.supervisor import AsyncLocalCluster

# The refresh interval of the live status table.
REFRESH_S = 0.5
COLUMN_NAMES = ("NODE", "ROLE", "PID", "CLIENTS", "TERM", "COMMIT", "APPLIED", "LAG", "MEMORY")
NUMERIC_COLUMN_INDEXES = (2, 4, 5, 6, 7, 8)  # these columns are right-aligned
# If the status table is too wide for the terminal, these columns are dropped in this order until it fits.
OPTIONAL_COLUMNS = ("APPLIED", "MEMORY", "PID", "CLIENTS")

_directory_option = click.option(
    "--dir",
    "directory",
    type=click.Path(path_type=Path, file_okay=False),
    help="Where logs and data live.  [env: RAFTKV_CLUSTER_DIR; default: raftkv/cluster under $XDG_STATE_HOME, "
    "which is ~/.local/state]",
)


_python_option = click.option(
    "--python",
    metavar="PATH",
    help="Run the nodes with the raftkv installed for this interpreter, such as /srv/new/bin/python.",
)
_command_option = click.option(
    "--command", metavar="WORDS", help="Run the nodes with this command instead of `python -m raftkv node`."
)


class ClusterGroup(SuggestingGroup):
    """The `cluster` command group."""

    # The commands of this group take no connection options.
    command_class = click.Command  # type: ignore[assignment]
    guesses = {  # noqa: RUF012
        **dict.fromkeys(("create", "init", "new", "run", "launch"), "up"),
        **dict.fromkeys(("destroy", "delete", "remove", "rm", "shutdown"), "down"),
        **dict.fromkeys(("list", "ls", "ps", "info", "nodes", "leader", "health"), "status"),
        **dict.fromkeys(("revive", "recover", "restore"), "start"),
        "freeze": "pause",
        "unpause": "resume",
    }


@click.group(cls=ClusterGroup)
def cluster() -> None:
    """Run a cluster on this machine.

    `up` starts the cluster, and the other commands control it from any terminal. A TARGET is a node (n2), a list of
    nodes (n1,n3), `leader`, `followers` or `all`. The commands kill, stop, pause, resume, restart, start and power-cut
    accept several targets.

    The cluster's directory (--dir) contains each node's log and data, in NAME/node.log and NAME/data. The file
    cluster.json records the nodes, their ports and the control socket. A cluster keeps its ports and its number of
    nodes, so to change them, remove the cluster or use another --dir. If you have no home directory, you must choose a
    directory with --dir or RAFTKV_CLUSTER_DIR.

    A supervisor process, which `up` starts, runs the nodes. The nodes exit when the supervisor exits or is killed. On
    systems other than Linux, a paused node exits only once it is resumed.
    """


@cluster.command()
@click.option(
    "-n",
    "--nodes",
    type=click.IntRange(1, MEMBERS_MAX),
    metavar="N",
    help="Number of nodes.  [default: the value saved in --dir, or 5]",
)
@_directory_option
@click.option(
    "--base-port",
    type=click.IntRange(0, 65535),
    metavar="PORT",
    help="First port, or 0 to pick free ports. Each node uses a client port and a peer port.  "
    "[default: the value saved in --dir, or 2379]",
)
@click.option(
    "--config",
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    help="Read nodes, base_port, host and the nodes' settings from a TOML file (see cluster/local.toml). "
    "The nodes' settings are not saved, so give the file at every start.",
)
@_python_option
@_command_option
@click.option(
    "--tls/--no-tls",
    default=None,
    help="Use mutual TLS on all ports, with a throwaway CA.  [default: the value saved in --dir, or off]",
)
@click.option("--open", "open_page", is_flag=True, help="Open a live web dashboard that can also inject faults.")
@click.option("--detach", is_flag=True, help="Run in the background until `raftkv cluster down`.")
@click.option(
    "--supervise", "ready_fd", type=int, hidden=True, help="Internal: the pipe for reporting the startup result."
)
def up(
    nodes: int | None,
    directory: Path | None,
    base_port: int | None,
    config: Path | None,
    python: str | None,
    command: str | None,
    tls: bool | None,
    open_page: bool,
    detach: bool,
    ready_fd: int | None,
) -> None:
    """Start the cluster, reusing any existing data in --dir.

    Shows a live table until Ctrl-C, which stops all nodes. If the cluster is already running, --open only opens its
    dashboard.
    """
    from raftkv.common.own_files import remove_if_empty
    from raftkv.local import layout as layouts
    from raftkv.local.running import running_layout
    from raftkv.local.supervisor import NODES_DEFAULT, check_directory

    directory = _resolve_directory(directory)
    if ready_fd is None and running_layout(directory) is not None:
        # The user may have run `up` in order to restart nodes that are down, so show the command that does that.
        _print_down_nodes(directory)
        if open_page:
            from raftkv.cli.local import running_page

            running_page.open_page(directory, detach=detach)
            return
    # A topology holds the requested cluster settings, such as the node count and the base port.
    topology = layouts.read_topology(config) if config is not None else layouts.Topology()
    topology = topology.with_options(nodes, base_port, tls)
    origin = code_origin(python, command)
    names = layouts.node_names(topology.nodes or NODES_DEFAULT)
    check_directory(directory, names, tls=topology.tls, for_command=True)
    # Only a new cluster gets the default ports. An existing cluster keeps its saved ports.
    saved_layout, _ = layouts.read_state_file(directory)
    if topology.base_port is None and saved_layout is None:
        topology = topology.with_options(nodes=None, base_port=layouts.DEFAULT_BASE_PORT)
    if saved_layout and config is None and ready_fd is None and running_layout(directory) is None:
        _print_dropped_settings(saved_layout)
    is_new_directory = not os.path.lexists(directory)
    layouts.create_directory(directory)
    try:
        # --detach runs this command again as a background process. Only that process has a `ready_fd`.
        if detach and ready_fd is None:
            extra_options = _python_or_command_arguments(python, command) + (["--open"] if open_page else [])
            _detach(directory, topology, config, extra_options)
        else:
            run_until_signal(_supervise(directory, topology, origin, ready_fd, open_page))
    except BaseException:
        if is_new_directory:
            remove_if_empty(directory)
        raise


def _print_dropped_settings(layout: Layout) -> None:
    if layout.settings.names:
        click.echo(
            f"Note: the [node] settings of the last start no longer apply: {', '.join(layout.settings.names)}. "
            f"To keep them, stop the cluster and start it with `{_up_command(layout)}`",
            err=True,
        )


def _up_command(layout: Layout) -> str:
    """Return the command that starts the cluster with the settings of its last start."""
    from raftkv.local.errors import LocalClusterError
    from raftkv.local.layout import command_text, read_topology

    words = [command_text("up", layout.directory)]
    if layout.settings.names:
        words += ["--config", shell_word(layout.settings.file)]
        # The cluster may have been started with options that override its --config file. Add those options to the
        # suggested command.
        with contextlib.suppress(LocalClusterError):
            topology = read_topology(Path(layout.settings.file))
            count = len(layout.nodes)
            port = layout.nodes[0].client_port
            words += [] if topology.nodes in (None, count) else [f"--nodes {count}"]
            words += [] if topology.base_port in (None, 0, port) else [f"--base-port {port}"]
            words += [] if topology.tls in (None, layout.tls) else ["--tls" if layout.tls else "--no-tls"]
    return " ".join(words)


@cluster.command("serve-page", hidden=True)
@_directory_option
@click.option("--supervise", "report_fd", type=int, required=True, help="The pipe for reporting the page's address.")
def serve_page(directory: Path | None, report_fd: int) -> None:
    """Internal: the background process of `up --open --detach` on a running cluster."""
    from raftkv.cli.local import running_page

    running_page.serve_in_background(_resolve_directory(directory), report_fd)


async def _supervise(
    directory: Path, topology: Topology, origin: CodeOrigin | None, ready_fd: int | None, open_page: bool
) -> None:
    """Start the nodes and supervise them until the cluster is shut down.

    Args:
        origin: the interpreter or command that runs the nodes. None if neither --python nor --command was given.
        ready_fd: a pipe for reporting the startup result to `cluster up --detach`. None in the foreground.
        open_page: whether to serve the web dashboard and open it in a browser.
    """
    from raftkv.cli.local.dashboard import open_dashboard
    from raftkv.local.control import ControlServer
    from raftkv.local.layout import command_text
    from raftkv.local.node_code import stored_origin
    from raftkv.local.supervisor import AsyncLocalCluster, note_settings, remove_cluster, remove_failed_command

    # `report_start` does nothing if the cluster runs in the foreground.
    report_start = _StartupReporter(ready_fd)
    try:
        # Default to the interpreter or command saved by the last `cluster up` or `cluster upgrade`.
        origin = stored_origin(directory) if origin is None else origin
        # Unless --command is used, `prepare` copies the raftkv package into `directory`, and the nodes run that copy.
        node_code = origin.prepare(directory)
        local_cluster = AsyncLocalCluster(
            topology.nodes,
            directory=directory,
            base_port=topology.base_port,
            host=topology.host,
            # These extra command-line arguments are passed to every node.
            arguments=topology.arguments,
            command=node_code.command,
            tls=topology.tls,
        )
        started_at = time.monotonic()
        if ready_fd is None:
            click.echo(f"starting the nodes in {directory} …", err=True)
        with explain_missing_package("this cluster"):
            await local_cluster.start()
    except BaseException as error:
        remove_failed_command(directory)
        report_start(str(error) or "the start was interrupted")
        raise
    note_settings(local_cluster, topology.settings)
    layout = local_cluster.layout
    control = ControlServer(local_cluster)
    remove_data = False
    try:
        async with control, open_dashboard(local_cluster, enabled=open_page) as dashboard_message:
            # Save `origin`, which says where the nodes' code comes from, for the next start. Delete the copies of the
            # raftkv package in `directory` that the nodes do not run.
            node_code.make_current(directory, origin)
            report_start(error=None, dashboard_message=dashboard_message)
            if ready_fd is None:
                click.echo(dashboard_message, nl=open_page)
                await _show_live_table(local_cluster, control.down_requested, time.monotonic() - started_at)
            # The result is True for `cluster down --remove`.
            remove_data = await control.down_requested
    finally:
        # If an upgrade has moved the nodes to a new supervisor, `control.successor` is that supervisor's pid, and the
        # nodes keep running.
        if ready_fd is None and control.successor is None:
            # After SIGHUP, the terminal may be gone.
            with contextlib.suppress(OSError):
                click.echo("stopping the nodes …", err=True)
        await local_cluster.close()
        if remove_data:
            remove_cluster(layout)
        # Respond to any `cluster down` command that is waiting for the shutdown.
        await control.confirm_down()
        with contextlib.suppress(OSError):
            if ready_fd is None and control.successor is not None:
                down_command = command_text("down", directory)
                click.echo(f"upgraded: the nodes now run under pid {control.successor}; `{down_command}` stops them")
            elif ready_fd is None:
                restart_hint = f"stopped; `{_up_command(layout)}` restarts with the data in {directory}"
                click.echo("stopped" if remove_data else restart_hint, err=True)


class _StartupReporter:
    """Sends the startup result from the background supervisor to the waiting `cluster up --detach` command."""

    def __init__(self, descriptor: int | None) -> None:
        self._descriptor = descriptor

    def __call__(self, error: str | None, dashboard_message: str = "") -> None:
        """Send the result. Calls after the first are ignored.

        `error` is None on success. `dashboard_message` tells the user where the web page is, and is sent as "page".
        """
        if self._descriptor is not None:
            # The pipe is broken if `cluster up --detach` was killed. The cluster should keep running in that case.
            with contextlib.suppress(OSError):
                os.write(self._descriptor, json.dumps({"error": error, "page": dashboard_message}).encode())
            os.close(self._descriptor)
            self._descriptor = None


def _detach(directory: Path, topology: Topology, config: Path | None, extra_options: Sequence[str]) -> None:
    """Start the cluster in a detached process, wait until it has started, and show its nodes."""
    from raftkv.cli.local.detached import start_supervisor
    from raftkv.local import layout as layouts
    from raftkv.local.control import fetch_status
    from raftkv.local.log_tail import tail
    from raftkv.local.supervisor import remove_failed_command

    options = [] if topology.nodes is None else ["--nodes", str(topology.nodes)]
    options += [] if topology.base_port is None else ["--base-port", str(topology.base_port)]
    options += [] if topology.tls is None else ["--tls" if topology.tls else "--no-tls"]
    options += [] if config is None else ["--config", str(config)]
    supervisor, pipe = start_supervisor(directory, "up", [*options, *extra_options])
    try:
        with pipe:
            report = pipe.read()
    except KeyboardInterrupt:
        supervisor.terminate()
        supervisor.wait()
        raise
    if not report:
        supervisor.wait()
        log_path = directory / layouts.SUPERVISOR_LOG_FILE
        last_line = "".join(tail(log_path, 1, follow=False)) or "no output"
        remove_failed_command(directory)
        detail = f"see {log_path}" if log_path.exists() else last_line
        raise click.ClickException(f"the supervisor exited during startup; {detail}")
    if (error := json.loads(report)["error"]) is not None:
        supervisor.wait()
        raise click.ClickException(error)
    layout, _ = layouts.read_state_file(directory)
    assert layout is not None
    for line in _table_lines(directory, fetch_status(directory), table_width()):
        click.echo(line)
    click.echo()
    down_command = layouts.command_text("down", directory)
    if dashboard_message := json.loads(report)["page"]:
        click.echo(dashboard_message)
    click.echo(f"running in {directory} (supervisor pid {supervisor.pid}); `{down_command}` stops it")
    click.echo("\n".join(_export_lines(layout)))
    if not layouts.is_default_everywhere(directory):
        export = f"export RAFTKV_CLUSTER_DIR={shell_word(directory)}"
        click.echo(f"Note: clients fail over only with the variables above; `{export}` replaces --dir", err=True)
    # Suppress Popen's "still running" warning, because the supervisor is meant to outlive this process.
    supervisor.returncode = 0


def _export_lines(layout: Layout) -> list[str]:
    """Return the shell `export` statements that point clients at this cluster."""
    return [f"export {name}={shell_word(value)}" for name, value in layout.client_environment().items()]


# ---- status and logs ----


@cluster.command("status")
@_directory_option
@click.option(
    "-o", "-w", "--output", "output_format", type=click.Choice(FORMATS), default="simple", help="Output format."
)
@click.option(
    "--watch", is_flag=True, help="Keep refreshing the table until Ctrl-C. Only with the default output format."
)
def status(directory: Path | None, output_format: str, watch: bool) -> None:
    """Show the state of each node.

    The table includes the role, term, commit index, applied index, lag and memory use.
    """
    from raftkv.local.control import fetch_status

    directory = _resolve_directory(directory)
    if watch and output_format == "simple":
        live_text = LiveText()
        while True:
            live_text.show(_status_lines(directory, fetch_status(directory), screen_size(sys.stdout).columns))
            time.sleep(REFRESH_S)
    rows = fetch_status(directory)
    print_answer(
        output_format,
        simple=lambda: click.echo("\n".join(_status_lines(directory, rows, table_width()))),
        json=[row.as_dict() for row in rows],
        table=(COLUMN_NAMES, ([click.unstyle(cell) for cell in _cells(row)] for row in rows)),
    )
    if output_format == "table":
        for line in _trouble_lines(directory, rows):
            click.echo(line, err=True)
    if output_format != "json":
        for line in heal_lines(directory, _fetch_faults(directory)):
            click.echo(line, err=True)


def table_width() -> int:
    """Return the width available for a table: the terminal's width, or no limit if stdout is not a terminal."""
    return screen_size(sys.stdout).columns if sys.stdout.isatty() else sys.maxsize


def _status_lines(directory: Path, rows: Sequence[NodeRow], width: int = sys.maxsize) -> list[str]:
    return _table_lines(directory, rows, width) + _fault_lines(_fetch_faults(directory))


@cluster.command("logs")
@click.argument("node", shell_complete=completers.nodes)
@_directory_option
@click.option(
    "-n",
    "--lines",
    type=click.IntRange(min=0),
    metavar="N",
    default=50,
    show_default=True,
    help="Number of recent lines to show.",
)
@click.option("-f", "--follow", is_flag=True, help="Keep printing new lines until Ctrl-C, even if the log is rotated.")
@click.option("--raw", is_flag=True, help="Print the JSON lines unformatted.")
def logs(node: str, directory: Path | None, lines: int, follow: bool, raw: bool) -> None:
    """Show what a node has logged. Works on a stopped cluster too.

    To rotate a log, rename it and send SIGHUP to the node, not to the supervisor, or use logrotate's `copytruncate`.
    """
    from raftkv.local import layout as layouts
    from raftkv.local.errors import ClusterNotRunning, UnknownNode
    from raftkv.local.log_tail import tail

    directory = _resolve_directory(directory)
    layout, _ = layouts.read_state_file(directory)
    if layout is None:
        raise ClusterNotRunning(directory)
    if node not in layout.names:
        raise UnknownNode(node, layout.names)
    texts = (line if raw else format_log_line(line) for line in tail(layout.log(node), lines, follow))
    if follow:
        for text in texts:
            click.echo(text)
    else:
        output.print_lines(texts)


def format_log_line(line: str) -> str:
    """Format a JSON log line as "time level event fields". Return any other line unchanged."""
    try:
        fields = json.loads(line)
        timestamp = str(fields.pop("ts", fields.pop("timestamp", "")))
        level = str(fields.pop("level", "info"))
        event = str(fields.pop("event"))
    except ValueError, KeyError, TypeError, AttributeError:
        return line
    extra_fields = " ".join(f"{name}={value}" for name, value in fields.items())
    colour = {"warning": "yellow", "error": "red", "critical": "red"}.get(level)
    return (
        f"{timestamp} {output.style(f'{level:<7}', fg=colour)} {output.style(event, bold=True)} {extra_fields}".rstrip()
    )


# ---- kill, stop, start, pause, resume, restart, upgrade, down ----


def _add_process_command(name: str, past_tense: str, help_text: str) -> Callable[..., Any]:
    """Register the subcommand `name`, such as "kill". The supervisor executes the operation."""

    @cluster.command(name, help=help_text)
    @click.argument("targets", metavar="TARGET...", nargs=-1, shell_complete=completers.targets)
    @_directory_option
    def command(targets: tuple[str, ...], directory: Path | None) -> int:
        from raftkv.local.control import ask_cluster
        from raftkv.local.layout import command_text

        directory = _resolve_directory(directory)
        target = _joined(targets)
        if not targets:
            other = {"stop": "down", "kill": "down", "restart": "start"}.get(name)
            hint = f" Or did you mean `{command_text(other, directory)}`?" if other else ""
            raise click.UsageError(f"Missing argument 'TARGET': a node such as n1, leader, followers or all.{hint}")
        unaffected = fetch_running_names(directory) if name == "resume" else set()
        names: list[str] = ask_cluster(directory, name, target=target)
        if not names:
            click.echo(f"Error: {target}: not running", err=True)
            _print_down_nodes(directory)
            return 1
        if affected := [each for each in names if each not in unaffected]:
            click.echo(f"{past_tense} {', '.join(affected)}")
        else:
            click.echo(f"resumed no node; already running: {', '.join(names)}")
        _print_down_nodes(directory)
        if name in ("restart", "resume"):
            _follow_catch_up(directory, names)
        return 0

    return command


@cluster.command()
@click.argument("targets", metavar="[TARGET]...", nargs=-1, shell_complete=completers.targets)
@_directory_option
def start(targets: tuple[str, ...], directory: Path | None) -> None:
    """Start the nodes that are down.

    With TARGETs, only those nodes are started. The nodes keep their data. Running and paused nodes are left alone. To
    start the cluster itself, use `up`.
    """
    from raftkv.local.control import ask_cluster

    directory = _resolve_directory(directory)
    target = _joined(targets) if targets else "all"
    if names := ask_cluster(directory, "start", target=target):
        click.echo(f"started {', '.join(names)}")
    else:
        click.echo(f"{target}: not down" if targets else "no node is down")
    _print_down_nodes(directory)
    if names:
        _follow_catch_up(directory, names)


def _joined(targets: Sequence[str]) -> str:
    """Join the TARGET arguments with commas. Drop each one's trailing comma, which a pasted list like `n1, n3` has."""
    return ",".join(target.removesuffix(",") for target in targets)


def _print_down_nodes(directory: Path) -> None:
    for line in fetch_down_lines(directory):
        click.echo(line, err=True)


def _follow_catch_up(directory: Path, names: Sequence[str]) -> None:
    """Show the nodes' progress until they have caught up with the leader.

    Do nothing if a fault is active, because the nodes might then never catch up.
    """
    from raftkv.cli.local.catch_up_progress import show_catch_up_progress

    if not _fetch_faults(directory):
        show_catch_up_progress(directory, names)


_add_process_command("kill", "killed", "Kill nodes immediately with SIGKILL.")
_add_process_command("stop", "stopped", "Stop nodes with SIGTERM. A leader transfers its leadership first.")
_add_process_command("pause", "paused", "Freeze nodes with SIGSTOP. Their connections stay open.")
_add_process_command("resume", "resumed", "Resume paused nodes with SIGCONT.")
_add_process_command("restart", "restarted", "Restart nodes with their existing data. Running nodes are stopped first.")
_add_process_command("power-cut", "cut the power to", "Kill nodes and discard the last second's unsynced writes.")


@cluster.command()
@_directory_option
@_python_option
@_command_option
@click.option(
    "--gate-timeout",
    type=Duration(),
    default="30s",
    show_default=True,
    help="Timeout for each restarted node to serve requests and catch up.",
)
@click.option(
    "-o",
    "-w",
    "--output",
    "output_format",
    type=click.Choice(["simple", "json"]),
    default="simple",
    help="Output format.",
)
@click.option(
    "--supervise", "report_fd", type=int, hidden=True, help="Internal: the pipe for reporting upgrade progress."
)
def upgrade(
    directory: Path | None,
    python: str | None,
    command: str | None,
    gate_timeout: float,
    output_format: str,
    report_fd: int | None,
) -> int:
    """Upgrade the nodes, one by one, to the installed raftkv version.

    The leader is restarted last, after transferring its leadership. If a restarted node does not rejoin and serve
    requests in time, all nodes are rolled back to the previous version. SDK clients keep working throughout. After the
    upgrade, the cluster runs in the background.

    A failed upgrade exits with 1. It is not rolled back once all nodes run the new version, because they may already
    use features that the previous version lacks.

    The cluster keeps starting its nodes with --python or --command, until you run an upgrade with neither option.

    With `-o json`, the command prints one JSON line for each step. The last line has the event `done` or `error`.
    """
    from raftkv.cli.local import cluster_upgrade

    directory = _resolve_directory(directory)
    # `cluster_upgrade.run` starts this command again as a background process. Only that process has a `report_fd`.
    if report_fd is not None:
        origin = code_origin(python, command)
        return run_until_signal(cluster_upgrade.supervise(directory, origin, gate_timeout, report_fd))
    options = [*_python_or_command_arguments(python, command), "--gate-timeout", str(gate_timeout)]
    return cluster_upgrade.run(directory, options, output_format)


def code_origin(python: str | None, command: str | None) -> CodeOrigin | None:
    """Validate --python and --command and convert them to a `CodeOrigin`. Return None if neither was given."""
    from raftkv.local.node_code import CodeOrigin

    if python is not None and command is not None:
        raise click.UsageError("--python and --command are mutually exclusive")
    if python is not None:
        return CodeOrigin(python=_absolute_program(python))
    if command is None:
        return None
    try:
        words = shlex.split(command)
    except ValueError as error:
        raise click.UsageError(f"--command: {error}") from error
    if not words:
        raise click.UsageError("--command: must not be empty")
    return CodeOrigin(command=(_absolute_program(words[0]), *words[1:]))


def _absolute_program(program: str) -> str:
    """Return the absolute path of `program`, or `program` unchanged if it cannot be found.

    The path is saved for later `cluster up` runs, which may have a different working directory or PATH.
    """
    program_path = shutil.which(program)
    return program if program_path is None else str(Path(program_path).absolute())


def _python_or_command_arguments(python: str | None, command: str | None) -> list[str]:
    """Return --python or --command as arguments for the detached process. Raise UsageError if they are invalid."""
    code_origin(python, command)  # called only for validation
    if python is not None:
        return ["--python", python]
    return [] if command is None else ["--command", command]


@cluster.command()
@_directory_option
@click.option("--remove", is_flag=True, help="Delete the cluster's logs and data too. Other files in --dir stay.")
def down(directory: Path | None, remove: bool) -> None:
    """Stop all nodes. Their data is kept unless --remove is given."""
    from raftkv.local.control import ask_cluster

    directory = _resolve_directory(directory)
    if not remove:
        ask_cluster(directory, "down")
        click.echo(f"stopped; the data stays in {directory}")
        return
    _stop_and_remove(directory)
    if directory.is_dir():
        click.echo(f"removed the cluster from {directory}{'; other files stay' if any(directory.iterdir()) else ''}")
    else:
        click.echo(f"removed {directory}")


def _stop_and_remove(directory: Path) -> None:
    from raftkv.common.stored_cluster import NodeSpec
    from raftkv.local import cluster_files
    from raftkv.local import layout as layouts
    from raftkv.local.control import ask_cluster
    from raftkv.local.errors import ClusterNotRunning, StateFileDamaged
    from raftkv.local.supervisor import remove_cluster

    try:
        layout, _ = layouts.read_state_file(directory)
    except StateFileDamaged as error:
        names = cluster_files.nodes_with_data(directory, layouts.node_names(MEMBERS_MAX))
        if not (names and cluster_files.has_lock_file(directory)):
            # The directory lacks node data or the cluster's lock file, so assume that the unreadable state file belongs
            # to another program.
            raise ClusterNotRunning(directory) from error
        remove_cluster(layouts.Layout(directory, "", tuple(NodeSpec(name, 0, 0) for name in names)))
        return
    if layout is None:
        raise ClusterNotRunning(directory)
    with contextlib.suppress(ClusterNotRunning):
        # Send `remove_own`, because `remove` would make a supervisor of raftkv 0.8.0 or earlier delete the user's files
        # too. Such a supervisor ignores `remove_own`, and the cluster is then removed below.
        ask_cluster(directory, "down", remove_own=True)
    if layouts.read_state_file(directory)[0] is not None:
        remove_cluster(layout)


def _resolve_directory(directory: Path | None) -> Path:
    """Return the absolute path of --dir, or of the default directory if --dir is not given."""
    from raftkv.local.layout import default_directory

    return (directory or default_directory()).expanduser().absolute()


# ---- faults ----


def _add_fault_command(name: str) -> None:
    """Register the subcommand that injects the kind of fault called `name`, such as "delay"."""
    kind = INJECTED_FAULTS[name]

    def command(target: str, directory: Path | None, amount: str | None = None) -> None:
        from raftkv.local.control import ask_cluster
        from raftkv.local.layout import command_text

        directory = _resolve_directory(directory)
        fault = ask_cluster(directory, "inject", kind=name, target=target, amount=amount)
        click.echo(f"{_fault_lines([fault])[0]}; `{command_text('heal', directory)}` removes it")

    help_text = f"{kind.help}\n\n"
    if name == "cut":
        help_text += "TARGET is FROM:TO, such as n1:n2, leader:all or all:n3."
    elif kind.is_network:
        help_text += "TARGET is n1,n2/n3,n4,n5 (between groups), n1 (between n1 and all others) or n1:n2 (one way)."
    if kind.unit is not None:
        # This kind of fault takes an amount, and `unit.expected` describes the valid amounts.
        help_text += f" AMOUNT is {kind.unit.expected}.  [default: {kind.default}]"
        click.argument("amount", required=False)(command)
    click.argument("target", shell_complete=completers.targets)(command)
    # In `cluster clock n1 -1h`, click must parse "-1h" as the amount rather than as options.
    settings = {"ignore_unknown_options": True, "help_option_names": ["--help"]} if name == "clock" else {}
    cluster.command(name, help=help_text, short_help=kind.help, context_settings=settings)(_directory_option(command))


for _name in INJECTED_FAULTS:
    _add_fault_command(_name)


@cluster.command()
@click.argument("number", type=int, required=False)
@_directory_option
def heal(number: int | None, directory: Path | None) -> None:
    """Remove all injected faults, or only fault NUMBER.

    Killed and paused nodes are not affected. Use `start` and `resume` for them.
    """
    from raftkv.local.control import ask_cluster

    directory = _resolve_directory(directory)
    healed_faults = ask_cluster(directory, "heal", id=number)
    click.echo("\n".join(f"healed fault {fault['id']}: {fault['text']}" for fault in healed_faults) or "no faults")
    _print_down_nodes(directory)


@cluster.command("faults")
@_directory_option
@click.option(
    "-o",
    "-w",
    "--output",
    "output_format",
    type=click.Choice(["simple", "json"]),
    default="simple",
    help="Output format.",
)
def list_faults(directory: Path | None, output_format: str) -> None:
    """Show the faults that are active."""
    from raftkv.local.control import ask_cluster

    faults = ask_cluster(_resolve_directory(directory), "faults")
    print_answer(output_format, simple=_fault_lines(faults) or ["no faults"], json=faults)


def _fetch_faults(directory: Path) -> list[dict[str, Any]]:
    """Return the active faults, or [] on failure, for example if the supervisor predates fault injection."""
    from raftkv.local.control import ask_cluster
    from raftkv.local.errors import LocalClusterError

    with contextlib.suppress(LocalClusterError):
        return list(ask_cluster(directory, "faults"))
    return []


def _fault_lines(faults: Sequence[dict[str, Any]]) -> list[str]:
    return [output.style(f"fault {fault['id']}", fg="yellow") + f": {fault['text']}" for fault in faults]


# ---- the table ----


def status_table_lines(rows: Sequence[NodeRow], width: int = sys.maxsize) -> list[str]:
    """Format the node status table as lines of text. Drop `OPTIONAL_COLUMNS` as needed to fit into `width`."""
    for dropped in range(len(OPTIONAL_COLUMNS) + 1):
        kept = [index for index, name in enumerate(COLUMN_NAMES) if name not in OPTIONAL_COLUMNS[:dropped]]
        lines = output.plain_table(
            [output.style(COLUMN_NAMES[index], bold=True) for index in kept],
            [[cells[index] for index in kept] for cells in map(_cells, rows)],
            right_aligned=[place for place, index in enumerate(kept) if index in NUMERIC_COLUMN_INDEXES],
        )
        if all(len(click.unstyle(line)) <= width for line in lines):
            break
    return lines


def _table_lines(directory: Path, rows: Sequence[NodeRow], width: int = sys.maxsize) -> list[str]:
    return status_table_lines(rows, width) + _trouble_lines(directory, rows)


def _trouble_lines(directory: Path, rows: Sequence[NodeRow]) -> list[str]:
    """Return lines that report the active alarms and the down or paused nodes, each with the command to run next."""
    from raftkv.local.layout import read_state_file

    kinds = sorted({kind for row in rows for kind in row.alarms})
    layout = read_state_file(directory)[0] if kinds else None
    advice = f": `raftkv doctor{layout.client_flags() if layout else ''}` says what to do"
    return [output.style(f"alarm {kind}", fg="red") + advice for kind in kinds] + down_lines(directory, rows)


def _cells(row: NodeRow) -> list[str]:
    def format_number(value: int | None) -> str:
        return "-" if value is None else str(value)

    role = row.role
    # `row.process` is the state of the node's process: "running", "paused" or "exited".
    if row.process == "exited":
        code = row.exit_code or 0
        role = f"exited ({signal.Signals(-code).name})" if code < 0 else f"exited ({code})"
    elif row.process == "paused":
        role = "paused"
    colour = output.COLOURS.get(row.role if row.process == "running" else row.process)
    return [
        row.name,
        output.style(role, fg=colour, bold=role == "leader"),
        format_number(row.pid),
        row.client,  # the address for clients
        format_number(row.term),
        format_number(row.commit),
        format_number(row.applied),
        format_number(row.lag),
        output.format_size(row.rss_bytes),
    ]


def _lines_to_try(layout: Layout) -> Iterator[str]:
    """Yield example commands for the user to paste into another terminal.

    That terminal lacks this process's variables and virtual environment, so the commands begin with `export` lines.
    """
    from raftkv.local.layout import command_text, is_default_everywhere

    script = Path(sys.executable).with_name("raftkv")
    if sys.prefix != sys.base_prefix and script.exists():
        yield f'export PATH={shell_word(script.parent)}:"$PATH"'
    if not is_default_everywhere(layout.directory):
        # `raftkv status` and `raftkv doctor` need the directory to ask the cluster's supervisor which nodes are down.
        yield f"export RAFTKV_CLUSTER_DIR={shell_word(layout.directory)}"
    yield from _export_lines(layout)
    yield "raftkv put greeting hello; raftkv get greeting"
    yield command_text("kill leader", layout.directory)
    yield command_text("start", layout.directory)


async def _show_live_table(
    local_cluster: AsyncLocalCluster, down_requested: asyncio.Future[bool], startup_s: float
) -> None:
    """Show a live status table until shutdown is requested, for example by `cluster down`."""
    click.echo(
        f"{len(local_cluster.names)} nodes up in {startup_s:.1f} s. Ctrl-C stops them all. From another terminal:\n"
    )
    click.echo("".join(f"  {line}\n" for line in _lines_to_try(local_cluster.layout)))
    live_text = LiveText()
    while not down_requested.done():
        rows = await local_cluster.status()
        notes = _trouble_lines(local_cluster.directory, rows)
        notes += _fault_lines([fault.as_dict() for fault in local_cluster.faults])
        node_states = [f"{row.name} {row.process} {row.role} {row.pid}" for row in rows]
        table = status_table_lines(rows, screen_size(sys.stdout).columns)
        live_text.show(table + notes, change_key=node_states + notes)
        await asyncio.wait([down_requested], timeout=REFRESH_S)
