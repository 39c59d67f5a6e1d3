"""`raftkv chaos`: run a fault scenario under client load, or check the history of an earlier run.

A *history* records the clients' calls and their results. The *verdict* says whether a history violates a guarantee,
such as linearizability.

`@client_command` adds the shared options, such as --endpoints and --output, and passes their values as `settings`.
A *driver* injects and heals faults. A *supervisor* is the process that controls the nodes of a local cluster.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import math
import os
import shlex
import shutil
import tempfile
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from raftkv.chaos import scenario as scenarios
from raftkv.chaos.errors import ChaosError
from raftkv.cli.common.errors import print_error
from raftkv.cli.common.options import (
    ClientGroup,
    Duration,
    Settings,
    client_command,
    output_option,
    resolve_output_format,
)
from raftkv.cli.printing import output
from raftkv.cli.printing.answers import print_answer
from raftkv.cli.signals import run_until_signal
from raftkv.common.cluster_size import MEMBERS_MAX
from raftkv.common.durations import format_duration
from raftkv.common.own_files import begins_with
from raftkv.common.randomness import RANDOM
from raftkv.local.errors import ClusterNotRunning, LocalClusterError

if TYPE_CHECKING:
    from raftkv.chaos.report import ChaosReport
    from raftkv.chaos.run import ClusterAccess
    from raftkv.client import AsyncClient
    from raftkv.testing.checkers import Verdict

_MISTAKES = ("unguarded-lock", "stale-reads", "blind-retry", "late-watch")  # deliberate client bugs
# The exit code for errors. Exit code 1 is reserved for violations.
_EXIT_NO_VERDICT = 2
_CHART_WIDTH = 60  # in terminal columns
_BARS = " ▁▂▃▄▅▆▇█"
_OUTPUT_FILE = click.Path(path_type=Path, dir_okay=False, writable=True)


@click.group(cls=ClientGroup)
def chaos() -> None:
    """Inject faults while clients are running, and check what the clients saw."""


@chaos.command("list")
def list_scenarios() -> None:
    """Show the scenarios that come with raftkv."""
    rows = [(name, scenarios.load(name).description) for name in scenarios.names()]
    click.echo("\n".join(output.plain_table(("NAME", "WHAT HAPPENS"), rows)))
    click.echo(f"\nTo write your own, copy a file from {scenarios.BUILT_IN_DIRECTORY}")


def _parse_command(ctx: click.Context, param: click.Parameter, text: str | None) -> list[str]:
    try:
        words = shlex.split(text or "")
    except ValueError as error:
        raise click.BadParameter(str(error)) from None
    if text is not None and not (words and shutil.which(words[0])):
        raise click.BadParameter(f"{text!r} does not begin with an executable file")
    return words


@chaos.command()
@click.argument(
    "name", shell_complete=lambda _, __, typed: [name for name in scenarios.names() if name.startswith(typed)]
)
@click.option("--duration", "duration_s", type=Duration(), help="Override the scenario's duration; at most 1h.")
@click.option(
    "-n", "--nodes", type=click.IntRange(1, MEMBERS_MAX), metavar="N", help="Override the scenario's node count."
)
@click.option(
    "--clients",
    type=click.IntRange(1, scenarios.CLIENTS_MAX),
    metavar="N",
    help="Override the scenario's client count.",
)
@click.option("--seed", type=int, help="Random seed, to repeat the faults of an earlier run.")
@click.option("--report", "report_file", type=_OUTPUT_FILE, help="The HTML report.  [default: chaos-NAME.html]")
@click.option(
    "--history", "history_file", type=_OUTPUT_FILE, help="Save the run's recording, for `raftkv chaos check`."
)
@click.option(
    "--mistake",
    "mistakes",
    multiple=True,
    type=click.Choice(_MISTAKES),
    help="Give the clients this deliberate bug, to see the checkers detect it.",
)
@click.option(
    "--command", metavar="WORDS", callback=_parse_command, help="Run this instead of `python -m raftkv node`."
)
@click.option("--local", is_flag=True, help="Use the cluster started by `raftkv cluster up`.")
@click.option("--dir", "directory", type=click.Path(path_type=Path), help="Use the local cluster in this directory.")
@click.option(
    "--hook", metavar="WORDS", callback=_parse_command, help="With --endpoints: your program that causes faults."
)
@client_command
def run(
    settings: Settings,
    name: str,
    seed: int | None,
    report_file: Path | None,
    history_file: Path | None,
    mistakes: Sequence[str],
    command: list[str],
    local: bool,
    directory: Path | None,
    hook: list[str],
    # These are --duration, --nodes and --clients, which override the scenario's own values.
    **overrides: Any,
) -> int:
    """Run a scenario and show the verdict. NAME is a built-in scenario or a TOML file.

    Starts a temporary cluster unless you pass --local, --dir or --endpoints, even if RAFTKV_ENDPOINTS is set.
    The exit code is 1 if a guarantee was violated, and 2 if the check reached no verdict.
    """
    from raftkv.chaos.run import Run
    from raftkv.client import RaftkvError
    from raftkv.local.layout import default_directory

    context = click.get_current_context()
    is_remote = bool(context.params["endpoints"] or context.find_root().params.get("endpoints"))
    directory = directory or (default_directory() if local else None)
    # The sum counts how many ways of choosing a cluster were used.
    if is_remote + bool(directory) + bool(command or overrides["nodes"]) > 1:
        raise click.UsageError("choose one cluster: by --endpoints, by --local or --dir, or by --nodes and --command")
    if hook and not is_remote:
        raise click.UsageError("--hook needs --endpoints")
    seed = RANDOM.randrange(1_000_000) if seed is None else seed
    # With JSON output, all other text goes to stderr.
    is_json = settings.output == "json"

    def print_event(time: float, text: str) -> None:
        click.echo(f"{output.style(f'{time:7.2f} s', dim=True)}  {text}", err=is_json)

    async def run_scenario(scenario: scenarios.Scenario, report_path: Path) -> ChaosReport:
        async with contextlib.AsyncExitStack() as exit_stack:
            if is_remote:
                cluster = _remote_cluster(settings, hook)
            elif directory:
                cluster = _running_cluster(settings, directory.expanduser().absolute())
            else:
                cluster = await exit_stack.enter_async_context(_new_cluster(scenario.nodes, command))
            summary = (
                f"{len(cluster.endpoints)} nodes, {scenario.clients} clients, {format_duration(scenario.duration_s)}"
            )
            click.echo(f"{summary}, seed {seed}\n", err=is_json)
            report = await Run(scenario, cluster, seed, mistakes, print_event).play()
            print_answer(settings.output, simple=lambda: _show(report), json=report.as_dict())
            click.echo(_save(report, report_path, history_file, cluster.logs), err=is_json)
            return report

    try:
        scenario = dataclasses.replace(
            scenarios.load(name), **{key: value for key, value in overrides.items() if value}
        )
        # `parse_checked` raises an error if the duration is out of range.
        scenarios.SCENARIO_DURATION.parse_checked("--duration", scenario.duration_s)
        report_file = report_file or _default_report_file(scenario.name)
        for option, file in (("--report", report_file), ("--history", history_file)):
            if file is not None and not (file.parent.is_dir() and os.access(file.parent, os.W_OK)):
                raise ChaosError(f"{option}: {file.absolute().parent} is not a writable directory")
        click.echo(f"{output.style(scenario.name, bold=True)}  {scenario.description}", err=is_json)
        return 0 if run_until_signal(run_scenario(scenario, report_file)).verdict.ok else 1
    except (ChaosError, LocalClusterError, RaftkvError, OSError) as error:
        print_error(str(error))
        return _EXIT_NO_VERDICT


@chaos.command("check")
@click.argument("files", nargs=-1, required=True, type=click.Path(path_type=Path))
@output_option
def check_files(files: Sequence[Path], **options: str | None) -> int:
    """Check the recording of an earlier run.

    The recording, which `raftkv chaos run --history` saves, may be split across several FILES. The exit code is 1 if a
    guarantee was violated, and 2 if the check reached no verdict.
    """
    from raftkv.testing.checkers import History, check

    try:
        history = History.load(*files)
        if not history.operations:
            raise ValueError(f"{files[0]} has no operations")
    except (OSError, ValueError) as error:
        print_error(str(error))
        return _EXIT_NO_VERDICT
    verdict = check(history)
    print_answer(
        resolve_output_format(options["output"]), simple=lambda: _show_verdict(verdict), json=verdict.as_dict()
    )
    return 0 if verdict.ok else 1


# ---- the three kinds of clusters ----


@contextlib.asynccontextmanager
async def _new_cluster(nodes: int, command: Sequence[str]) -> AsyncIterator[ClusterAccess]:
    """Start a temporary cluster."""
    from raftkv.chaos.drivers import supervisor_driver
    from raftkv.chaos.run import ClusterAccess
    from raftkv.client import AsyncClient
    from raftkv.local.control import execute_operation
    from raftkv.local.supervisor import NODE_COMMAND, AsyncLocalCluster

    async with AsyncLocalCluster(nodes, command=command or NODE_COMMAND) as cluster:
        # This process supervises the nodes itself, so it injects and heals faults directly, without a control socket.
        driver = supervisor_driver(
            lambda operation, **arguments: execute_operation(cluster, {"op": operation, **arguments})
        )
        logs = {name: cluster.log(name) for name in cluster.names}
        yield ClusterAccess(cluster.endpoints, AsyncClient, driver, is_local=True, logs=logs)


def _running_cluster(settings: Settings, directory: Path) -> ClusterAccess:
    from raftkv.chaos.drivers import supervisor_driver
    from raftkv.cli.common.tls import TLSSettings
    from raftkv.local.control import ask_cluster
    from raftkv.local.layout import read_state_file

    layout, _ = read_state_file(directory)
    if layout is None:
        raise ClusterNotRunning(directory)
    # Ask the supervisor for its active faults. This fails early if it is not running or does not support faults.
    ask_cluster(directory, "faults")
    tls = layout.client_tls()
    endpoints = tuple(map(layout.client, layout.nodes))  # each node's client address
    # `TLSSettings.environment` stays empty. It only passes the certificate files on to child processes, which is not
    # needed here.
    settings = dataclasses.replace(
        settings, endpoints=endpoints, tls_settings=TLSSettings(tls, environment={}) if tls else None
    )
    driver = supervisor_driver(
        lambda operation, **arguments: asyncio.to_thread(ask_cluster, directory, operation, **arguments)
    )
    logs = {name: layout.log(name) for name in layout.names}
    # Clients connect in the same way as to a remote cluster, but the supervisor injects the faults.
    return dataclasses.replace(_remote_cluster(settings, hook=()), driver=driver, is_local=True, logs=logs)


def _remote_cluster(settings: Settings, hook: Sequence[str]) -> ClusterAccess:
    from raftkv.chaos.drivers import hook_driver
    from raftkv.chaos.run import ClusterAccess
    from raftkv.cli.common.calls import create_client, endpoint_addresses

    endpoints = endpoint_addresses(settings)

    def connect(addresses: Sequence[str]) -> AsyncClient:
        return create_client(dataclasses.replace(settings, endpoints=tuple(addresses)))

    return ClusterAccess(endpoints, connect, hook_driver(hook) if hook else None)


# ---- the report ----


def _show(report: ChaosReport) -> None:
    seconds_per_column = report.scenario.duration_s / _CHART_WIDTH
    # An episode lasts from the injection of a fault until it is healed.
    fault_columns = {
        column
        for episode in report.episodes
        for column in range(int(episode.start / seconds_per_column), int(episode.end / seconds_per_column) + 1)
    }
    faults = "".join("━" if column in fault_columns else " " for column in range(_CHART_WIDTH))
    click.echo(f"\nfaults  {output.style(faults, fg='yellow')}")
    # The chart has one row each for the rates of writes, reads and errors.
    colours = {"writes": "blue", "reads": "cyan", "errors": "red"}
    for group, colour in colours.items():
        rates = report.rates(group, _CHART_WIDTH)
        bars = "".join(_BARS[math.ceil(rate / (max(rates) or 1) * (len(_BARS) - 1))] for rate in rates)
        click.echo(f"{group:<7} {output.style(bars, fg=colour)}")
    click.echo(f"        0 s{format_duration(report.scenario.duration_s):>{_CHART_WIDTH - 3}}\n")
    for group in colours:
        click.echo(f"{group:<7} {report.summary(group)}")
    if report.calls["errors"]:
        click.echo("        (half of the clients are pinned to a single node)")
    click.echo("\nlongest gaps without a write")
    for gap in report.gaps:
        click.echo(f"{gap.length_ms:6,.0f} ms  at {gap.start:5.2f} s  {report.faults_during(gap)}")
    click.echo()
    _show_verdict(report.verdict)


def _show_verdict(verdict: Verdict) -> None:
    for result in verdict.results:
        # `word` is the outcome of one check: "holds", "VIOLATED" or "untested". `str(result)` begins with it.
        colour = {"holds": "green", "VIOLATED": "red"}.get(result.word, "yellow")
        click.echo(output.style(result.word, fg=colour) + str(result).removeprefix(result.word))
    click.echo("\n" + output.style(verdict.headline, fg="green" if verdict.ok else "red", bold=True))


def _default_report_file(scenario_name: str) -> Path:
    """Return the path of the report for a run without --report.

    Raise `ChaosError` if a file exists at that path and is neither empty nor an earlier report.
    """
    path = Path(f"chaos-{scenario_name}.html")
    if os.path.lexists(path) and not begins_with(path, rb"\Z|<!doctype html>.*<title>raftkv chaos: "):
        raise ChaosError(f"{path} is not a report of raftkv; move it, or name another file with --report")
    return path


def _make_evidence_folder(folder: Path, node_names: Iterable[str]) -> Path:
    """Return a folder for the history and the node logs of a run that found a violation.

    Use `folder` if it does not exist yet or holds the files of an earlier run. Otherwise it belongs to the user, so
    create a folder with a unique name beside it.
    """
    has_links = folder.is_symlink() or any((folder / f"{name}.log").is_symlink() for name in node_names)
    if os.path.lexists(folder) and (
        has_links or not begins_with(folder / "history.jsonl", rb'\{"kind": "\w+", "key": ')
    ):
        return Path(tempfile.mkdtemp(prefix=f"{folder.name}-", dir=folder.parent))
    folder.mkdir(exist_ok=True)
    return folder


def _save(report: ChaosReport, report_path: Path, history_file: Path | None, logs: Mapping[str, Path]) -> str:
    """Save the report. After a violation, also save the history and the logs. Return a message with the paths."""
    from raftkv.chaos.html_report import render

    report_path.write_text(render(report), "utf-8", "backslashreplace")
    if history_file is not None:
        report.history.save(history_file)
    if report.verdict.ok:
        return f"report: {report_path}"
    folder = _make_evidence_folder(report_path.with_name(f"{report_path.stem}-{report.seed}"), logs)
    report.history.save(folder / "history.jsonl")
    for name, log in logs.items():
        shutil.copy(log, folder / f"{name}.log")
    return f"report: {report_path}\nevidence: {folder}"
