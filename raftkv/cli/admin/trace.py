"""The `trace` command, which shows a latency breakdown of a single request.

The server times the *steps* of a traced request, and reports them in the response header.
"""

from __future__ import annotations

import secrets
import sys
import time
from collections.abc import Sequence
from typing import Any, Final

import click

from raftkv._pb import kv_pb2
from raftkv._pb.common_pb2 import TraceStep
from raftkv.cli.common.calls import create_client, run_coroutine
from raftkv.cli.common.completers import complete_keys
from raftkv.cli.common.options import ClientCommand, Settings, SuggestingGroup, client_command
from raftkv.cli.common.ranges import argument_bytes
from raftkv.cli.printing import output
from raftkv.cli.printing.answers import print_answer
from raftkv.client.for_cli import Method, RoutingPurpose, estimate_request_delay_us, methods, traceparent

BAR_WIDTH: Final = 40


@click.group(cls=SuggestingGroup)
def trace() -> None:
    """Make one request, and show how long each of its steps takes.

    The node that receives the request measures `serve` (from arrival to response) and `apply` (executing the log
    entry). If that node is a follower, `forward` is its round trip to the leader.

    The leader measures `propose` (waiting for the request to enter the log), `disk` (syncing the log entry) and
    `quorum` (waiting for a majority). `disk` is shown as "unfinished" if a majority stored the entry before the leader
    did. For a read, `quorum` is the time that the receiving node waits for the leader's confirmation.

    The command needs no tracing collector and no extra package.
    """


@trace.command(cls=ClientCommand)
@click.argument("key", shell_complete=complete_keys)
@click.argument("value")
@client_command
def put(settings: Settings, key: str, value: str) -> None:
    """Write a key, and show the steps of the write."""
    request = kv_pb2.PutRequest(key=argument_bytes(key), value=argument_bytes(value))
    run_coroutine(_trace_request(settings, methods.PUT, request, RoutingPurpose.WRITE))


@trace.command(cls=ClientCommand)
@click.argument("key", shell_complete=complete_keys)
@client_command
def get(settings: Settings, key: str) -> None:
    """Read a key linearizably, and show the steps of the read."""
    run_coroutine(
        _trace_request(settings, methods.RANGE, kv_pb2.RangeRequest(key=argument_bytes(key)), RoutingPurpose.READ)
    )


async def _trace_request(settings: Settings, method: Method[Any, Any], request: Any, purpose: RoutingPurpose) -> None:
    """Make the request and print its steps. `purpose` is the kind of request, by which the client picks a node."""
    trace_id = secrets.token_hex(16)
    async with create_client(settings) as client:
        # Warm up with two empty transactions, so that the client's one-time setup is not measured. The first
        # transaction discovers the leader, and the second connects to it.
        for _ in range(2):
            await client.call(methods.TXN, kv_pb2.TxnRequest(), RoutingPurpose.WRITE)
        # The SDK sends this context variable as the W3C `traceparent` header: version, trace id, span id, flags.
        context_token = traceparent.set(f"00-{trace_id}-{secrets.token_hex(8)}-01")
        started_at = time.perf_counter()
        header = (await client.call(method, request, purpose)).header
        latency_us = round((time.perf_counter() - started_at) * 1e6)
        traceparent.reset(context_token)
    # The server measures its steps from the request's arrival, but the chart starts with the client's call. So shift
    # the steps by the estimated time that the request took to reach the server.
    for step in header.steps:
        step.start_us += estimate_request_delay_us(header.steps, latency_us)
    steps = [TraceStep(name=method.name, node="client", duration_us=latency_us), *header.steps]
    rows = [{field.name: getattr(step, field.name) for field in step.DESCRIPTOR.fields} for step in steps]
    print_answer(
        settings.output,
        simple=[f"trace {trace_id}, revision {header.revision}", waterfall(steps)],
        json={"trace_id": trace_id, "revision": header.revision, "steps": rows},
    )
    if not header.steps:
        click.echo("raftkv: this server reports no steps, which only raftkv's nodes do", err=True)


def waterfall(steps: Sequence[TraceStep]) -> str:
    """Render the steps as a waterfall chart, one line per step.

    `steps[0]` is the whole client call and `steps[1]` is the server's part of it. The remaining steps are nested inside
    `steps[1]`.
    """
    bar_character = "█" if "utf" in (sys.stdout.encoding or "").lower() else "#"
    scale = BAR_WIDTH / max(1, steps[0].duration_us)
    rows = []
    for index, step in enumerate(steps):
        start = min(BAR_WIDTH - 1, round(step.start_us * scale))
        end = max(start + 1, round((step.start_us + step.duration_us) * scale))
        name = "  " * min(index, 2) + step.name
        rows.append((name, step.node, f"{step.duration_us / 1000:.2f} ms", " " * start + bar_character * (end - start)))
    return "\n".join(output.plain_table(("STEP", "WHERE", "TOOK", ""), rows, right_aligned=(2,)))
