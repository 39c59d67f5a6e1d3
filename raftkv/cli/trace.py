"""The command `trace`, which shows where the time of one request goes."""

from __future__ import annotations

import secrets
import sys
import time
from collections.abc import Sequence
from typing import Any, Final

import click

from raftkv._pb import kv_pb2
from raftkv._pb.common_pb2 import TraceStep
from raftkv.cli import output
from raftkv.cli.calls import client_of, run
from raftkv.cli.completers import keys
from raftkv.cli.options import ClientCommand, Settings, SuggestingGroup, client_command
from raftkv.cli.ranges import argument_bytes
from raftkv.client.calls.tracing import arrival_us, traceparent
from raftkv.client.connections.routing import Purpose
from raftkv.client.methods import PUT, RANGE, TXN, Method

BAR_WIDTH: Final = 40


@click.group(cls=SuggestingGroup)
def trace() -> None:
    """Make one request, and show its steps as a waterfall."""


@trace.command(cls=ClientCommand)
@click.argument("key", shell_complete=keys)
@click.argument("value")
@client_command
def put(settings: Settings, key: str, value: str) -> None:
    """Write a key, and show the steps of the write."""
    request = kv_pb2.PutRequest(key=argument_bytes(key), value=argument_bytes(value))
    run(_show(settings, PUT, request, Purpose.WRITE))


@trace.command(cls=ClientCommand)
@click.argument("key", shell_complete=keys)
@client_command
def get(settings: Settings, key: str) -> None:
    """Read a key linearizably, and show the steps of the read."""
    run(_show(settings, RANGE, kv_pb2.RangeRequest(key=argument_bytes(key)), Purpose.READ))


async def _show(settings: Settings, method: Method[Any, Any], request: Any, purpose: Purpose) -> None:
    trace_id = secrets.token_hex(16)
    async with client_of(settings) as client:
        # A program connects, finds the leader and opens its session once. Empty transactions do that before the clock
        # starts: the first finds the leader, and the second moves there.
        for _ in range(2):
            await client.call(TXN, kv_pb2.TxnRequest(), Purpose.WRITE)
        token = traceparent.set(f"00-{trace_id}-{secrets.token_hex(8)}-01")
        began = time.perf_counter()
        header = (await client.call(method, request, purpose)).header
        took_us = round((time.perf_counter() - began) * 1e6)
        traceparent.reset(token)
    for step in header.steps:
        step.start_us += arrival_us(header.steps, took_us)
    steps = [TraceStep(name=method.name, node="client", duration_us=took_us), *header.steps]
    if settings.output == "json":
        rows = [{field.name: getattr(step, field.name) for field in step.DESCRIPTOR.fields} for step in steps]
        output.print_json({"trace_id": trace_id, "revision": header.revision, "steps": rows})
    else:
        click.echo(f"trace {trace_id}, revision {header.revision}\n{waterfall(steps)}")
    if not header.steps:
        click.echo("raftkv: this server reports no steps: it is etcd, or an older raftkv", err=True)


def waterfall(steps: Sequence[TraceStep]) -> str:
    """A line for each step. The first contains the second, and the second all others."""
    block = "█" if "utf" in (sys.stdout.encoding or "").lower() else "#"
    scale = BAR_WIDTH / max(1, steps[0].duration_us)
    rows = []
    for number, step in enumerate(steps):
        start = min(BAR_WIDTH - 1, round(step.start_us * scale))
        end = max(start + 1, round((step.start_us + step.duration_us) * scale))
        name = "  " * min(number, 2) + step.name
        rows.append((name, step.node, f"{step.duration_us / 1000:.2f} ms", " " * start + block * (end - start)))
    return "\n".join(output.plain_table(("STEP", "WHERE", "TOOK", ""), rows, right_aligned=(2,)))
