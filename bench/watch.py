"""How fast 1,000 watches deliver a change, and what 1,000 watches cost whose clients do not read.

Delivery: all watches are on one key. Each put has the time at which it was sent as its value, so the client can tell
how long the event took. This is measured twice: with gRPC, where each stream has several watches, and with the SDK,
where equal watches of a client share one watch on the wire as long as they read.

Unread: each watch has its own gRPC stream, and its client stops reading once the watch is created. Then many megabytes
of events are put. This shows how much the memory of the nodes grows, and how much slower puts become.

Everything is the same for raftkv and etcd.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import time
from typing import Any

import grpc
import grpc.aio

from bench.kit.clusters import cpu_s, kinds, make_cluster, rss_mb
from bench.kit.load import child_command
from bench.kit.options import Option, Options
from bench.kit.report import Report, summary
from raftkv import AsyncClient
from raftkv._pb import watch_pb2
from raftkv.bench.callers import share_out
from raftkv.local import AsyncLocalCluster

WATCH = "/etcdserverpb.Watch/Watch"
KEY = b"watched"
DELIVERY_P99_GOAL_MS = 50.0
EXTRA_MB_GOAL = 64.0
"""With unread watches, the memory of a node may grow by this much."""
PUT_RATIO_GOAL = 1.5
"""With unread watches, the 99th percentile of puts may be this many times what it was before."""
READ_TIMEOUT_S = 15.0
SETTLE_S = 1.0  # lets the clients finish their work when all watches are open
GROWING_WINDOWS = [("grpc.use_local_subchannel_pool", 1)]
SMALL_WINDOWS = [
    *GROWING_WINDOWS,
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 65536),
]
"""Without these limits, each stream buffers 4 MB of unread events in its client. For 1,000 streams, these are gigabytes
on this machine, and the memory of the nodes grows until the buffers are full."""
OPTIONS = [
    Option("--watchers", 1000, "number of watches", quick=10),
    Option("--processes", 2, "number of processes that have the watches", quick=1),
    Option("--per-stream", 20, "watches on each gRPC stream"),
    Option("--clients", 1, "clients of the SDK in each process"),
    Option("--events", 40, "number of changes whose delivery is measured", quick=2),
    Option("--pause-ms", 250.0, "pause between two of these changes", quick=10.0),
    Option("--megabytes", 1000.0, "unread events; 0: skip unread watches", quick=1.0),
    Option("--growing-windows", False, "let gRPC enlarge the windows of unread watches"),
    Option("--value-bytes", 16_384, "length of a value in unread events"),
    Option("--callers", 4, "number of callers that put the unread events"),
]


def open_watch(channel: grpc.aio.Channel) -> Any:
    """Open a watch stream; its responses are not parsed."""
    return channel.stream_stream(
        WATCH, request_serializer=watch_pb2.WatchRequest.SerializeToString, response_deserializer=bytes
    )()


def create(watch_id: int, key: bytes) -> watch_pb2.WatchRequest:
    """The request that creates a watch. The id must not be 0, or the server would choose one."""
    return watch_pb2.WatchRequest(create_request=watch_pb2.WatchCreateRequest(key=key, watch_id=watch_id))


# --- delivery: the watches are in processes of their own --------------------------------------------------------------


async def read(endpoints: list[str], watchers: int, per_stream: int, events: int) -> None:
    """Watch with gRPC. Print "ready" when all watches are open, and the delivery times when all events have arrived."""
    times_ms: list[float] = []
    ready = 0
    all_ready = asyncio.Event()

    async def stream(channel: grpc.aio.Channel, count: int) -> None:
        nonlocal ready
        call = open_watch(channel)
        for number in range(1, count + 1):
            await call.write(create(number, KEY))
        for _ in range(count):
            await call.read()
        ready += count
        if ready == watchers:
            all_ready.set()
        left = count * events
        while left:
            raw = await call.read()
            now = time.monotonic()
            response = watch_pb2.WatchResponse.FromString(raw)
            for event in response.events:
                times_ms.append((now - float(event.kv.value)) * 1000)
                left -= 1

    async with contextlib.AsyncExitStack() as stack:
        channels = [await stack.enter_async_context(grpc.aio.insecure_channel(endpoint)) for endpoint in endpoints]
        counts = [min(per_stream, watchers - begin) for begin in range(0, watchers, per_stream)]
        async with asyncio.TaskGroup() as tasks:
            for number, count in enumerate(counts):
                tasks.create_task(stream(channels[number % len(channels)], count))
            await all_ready.wait()
            print("ready", flush=True)
            cpu = time.process_time()
        print(json.dumps({"times": times_ms, "cpu": time.process_time() - cpu}), flush=True)


async def read_by_sdk(endpoints: list[str], watchers: int, clients: int, events: int, settle_s: float) -> None:
    """Do the same as `read` with this many clients of the SDK."""
    times_ms: list[float] = []
    ready = asyncio.Semaphore(0)

    async def watch(client: AsyncClient) -> None:
        async with client.watch(KEY, timeout=60) as changes:
            ready.release()
            for _ in range(events):
                event = await anext(changes)
                times_ms.append((time.monotonic() - float(event.value)) * 1000)

    async with contextlib.AsyncExitStack() as stack:
        found = [await stack.enter_async_context(AsyncClient(endpoints)) for _ in range(clients)]
        async with asyncio.TaskGroup() as tasks:
            for number in range(watchers):
                tasks.create_task(watch(found[number % clients]))
            for _ in range(watchers):
                await ready.acquire()
            await asyncio.sleep(settle_s)
            print("ready", flush=True)
            cpu = time.process_time()
        print(json.dumps({"times": times_ms, "cpu": time.process_time() - cpu}), flush=True)


async def delivery(cluster: AsyncLocalCluster, options: Options, clients: int) -> dict[str, Any]:
    """Measure the delivery to clients of the SDK; with `clients` 0, to gRPC streams."""
    share, endpoints = options.watchers // options.processes, [*cluster.endpoints]
    if clients:
        command = child_command(read_by_sdk, endpoints, share, clients, options.events, options.scaled(SETTLE_S))
    else:
        command = child_command(read, endpoints, share, options.per_stream, options.events)
    readers = [
        await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE, limit=1 << 30)
        for _ in range(options.processes)
    ]
    try:
        for reader in readers:
            assert reader.stdout is not None
            assert await asyncio.wait_for(reader.stdout.readline(), 60) == b"ready\n"
        async with AsyncClient(cluster.endpoints) as client:
            await client.put(b"warm", b"")
            nodes = cpu_s(cluster)
            for _ in range(options.events):
                await client.put(KEY, b"%.6f" % time.monotonic())
                await asyncio.sleep(options.pause_ms / 1000)
        times: list[float] = []
        cpu = 0.0
        for reader in readers:
            assert reader.stdout is not None
            found = json.loads(await asyncio.wait_for(reader.stdout.readline(), READ_TIMEOUT_S + options.events))
            times += found["times"]
            cpu += found["cpu"]
        nodes = cpu_s(cluster) - nodes
    finally:
        for reader in readers:
            if reader.returncode is None:
                reader.kill()
            await reader.wait()
    return {
        "ms": summary(times),
        "lost": share * options.processes * options.events - len(times),
        "cpu_us": {"nodes": round(nodes * 1e6 / len(times)), "readers": round(cpu * 1e6 / len(times))},
    }


# --- watches whose clients do not read --------------------------------------------------------------------------------


async def puts(cluster: AsyncLocalCluster, options: Options, megabytes: float) -> list[float]:
    """Put this many megabytes of values; returns the duration of each put in milliseconds."""
    times: list[float] = []
    value = os.urandom(options.value_bytes)

    async def put(number: int) -> None:
        before = time.monotonic()
        await client.put(b"unread/%d" % (number % 100), value)
        times.append((time.monotonic() - before) * 1000)

    async with AsyncClient(cluster.endpoints, timeout=60.0) as client:
        await client.put(b"warm", b"")
        await share_out(put, reversed(range(int(megabytes * 1e6 / options.value_bytes))), options.callers)
    return times


async def unread(cluster: AsyncLocalCluster, options: Options, report: Report) -> dict[str, Any]:
    """Measure memory and puts while the clients of many watches do not read."""
    await puts(cluster, options, options.megabytes / 10)  # so that the nodes already have the memory that puts need
    before_ms = await puts(cluster, options, options.megabytes / 2)
    endpoints = [cluster.endpoint(name) for name in cluster.names]
    rss_before = rss_mb(cluster)
    async with contextlib.AsyncExitStack() as stack:
        calls = []
        for number in range(options.watchers):
            if number % 50 == 0:  # few streams per connection, so that only the window of the stream limits it
                channel = await stack.enter_async_context(
                    grpc.aio.insecure_channel(
                        endpoints[(number // 50) % len(endpoints)],
                        options=GROWING_WINDOWS if options.growing_windows else SMALL_WINDOWS,
                    )
                )
            call = open_watch(channel)
            request = create(1, b"unread/")
            request.create_request.range_end = b"unread0"
            await call.write(request)
            await call.read()
            calls.append(call)
        rss_watched = rss_mb(cluster)
        report.line(f"{len(calls)} watchers, memory {rss_before} -> {rss_watched} MB")
        during_ms: list[float] = []
        rss_max = rss_watched
        steps = 5
        for _ in range(steps):
            during_ms += await puts(cluster, options, options.megabytes / steps)
            rss_max = list(map(max, rss_max, rss_mb(cluster)))
            report.line(f"{len(during_ms) * options.value_bytes / 1e6:.0f} MB of events, memory {rss_max} MB")
        for call in calls:
            call.cancel()
    return {
        "megabytes": options.megabytes,
        "put_ms_before": summary(before_ms),
        "put_ms_during": summary(during_ms),
        "rss_mb_before": rss_before,
        "rss_mb_watched": rss_watched,
        "rss_mb_most": rss_max,
        "extra_mb": round(max(now - before for now, before in zip(rss_max, rss_before, strict=True)), 1),
        "put_p99_ratio": round(summary(during_ms)["p99"] / summary(before_ms)["p99"], 2),
    }


async def run(options: Options, report: Report) -> None:
    found: dict[str, dict[str, Any]] = {}
    for kind in kinds(options):
        async with make_cluster(kind, options) as cluster:
            found[kind] = {}
            for name, clients in (("delivery", 0), ("delivery_sdk", options.clients)):
                found[kind][name] = await delivery(cluster, options, clients)
            if options.megabytes:
                found[kind]["unread"] = await unread(cluster, options, report)
        report.add(kind, found[kind])
    ours = found["raftkv"]
    on_wire, by_sdk = (ours[name]["ms"]["p99"] for name in ("delivery", "delivery_sdk"))
    clients = f"{options.watchers} watchers of {options.clients * options.processes} clients of the SDK"
    for receivers, p99 in ((f"{options.watchers} watches on the wire", on_wire), (clients, by_sdk)):
        reached = p99 <= DELIVERY_P99_GOAL_MS
        report.goal(f"p99 of the delivery to {receivers} at most {DELIVERY_P99_GOAL_MS:g} ms: {p99}", reached)
    if "unread" in ours:
        extra, ratio = ours["unread"]["extra_mb"], ours["unread"]["put_p99_ratio"]
        report.goal(f"at most {EXTRA_MB_GOAL:g} MB more on any node: {extra}", extra <= EXTRA_MB_GOAL)
        report.goal(f"p99 of puts at most {PUT_RATIO_GOAL:g} times what it was: {ratio}", ratio <= PUT_RATIO_GOAL)
    if "etcd" in found:
        for name, p99 in (("delivery", on_wire), ("delivery_sdk", by_sdk)):
            report.add(f"{name}_p99_ratio", round(p99 / found["etcd"][name]["ms"]["p99"], 2))
