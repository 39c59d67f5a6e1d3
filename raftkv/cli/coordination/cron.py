"""Defines the `cron` command and validates its arguments. The module `cron_runner` runs the job."""

from __future__ import annotations

from typing import Any

import click
from click.core import ParameterSource

from raftkv.cli.common.hints import refuse_options_after_command
from raftkv.cli.common.options import ClientCommand, Duration, Settings, TimeToLive, client_command
from raftkv.cli.common.ranges import argument_bytes
from raftkv.common.durations import parse_seconds

_USAGE = "cron NAME 'SCHEDULE' -- COMMAND …"
# Maps each `ScheduledTask` argument that a `ConfigError` can name to the name that it has on the command line.
_PARAMETER_OF_FIELD = {"name": "NAME", "cron": "SCHEDULE", "every": "SCHEDULE", "timezone": "--timezone"}


class CronCommand(ClientCommand):
    """The click class of `raftkv cron`, which requires `--` before COMMAND.

    Without `--`, an option of COMMAND could be taken for an option of raftkv, and a word of an unquoted SCHEDULE could
    be run as the command.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments, and check that the words after `--` are exactly those that click parsed as COMMAND."""
        advice = f"COMMAND goes after --, and SCHEDULE in quotes: {_USAGE}"
        refuse_options_after_command(ctx, args, own_arguments=2, advice=advice)
        try:
            unparsed = super().parse_args(ctx, list(args))
        except click.NoSuchOption as error:
            if "--" in args:
                raise
            raise click.UsageError(f"{error.format_message()} COMMAND goes after --: {_USAGE}", ctx) from None
        if ctx.resilient_parsing:  # during shell completion
            return unparsed
        if "--" not in args:
            raise click.UsageError(f"COMMAND goes after --: {_USAGE}", ctx)
        if list(ctx.params["command"]) != args[args.index("--") + 1 :]:
            raise click.UsageError(f"exactly NAME and SCHEDULE go before --, so quote the schedule: {_USAGE}", ctx)
        return unparsed


@click.command(cls=CronCommand)
@click.argument("name")
@click.argument("schedule")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED, metavar="-- COMMAND...")
@click.option("--timezone", metavar="ZONE", help="The time zone of SCHEDULE, such as Europe/Berlin.  [default: UTC]")
@click.option("--at-least-once", is_flag=True, help="Repeat a run that was interrupted. A failed run is not repeated.")
@click.option(
    "--max-lateness",
    type=Duration(),
    help="Skip a run that would start more than this long after its time.  [default: run the latest missed time]",
)
@click.option(
    "--max-runtime",
    type=Duration(),
    help="Stop COMMAND after this time, and record the run as failed.  [default: no limit]",
)
@click.option(
    "--skip-after-change/--no-skip-after-change",
    default=True,
    show_default=True,
    help="After SCHEDULE changes, skip the first run if it is due at most half a period after the last run. "
    "A daily job that moves from 02:00 to 04:00 then does not run twice that day.",
)
@click.option(
    "--drain",
    "drain_s",
    type=Duration(),
    help="After a signal, let COMMAND run for this long before it gets the signal too.  [default: forward it at once]",
)
@click.option("--owner", default="", help="The name of this process in 'raftkv jobs'.  [default: HOST:PID]")
@click.option(
    "--ttl",
    type=TimeToLive(),
    default="10s",
    show_default=True,
    help="Another process takes over if this one is silent for this long. The cluster enforces a minimum.",
)
@click.option(
    "--grace",
    "grace_s",
    type=Duration(),
    default="5s",
    show_default=True,
    help="At --max-runtime, or if leadership is lost, COMMAND gets SIGTERM, and SIGKILL after this time.",
)
@client_command
def cron(
    settings: Settings,
    name: str,
    schedule: str,
    command: tuple[str, ...],
    timezone: str | None,
    owner: str,
    grace_s: float,
    drain_s: float | None,
    max_runtime: float | None,
    **options: Any,
) -> int:
    """Run COMMAND on a schedule, on one of several machines.

        raftkv cron nightly-report '30 2 * * *' -- ./report.sh

    Start this example on each machine, and leave it running. The processes that use the same NAME elect a leader, and
    only the leader runs ./report.sh, every day at 02:30 UTC. If the leader dies, another process takes over.

    SCHEDULE is a quoted crontab expression such as `'30 2 * * MON-FRI'`, a nickname such as `@daily`, or an interval
    such as `'@every 90s'`. The cluster records each run. For a failed run, `raftkv jobs show NAME` prints the exit code
    and the end of COMMAND's stderr.

    Environment: COMMAND runs without a shell, stdin or terminal, and its output appears on raftkv's stdout and stderr.
    It gets the variables RAFTKV_JOB (NAME), RAFTKV_JOB_TIME (the scheduled time, such as 2026-03-02T01:30:00+00:00),
    RAFTKV_FENCE (a fencing token that increases with each leader), RAFTKV_GUARD (the value for --guard in put, del and
    txn), and the other variables that `raftkv lock` sets.

    Signals: raftkv forwards SIGINT, SIGTERM and SIGHUP to COMMAND and its subprocesses, as `raftkv lock` does. Once
    COMMAND has exited, the remaining subprocesses get SIGTERM if they have not had it, and SIGKILL after --grace.
    Another process then takes over, and raftkv exits with 0. The run is recorded as interrupted, even if COMMAND exits
    with 0. Ctrl-Z is refused during a run.

    Use --drain to give a run time to finish. raftkv then forwards a signal only after that time, or when a second
    signal arrives. A run that finishes earlier is recorded with its real outcome.

    SIGUSR1, SIGUSR2 and SIGQUIT go to COMMAND alone, at once, and the run is recorded with its real outcome. If the run
    fails, its remaining subprocesses are stopped. SIGQUIT also stops raftkv if COMMAND dies of it or is not running.

    Failures: if this process loses leadership, it interrupts the run and waits to be elected again. If something else
    kills COMMAND with signal N, the run is recorded as failed with the code 128+N. If raftkv itself is killed, COMMAND
    gets SIGTERM on Linux, but its subprocesses do not.

    Exit codes: raftkv exits with 1 if the cluster rejects the user, and with 126 or 127 if it finds at startup that
    COMMAND cannot be run. It keeps retrying during outages and alarms, and if the user loses a permission later.
    --timeout limits only the calls to the cluster. To limit COMMAND, use --max-runtime.
    """
    from raftkv.cli.coordination.cron_runner import Limits, run_on_schedule
    from raftkv.cli.processes.child import check_command
    from raftkv.client import ConfigError
    from raftkv.recipes.for_cli import Schedule

    times = _times(schedule, timezone)
    try:
        Schedule(argument_bytes(name), offset=0.0, **times)
    except ConfigError as error:
        problem = str(error).removeprefix(f"{error.field}: ")
        raise click.BadParameter(problem, param_hint=_PARAMETER_OF_FIELD.get(error.field)) from None
    if exit_code := check_command(command[0]):
        return exit_code
    warning = ""
    if max_runtime is None and _has_command_timeout(click.get_current_context()):
        warning = "Warning: --command-timeout limits the calls to the cluster; to limit COMMAND, use --max-runtime"
    limits = Limits(max_runtime, drain_s, grace_s)
    run_on_schedule(settings, name, command, limits, {**times, **options, "owner": argument_bytes(owner)}, warning)
    return 0


def _has_command_timeout(ctx: click.Context | None) -> bool:
    if ctx is None:
        return False
    return ctx.get_parameter_source("timeout_s") is ParameterSource.COMMANDLINE or _has_command_timeout(ctx.parent)


def _times(schedule: str, timezone: str | None) -> dict[str, Any]:
    """Convert SCHEDULE and --timezone to the `every`, `cron` and `timezone` arguments of `ScheduledTask`."""
    words = schedule.split()
    if not words or words[0].lower() != "@every":
        return {"every": None, "cron": schedule, "timezone": timezone}
    if not (every_s := parse_seconds("".join(words[1:2]))) or len(words) != 2:
        raise click.BadParameter(f"{schedule!r} is not like '@every 90s' or '@every 1h30m'", param_hint="SCHEDULE")
    if timezone is not None:
        raise click.BadParameter("does not apply to @every, which counts from 1970 in UTC", param_hint="--timezone")
    return {"every": every_s, "cron": None, "timezone": None}
