"""An ordinary program, inside whatever an application loads: `hosted.py plain|eager|sentry|ddtrace|opentelemetry`.

ddtrace and OpenTelemetry come through their launchers. The program prints its last line only if all has worked.
"""

import asyncio
import contextlib
import faulthandler
import random
import sys
import time

import raftkv
from raftkv.local import LocalCluster

HOST = sys.argv[1]


def prepare(loop):
    if HOST == "eager":
        loop.set_task_factory(asyncio.eager_task_factory)


def request_span():
    if HOST == "ddtrace":
        from ddtrace import tracer

        return tracer.trace("the-request")
    if HOST == "opentelemetry":
        from opentelemetry import trace

        return trace.get_tracer("app").start_as_current_span("the-request")
    if HOST == "sentry":
        import sentry_sdk

        sentry_sdk.capture_message("the-request")
        return sentry_sdk.isolation_scope()
    return contextlib.nullcontext()


def blocking(cluster):
    """Write eight times under a lock, and see each write once in a watch. The leader is killed halfway."""
    with raftkv.Client(cluster.endpoints, timeout=30) as client:
        prepare(client.loop_thread.loop)
        with client.watch("blocking") as watch, client.lock("lock", ttl=15) as lock:
            for number in range(1, 9):
                if number == 5:
                    cluster.wait_leader(timeout_s=30)
                    cluster.kill("leader")
                time.sleep(0.3 * (number % 2))
                client.put("blocking", str(number), guards=[lock])
                assert watch.get(30).item.version == client.get("blocking").version == number
        client.put("brief", "v", ttl=60)
        assert client.with_options(retry=None).get("brief").text == "v"


async def with_asyncio(cluster):
    """Do the same as `blocking` with an async client, and kill a second leader."""
    prepare(asyncio.get_running_loop())
    if HOST == "sentry":
        from sentry_sdk.integrations.asyncio import enable_asyncio_integration

        enable_asyncio_integration()
    async with raftkv.AsyncClient(cluster.endpoints, timeout=30) as client:
        async with client.watch("asyncio") as watch, client.lock("lock", ttl=15) as lock:
            for number in range(1, 9):
                if number == 5:
                    await asyncio.to_thread(cluster.wait_leader, timeout_s=30)
                    await asyncio.to_thread(cluster.kill, "leader")
                await asyncio.sleep(0.3 * (number % 2))
                await client.put("asyncio", str(number), guards=[lock])
                assert (await anext(watch)).item.version == (await client.get("asyncio")).version == number
        results = await asyncio.gather(*(client.put("brief", "v", ttl=60) for _ in range(10)))
        assert len({each.revision for each in results}) == 10


faulthandler.dump_traceback_later(150, exit=True)
if HOST == "sentry":
    import sentry_sdk

    sentry_sdk.init(traces_sample_rate=1.0)
with LocalCluster(5) as cluster, request_span():
    random.seed(1)
    blocking(cluster)
    asyncio.run(with_asyncio(cluster))
    # The SDK must not draw from the application's seeded generator. The agents may draw from it themselves.
    if HOST == "eager":
        assert random.random() == random.Random(1).random()
print("the program has worked")
