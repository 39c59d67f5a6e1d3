"""The command `raftkv demo`: runs five nodes under a steady load, and kills the leader three times."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time
from typing import TYPE_CHECKING

import click

from raftkv import __version__
from raftkv.cli import demo_orders, output
from raftkv.cli.cluster import table_lines
from raftkv.cli.signals import run_until_signal

if TYPE_CHECKING:
    from raftkv.client import AsyncClient
    from raftkv.local.load import Gap, Load, Verdict
    from raftkv.local.log_events import LogMarks
    from raftkv.local.supervisor import AsyncLocalCluster

UNDISTURBED_S = 1.0  # how long the load runs before each kill


@click.command()
@click.argument("story", type=click.Choice(["orders"]), required=False, metavar="[orders]")
@click.option("-n", "--nodes", type=click.IntRange(3, 9), default=5, show_default=True, help="How many nodes.")
@click.option(
    "--kills", type=click.IntRange(1, 50), default=3, show_default=True, help="How often the leader is killed."
)
@click.option("--base-port", type=click.IntRange(0, 65535), default=0, help="First port; 0 takes free ones.")
@click.option("--stay", is_flag=True, help="Leave the cluster running at the end, until Ctrl-C.")
@click.option(
    "--open", "open_page", is_flag=True, help="Show it live in a browser; the cluster stays for you to break."
)
def command(story: str | None, nodes: int, kills: int, base_port: int, stay: bool, open_page: bool) -> int:
    """Watch five nodes lose their leader three times, and nothing else.

    Starts a cluster in a temporary directory, writes and reads without pause, kills the leader with SIGKILL and
    restarts it, and checks at the end that every acknowledged write is there. Ctrl-C stops everything and removes its
    files.

    `raftkv demo orders` runs a web shop on the cluster instead. It kills workers, followers and the leader, and checks
    orders, stock, payments and answers at the end.
    """
    if story and open_page:
        raise click.UsageError(f"--open is for the plain demo, not for `{story}`")
    try:
        if story == "orders":
            return demo_orders.run(nodes, kills, base_port, stay)
        return run_until_signal(_demo(nodes, kills, base_port, stay or open_page, open_page))
    except (KeyboardInterrupt, SystemExit):
        with contextlib.suppress(OSError):  # after SIGHUP the terminal may be gone
            click.echo("\nstopped: all nodes are ended, their files removed", err=True)
        raise


async def _demo(nodes: int, kills: int, base_port: int, stay: bool, open_page: bool) -> int:
    from raftkv.cli.dashboard import opened
    from raftkv.local.control import ControlServer
    from raftkv.local.supervisor import AsyncLocalCluster

    _title(f"raftkv {__version__}: {nodes} nodes on this machine, and a leader that dies {_times(kills)}")
    started = time.monotonic()
    cluster = AsyncLocalCluster(nodes, base_port=base_port)
    kills_done = asyncio.Event()  # until then the page has no buttons, whose faults could stop the demo
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(cluster.close, grace_s=3.0)
        await cluster.start()
        from raftkv.client import AsyncClient

        async with AsyncClient(cluster.endpoints) as client:
            await client.put("demo", "hello")
            _say(f"{nodes} processes up, a leader elected, first write done in {time.monotonic() - started:.1f} s\n")
            for line in table_lines(await cluster.status()):
                _say(f"  {line}")
            _show_commands_to_try(cluster)
            if open_page:
                await stack.enter_async_context(ControlServer(cluster))
                page = opened(cluster, wanted=True, allows_faults=kills_done.is_set)
                _title(f"\n{await stack.enter_async_context(page)}")
            verdict, load, gaps = await _kill_leaders(cluster, client, kills)
        kills_done.set()
        code = _show_summary(verdict, load, gaps)
        if stay:
            _say("\nThe cluster stays up. Ctrl-C stops it and removes its files.")
            await asyncio.Event().wait()
    _say(output.style("all nodes are stopped, their files removed", dim=True))
    return code


async def _kill_leaders(cluster: AsyncLocalCluster, client: AsyncClient, kills: int) -> tuple[Verdict, Load, list[Gap]]:
    """Kill the leader `kills` times under load. Then check that all writes were kept.

    Returns:
        The result of the check, the load with its errors, and the time without a write around each kill.
    """
    from raftkv.local.load import Load
    from raftkv.local.log_events import LogMarks

    load = Load(client, prefix="demo/")
    async with load:
        await load.wait_writes(100)
        writes, reads, started = len(load.writes), len(load.reads), time.monotonic()
        await asyncio.sleep(UNDISTURBED_S)
        took_s = time.monotonic() - started
        rates = f"{(len(load.writes) - writes) / took_s:.0f} writes and {(len(load.reads) - reads) / took_s:.0f} reads"
        _title(f"\nLoad: {rates} a second, through the SDK, without pause")
        marks = LogMarks({name: cluster.log(name) for name in cluster.names})
        gaps = [await _kill_once(cluster, load, marks, f"{number} of {kills}") for number in range(1, kills + 1)]
    _title("\nThe load ends. Reading everything back …")
    return await load.verify(client), load, gaps


async def _kill_once(cluster: AsyncLocalCluster, load: Load, marks: LogMarks, number: str) -> Gap:
    """Kill the leader, show what happened, and restart it. `number` is text such as "1 of 3"."""
    leader = await cluster.wait_leader()
    term = next(row.term for row in await cluster.status() if row.name == leader)
    pid = cluster.process(leader).pid
    errors_before = load.errors.total()
    marks.mark()
    killed, killed_time = time.monotonic(), time.time()  # the load uses the first clock, the logs use the second
    await cluster.kill(leader)
    _title(f"\nKill {number}: SIGKILL to {leader} (pid {pid}), the leader of term {term}")
    with contextlib.suppress(TimeoutError):
        await load.wait_writes(50, timeout_s=10.0)
    await cluster.wait_leader(other_than=leader)
    await asyncio.sleep(UNDISTURBED_S / 2)
    _, last_acknowledged = load.writes[-1]
    gap = load.gap(killed, last_acknowledged if last_acknowledged >= killed else killed + 5.0)
    _show_timeline(marks, leader, killed, killed_time, gap)
    new_errors = load.errors.total() - errors_before
    _say(
        f"  {output.style(f'{gap.length_ms:.0f} ms', bold=True, fg='green' if gap.length_ms < 1000 else 'yellow')} "
        f"without a write; errors that callers saw: {new_errors or 'none'}"
    )
    restarted = time.monotonic()
    await cluster.restart(leader)
    row = next(row for row in await cluster.status() if row.name == leader)
    _say(f"  {leader} is back as {row.role} (pid {row.pid}) after {time.monotonic() - restarted:.1f} s")
    await asyncio.sleep(UNDISTURBED_S)
    return gap


def _show_timeline(marks: LogMarks, killed_node: str, killed: float, killed_time: float, gap: Gap) -> None:
    """Show what happened around the kill, in milliseconds from it."""
    from raftkv.local.log_events import CAMPAIGNED, ELECTED, SUSPECTED, first_event

    events = [event for event in marks.events() if event.at >= killed_time - 0.001]
    elected = first_event(events, ELECTED, other_than=killed_node)
    new_leader = elected.node if elected is not None else None
    points: list[tuple[float, str]] = [
        ((gap.before - killed) * 1000, "last write acknowledged"),
        (0.0, f"{killed_node} is killed"),
        ((gap.after - killed) * 1000, "writes are acknowledged again"),
    ]
    suspected = first_event(events, SUSPECTED, other_than=killed_node)
    if suspected is not None:
        reason = suspected.fields.get("reason") or suspected.fields.get("detail") or ""
        reason_text = f" ({reason})" if reason else ""
        points.append(((suspected.at - killed_time) * 1000, f"{suspected.node} suspects its leader{reason_text}"))
    campaign = first_event(events, CAMPAIGNED, node=new_leader, other_than=killed_node)
    if campaign is not None:
        points.append(
            ((campaign.at - killed_time) * 1000, f"{campaign.node} campaigns in term {campaign.fields.get('term')}")
        )
    if elected is not None:
        points.append(((elected.at - killed_time) * 1000, f"{elected.node} leads"))
    for at, text in sorted(points, key=lambda point: point[0]):
        _say(f"  {at:+9.1f} ms  {text}")


def _show_summary(verdict: Verdict, load: Load, gaps: list[Gap]) -> int:
    """Show the result of the demo. Returns the exit code."""
    lengths = ", ".join(f"{gap.length_ms:.0f}" for gap in gaps)
    good = output.style("✓" if _prints_unicode() else "ok", fg="green")
    bad = output.style("✗" if _prints_unicode() else "NOT OK", fg="red")
    _say(f"  {good} {len(gaps)} leaders killed; without a write for {lengths} ms")
    total = load.errors.total()
    _say(f"  {good if not total else bad} errors that callers saw: {total or 'none'}")
    for name, count in load.errors.items():
        _say(f"      {count} x {name}")
    for text in load.error_texts[:5]:
        _say(f"      {text}")
    if verdict.kept:
        _say(f"  {good} all {verdict.acknowledged} acknowledged writes found, with the value and revision promised")
    else:
        _say(f"  {bad} {len(verdict.lost)} of {verdict.acknowledged} acknowledged writes are wrong:")
        for line in verdict.lost[:10]:
            _say(f"      {line}")
    return 0 if verdict.kept else 1


def _show_commands_to_try(cluster: AsyncLocalCluster) -> None:
    endpoints = ",".join(cluster.endpoints)
    _title("\nTry it while it runs (raftkv demo --stay leaves it up):")
    _say(f"  export ETCDCTL_API=3 ETCDCTL_ENDPOINTS={endpoints}   # raftkv reads it too")
    _say("  raftkv put greeting hello && raftkv get greeting")
    _say("  etcdctl get greeting -w json                # any etcd client will do")
    _say("  python3 -c 'import raftkv; print(raftkv.Client().get(\"greeting\").text)'")


def _times(count: int) -> str:
    return {1: "once", 2: "twice", 3: "three times"}.get(count, f"{count} times")


def _prints_unicode() -> bool:
    return (sys.stdout.encoding or "").lower().startswith("utf")


def _title(text: str) -> None:
    _say(output.style(text, bold=True))


def _say(text: str) -> None:
    click.echo(text)
    sys.stdout.flush()
