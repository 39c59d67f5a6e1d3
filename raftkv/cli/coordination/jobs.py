"""The `jobs` commands, which show and control jobs through `raftkv.recipes.Jobs`."""

from __future__ import annotations

import dataclasses
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

import click

from raftkv.cli.common.options import Settings, SuggestingGroup, client_command
from raftkv.cli.common.ranges import argument_bytes
from raftkv.cli.coordination.recipe_calls import with_client
from raftkv.cli.printing import output
from raftkv.cli.printing.records import (
    bytes_cell,
    bytes_json,
    fact_lines,
    print_records,
    shortened,
    text_cell,
    time_cell,
)

if TYPE_CHECKING:
    from raftkv.client import AsyncClient
    from raftkv.recipes import Job, JobRun, Jobs

T = TypeVar("T")
JOB_COLUMNS = ("NAME", "SCHEDULE", "STATE", "RUNNER", "STANDBY", "LAST RUN", "NEXT (UTC)", "ATTENTION")
RUN_COLUMNS = ("SCHEDULED (UTC)", "STARTED (UTC)", "TOOK", "RUNNER", "OUTCOME", "ERROR")
# The maximum width of the ATTENTION column in the table of jobs. `jobs show` and `jobs check` print the full text.
ATTENTION_WIDTH = 60
CLUSTER_IS_FULL = "no run can start, because the cluster is out of space (NOSPACE alarm)"


class JobsGroup(SuggestingGroup):
    """The `jobs` command group and its aliases."""

    aliases = {"ls": "list", "rm": "remove"}  # noqa: RUF012


@click.group(cls=JobsGroup)
def jobs() -> None:
    """Show and control the jobs of `raftkv cron`, ScheduledTask, LeaderTask, Celery beat and APScheduler.

    If a job's client uses a namespace, the job's name begins with that namespace.

    Control characters in names and errors are escaped, even in a pipe, so that each job or run takes one line. For the
    exact texts, use `-o json`. It prints the attributes of `raftkv.recipes.Job`, with times in ISO 8601, and with
    `name_base64` for a name that is not UTF-8.
    """


@jobs.command("list")
@click.argument("prefix", default="")
@client_command
def list_(settings: Settings, prefix: str) -> None:
    """List the jobs, or those whose names begin with PREFIX."""
    found = _call(settings, lambda jobs: _list(jobs, prefix))
    rows = [_job_row(settings, job) for job in found]
    if not found:
        click.echo(_no_jobs(prefix), err=True)
    lines = output.plain_table(JOB_COLUMNS, rows) if rows else []
    print_records(settings, lines, {"jobs": [_job_json(job) for job in found]}, JOB_COLUMNS, rows)


@jobs.command()
@click.argument("name")
@client_command
def show(settings: Settings, name: str) -> None:
    """Show a job and its latest runs, newest first."""
    job = _call(settings, lambda jobs: jobs.get(argument_bytes(name)))
    if job is None:
        raise click.ClickException(f"there is no job {name!r}")
    facts = {
        "name": bytes_cell(settings, job.name),
        "schedule": _schedule(job),
        "state": _state(job),
        "runner": _runner(job.runner),
        "standby": ", ".join(map(_runner, job.standby)) or "-",
        "next": time_cell(job.next_time) + (" UTC" if job.next_time else ""),
        "attention": text_cell(job.attention) or "-",
    }
    lines = fact_lines(facts)
    rows = [_run_row(run) for run in (job.running, *job.history) if run]
    lines += ["", *output.plain_table(RUN_COLUMNS, rows, right_aligned=[2])] if rows else []
    print_records(settings, lines, _job_json(job), RUN_COLUMNS, rows)


@jobs.command()
@click.argument("name")
@client_command
def run(settings: Settings, name: str) -> None:
    """Request one extra run of a scheduled job, even if it is paused.

    The command does not wait for the run. Use `raftkv jobs show` to see the outcome. If a run is in progress, the extra
    run starts after it.
    """
    _print_change(settings, _call(settings, lambda jobs: jobs.run_now(argument_bytes(name))), "a run is requested")


@jobs.command()
@click.argument("name")
@client_command
def pause(settings: Settings, name: str) -> None:
    """Skip a job's scheduled times until it is resumed. A run in progress continues."""
    _print_change(settings, _call(settings, lambda jobs: jobs.pause(argument_bytes(name))), "paused")


@jobs.command()
@click.argument("name")
@client_command
def resume(settings: Settings, name: str) -> None:
    """Run a paused job again, from its next scheduled time."""
    _print_change(settings, _call(settings, lambda jobs: jobs.resume(argument_bytes(name))), "resumed")


@jobs.command()
@click.argument("name")
@client_command
def remove(settings: Settings, name: str) -> None:
    """Delete a job and its run records.

    First stop the processes that run the job. That is not necessary for a retired job, which is a job that was removed
    from its scheduler.
    """
    _call(settings, lambda jobs: jobs.remove(argument_bytes(name)))
    text = bytes_cell(settings, argument_bytes(name))
    data = {**bytes_json("name", argument_bytes(name)), "removed": True}
    print_records(settings, [f"{text}: removed"], data, ["REMOVED"], [[text]])


@jobs.command()
@click.argument("names", metavar="[NAME]...", nargs=-1)
@click.option("--prefix", is_flag=True, help="Check the jobs whose names begin with a NAME.")
@client_command
def check(settings: Settings, names: tuple[str, ...], prefix: bool) -> int:
    """Exit with 1 if a job needs attention. Without a NAME, check all jobs.

    A job needs attention if its last run failed, was interrupted or was missed, if it is more than a minute overdue, or
    if no process is left to run it. A job also needs attention if its last outcome or its next scheduled time is
    unknown. While the cluster is full, no scheduled job can run, so each that is not paused needs attention.

    The exit code is also 1 if a NAME matches no job, or if the cluster does not answer. A retired job, which is a job
    that was removed from its scheduler, is checked only if you give its full name.
    """

    async def examine(client: AsyncClient) -> list[tuple[bytes, str | None]]:
        from raftkv.recipes import Jobs

        jobs = Jobs(client)
        is_full = await _is_full(client)
        if not names:
            return [(job.name, _attention(job, is_full)) for job in await _list(jobs, "") if not job.retired]
        results: list[tuple[bytes, str | None]] = []
        for name in names:
            found = await _list(jobs, name) if prefix else [await jobs.get(argument_bytes(name))]
            missing = (argument_bytes(name), "no job has this prefix" if prefix else "there is no such job")
            checked = [(job.name, _attention(job, is_full)) for job in found if job and not (prefix and job.retired)]
            results += checked or [missing]
        return list(dict.fromkeys(results))

    # Sort the jobs that need attention first, because monitoring systems show the first line of the output.
    results = sorted(with_client(settings, examine), key=lambda result: result[1] is None)
    if not results:
        click.echo(_no_jobs(""), err=True)
    is_ok = not any(attention for _, attention in results)
    rows = [(bytes_cell(settings, name), text_cell(attention) or "ok") for name, attention in results]
    data = {"ok": is_ok, "jobs": [{**bytes_json("name", name), "attention": attention} for name, attention in results]}
    print_records(settings, map(": ".join, rows), data, ("NAME", "RESULT"), rows)
    return 0 if is_ok else 1


async def _is_full(client: AsyncClient) -> bool:
    from raftkv.client import InvalidRequest

    try:
        return any(alarm.name == "NOSPACE" for alarm in await client.maintenance.alarms())
    except InvalidRequest:
        # The user's role or a proxy may allow only requests for keys.
        return False


def _attention(job: Job, is_full: bool) -> str | None:
    """Return why `job` needs attention. A full cluster comes first, because it explains the other reasons."""
    if is_full and (job.attention or (job.kind == "scheduled" and not job.paused)):
        return "; ".join(filter(None, [CLUSTER_IS_FULL, job.attention]))
    return job.attention


def _call(settings: Settings, action: Callable[[Jobs], Awaitable[T]]) -> T:
    from raftkv.recipes import Jobs

    return with_client(settings, lambda client: action(Jobs(client)))


async def _list(jobs: Jobs, prefix: str) -> Sequence[Job]:
    from raftkv.client import PermissionDenied

    try:
        return await jobs.list(argument_bytes(prefix))
    except PermissionDenied as error:
        raise click.ClickException(f"{error.message}; name a prefix that this user may read in full") from None


def _no_jobs(prefix: str) -> str:
    return f"no job's name begins with {prefix!r}" if prefix else "there are no jobs"


def _print_change(settings: Settings, job: Job, what: str) -> None:
    line = f"{bytes_cell(settings, job.name)}: {what}"
    print_records(settings, [line], _job_json(job), JOB_COLUMNS, [_job_row(settings, job)])


def _job_json(job: Job) -> dict[str, Any]:
    members = dataclasses.asdict(job)
    return {**bytes_json("name", members.pop("name")), **members, "attention": job.attention}


def _job_row(settings: Settings, job: Job) -> list[str]:
    return [
        bytes_cell(settings, job.name),
        _schedule(job),
        _state(job),
        _runner(job.runner),
        str(len(job.standby)),
        next((run.outcome for run in job.history if not run.by_change), "-"),
        time_cell(job.next_time),
        shortened(text_cell(job.attention), ATTENTION_WIDTH) or "-",
    ]


def _run_row(run: JobRun) -> list[str]:
    return [
        "on request" if run.manual else time_cell(run.scheduled),
        time_cell(run.started),
        "-" if run.duration_s is None else f"{run.duration_s:.2f} s",
        text_cell(run.runner) or "-",
        run.outcome + (f" ({run.count} times)" if run.count > 1 else ""),
        text_cell(run.error),
    ]


def _state(job: Job) -> str:
    states = {"running": job.running, "paused": job.paused, "run requested": job.requested, "retired": job.retired}
    return ", ".join(state for state, holds in states.items() if holds) or ("stopped" if job.runner is None else "idle")


def _schedule(job: Job) -> str:
    return "while leading" if job.kind == "leader" else text_cell(job.schedule) or "unknown"


def _runner(name: str | None) -> str:
    return "-" if name is None else text_cell(name) or "(unnamed)"
