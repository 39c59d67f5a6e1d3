"""The `bench` commands: their options, and the handling of signals and of a failed cleanup."""

from __future__ import annotations

import asyncio
import shlex
import signal
from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeVar

import click

from raftkv.bench import workloads
from raftkv.bench.keyspace import KEYS_MAX, Keyspace
from raftkv.bench.run import Plan, Run
from raftkv.cli.admin import bench_report
from raftkv.cli.admin.quota import Size
from raftkv.cli.common.calls import create_client, run_coroutine
from raftkv.cli.common.errors import print_error
from raftkv.cli.common.options import Duration, Settings, SuggestingGroup, client_command
from raftkv.cli.signals import Signals
from raftkv.client import PermissionDenied, RequestTooLarge

F = TypeVar("F", bound=Callable[..., Any])

DURATION_MAX_S: Final = 7 * 24 * 3600
VALUE_BYTES_MAX: Final = 16 << 20
IN_FLIGHT_BYTES_MAX: Final = 1 << 30
PREFIX_LENGTH_MAX: Final = 1024


class _Period(Duration):
    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        seconds = super().convert(value, param, ctx)
        if seconds > DURATION_MAX_S:
            self.fail(f"{value!r} is more than the maximum of {DURATION_MAX_S // 3600}h", param, ctx)
        return seconds


class _ValueSize(Size):
    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        try:
            size = super().convert(value, param, ctx)
        except click.BadParameter:
            # The error message of the base class `Size` states the wrong maximum for this option. Use the invalid size
            # 0, so that the range check below reports the error instead.
            size = 0
        if not 1 <= size <= VALUE_BYTES_MAX:
            self.fail(f"{value!r} is not a size from 1 byte to {VALUE_BYTES_MAX >> 20}M, such as 256 or 4K", param, ctx)
        return size


def _check_prefix(ctx: click.Context, param: click.Parameter, prefix: str) -> str:
    # The prefix must be printable, because the user may have to paste it into a command that deletes the keys.
    if not prefix.isprintable() or len(prefix) > PREFIX_LENGTH_MAX:
        raise click.BadParameter(f"must be printable text of at most {PREFIX_LENGTH_MAX} characters", ctx, param)
    return prefix


def _count_option(flag: str, default: int | None, most: int, text: str) -> Callable[[F], F]:
    return click.option(flag, type=click.IntRange(1, most), metavar="N", default=default, show_default=True, help=text)


def _load_options(command: F) -> F:
    shown = partial(click.option, show_default=True)
    options: list[Callable[[F], F]] = [
        _count_option("--callers", 32, 10_000, "Concurrent requests."),
        _count_option("--clients", 1, 1000, "SDK clients, each with its own connections."),
        _count_option("--rate", None, 1_000_000, "Total requests per second. By default, callers never pause."),
        shown("--duration", "duration_s", type=_Period(), default="10s", help="How long to measure."),
        shown(
            "--warmup",
            "warmup_s",
            type=_Period(allow_zero=True),
            default="2s",
            help="How long to send load before measuring.",
        ),
        click.option("--prefix", default="", callback=_check_prefix, help="Write below this prefix, such as app/."),
    ]
    for option in reversed(options):
        command = option(command)
    return command


def _data_options(command: F) -> F:
    size = click.option("--value-size", type=_ValueSize(), default="256", show_default=True, help="Bytes in a value.")
    return _count_option("--keys", 10_000, KEYS_MAX, "Number of keys, which are used in turn.")(size(command))


@click.group(cls=SuggestingGroup)
def bench() -> None:
    """Measure the throughput and latency of a raftkv or etcd cluster.

        raftkv bench put --callers 64 --duration 30s

    This example finds the highest write throughput of 64 concurrent callers. Each caller sends its next request as soon
    as it has a response. The latencies of such a run are optimistic, because the callers send nothing while the cluster
    stalls (coordinated omission). To see the latency that users would get at a given load, set a fixed rate:

        raftkv bench put --rate 1000

    With --rate, latency is measured from the time when a request was due, and includes failed requests. A request that
    is still unsent a second after the run, or unanswered at Ctrl-C, counts with the time that it has waited so far.

    Percentiles are rounded up by at most 1%. The SDK retries within --timeout, so a failover or a rate limit may show
    as latency rather than as errors.

    The callers share one SDK client, which batches their requests to raftkv. To model separate processes, raise
    --clients. The command uses one core, and warns if it needed more than 80% of that core. In that case, run several
    copies at once. On Linux, it also warns if other processes kept it waiting for a core. It does not need the `server`
    extra.

    Cleanup: a run writes only keys under `raftkv-bench-RANDOM/`, which is appended to any --prefix. It deletes its keys
    and leases and prints its results even after Ctrl-C or SIGTERM. If the deletion fails, it prints a command that
    deletes the remaining keys. The keys' history takes disk space until the next compaction.

    The exit code is 1 if no request succeeded or if keys remain. Otherwise it is 0, or 128+N after signal N.
    """


@bench.command()
@_load_options
@_data_options
@client_command
def put(settings: Settings, **options: Any) -> None:
    """Write one key per request."""
    _bench(settings, workloads.Puts(), **options)


@bench.command()
@click.option(
    "--consistency",
    type=click.Choice(["linearizable", "serializable", "l", "s"]),
    default="linearizable",
    show_default=True,
    help="A serializable read needs no quorum, and may be stale.",
)
@_load_options
@_data_options
@client_command
def get(settings: Settings, consistency: str, **options: Any) -> None:
    """Read one key per request, after writing all keys."""
    _bench(settings, workloads.Gets("serializable" if consistency.startswith("s") else "linearizable"), **options)


@bench.command()
@_load_options
@_data_options
@client_command
def txn(settings: Settings, **options: Any) -> None:
    """Compare and swap one key per request, without conflicts."""
    _bench(settings, workloads.Txns(), **options)


@bench.command()
@click.option("--contended", is_flag=True, help="Make all callers compete for the same lock.")
@_load_options
@client_command
def lock(settings: Settings, contended: bool, **options: Any) -> None:
    """Acquire and release a lock. A caller gives up waiting for the lock after --timeout."""
    _bench(settings, workloads.Locks(contended), keys=1, value_size=0, **options)


@bench.command()
@_count_option("--watchers", 10, 10_000, "Number of watches. Each watch covers all keys.")
@_load_options
@_data_options
@client_command
def watch(settings: Settings, watchers: int, **options: Any) -> None:
    """Time each put until the last watcher has its event."""
    if options["value_size"] < workloads.TAG_BYTES:
        text = f"must be at least {workloads.TAG_BYTES}, because the value identifies the event"
        raise click.BadParameter(text, param_hint="'--value-size'")
    _bench(settings, workloads.Watches(watchers), **options)


def _bench(
    settings: Settings, workload: workloads.Workload, *, prefix: str, keys: int, value_size: int, **load: Any
) -> None:
    plan = Plan(timeout_s=settings.timeout_s, **load)
    users = max(plan.callers, workload.watchers if isinstance(workload, workloads.Watches) else 0)
    if plan.clients > users:
        raise click.BadParameter(f"only {users} of them would be used; raise --callers", param_hint="'--clients'")
    if plan.callers * value_size > IN_FLIGHT_BYTES_MAX:
        raise click.UsageError(f"--callers times --value-size must be at most {IN_FLIGHT_BYTES_MAX >> 30}G")
    run = Run(workload, plan, Keyspace(prefix, keys, value_size), partial(create_client, settings))
    try:
        code = run_coroutine(_execute(settings, run))
    except RequestTooLarge as error:
        raise click.BadParameter(f"too large for this cluster: {error}", param_hint="'--value-size'") from None
    except PermissionDenied as error:
        raise click.ClickException(f"{error}; choose a --prefix that this user may read and write") from None
    click.get_current_context().exit(code)


async def _execute(settings: Settings, run: Run) -> int:
    """Run the benchmark until it ends or a signal arrives, clean up, and print the results. Return the exit code."""
    received: list[int] = []
    load = asyncio.create_task(run.measure())

    def on_signal(signum: int) -> None:
        if not received:
            load.cancel()
        elif signum == signal.SIGINT and run.phase == "cleaning up":
            # A further Ctrl-C aborts the cleanup. A further SIGTERM does not, because timeout(1) sends SIGTERM twice.
            cleanup.cancel()
        received.append(signum)

    signals = Signals()
    signals.on_signal = on_signal
    with signals.handlers_installed():
        async with bench_report.showing_progress(run, settings):
            await asyncio.wait([load])
            cleanup = asyncio.create_task(run.clean_up())
            await asyncio.wait([cleanup])
        try:
            if run.result.latency.count:
                bench_report.print_results(run, settings, interrupted=load.cancelled())
        finally:
            if run.may_have_keys:
                click.echo(err=True)
                print_error(f"could not clean up: {'interrupted' if cleanup.cancelled() else cleanup.exception()}")
                click.echo(f"To delete the remaining keys, run:\n  {_cleanup_command(settings, run)}", err=True)
    if not load.cancelled():
        # If the preparation of the benchmark has failed, this call raises its error.
        load.result()
    if run.may_have_keys:
        return 1
    if received:
        return 128 + received[0]
    if not run.result.succeeded:
        raise click.ClickException("no request succeeded")
    return 0


def _cleanup_command(settings: Settings, run: Run) -> str:
    """Return the shell command that deletes the keys of the benchmark run.

    The command contains no password. It need not revoke the run's leases, because they expire by themselves.
    """
    words = ["raftkv", "del", f"--endpoints={','.join(settings.endpoints)}"]
    for variable, path in settings.tls_settings.environment.items() if settings.tls_settings else ():
        words.append(f"--{variable.removeprefix('RAFTKV_').lower()}={path}")
    if settings.credentials is not None:
        words.append(f"--user={settings.credentials.user}")
    return shlex.join([*words, "--timeout=5m", "--prefix", "--", run.keys.prefix])
