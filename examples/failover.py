"""Watch a failover from Python: the leader, retries and backoff, keepalive, and each node's health.

Starts five nodes of its own, and removes them at the end. docs/start/failover.md explains the output.
"""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

import raftkv
from raftkv.local import LocalCluster

STARTED = time.monotonic()


def say(text: str) -> None:
    print(f"{time.monotonic() - STARTED:6.2f}  {text}\n", end="", flush=True)  # one write: hooks have their own thread


def on_leader(event: raftkv.LeaderSeen) -> None:
    say(f"  {event.name} leads term {event.term}")


def on_attempt_failed(event: raftkv.AttemptFailed) -> None:
    plan = "giving up" if event.delay_s is None else f"retrying in {event.delay_s * 1000:.0f} ms"
    say(f"  attempt {event.attempt} of {event.method} on {event.name} failed with {event.code}; {plan}")


def health(endpoint: str) -> str:
    """Ask the standard gRPC health service whether this node can serve reads and writes."""
    with grpc.insecure_channel(endpoint) as channel:
        request = health_pb2.HealthCheckRequest(service="raftkv.v1.KV")
        try:
            response = health_pb2_grpc.HealthStub(channel).Check(request, timeout=2)
        except grpc.RpcError as error:
            return error.code().name
    return health_pb2.HealthCheckResponse.ServingStatus.Name(response.status)


def show_health(cluster: LocalCluster) -> None:
    say("  health: " + ", ".join(f"{name} {health(cluster.endpoint(name))}" for name in cluster.names))


def count(client: raftkv.Client, timeout: float = 30) -> None:
    try:
        counter = client.update("counter", lambda old: str(int(old.text) + 1 if old else 1), timeout=timeout)
        say(f"  counted to {counter.text}")
    except (raftkv.Unavailable, raftkv.OutcomeUnknown) as error:
        say(f"  {type(error).__name__}: {error}")


def kill_the_leader(cluster: LocalCluster, client: raftkv.Client) -> None:
    leader = cluster.wait_leader()
    say(f"killing the leader, {leader}")
    cluster.kill(leader)
    count(client)
    show_health(cluster)


def freeze_the_leader(cluster: LocalCluster, client: raftkv.Client) -> None:
    leader = cluster.wait_leader()

    def on_connection(event: raftkv.ConnectionChanged) -> None:
        if event.state is not raftkv.ConnectionState.LOST:  # which closing the client reports too
            say(f"  the idle client of {leader} is {event.state.name}")

    # This client knows only one node and makes no calls, so nothing but keepalive can notice the freeze.
    with raftkv.Client(cluster.endpoint(leader), event_hooks={"connection": on_connection}) as idle:
        idle.connect(timeout=30)
        say(f"freezing the leader, {leader}")
        cluster.pause(leader)
        count(client)
        show_health(cluster)
        while idle.state.current is raftkv.ConnectionState.CONNECTED:
            time.sleep(0.1)
        say(f"resuming {leader}")
        cluster.resume(leader)
        idle.connect(timeout=30)


def lose_the_quorum(cluster: LocalCluster, client: raftkv.Client) -> None:
    running = [name for name in cluster.names if cluster.process(name).alive]
    say(f"killing {running[0]} and {running[1]}, which leaves two of five")
    cluster.kill(",".join(running[:2]))
    while any(health(endpoint) == "SERVING" for endpoint in cluster.endpoints):
        time.sleep(0.1)
    show_health(cluster)
    count(client, timeout=3)
    say("starting the dead nodes")
    with ThreadPoolExecutor() as background:
        starting = background.submit(cluster.start_nodes)
        with client.watch("counter", timeout=30):  # refused until there is a leader, so the client backs off
            say("  watching the counter")
        starting.result()
    count(client)
    show_health(cluster)


def main() -> None:
    hooks = {"leader": on_leader, "attempt_failed": on_attempt_failed}
    say("starting five nodes")
    with LocalCluster(5) as cluster, raftkv.Client(cluster.endpoints, event_hooks=hooks) as client:
        count(client)
        show_health(cluster)
        kill_the_leader(cluster, client)
        freeze_the_leader(cluster, client)
        lose_the_quorum(cluster, client)


main()
