"""What `raftkv bench` prints: its progress and its results."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import sys
import textwrap
from collections.abc import AsyncIterator, Iterator
from time import perf_counter
from typing import Any, Final

import click

from raftkv.bench import workloads
from raftkv.bench.run import Run
from raftkv.cli.common.options import Settings
from raftkv.cli.printing.answers import print_answer
from raftkv.cli.printing.output import format_size, style
from raftkv.cli.printing.progress import progress
from raftkv.common.durations import format_duration

PERCENTS: Final = (50, 90, 99, 99.9)
# The report warns if the benchmark uses more than this share of one core. Requests then spend much of their time in the
# benchmark's own event loop.
CPU_SHARE_MAX: Final = 0.8
STARVED_SHARE_MAX: Final = 0.2
QUEUED_SHARE_MAX: Final = 0.1
REDRAW_S: Final = 0.25
BAR_WIDTH: Final = 40
TEXT_WIDTH: Final = 80


@contextlib.asynccontextmanager
async def showing_progress(run: Run, settings: Settings) -> AsyncIterator[None]:
    """Show the benchmark's progress in one line on the terminal, and keep updating it during the `with` body."""

    async def redraw() -> None:
        shown = settings.output != "json"
        # Ignore OSError, because a terminal that has been closed must not prevent the deletion of the benchmark's keys.
        with contextlib.suppress(OSError), progress("bench", format_amount=lambda _: _status(run), shown=shown) as draw:
            while True:
                await asyncio.sleep(REDRAW_S)
                draw(0, None)

    task = asyncio.create_task(redraw())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


def _status(run: Run) -> str:
    if run.phase == "preparing" and run.keys.handed_out:
        return f"writing {run.keys.handed_out:,} of {run.keys.key_count:,} keys"
    if run.phase not in ("warming up", "measuring"):
        return run.phase
    result, seconds = (run.result, run.plan.duration_s) if run.phase == "measuring" else (run.warmup, run.plan.warmup_s)
    elapsed_s = max(1e-6, perf_counter() - run.phase_began_at)
    text = f"{run.phase}, {min(elapsed_s, seconds):.0f} of {seconds:g} s: {result.succeeded / elapsed_s:,.0f}/s"
    text += f", p99 {_ms(result.latency.percentile_s(99) * 1000)}"
    return f"{text}, {result.failed:,} failed" if result.failed else text


def print_results(run: Run, settings: Settings, *, interrupted: bool) -> None:
    """Print the results on stdout, and warnings about them on stderr."""
    facts = _facts(run, settings, interrupted)
    cells = {
        "WORKLOAD": facts["workload"],
        "PER SECOND": f"{facts['per_second']:.0f}",
        **{name.upper(): str(count) for name, count in facts["requests"].items()},
        **{name.upper(): _ms(ms) for name, ms in facts["latency_ms"].items()},
    }
    print_answer(settings.output, simple=_lines(run, facts), json=facts, table=(list(cells), [list(cells.values())]))
    if settings.output == "table":
        click.echo(facts["latency_note"], err=True)
    for warning in facts["warnings"]:
        click.echo("\n" + textwrap.fill(f"Warning: {warning}", TEXT_WIDTH, break_on_hyphens=False), err=True)


def _facts(run: Run, settings: Settings, interrupted: bool) -> dict[str, Any]:
    """Return the settings and results of the run as a dict, which is the output of `-o json`."""
    result = run.result
    latency = run.result.latency
    data = {"keys": run.keys.key_count, "value_bytes": run.keys.value_bytes}
    latency_s = {"mean": latency.mean_s, **{f"p{each}": latency.percentile_s(each) for each in PERCENTS}}
    cpu_share = result.cpu_s / result.elapsed_s
    return {
        "workload": click.get_current_context().command.name,
        "settings": {
            **dataclasses.asdict(run.workload),
            **dataclasses.asdict(run.plan),
            **({} if isinstance(run.workload, workloads.Locks) else data),
            "endpoints": settings.endpoints,
            "prefix": run.keys.prefix,
        },
        "interrupted": interrupted,
        "elapsed_s": round(result.elapsed_s, 3),
        "per_second": round(result.per_second, 1),
        "requests": {"succeeded": result.succeeded, "failed": result.failed, "unfinished": result.unfinished},
        "latency_ms": {name: round(each * 1000, 3) for name, each in {**latency_s, "max": latency.max_s}.items()},
        "latency_note": _latency_note(run),
        "errors": {kind: {"count": n, "first": result.first_errors[kind]} for kind, n in result.errors.most_common()},
        "tool_cpu_share": round(cpu_share, 3),
        "warnings": list(_warnings(run, cpu_share)),
        "cleaned_up": not run.may_have_keys,
    }


def _latency_note(run: Run) -> str:
    if run.plan.rate is None:
        return (
            "Closed loop: callers send nothing while they wait, so these percentiles leave out the requests that a "
            "stall would have delayed. Use --rate to include them."
            + (" Failed requests count with the time until their error." if run.result.failed else "")
        )
    return "Fixed rate: latency counts from when each request was due, and includes failed and unfinished requests."


def _warnings(run: Run, cpu_share: float) -> Iterator[str]:
    if cpu_share > CPU_SHARE_MAX:
        yield (
            f"this tool was the bottleneck: it used {cpu_share * 100:.0f} % of the one core that it can use. The "
            "cluster may be faster than shown. Run several copies at once, and add up their throughput."
        )
    if (starved_share := run.starved_s / run.result.elapsed_s) > STARVED_SHARE_MAX:
        yield (
            f"this machine is busy: the tool waited for a core {starved_share * 100:.0f} % of the time. The cluster "
            "may be faster than shown. Run the tool on an idle machine."
        )
    if (queued_share := run.result.queued / run.result.latency.count) > QUEUED_SHARE_MAX:
        yield (
            f"{queued_share * 100:.0f} % of the requests found no free caller when they were due. Either the cluster "
            f"did not keep up with --rate {run.plan.rate}, or that rate needs more than --callers {run.plan.callers}."
        )


def _lines(run: Run, facts: dict[str, Any]) -> Iterator[str]:
    plan = run.plan
    result = run.result
    title, unit = _describe(run)
    load = [_counted(plan.callers, "caller"), _counted(plan.clients, "client")]
    load.append("closed loop" if plan.rate is None else f"{plan.rate:,} per second")
    requests = [f"{result.succeeded:,} succeeded"]
    requests += [style(f"{result.failed:,} failed", fg="red")] if result.failed else []
    requests += [style(f"{result.unfinished:,} unfinished", fg="yellow")] if result.unfinished else []
    rate = f"{result.per_second:,.{0 if result.per_second >= 100 else 1}f} {unit}/s"
    events = run.workload.watchers * result.per_second if isinstance(run.workload, workloads.Watches) else 0

    yield _row("Workload", title)
    yield _row("Load", ", ".join(load))
    yield _row("Duration", format_duration(result.elapsed_s) + (", interrupted" if facts["interrupted"] else ""))
    yield _row("Tool's CPU", f"{facts['tool_cpu_share'] * 100:.0f} % of one core")
    yield ""
    yield _row("Throughput", style(rate, bold=True) + (f", {events:,.0f} events/s" if events else ""))
    yield _row("Requests", ", ".join(requests))
    for index, (kind, error) in enumerate(facts["errors"].items()):
        yield _row("" if index else "Errors", f"{error['count']:,} {style(kind, fg='red')}: {error['first']}")
    yield ""
    block = "■" if "utf" in (sys.stdout.encoding or "").lower() else "#"
    width = max(len(_ms(ms)) for ms in facts["latency_ms"].values())
    for index, (name, ms) in enumerate(facts["latency_ms"].items()):
        bar = block * max(1, round(BAR_WIDTH * ms / max(1e-3, facts["latency_ms"]["max"])))
        yield _row("" if index else "Latency", f"{name:<5}  {_ms(ms):>{width}}  {style(bar, fg='cyan')}")
    yield ""
    for line in textwrap.wrap(facts["latency_note"], TEXT_WIDTH, break_on_hyphens=False):
        yield style(line, dim=True)


def _describe(run: Run) -> tuple[str, str]:
    """Return a description of the workload, and the unit of its throughput, such as "puts"."""
    data = f"{_counted(run.keys.key_count, 'key')} of {format_size(run.keys.value_bytes)}"
    match run.workload:
        case workloads.Puts():
            return f"put, {data}", "puts"
        case workloads.Gets(consistency):
            return f"{consistency} get, {data}", "gets"
        case workloads.Txns():
            return f"compare-and-swap, {data}", "transactions"
        case workloads.Locks(contended):
            return f"lock and unlock, {'all on one lock' if contended else 'a lock for each caller'}", "locks"
        case workloads.Watches(watchers):
            return f"put until its event reaches {_counted(watchers, 'watcher')}, {data}", "puts"


def _row(label: str, text: str) -> str:
    return f"{style(label.ljust(10), bold=True)}  {text}"


def _counted(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def _ms(ms: float) -> str:
    return f"{ms:,.2f} ms"
