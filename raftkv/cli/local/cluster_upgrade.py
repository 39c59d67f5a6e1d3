"""Implements `raftkv cluster upgrade`, which involves two processes.

A *supervisor* is the parent process of a cluster's nodes. A detached process (`supervise`) performs the upgrade and
becomes the new supervisor. It writes each step to a pipe as a JSON line, ending with a "done" or "error" event. The
foreground command (`run`) only displays those steps.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from raftkv.cli.printing import output
from raftkv.cli.printing.answers import print_answer

if TYPE_CHECKING:
    from raftkv.local.node_code import CodeOrigin, NodeCode
    from raftkv.local.takeover import SuccessorSupervisor


def run(directory: Path, options: Sequence[str], output_format: str) -> int:
    """Start the detached process, show its steps, and return the exit code.

    The first Ctrl-C asks the detached process to roll all nodes back to the old version. A second Ctrl-C exits this
    command, while the rollback continues in the background.

    Args:
        directory: the cluster's directory.
        options: the command-line options to pass to the detached process, excluding --dir and --output.
        output_format: "json" or "simple".
    """
    from raftkv.cli.local.detached import start_supervisor
    from raftkv.local.control import ask_cluster
    from raftkv.local.errors import ClusterNotRunning, LocalClusterError
    from raftkv.local.layout import SUPERVISOR_LOG_FILE, read_state_file

    # Check for a cluster first, because `start_supervisor` would create a log file in the directory.
    if not directory.is_dir() or read_state_file(directory)[0] is None:
        raise ClusterNotRunning(directory)
    detached, report_pipe = start_supervisor(directory, "upgrade", options, _supervisor_environment(directory))
    # The latest step of the upgrade that the new supervisor has reported.
    step: dict[str, Any] = {}
    cancelled = False
    with report_pipe:
        while True:
            try:
                for step in map(json.loads, report_pipe):
                    _show_step(step, output_format, directory)
                break
            except KeyboardInterrupt:
                if cancelled:
                    raise
                cancelled = True
                click.echo("rolling back; press Ctrl-C again to let it finish in the background …", err=True)
                with contextlib.suppress(LocalClusterError):
                    # This request goes to the control socket of the new supervisor, which runs the upgrade.
                    ask_cluster(directory, "cancel-upgrade")
    # After a successful upgrade or an incomplete rollback, the detached process is the parent of running nodes, so it
    # must outlive this command. Setting `returncode` stops Popen from warning that the process is still running.
    detached.returncode = 0
    if step.get("event") == "done":
        return 0
    if cancelled:
        raise KeyboardInterrupt
    log = directory / SUPERVISOR_LOG_FILE
    raise click.ClickException(step["detail"] if step.get("event") == "error" else f"the supervisor exited; see {log}")


def _supervisor_environment(directory: Path) -> dict[str, str]:
    """Return the environment for the detached process.

    The RAFTKV_* variables are copied from the old supervisor, because they may contain node settings. All other
    variables come from this process.
    """
    import psutil

    from raftkv.local import lifeline
    from raftkv.local.control import supervisor_records

    supervisor_environment: dict[str, str] = {}
    # Each record in the cluster's state file describes one supervisor process. The newest comes first.
    for record in supervisor_records(directory):
        with contextlib.suppress(psutil.Error):
            supervisor_environment = psutil.Process(record["pid"]).environ()
            break
    # `lifeline.ENVIRONMENT_VARIABLE` makes a process exit when its parent dies. Do not copy that variable, because the
    # detached process must outlive this command. RAFTKV_CLUSTER_DIR is not needed, because that process gets --dir.
    return {name: value for name, value in os.environ.items() if not name.startswith("RAFTKV_")} | {
        name: value
        for name, value in supervisor_environment.items()
        if name.startswith("RAFTKV_") and name not in (lifeline.ENVIRONMENT_VARIABLE, "RAFTKV_CLUSTER_DIR")
    }


def _show_step(step: dict[str, Any], output_format: str, directory: Path) -> None:
    """Show one step of the upgrade of the cluster in `directory`."""
    print_answer(output_format, simple=lambda: _print_step(step, directory), json=step)


def _print_step(step: dict[str, Any], directory: Path) -> None:
    from raftkv.local.layout import command_text

    event = step["event"]
    node = step.get("node", "")
    duration = f"{step.get('took_s', 0):.1f} s"
    match event:
        case "begun":
            click.echo(f"upgrading {step['nodes']} nodes to {step['to']}, one by one")
        case "upgraded":
            click.echo(f"{output.style(node, bold=True)}  upgraded; it serves after {duration}")
        case "handed_over":
            click.echo(f"{output.style(node, bold=True)}  has handed leadership over to {step['detail']}")
        case "failed":
            click.echo(f"{output.style(node, bold=True)}  {output.style('failed', fg='red')}: {step['detail']}")
        case "returned":
            # The node is back on the old version.
            click.echo(f"{output.style(node, bold=True)}  rolled back to the old version; serving after {duration}")
        case "done":
            down_command = command_text("down", directory)
            click.echo(f"all nodes run {step['to']} (supervisor pid {step['pid']}); `{down_command}` stops them")


class _StepReporter:
    """Sends upgrade steps to the foreground command over a pipe. Steps are dropped if that command has exited."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor: int | None = descriptor

    def __call__(self, event: str, **fields: Any) -> None:
        if self._descriptor is not None:
            with contextlib.suppress(OSError):
                os.write(self._descriptor, json.dumps({"event": event, **fields}).encode() + b"\n")

    def close(self) -> None:
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None


async def supervise(directory: Path, origin: CodeOrigin | None, node_timeout_s: float, report_fd: int) -> int:
    """Run the detached process: upgrade the nodes, supervise them until shutdown, and return the exit code.

    Args:
        directory: the cluster's directory.
        origin: where the new code comes from. None means the raftkv installation that this process uses.
        node_timeout_s: the timeout for each restarted node to serve requests and catch up.
        report_fd: the pipe to the foreground command.
    """
    from raftkv.local.errors import LocalClusterError
    from raftkv.local.node_code import CodeOrigin
    from raftkv.local.takeover import SuccessorSupervisor

    report = _StepReporter(report_fd)
    # The successor takes the nodes over from the old supervisor.
    successor = SuccessorSupervisor(directory)
    try:
        await successor.start()
        origin = origin or CodeOrigin()
        # `prepare` may copy the raftkv package into `directory` for the nodes to run.
        node_code = origin.prepare(directory)
        return await _upgrade_and_supervise(successor, origin, node_code, node_timeout_s, report)
    except (LocalClusterError, OSError) as error:
        report("error", detail=str(error))
        return 1
    finally:
        await successor.close()
        report.close()


async def _upgrade_and_supervise(
    successor: SuccessorSupervisor,
    origin: CodeOrigin,
    node_code: NodeCode,
    node_timeout_s: float,
    report: _StepReporter,
) -> int:
    """Upgrade the nodes, supervise them until shutdown, and return the exit code."""
    from raftkv.local.control import ControlServer
    from raftkv.local.errors import LocalClusterError
    from raftkv.local.supervisor import remove_cluster

    layout = successor.layout
    # Include the pid in the socket name to avoid a clash with the old supervisor's socket.
    control = ControlServer(successor, f"cluster-{os.getpid()}.sock")
    # This becomes True if `cluster down` asks to delete the cluster's data.
    remove_data = False
    try:
        async with control:
            report("begun", nodes=len(layout.nodes), to=node_code.description)
            # `gate_s` is how long each restarted node may take to serve requests and catch up.
            upgrade = asyncio.create_task(
                successor.upgrade(
                    node_code.command, gate_s=node_timeout_s, report=lambda step: report(**step.as_dict())
                )
            )
            # Unlike `await upgrade`, `asyncio.wait` does not raise if the task is cancelled.
            await asyncio.wait([upgrade])
            try:
                upgrade.result()
            except (LocalClusterError, asyncio.CancelledError) as error:
                detail = str(error) or "the upgrade was cancelled"
                if not successor.has_nodes:
                    # This process has no nodes to supervise, so it can exit.
                    report("error", detail=detail)
                    return 1
                # Some nodes could not be rolled back. They are children of this process and would exit with it, so keep
                # supervising them. The old supervisor still runs the other nodes. Releasing the upgrade lock lets the
                # user start another upgrade.
                successor.release_upgrade_lock()
                report("error", detail=detail)
            else:
                # `take_over` ends the old supervisor, which has no nodes left.
                await successor.take_over(control.path)
                # Make the next `cluster up` use the new code, and delete the cluster's copy of the old code.
                node_code.make_current(layout.directory, origin)
                report("done", to=node_code.description, pid=os.getpid())
            report.close()
            remove_data = await control.down_requested  # waits for `cluster down`
            # After a failed upgrade, the old (former) supervisor is still running, and must stop its nodes too.
            await successor.shut_down_former()
    finally:
        await successor.close()
        if remove_data:
            remove_cluster(layout)
        # Respond to any `cluster down` command that is waiting for the shutdown.
        await control.confirm_down()
    return 0
