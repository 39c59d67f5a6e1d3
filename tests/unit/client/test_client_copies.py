"""Clients that are copied, or pickled for another process.

`cluster_in_thread` has the endpoints of a fake etcd. A client connects only at its first call, so the others need no
server.
"""

from __future__ import annotations

import copy
import multiprocessing
import pickle
from collections.abc import Callable
from typing import Any

import pytest

from raftkv.client import AsyncClient, BreakerConfig, Client, Retry, Timeout
from raftkv.recipes import blocking

SETTINGS: dict[str, Any] = {
    "user": "web",
    "password": "secret",
    "trace_ratio": None,
    "timeout": Timeout(total=7, attempt=None),
    "retry": Retry(attempts_max=3),
    "namespace": b"app/",
    "consistency": "serializable",
    "routing": "any",
    "breaker": BreakerConfig(failures_max=9),
    "channel_options": (("grpc.primary_user_agent", "test"),),
    "lost_after_s": 3.0,
    "tls": None,
    "discover": "all",
    "keepalive_s": 20.0,
    "transport": "grpcio",
}


def through_pickle(client: Any) -> Any:
    return pickle.loads(pickle.dumps(client))


def settings_of(client: Client | AsyncClient) -> dict[str, Any]:
    twin = client.async_client if isinstance(client, Client) else client
    return twin._settings()


@pytest.mark.parametrize("kind", [AsyncClient, Client])
@pytest.mark.parametrize("copied", [copy.copy, copy.deepcopy, through_pickle])
def test_a_copy_has_the_same_settings(kind: type, copied: Callable[[Any], Any]) -> None:
    client = kind("127.0.0.1:1,127.0.0.1:2", **SETTINGS)
    twin = copied(client)
    assert type(twin) is kind
    assert settings_of(twin) == {
        **SETTINGS,
        "endpoints": ("127.0.0.1:1", "127.0.0.1:2"),
        "event_hooks": None,
        "interceptors": (),
    }
    assert settings_of(copied(client.with_options(namespace="b/", timeout=None)))["namespace"] == b"b/"


def test_a_copy_keeps_its_hooks_but_pickle_refuses_them() -> None:
    hooks = {"leader": print}
    for client in (AsyncClient("127.0.0.1:1", event_hooks=hooks), Client("127.0.0.1:1", event_hooks=hooks)):
        assert settings_of(copy.copy(client))["event_hooks"] == hooks
        with pytest.raises(TypeError, match="a client with event_hooks cannot be pickled"):
            pickle.dumps(client)


def test_a_copy_has_connections_of_its_own(cluster_in_thread: str) -> None:
    with Client(cluster_in_thread, namespace="app/") as client:
        client.put("a", "1")
        twin = copy.copy(client)
    with twin:
        assert twin.get("a") is not None


def test_objects_of_a_client_say_that_they_cannot_be_pickled(cluster_in_thread: str) -> None:
    with Client(cluster_in_thread) as client:
        for thing in (client.lock("a"), client.lease(5), client.cluster, blocking.Counter(client, "c")):
            with pytest.raises(TypeError, match="pickle the client instead"):
                pickle.dumps(thing)


def put_in_child(client: Client) -> None:
    with client:
        client.put("from-child", "1")


@pytest.mark.slow
def test_a_client_is_an_argument_of_a_spawned_process(cluster_in_thread: str) -> None:
    with Client(cluster_in_thread, namespace="app/") as client:
        client.connect()
        child = multiprocessing.get_context("spawn").Process(target=put_in_child, args=(client,))
        child.start()
        child.join(60)
        assert child.exitcode == 0
        assert client.get("from-child") is not None
