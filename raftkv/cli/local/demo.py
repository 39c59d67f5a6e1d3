"""The command `raftkv demo`: runs five nodes under a steady load, and kills the leader three times.

The demo uses three classes from `raftkv.local.load`. `Load` sends continuous writes and reads, and records their
results. A `Gap` is a period in which no write was acknowledged. A `LoadVerdict` says whether all acknowledged writes
could be read back.
"""

from __future__ import annotations

import asyncio
import contextlib
import shlex
import shutil
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING

import click

from raftkv import __version__
from raftkv.cli.common.errors import explain_missing_package
from raftkv.cli.local.cluster import status_table_lines, table_width
from raftkv.cli.printing import output
from raftkv.cli.signals import exit_on_signals, run_until_signal

if TYPE_CHECKING:
    from raftkv.client import AsyncClient
    from raftkv.local.load import Gap, Load, LoadVerdict
    from raftkv.local.log_events import NodeLogReader
    from raftkv.local.supervisor import AsyncLocalCluster

# The time for which the load runs before each kill.
STEADY_LOAD_S = 1.0


@click.command("demo")
@click.argument("scenario", type=click.Choice(["orders"]), required=False, metavar="[orders]")
@click.option(
    "-n", "--nodes", type=click.IntRange(3, 9), metavar="N", default=5, show_default=True, help="Number of nodes."
)
@click.option(
    "--kills",
    "kill_count",
    type=click.IntRange(1, 50),
    metavar="N",
    default=3,
    show_default=True,
    help="How many times to kill the leader.",
)
@click.option(
    "--base-port", type=click.IntRange(0, 65535), metavar="PORT", default=0, help="First port, or 0 to pick free ports."
)
@click.option("--stay", is_flag=True, help="Leave the cluster running at the end, until Ctrl-C.")
@click.option("--open", "open_page", is_flag=True, help="Open a live web dashboard. Implies --stay.")
def command(scenario: str | None, nodes: int, kill_count: int, base_port: int, stay: bool, open_page: bool) -> int:
    """Watch five nodes lose their leader three times without losing a write.

    Starts a cluster in a temporary directory and sends it continuous writes and reads. Repeatedly kills the leader with
    SIGKILL and restarts it. Finally checks that every acknowledged write was kept. Ctrl-C stops the cluster and removes
    its files.

    `raftkv demo orders` runs a web shop on the cluster instead. It kills workers, followers and the leader, and checks
    orders, stock, payments and responses at the end.
    """
    if scenario and open_page:
        raise click.UsageError(f"--open is for the plain demo, not for `{scenario}`")
    try:
        if scenario == "orders":
            return _run_orders(nodes, kill_count, base_port, stay)
        return run_until_signal(_demo(nodes, kill_count, base_port, stay or open_page, open_page))
    except KeyboardInterrupt, SystemExit:
        # After SIGHUP, the terminal may be gone.
        with contextlib.suppress(OSError):
            click.echo("\nstopped: all nodes were shut down and their files removed", err=True)
        raise


async def _demo(nodes: int, kill_count: int, base_port: int, stay: bool, open_page: bool) -> int:
    from raftkv.cli.local.dashboard import open_dashboard
    from raftkv.local.control import ControlServer
    from raftkv.local.supervisor import AsyncLocalCluster

    _print_title(
        f"raftkv {__version__}: {nodes} nodes on this machine, and a leader that dies {_times_text(kill_count)}"
    )
    started_at = time.monotonic()
    cluster = AsyncLocalCluster(nodes, base_port=base_port)
    # Faults injected from the dashboard could break the demo, so they are allowed only after the last leader kill.
    kills_done = asyncio.Event()
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(cluster.close, grace_s=3.0)
        await cluster.start()
        from raftkv.client import AsyncClient

        async with AsyncClient(cluster.endpoints) as client:
            await client.put("demo", "hello")
            _print_line(
                f"{nodes} processes up, a leader elected, first write done in {time.monotonic() - started_at:.1f} s\n"
            )
            for line in status_table_lines(await cluster.status(), table_width() - 2):
                _print_line(f"  {line}")
            if open_page:
                # The control server executes the dashboard's fault requests.
                await stack.enter_async_context(ControlServer(cluster))
                # Entering `page` starts the dashboard and returns a message with the URL.
                page = open_dashboard(cluster, enabled=True, allows_faults=kills_done.is_set)
                _print_title(f"\n{await stack.enter_async_context(page)}")
            verdict, load, gaps = await _kill_leaders(cluster, client, kill_count)
        kills_done.set()
        exit_code = _show_summary(verdict, load, gaps)
        if stay:
            _show_commands_to_try(cluster)
            _print_line("\nThe cluster stays up. Ctrl-C stops it and removes its files.")
            await asyncio.Event().wait()
    _print_line(output.style("all nodes are stopped, their files removed", dim=True))
    _print_title("\nTo keep the cluster up and try it yourself:")
    _print_line(f"  {_raftkv_command()} demo --stay")
    return exit_code


async def _kill_leaders(
    cluster: AsyncLocalCluster, client: AsyncClient, kill_count: int
) -> tuple[LoadVerdict, Load, list[Gap]]:
    """Kill the leader `kill_count` times under load. Then check that all writes were kept.

    For each kill, the returned list has the period in which no write was acknowledged.
    """
    from raftkv.local.load import Load
    from raftkv.local.log_events import NodeLogReader

    load = Load(client, prefix="demo/")
    async with load:
        await load.wait_writes(100)
        writes_before = len(load.writes)
        reads_before = len(load.reads)
        started_at = time.monotonic()
        await asyncio.sleep(STEADY_LOAD_S)
        elapsed_s = time.monotonic() - started_at
        rates = (
            f"{(len(load.writes) - writes_before) / elapsed_s:.0f} writes and "
            f"{(len(load.reads) - reads_before) / elapsed_s:.0f} reads"
        )
        _print_title(f"\nLoad: {rates} per second, sent continuously through the SDK")
        # `node_logs` reads the events that the nodes have logged since its last `mark()` call.
        node_logs = NodeLogReader({name: cluster.log(name) for name in cluster.names})
        gaps = [
            await _kill_once(cluster, load, node_logs, f"{number} of {kill_count}")
            for number in range(1, kill_count + 1)
        ]
    _print_title("\nLoad stopped. Reading everything back …")
    return await load.verify(client), load, gaps


async def _kill_once(cluster: AsyncLocalCluster, load: Load, node_logs: NodeLogReader, round_label: str) -> Gap:
    """Kill the leader, print the failover timeline, and restart the node. `round_label` is text such as "1 of 3"."""
    leader = await cluster.wait_leader()
    term = next(status.term for status in await cluster.status() if status.name == leader)
    pid = cluster.process(leader).pid
    errors_before = load.errors.total()
    # Ignore everything that was logged before this kill.
    node_logs.mark()
    # The load generator records monotonic time, while the node logs use wall-clock time.
    killed_at_monotonic = time.monotonic()
    killed_at_wall = time.time()
    await cluster.kill(leader)
    _print_title(f"\nKill {round_label}: SIGKILL to {leader} (pid {pid}), the leader of term {term}")
    with contextlib.suppress(TimeoutError):
        await load.wait_writes(50, timeout_s=10.0)
    await cluster.wait_leader(other_than=leader)
    await asyncio.sleep(STEADY_LOAD_S / 2)
    gap = _show_timeline(node_logs, load, leader, killed_at_monotonic, killed_at_wall)
    new_errors = load.errors.total() - errors_before
    _print_line(
        f"  {output.style(f'{gap.length_ms:.0f} ms', bold=True, fg='green' if gap.length_ms < 1000 else 'yellow')} "
        f"without a write; errors that callers saw: {new_errors or 'none'}"
    )
    restarted_at = time.monotonic()
    await cluster.restart(leader)
    status = next(status for status in await cluster.status() if status.name == leader)
    _print_line(f"  {leader} is back as {status.role} (pid {status.pid}) after {time.monotonic() - restarted_at:.1f} s")
    await asyncio.sleep(STEADY_LOAD_S)
    return gap


def _run_orders(nodes: int, kills: int, base_port: int, stay: bool) -> int:
    """Run a web shop on a local cluster, and return the exit code.

    Args:
        nodes: the number of nodes.
        kills: the number of rounds. Each round kills three processes: a worker of the shop, the leader, and a follower.
        base_port: the first port that the nodes use, or 0 to pick free ports.
        stay: whether to leave the cluster running until Ctrl-C.
    """
    with explain_missing_package("this demo"):
        from raftkv.cli.local import orders
    # Turn SIGTERM and SIGHUP into SystemExit, so that the shop can clean up.
    with exit_on_signals():
        return 0 if orders.run(nodes, kills, base_port, stay) else 1


def _show_timeline(
    node_logs: NodeLogReader, load: Load, killed_node: str, killed_at_monotonic: float, killed_at_wall: float
) -> Gap:
    """Print the failover events, with times in milliseconds relative to the kill.

    Return the longest period of the failover in which no write was acknowledged.
    """
    from raftkv.local.log_events import CAMPAIGN_EVENTS, ELECTION_WON_EVENTS, SUSPICION_EVENTS, first_event

    # Keep the events that were logged since the kill, with a margin of 1 ms.
    events = [event for event in node_logs.events() if event.at >= killed_at_wall - 0.001]
    election = first_event(events, ELECTION_WON_EVENTS, other_than=killed_node)
    new_leader = election.node if election is not None else None
    # Look for the gap in the writes only up to the election. A gap that begins later was not caused by the kill.
    until = time.monotonic() if election is None else killed_at_monotonic + election.at - killed_at_wall
    gap = load.longest_gap(killed_at_monotonic, until)
    # Each item holds the milliseconds since the kill and a description.
    timeline: list[tuple[float, str]] = [
        ((gap.start - killed_at_monotonic) * 1000, "last write acknowledged"),
        (0.0, f"{killed_node} is killed"),
        ((gap.end - killed_at_monotonic) * 1000, "writes are acknowledged again"),
    ]
    # A follower logs SUSPICION_EVENTS when it believes that its leader has failed.
    suspicion = first_event(events, SUSPICION_EVENTS, other_than=killed_node)
    if suspicion is not None:
        reason = suspicion.fields.get("reason") or suspicion.fields.get("detail") or ""
        reason_text = f" ({reason})" if reason else ""
        timeline.append(((suspicion.at - killed_at_wall) * 1000, f"{suspicion.node} suspects its leader{reason_text}"))
    campaign = first_event(events, CAMPAIGN_EVENTS, node=new_leader, other_than=killed_node)
    if campaign is not None:
        timeline.append(
            ((campaign.at - killed_at_wall) * 1000, f"{campaign.node} campaigns in term {campaign.fields.get('term')}")
        )
    if election is not None:
        timeline.append(((election.at - killed_at_wall) * 1000, f"{election.node} leads"))
    for offset_ms, text in sorted(timeline, key=lambda point: point[0]):
        _print_line(f"  {offset_ms:+9.1f} ms  {text}")
    return gap


def _show_summary(verdict: LoadVerdict, load: Load, gaps: list[Gap]) -> int:
    """Show the result of the demo. Return the exit code."""
    gap_lengths = ", ".join(f"{gap.length_ms:.0f}" for gap in gaps)
    pass_mark = output.style("✓" if _prints_unicode() else "ok", fg="green")
    fail_mark = output.style("✗" if _prints_unicode() else "NOT OK", fg="red")
    _print_line(f"  {pass_mark} {len(gaps)} leader{'s' * (len(gaps) != 1)} killed; writes paused for {gap_lengths} ms")
    error_count = load.errors.total()
    _print_line(f"  {pass_mark if not error_count else fail_mark} errors that callers saw: {error_count or 'none'}")
    for name, count in load.errors.items():
        _print_line(f"      {count} x {name}")
    for text in load.error_texts[:5]:
        _print_line(f"      {text}")
    if verdict.is_intact:
        # No acknowledged write was lost.
        _print_line(
            f"  {pass_mark} all {verdict.acknowledged} acknowledged writes found, with the value and revision promised"
        )
    else:
        _print_line(f"  {fail_mark} {len(verdict.lost)} of {verdict.acknowledged} acknowledged writes are wrong:")
        for line in verdict.lost[:10]:
            _print_line(f"      {line}")
    return 0 if verdict.is_intact else 1


def _show_commands_to_try(cluster: AsyncLocalCluster) -> None:
    """Print example commands for the user to paste into another terminal.

    The commands use full paths, because that terminal may have a different PATH. They contain no `#` comments, which an
    interactive zsh would treat as arguments.
    """
    raftkv = _raftkv_command()
    _print_title("\nTry it in another terminal:")
    _print_line(f"  export RAFTKV_ENDPOINTS={','.join(cluster.endpoints)}")
    for words in ("put greeting hello", "get greeting", "status"):
        _print_line(f"  {raftkv} {words}")
    _print_line(f"  {shlex.quote(sys.executable)} -c 'import raftkv; print(raftkv.Client().get(\"greeting\").text)'")
    if etcdctl := shutil.which("etcdctl"):
        _print_line(f'  ETCDCTL_API=3 {shlex.quote(etcdctl)} --endpoints "$RAFTKV_ENDPOINTS" get greeting -w json')


def _raftkv_command() -> str:
    script = Path(sys.executable).with_name("raftkv")
    return shlex.join([str(script)] if script.exists() else [sys.executable, "-m", "raftkv"])


def _times_text(count: int) -> str:
    return {1: "once", 2: "twice", 3: "three times"}.get(count, f"{count} times")


def _prints_unicode() -> bool:
    return (sys.stdout.encoding or "").lower().startswith("utf")


def _print_title(text: str) -> None:
    _print_line(output.style(text, bold=True))


def _print_line(text: str) -> None:
    click.echo(text)
    sys.stdout.flush()
