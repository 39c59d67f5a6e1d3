"""`raftkv cluster`: run a cluster of node processes on this machine, and control it from any terminal."""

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

from raftkv.cli import completers, output
from raftkv.cli.options import FORMATS, Duration
from raftkv.cli.signals import run_until_signal
from raftkv.cluster_size import MEMBERS_MAX
from raftkv.local.faults.kinds import KINDS

if TYPE_CHECKING:
    from raftkv.local.layout import Layout, Topology
    from raftkv.local.node_code import CodeOrigin
    from raftkv.local.status import NodeRow
    from raftkv.local.supervisor import AsyncLocalCluster

REFRESH_S = 0.5  # between two states of the live table
COLUMN_NAMES = ("NODE", "ROLE", "PID", "CLIENTS", "TERM", "COMMIT", "APPLIED", "LAG", "MEMORY")
NUMBER_COLUMNS = (2, 4, 5, 6, 7, 8)  # aligned to the right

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
    help="Run the nodes with the raftkv that another interpreter has, such as /srv/new/bin/python.",
)
_command_option = click.option(
    "--command", metavar="WORDS", help="Run the nodes with this instead of `python -m raftkv node`."
)


@click.group()
def cluster() -> None:
    """Run a cluster on this machine.

    `up` starts it; the other commands reach it from any terminal. A target is a node (n2), a list (n1,n3), `leader`,
    `followers` or `all`.
    """


@cluster.command()
@click.option(
    "-n", "--nodes", type=click.IntRange(1, MEMBERS_MAX), help="How many nodes.  [default: as before in --dir, else 5]"
)
@_directory_option
@click.option(
    "--base-port",
    type=click.IntRange(0, 65535),
    help="First port; each node takes two, for clients and peers. 0 takes free ones.  "
    "[default: as before in --dir, else 2379]",
)
@click.option(
    "--config",
    type=click.Path(path_type=Path, exists=True, dir_okay=False),
    help="Take nodes, base_port, host and the nodes' settings from a TOML file (see cluster/local.toml).",
)
@_python_option
@_command_option
@click.option(
    "--tls/--no-tls",
    default=None,
    help="Mutual TLS on all ports, from a throw-away authority.  [default: as before in --dir, else none]",
)
@click.option("--open", "open_page", is_flag=True, help="Show it live in a browser, with faults at a click.")
@click.option("--detach", is_flag=True, help="Leave it running and return; `raftkv cluster down` ends it.")
@click.option(
    "--supervise", "ready_fd", type=int, hidden=True, help="For the detached process: where to report the start."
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
    """Start the cluster, and go on with the data that --dir holds.

    Shows a live table until Ctrl-C, which stops all nodes.
    """
    from raftkv.local import layout as layouts

    directory = _resolve_directory(directory)
    topology = layouts.read_topology(config) if config is not None else layouts.Topology()
    topology = topology.with_options(nodes, base_port, tls)
    # A cluster that exists keeps its ports. A new one gets the default ports.
    if topology.base_port is None and layouts.read_state_file(directory)[0] is None:
        topology = topology.with_options(None, layouts.DEFAULT_BASE_PORT)
    layouts.create_directory(directory)
    if detach and ready_fd is None:
        _detach(directory, topology, config, code_arguments(python, command) + (["--open"] if open_page else []))
        return
    run_until_signal(_supervise(directory, topology, code_origin(python, command), ready_fd, open_page))


async def _supervise(
    directory: Path, topology: Topology, origin: CodeOrigin | None, ready_fd: int | None, open_page: bool
) -> None:
    """Run the nodes until the cluster is ended.

    The detached process of `cluster up --detach` has `ready_fd`, and reports there that the cluster has started, or
    why not. If `ready_fd` is None, the cluster runs in the user's terminal.
    """
    from raftkv.cli.dashboard import opened
    from raftkv.local.control import ControlServer
    from raftkv.local.errors import LocalClusterError
    from raftkv.local.layout import command_text
    from raftkv.local.node_code import stored_origin
    from raftkv.local.supervisor import AsyncLocalCluster, remove_cluster

    report_start = _StartReport(ready_fd)
    try:
        # `origin` says where the nodes' code comes from. Without --python and --command, use the last origin again. An
        # upgrade may have chosen it.
        origin = stored_origin(directory) if origin is None else origin
        code = origin.prepare(directory)
        local_cluster = AsyncLocalCluster(
            topology.nodes,
            directory=directory,
            base_port=topology.base_port,
            host=topology.host,
            arguments=topology.arguments,
            command=code.command,
            tls=topology.tls,
        )
        started = time.monotonic()
        if ready_fd is None:
            click.echo(f"starting the nodes in {directory} …", err=True)
        await local_cluster.start()
    except (LocalClusterError, OSError) as error:
        report_start(str(error))
        raise
    layout = local_cluster.layout
    control = ControlServer(local_cluster)
    remove_data = False
    try:
        async with control, opened(local_cluster, wanted=open_page) as page_line:
            code.make_current(directory, origin)
            report_start(None, page_line)  # no error
            if ready_fd is None:
                click.echo(page_line, nl=open_page)
                await _show_live_table(local_cluster, control.down_requested, time.monotonic() - started)
            remove_data = await control.down_requested
    finally:
        # An upgrade starts another supervisor. `successor` is its pid, if it has taken the nodes over.
        if ready_fd is None and control.successor is None:
            with contextlib.suppress(OSError):  # after SIGHUP the terminal may be gone
                click.echo("stopping the nodes …", err=True)
        await local_cluster.close()
        if remove_data:
            remove_cluster(layout)
        await control.confirm_down()
        with contextlib.suppress(OSError):
            if ready_fd is None and control.successor is not None:
                down = command_text("down", directory)
                click.echo(f"upgraded: the nodes run on under pid {control.successor}; `{down}` ends them")
            elif ready_fd is None:
                data_stays = f"stopped; `{command_text('up', directory)}` goes on with the data in {directory}"
                click.echo("stopped" if remove_data else data_stays, err=True)


class _StartReport:
    """Tells the waiting `cluster up --detach` that its detached process has started the cluster, or why it failed."""

    def __init__(self, descriptor: int | None) -> None:
        self._descriptor = descriptor

    def __call__(self, error: str | None, page_line: str = "") -> None:
        """Report the error, or None if the cluster has started. Only the first call reports anything."""
        if self._descriptor is not None:
            # If `cluster up --detach` was killed, the pipe is broken. The cluster runs on all the same.
            with contextlib.suppress(OSError):
                os.write(self._descriptor, json.dumps({"error": error, "page": page_line}).encode())
            os.close(self._descriptor)
            self._descriptor = None


def _detach(directory: Path, topology: Topology, config: Path | None, more_options: Sequence[str]) -> None:
    """Start the cluster in a detached process, wait until it has started, and show its nodes."""
    from raftkv.cli.detached import start_supervisor
    from raftkv.local import layout as layouts
    from raftkv.local.control import fetch_status

    options = [] if topology.nodes is None else ["--nodes", str(topology.nodes)]
    options += [] if topology.base_port is None else ["--base-port", str(topology.base_port)]
    options += [] if topology.tls is None else ["--tls" if topology.tls else "--no-tls"]
    options += [] if config is None else ["--config", str(config)]
    supervisor, pipe = start_supervisor(directory, "up", [*options, *more_options])
    try:
        with pipe:
            report = pipe.read()
    except KeyboardInterrupt:
        supervisor.terminate()
        supervisor.wait()
        raise
    log = directory / layouts.SUPERVISOR_LOG_FILE
    error = json.loads(report)["error"] if report else f"the supervisor ended at once; see {log}"
    if error is not None:
        supervisor.wait()
        raise click.ClickException(error)
    layout, _ = layouts.read_state_file(directory)
    assert layout is not None
    for line in table_lines(fetch_status(directory)):
        click.echo(line)
    click.echo()
    down = layouts.command_text("down", directory)
    if page_line := json.loads(report)["page"]:
        click.echo(page_line)
    click.echo(f"running in {directory} (supervisor pid {supervisor.pid}); `{down}` ends it")
    click.echo("\n".join(_export_lines(layout)))
    supervisor.returncode = 0  # otherwise Popen would warn that the supervisor still runs, which is intended


def _export_lines(layout: Layout) -> list[str]:
    """The lines for a shell with which clients reach the cluster."""
    return [f"export {name}={shlex.quote(value)}" for name, value in layout.client_environment().items()]


# ---- status and logs ----


@cluster.command("status")
@_directory_option
@click.option("-o", "-w", "--output", "form", type=click.Choice(FORMATS), default="simple", help="Form of the answer.")
@click.option("--watch", is_flag=True, help="Show it again and again until Ctrl-C.")
def status(directory: Path | None, form: str, watch: bool) -> None:
    """Show the nodes: role, term, commit and applied index, lag, memory."""
    from raftkv.local.control import fetch_status

    directory = _resolve_directory(directory)
    if watch and form == "simple":
        screen = Screen()
        while True:
            screen.show(table_lines(fetch_status(directory)) + _fault_lines(_fetch_faults(directory)))
            time.sleep(REFRESH_S)
    rows = fetch_status(directory)
    match form:
        case "json":
            output.print_json([row.as_dict() for row in rows])
        case "table":
            output.print_table(COLUMN_NAMES, [[click.unstyle(cell) for cell in _cells(row)] for row in rows])
        case _:
            for line in table_lines(rows) + _fault_lines(_fetch_faults(directory)):
                click.echo(line)


@cluster.command("logs")
@click.argument("node", shell_complete=completers.nodes)
@_directory_option
@click.option(
    "-n", "--lines", type=click.IntRange(min=0), default=50, show_default=True, help="Show this many old lines."
)
@click.option("-f", "--follow", is_flag=True, help="Go on with new lines until Ctrl-C.")
@click.option("--raw", is_flag=True, help="The JSON lines as they are.")
def logs(node: str, directory: Path | None, lines: int, follow: bool, raw: bool) -> None:
    """Show what a node has logged. Works on a stopped cluster too."""
    from raftkv.local import layout as layouts
    from raftkv.local.errors import ClusterNotRunning, UnknownNode

    directory = _resolve_directory(directory)
    layout, _ = layouts.read_state_file(directory)
    if layout is None:
        raise ClusterNotRunning(directory)
    if node not in layout.names:
        raise UnknownNode(node, layout.names)
    for line in _tail(layout.log(node), lines, follow):
        click.echo(line if raw else readable(line))


def _tail(path: Path, count: int, follow: bool) -> Iterator[str]:
    """The last `count` lines of a file. With `follow`, also each line that is added later, without end."""
    try:
        with path.open(encoding="utf-8", errors="replace") as log:
            old_lines = log.readlines()
            # The node may be writing the last line just now.
            line = old_lines.pop() if follow and old_lines and not old_lines[-1].endswith("\n") else ""
            yield from (line.rstrip("\n") for line in (old_lines[-count:] if count else []))
            while follow:
                line += log.readline()
                if line.endswith("\n"):
                    yield line.rstrip("\n")
                    line = ""
                else:
                    time.sleep(0.1)
    except FileNotFoundError:
        return


def readable(line: str) -> str:
    """A JSON log line as text: time, level, event, then the other fields. A line that is not JSON is not changed."""
    try:
        fields = json.loads(line)
        shown_time = str(fields.pop("ts", fields.pop("timestamp", "")))
        level = str(fields.pop("level", "info"))
        event = str(fields.pop("event"))
    except (ValueError, KeyError, TypeError, AttributeError):
        return line
    rest = " ".join(f"{name}={value}" for name, value in fields.items())
    colour = {"warning": "yellow", "error": "red", "critical": "red"}.get(level)
    return f"{shown_time} {output.style(f'{level:<7}', fg=colour)} {output.style(event, bold=True)} {rest}".rstrip()


# ---- kill, stop, pause, resume, restart, upgrade, down ----


def _add_process_command(name: str, past_tense: str, help_text: str) -> Callable[..., Any]:
    """Add a command that asks the supervisor to do `name` to the processes of a target."""

    @cluster.command(name, help=help_text)
    @click.argument("target", shell_complete=completers.targets)
    @_directory_option
    def command(target: str, directory: Path | None) -> int:
        from raftkv.local.control import ask

        directory = _resolve_directory(directory)
        names: list[str] = ask(directory, name, target=target)
        if not names:
            click.echo(f"Error: {target}: not running", err=True)
            return 1
        click.echo(f"{past_tense} {', '.join(names)}")
        if name in ("restart", "resume") and not _fetch_faults(directory):  # a fault may keep a node from catching up
            from raftkv.cli.catch_up_progress import show_until_done

            show_until_done(directory, names)
        return 0

    return command


_add_process_command("kill", "killed", "SIGKILL: the process is gone at once.")
_add_process_command("stop", "stopped", "SIGTERM: the node hands over what it leads, and ends.")
_add_process_command("pause", "paused", "SIGSTOP: the process is frozen and keeps its connections.")
_add_process_command("resume", "resumed", "SIGCONT: a paused process goes on.")
_add_process_command("restart", "restarted", "Start nodes again on their data; stop them first if they run.")
_add_process_command("power-cut", "cut the power of", "SIGKILL, and the last second's writes without a sync are lost.")


@cluster.command()
@_directory_option
@_python_option
@_command_option
@click.option(
    "--gate-timeout",
    type=Duration(),
    default="30s",
    show_default=True,
    help="How long a node may take until it serves and has caught up.",
)
@click.option(
    "-o", "-w", "--output", "form", type=click.Choice(["simple", "json"]), default="simple", help="Form of the answer."
)
@click.option(
    "--supervise", "report_fd", type=int, hidden=True, help="For the detached process: where to report each step."
)
def upgrade(
    directory: Path | None,
    python: str | None,
    command: str | None,
    gate_timeout: float,
    form: str,
    report_fd: int | None,
) -> int:
    """Restart all nodes with the raftkv that is installed now, one by one.

    The leader comes last, after it has handed leadership over. After each restart the cluster must serve again, with
    the restarted node. Otherwise all nodes return to what they ran before. Callers of the SDK do not notice. Afterwards
    the cluster runs detached.
    """
    from raftkv.cli import cluster_upgrade

    directory = _resolve_directory(directory)
    if report_fd is not None:
        origin = code_origin(python, command)
        return run_until_signal(cluster_upgrade.supervise(directory, origin, gate_timeout, report_fd))
    options = [*code_arguments(python, command), "--gate-timeout", str(gate_timeout)]
    return cluster_upgrade.run(directory, options, form)


def code_origin(python: str | None, command: str | None) -> CodeOrigin | None:
    """The origin of the nodes' code that --python or --command asks for. None if neither is given."""
    from raftkv.local.node_code import CodeOrigin

    if python is not None and command is not None:
        raise click.UsageError("--python and --command exclude each other")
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
    """The absolute path of a program, if it exists.

    A later `cluster up` runs the same program, perhaps from another working directory or with another PATH.
    """
    found = shutil.which(program)
    return program if found is None else str(Path(found).absolute())


def code_arguments(python: str | None, command: str | None) -> list[str]:
    """The options --python and --command as arguments for the detached process. Raises UsageError if they are wrong."""
    code_origin(python, command)
    if python is not None:
        return ["--python", python]
    return [] if command is None else ["--command", command]


@cluster.command()
@_directory_option
@click.option("--remove", is_flag=True, help="Delete logs and data too.")
def down(directory: Path | None, remove: bool) -> None:
    """Stop all nodes. The data stays, unless --remove."""
    from raftkv.local import layout as layouts
    from raftkv.local.control import ask
    from raftkv.local.errors import ClusterNotRunning
    from raftkv.local.supervisor import remove_cluster

    directory = _resolve_directory(directory)
    try:
        ask(directory, "down", remove=remove)
    except ClusterNotRunning:
        layout, _ = layouts.read_state_file(directory)
        if not remove or layout is None:
            raise
        remove_cluster(layout)
    click.echo(f"removed {directory}" if remove else f"stopped; the data stays in {directory}")


def _resolve_directory(directory: Path | None) -> Path:
    """The absolute path of --dir, or of the default directory if --dir is not given."""
    from raftkv.local.layout import default_directory

    return (directory or default_directory()).expanduser().absolute()


# ---- faults ----


def _add_fault_command(name: str) -> None:
    """Add the command that begins a fault of this kind."""
    kind = KINDS[name]

    def command(target: str, directory: Path | None, amount: str | None = None) -> None:
        from raftkv.local.control import ask
        from raftkv.local.layout import command_text

        directory = _resolve_directory(directory)
        fault = ask(directory, "inject", kind=name, target=target, amount=amount)
        click.echo(f"{_fault_lines([fault])[0]}; `{command_text('heal', directory)}` ends it")

    help_text = f"{kind.help}\n\n"
    if name == "cut":
        help_text += "TARGET is FROM:TO, such as n1:n2, leader:all or all:n3."
    elif kind.is_network:
        help_text += "TARGET is n1,n2/n3,n4,n5 (between groups), n1 (between it and the others) or n1:n2 (one way)."
    if kind.unit is not None:
        help_text += f" AMOUNT is {kind.unit.expected}.  [default: {kind.default}]"
        click.argument("amount", required=False)(command)
    click.argument("target", shell_complete=completers.targets)(command)
    # For a clock, -1h is an amount and no option.
    settings = {"ignore_unknown_options": True, "help_option_names": ["--help"]} if name == "clock" else {}
    cluster.command(name, help=help_text, short_help=kind.help, context_settings=settings)(_directory_option(command))


for _name in KINDS:
    _add_fault_command(_name)


@cluster.command()
@click.argument("number", type=int, required=False)
@_directory_option
def heal(number: int | None, directory: Path | None) -> None:
    """End all faults, or the one with this number.

    Killed and paused nodes stay as they are: see `restart` and `resume`.
    """
    from raftkv.local.control import ask

    ended = ask(_resolve_directory(directory), "heal", id=number)
    click.echo("\n".join(f"healed fault {fault['id']}: {fault['text']}" for fault in ended) or "no faults")


@cluster.command("faults")
@_directory_option
@click.option(
    "-o", "-w", "--output", "form", type=click.Choice(["simple", "json"]), default="simple", help="Form of the answer."
)
def list_faults(directory: Path | None, form: str) -> None:
    """Show the faults that are active."""
    from raftkv.local.control import ask

    faults = ask(_resolve_directory(directory), "faults")
    if form == "json":
        output.print_json(faults)
    else:
        click.echo("\n".join(_fault_lines(faults)) or "no faults")


def _fetch_faults(directory: Path) -> list[dict[str, Any]]:
    """The active faults. A supervisor of an older version refuses the question, and has none."""
    from raftkv.local.control import ask
    from raftkv.local.errors import LocalClusterError

    with contextlib.suppress(LocalClusterError):
        return list(ask(directory, "faults"))
    return []


def _fault_lines(faults: Sequence[dict[str, Any]]) -> list[str]:
    return [output.style(f"fault {fault['id']}", fg="yellow") + f": {fault['text']}" for fault in faults]


# ---- the table ----


def table_lines(rows: Sequence[NodeRow]) -> list[str]:
    """The table of nodes as lines of text."""
    names = [output.style(name, bold=True) for name in COLUMN_NAMES]
    return output.plain_table(names, [_cells(row) for row in rows], right_aligned=NUMBER_COLUMNS)


def _cells(row: NodeRow) -> list[str]:
    def number(value: int | None) -> str:
        return "-" if value is None else str(value)

    role = row.role
    if row.process == "exited":
        code = row.exit_code or 0
        role = f"exited ({signal.Signals(-code).name})" if code < 0 else f"exited ({code})"
    elif row.process == "paused":
        role = "paused"
    colour = output.COLOURS.get(row.role if row.process == "running" else row.process)
    return [
        row.name,
        output.style(role, fg=colour, bold=role == "leader"),
        number(row.pid),
        row.client,
        number(row.term),
        number(row.commit),
        number(row.applied),
        number(row.lag),
        output.bytes_text(row.rss_bytes),
    ]


class Screen:
    """Shows lines that change. A terminal is redrawn in place; elsewhere, lines are printed again once they changed."""

    def __init__(self) -> None:
        self._redraws = sys.stdout.isatty() and os.environ.get("TERM") != "dumb"
        self._height = 0  # how many lines were shown last; the next ones are drawn over them
        self._last_key: list[str] = []  # `key` of the lines that were printed last

    def show(self, lines: Sequence[str], *, key: Sequence[str] | None = None) -> None:
        """Show these lines. If the output is no terminal, print them only if `key` (by default the lines) changed."""
        if self._redraws:
            move_up = f"\x1b[{self._height}F" if self._height else ""
            click.echo(move_up + "".join(f"{line}\x1b[K\n" for line in lines) + "\x1b[J", nl=False)
            self._height = len(lines)
        elif list(key or lines) != self._last_key:
            self._last_key = list(key or lines)
            click.echo("\n".join(lines))


async def _show_live_table(
    local_cluster: AsyncLocalCluster, down_requested: asyncio.Future[bool], took_s: float
) -> None:
    """Show the nodes in the terminal until a command such as `cluster down` ends the cluster."""
    from raftkv.local.layout import command_text

    click.echo(
        f"{len(local_cluster.names)} nodes up in {took_s:.1f} s. Ctrl-C stops them all. From another terminal:\n"
    )
    click.echo("\n".join(f"  {line}" for line in _export_lines(local_cluster.layout)))
    click.echo("  raftkv put greeting hello; raftkv get greeting")
    kill, restart = (command_text(words, local_cluster.directory) for words in ("kill leader", "restart n1"))
    click.echo(f"  {kill}; {restart}\n")
    screen = Screen()
    while not down_requested.done():
        rows = await local_cluster.status()
        faults = _fault_lines([fault.as_dict() for fault in local_cluster.faults])
        key = [f"{row.name} {row.process} {row.role} {row.pid}" for row in rows]
        screen.show(table_lines(rows) + faults, key=key + faults)
        await asyncio.wait([down_requested], timeout=REFRESH_S)
